"""Queues with message keys, for tests on one node and on three.

A message is written as its body, whose first character is its key: `a1` has the key `a`, and `-1` has no key.
"""

import uuid
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from wire import Wire

from . import protocols
from .cluster import Cluster, balance_leaders, equal_mirrors
from .management import Api
from .options import address, kind
from .servers import Leveret, free_port

KEYED = {"message-key": "header:k"}
ORDERED = {**KEYED, "key-concurrency": 1}
FAIR = {**KEYED, "key-order": "fair"}
# One delivery in 10,000 s: no test sees the second one.
RARELY = 0.0001
HOUR_MS = 3_600_000


def as_arguments(definition: dict[str, Any]) -> dict[str, Any]:
    return {f"x-{key}": value for key, value in definition.items()}


@contextmanager
def running(config: pytest.Config, folder: Path, size: int) -> Iterator[list[Any]]:
    """Runs a standalone node or a cluster, with all protocols and the HTTP API."""
    if kind(config) != "leveret":
        pytest.skip("only Leveret has message keys")
    binary = config.getoption("--binary")
    # With this failure-detection timeout, a busy machine causes no election.
    broker: Any = Cluster(binary, folder, size, **{"cluster.silence_ms": 5000}) if size > 1 else Leveret(binary, folder / "node")
    nodes = broker.nodes if size > 1 else [broker]
    for node in nodes:
        protocols.enable(node)
        node.settings |= {"management.tcp.ip": node.host, "management.tcp.port": free_port()}
    with closing(broker):
        try:
            broker.start()
            if size > 1:
                balance_leaders(nodes)
            yield nodes
            if size > 1:
                equal_mirrors(nodes)
        finally:
            print(broker.report(30))


class Queue:
    """A durable queue's name and clients. It is declared and filled through the first of `nodes`."""

    def __init__(self, nodes: list[Any], name: str = "") -> None:
        self.nodes, self.name = nodes, name or f"keys-{uuid.uuid4().hex[:8]}"
        self.wires: list[Any] = []
        self.api = Api(nodes[0].settings["management.tcp.port"])
        self.api.eventually("/whoami", lambda _: True)
        self.publisher = self.channel()
        self.publisher.confirm()

    def channel(self, at: int = 0, user: str = "guest") -> Any:
        self.wires.append(Wire.opened(address(self.nodes[at % len(self.nodes)])._replace(user=user)))
        return self.wires[-1].channel()

    def declare(self, policy: dict[str, Any] | None = None, arguments: dict[str, Any] | None = None) -> None:
        """The names of `arguments` lack their `x-`."""
        if policy:
            self.set_policy(policy)
        self.publisher.declare(self.name, durable=True, arguments=as_arguments(arguments or {}))

    def put_policy(self, definition: dict[str, Any], route: str = "policies", apply_to: str = "queues") -> Any:
        return self.api.put(f"/{route}/%2F/{self.name}", {"pattern": self.name, "definition": definition, "apply-to": apply_to})

    def set_policy(self, definition: dict[str, Any], route: str = "policies") -> None:
        answer = self.put_policy(definition, route)
        assert answer.status in (201, 204), answer.body

    def clear_policy(self) -> None:
        assert self.api.delete(f"/policies/%2F/{self.name}").status == 204

    def publish(self, bodies: str, **properties: Any) -> None:
        """Returns when all messages are confirmed."""
        for body in bodies.split():
            headers = {} if body[0] == "-" else {"k": body[0]}
            self.publisher.publish("", self.name, body.encode(), **{"delivery_mode": 2, "headers": headers, **properties})
        unconfirmed = len(bodies.split())
        while unconfirmed:
            unconfirmed -= self.publisher.settled()

    def assert_blocked(self) -> None:
        """No node has a message to deliver."""
        for at in range(len(self.nodes)):
            assert self.channel(at).get(self.name, no_ack=False) is None

    def close(self) -> None:
        for wire in self.wires:
            wire.close()


class Consumer:
    """A consumer with manual acks, on its own connection to the queue's node `at`."""

    def __init__(self, queue: Queue, at: int = 1, prefetch: int = 100) -> None:
        self.queue, self.channel = queue, queue.channel(at)
        self.held: dict[str, Any] = {}
        self.channel.qos(prefetch)
        self.channel.consume(queue.name)

    def receive(self) -> str:
        message = self.channel.expect("basic.deliver", timeout=60)
        self.held[message.body.decode()] = message
        return message.body.decode()

    def expect(self, bodies: str) -> None:
        for body in bodies.split():
            received = self.receive()
            assert received == body, f"got {received} in place of {body}, of {bodies}"

    def expect_only(self, bodies: str = "") -> None:
        """Also shows that no other message may be delivered: it would come before a new one without a key."""
        self.expect(bodies)
        self.queue.publish("-marker")
        self.expect("-marker")
        self.ack("-marker")

    def tag(self, body: str) -> int:
        return self.held[body].delivery_tag

    def ack(self, body: str) -> None:
        self.channel.ack(self.tag(body))

    def process(self, count: int) -> list[str]:
        """Receives and acknowledges messages one by one."""
        bodies = []
        for _ in range(count):
            bodies.append(self.receive())
            self.ack(bodies[-1])
        return bodies
