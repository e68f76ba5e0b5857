"""Random STOMP frames for a classic queue, a quorum queue, a short queue and a topic. Some messages come from AMQP 0-9-1.

Each destination has one subscriber. The scenario counts its messages, and so knows how many deliveries end a step.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Any

from judge import amqp091, stomp_client
from judge.amqp091 import Event
from judge.brokers import Side
from judge.compare import Both, play
from judge.differences import listed

SHORT = 2
ARGUMENTS: dict[str, dict[str, Any]] = {
    "classic": {},
    "quorum": {"x-queue-type": "quorum", "x-delivery-limit": 1000},
    "short": {"x-max-length": SHORT},
}
HEADERS = {"persistent": "true", "content_type": "text/plain", "correlation_id": "c", "reply_to": "/queue/r", "own": "a\\cb ü"}
PROPERTIES = {"delivery_mode": 2, "message_id": "m", "timestamp": 5, "reply_to": "r", "headers": {"text": "a:b", "number": 7}}
EXCUSES = {"stomp.frame-headers": ["*/headers/receipt", "*/headers/transaction"]}


@dataclass
class Destination:
    name: str
    clients: Both[stomp_client.Client]
    mode: str | None = None
    prefetch: int = 0
    ready: int = 0
    unacked: list[bytes] = field(default_factory=list)

    @property
    def path(self) -> str:
        return "/topic/a.b" if self.name == "topic" else f"/amq/queue/{self.name}"


class Scenario:
    def __init__(self, both: Both[Side], seed: int) -> None:
        self.both, self.random = both, Random(seed)
        self.amqp, self.senders = both.each(amqp091.Client), self.connect("1.2")
        self.probes = both.each(amqp091.Client)
        versions = ["1.1", "1.2"]
        self.destinations = [Destination(name, self.connect(self.random.choice(versions))) for name in (*ARGUMENTS, "topic")]
        self.to = self.destinations[0]
        self.sent = 0

    def connect(self, version: str) -> Both[stomp_client.Client]:
        node = self.random.randrange(3)
        return self.both.each(lambda side: stomp_client.Client(side, node, version))

    def run(self, steps: int) -> None:
        self.amqp.same("declare", lambda client: [client.declare(*queue) for queue in ARGUMENTS.items()])
        weights = {self.send: 20, self.publish: 10, self.subscribe: 12, self.settle: 30, self.transaction: 5}
        play(self.random, weights | {self.unsubscribe: 3, self.reconnect: 3, self.get: 3}, steps, after=self.receive)

    def receive(self) -> None:
        to = self.to
        room = 0 if to.mode is None else to.ready if to.mode == "auto" else to.prefetch - len(to.unacked)
        count = min(to.ready, room)
        messages = to.clients.same(f"  {count} from {to.name}", lambda client: client.receive(count), EXCUSES)
        assert len(messages) == count, messages
        to.unacked += [it["body"] for it in messages if to.mode != "auto"]
        to.ready = min(to.ready - count, {"short": SHORT, "topic": 0 if to.mode is None else to.ready}.get(to.name, to.ready))
        self.to = self.random.choice(self.destinations)

    def call(self, clients: Both[stomp_client.Client], command: str, body: bytes = b"", **headers: Any) -> Event:
        reply = clients.same(f"{self.to.name}: {command} {body!r} {headers}", lambda it: it.call(command, body, **headers))
        assert reply["name"] == "RECEIPT", reply
        return reply

    def some(self, choices: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in choices.items() if self.random.random() < 0.3}

    def body(self) -> bytes:
        self.sent += 1
        return b"%d" % self.sent

    def send(self) -> None:
        self.call(self.senders, "SEND", self.body(), destination=self.to.path, **self.some(HEADERS))
        self.to.ready += 1

    def publish(self) -> None:
        exchange, key = ("amq.topic", "a.b") if self.to.name == "topic" else ("", self.to.name)
        body, properties = self.body(), self.some(PROPERTIES)
        self.amqp.same(f"publish {key} {body!r} {properties}", lambda it: it.publish(exchange, key, body, **properties))
        self.to.ready += 1

    def get(self) -> None:
        if self.to.ready and self.to.name != "topic":
            self.amqp.same(f"get {self.to.name}", lambda client: {"headers": {}, **client.get(self.to.name)}, EXCUSES)
            self.to.ready -= 1

    def subscribe(self) -> None:
        to = self.to
        if to.mode is None:
            to.mode, to.prefetch = self.random.choice(["auto", "client", "client-individual"]), self.random.randint(1, 3)
            path = self.random.choice(["/topic/a.*", "/topic/#", "/exchange/amq.topic/a.b"]) if to.name == "topic" else to.path
            self.call(to.clients, "SUBSCRIBE", id="s", destination=path, ack=to.mode, prefetch_count=to.prefetch)

    def settle(self) -> None:
        to = self.to
        if not to.unacked:
            return
        at, command = self.random.randrange(len(to.unacked)), self.random.choice(["ACK", "ACK", "NACK"])
        body, covered = to.unacked[at], slice(0 if to.mode == "client" else at, at + 1)
        requeues = command == "NACK" and self.random.random() < 0.7
        requeues &= not (to.name == "short" and listed("amqp091.requeue-into-full-queue"))
        headers = {"requeue": "false"} if command == "NACK" and not requeues else {}
        to.clients.same(f"{to.name}: {command} {body!r} {headers}", lambda client: client.settle(command, body, **headers))
        to.ready += len(to.unacked[covered]) * requeues
        del to.unacked[covered]

    def transaction(self) -> None:
        end, body = self.random.choice(["COMMIT", "ABORT"]), self.body()

        def run(client: stomp_client.Client) -> list[str]:
            client.send("BEGIN", transaction="t")
            client.send("SEND", body, destination=self.to.path, transaction="t", receipt="send")
            frames = [client.call(end, transaction="t"), *([client.frame()] if end == "COMMIT" else [])]
            # RabbitMQ's two receipts come from different processes.
            return sorted(frame["headers"]["receipt-id"] for frame in frames)

        self.senders.same(f"{self.to.name}: {end} {body!r}", run)
        self.to.ready += end == "COMMIT"

    def unsubscribe(self) -> None:
        if self.to.mode and not self.to.unacked:
            self.call(self.to.clients, "UNSUBSCRIBE", id="s")
            self.to.mode = None
            if self.to.name == "topic":
                self.probes.each(self.await_no_route)

    def reconnect(self) -> None:
        to = self.to
        if to.name == "short" and to.unacked and listed("amqp091.requeue-into-full-queue"):
            return
        # Without the receipt of a DISCONNECT, RabbitMQ may not have applied the last ACK.
        self.call(to.clients, "DISCONNECT")
        to.clients.each(stomp_client.Client.close)
        to.clients.each(stomp_client.Client.open)
        to.mode, to.ready, to.unacked = None, to.ready + len(to.unacked), []
        if to.name == "topic":
            self.probes.each(self.await_no_route)
        else:
            self.amqp.each(self.await_requeue)

    @staticmethod
    def await_no_route(client: amqp091.Client) -> None:
        """RabbitMQ deletes a subscription's queue after the receipt, and refuses the messages that reach it meanwhile."""
        while not any(it["name"] == "basic.return" for it in client.take()):
            client.publish("amq.topic", "a.b", mandatory=True)

    def await_requeue(self, client: amqp091.Client) -> None:
        while (counts := client.declare(self.to.name, passive=True))["consumer_count"] or counts["message_count"] < self.to.ready:
            pass
