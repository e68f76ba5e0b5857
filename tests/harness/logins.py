"""What the tests of external logins share: a broker with backends, and servers on loopback."""

import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from wire import Broker, Refused, Wire

from harness.management import DEADLINE_S, Answer, Api, Managed, start


class Node:
    """A running broker. Its chain must admit the stored user `guest`."""

    def __init__(self, managed: Managed) -> None:
        self.server: Any = managed.server
        self.api, self.metrics = managed.api, managed.metrics

    def address(self, user: str, secret: str, vhost: str = "/") -> Broker:
        return Broker("127.0.0.1", self.server.port, user, secret, vhost)

    def open(self, user: str, secret: str, vhost: str = "/") -> Wire:
        return Wire.opened(self.address(user, secret, vhost))

    def login(self, user: str, secret: str, vhost: str = "/") -> int:
        """200 if the connection opens, and otherwise the reply code."""
        return code(lambda: self.open(user, secret, vhost).close())

    def bearer(self, token: str, method: str, path: str, body: object = None) -> Answer:
        return Api(self.api.port, None).send(method, "/api" + path, body, Authorization=f"Bearer {token}")

    def backend(self, name: str) -> dict[str, Any]:
        return next(row for row in self.api.get("/auth/backends").json if row["name"] == name)


def code(action: Callable[[], object]) -> int:
    """200 if `action` passes, and otherwise the code with which the broker closes the channel or the connection."""
    try:
        action()
    except Refused as refusal:
        return refusal.code
    return 200


@contextmanager
def broker(launch: Any, settings: dict[str, Any]) -> Iterator[Node]:
    """A broker that tries its stored users first, and logs everything."""
    node = Node(start(launch, "logins", **{"auth_backends.1": "internal", "log.console.level": "debug", **settings}))
    with node.server:
        yield node


@contextmanager
def serving(command: Sequence[object], port: int) -> Iterator[None]:
    """Runs a program, and enters once it listens on `port`."""
    with subprocess.Popen(list(map(str, command))) as process:
        try:
            deadline = time.monotonic() + DEADLINE_S
            while not listens(port):
                assert process.poll() is None and time.monotonic() < deadline, f"{command[0]} does not listen"
                time.sleep(0.05)
            yield
        finally:
            process.kill()


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
