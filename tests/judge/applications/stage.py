"""What each application gets from its test: the nodes' ports, a place for its outcomes, and the death of the first node.

An application declares its queues through the last node. RabbitMQ keeps a classic queue only there, so both brokers keep every queue.
"""

import contextlib
import itertools
import json
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

AMQP_PORTS = [int(port) for port in os.environ["AMQP_PORTS"].split()]
MQTT_PORTS = [int(port) for port in os.environ["MQTT_PORTS"].split()]
FOLDER = Path(os.environ["STAGE_FOLDER"])
DEADLINE_S = 120


def url(port: int) -> str:
    return f"amqp://guest:guest@127.0.0.1:{port}"


def report(name: str, outcome: object) -> None:
    with (FOLDER / "outcomes").open("a") as file:
        print(json.dumps([name, outcome]), file=file)


def record(kind: str, value: object) -> None:
    """Notes a piece of work. Worker processes share the file."""
    with (FOLDER / "work").open("a") as file:
        file.write(json.dumps([kind, value]) + "\n")


def recorded(kind: str) -> list[Any]:
    (file := FOLDER / "work").touch()
    lines = (json.loads(line) for line in file.read_text().splitlines(keepends=True) if line.endswith("\n"))
    return [value for name, value in lines if name == kind]


def until(holds: Callable[[], Any], what: str) -> Any:
    deadline = time.monotonic() + DEADLINE_S
    while not (seen := holds()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)
    return seen


def awaited(kind: str, count: int) -> list[Any]:
    """The records of a kind, once `count` of them differ."""
    until(lambda: len(set(map(repr, recorded(kind)))) >= count, f"{count} of {kind} are done")
    return recorded(kind)


def await_others() -> None:
    """Returns when every application has done its work on the healthy cluster."""
    print("done", flush=True)
    sys.stdin.readline()


def await_death() -> None:
    """Returns when the test has killed the first node."""
    print("ready", flush=True)
    sys.stdin.readline()


def is_dead() -> bool:
    """Whether the first node has been killed. A task that must span its death waits for this."""
    return (FOLDER / "dead").exists()


@contextlib.contextmanager
def worker(*words: str) -> Iterator[None]:
    """Runs a worker, and starts it again if it exits, as a service manager does. `{}` stands for the number of the start."""

    def supervise() -> None:
        for start in itertools.count():
            command = [sys.executable, "-m", *(word.format(start) for word in words)]
            record("exit", subprocess.run(command, stdin=subprocess.DEVNULL, stdout=sys.stderr).returncode)
            time.sleep(2)

    threading.Thread(target=supervise, daemon=True).start()
    yield
    report("exits of the worker", len(recorded("exit")))


def balancer(ports: list[int]) -> int:
    """Starts a proxy to the first port that accepts, for a client that takes one address. Returns the proxy's port."""
    listener = socket.create_server(("127.0.0.1", 0))

    def copy(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def serve() -> None:
        while True:
            client, _ = listener.accept()
            for port in ports:
                with contextlib.suppress(ConnectionError):
                    node = socket.create_connection(("127.0.0.1", port))
                    for pair in (client, node), (node, client):
                        pair[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                        threading.Thread(target=copy, args=pair, daemon=True).start()
                    break

    threading.Thread(target=serve, daemon=True).start()
    return listener.getsockname()[1]
