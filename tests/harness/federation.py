"""Sets up federation through the HTTP API of Leveret or RabbitMQ, and cuts links."""

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

import pika

from .management import DEADLINE_S, Api

PLUGINS = ("rabbitmq_management", "rabbitmq_federation", "rabbitmq_federation_management")
PERSISTENT = pika.BasicProperties(delivery_mode=2)


def until(holds: Callable[[], Any], what: str) -> Any:
    """Returns the first true result of `holds`."""
    deadline = time.monotonic() + DEADLINE_S
    while not (seen := holds()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)
    return seen


def set_upstream(api: Api, vhost: str, uri: str | list[str], name: str = "up", **settings: Any) -> None:
    """Sets an upstream. An underscore in the name of a setting stands for a hyphen."""
    value = {"uri": uri, "reconnect-delay": 1, **{key.replace("_", "-"): setting for key, setting in settings.items()}}
    answer = api.put(f"/parameters/federation-upstream/{vhost}/{name}", {"value": value})
    assert answer.status in (201, 204), answer.body


def federate(api: Api, vhost: str, uri: str | list[str], **settings: Any) -> None:
    """Sets the upstream `up`, and federates all exchanges and queues whose names start with `fed`."""
    set_upstream(api, vhost, uri, **settings)
    answer = api.put(f"/policies/{vhost}/fed", {"pattern": "^fed", "definition": {"federation-upstream-set": "all"}})
    assert answer.status in (201, 204), answer.body


def running(api: Api, vhost: str, count: int = 1) -> list[dict[str, Any]]:
    """Waits until exactly `count` links exist and all run, and returns them."""
    links: list[dict[str, Any]] = api.eventually(f"/federation-links/{vhost}", lambda links: [link["status"] for link in links] == ["running"] * count)
    return links


def bound(api: Api, vhost: str, exchange: str, keys: list[str]) -> list[dict[str, Any]]:
    """Waits until the bindings from an exchange to other exchanges have exactly these keys, and returns them."""

    def copies(bindings: list[dict[str, Any]]) -> list[dict[str, Any]]:
        return [binding for binding in bindings if binding["destination_type"] == "exchange"]

    path = f"/exchanges/{vhost}/{exchange}/bindings/source"
    return copies(api.eventually(path, lambda bindings: sorted(copy["routing_key"] for copy in copies(bindings)) == keys))


def channel_to(url: str) -> Any:
    """A channel with confirms, on a connection of its own."""
    channel = pika.BlockingConnection(pika.URLParameters(f"{url}?heartbeat=0")).channel()
    channel.confirm_delivery()
    return channel


def take(channel: Any, queue: str) -> tuple[Any, Any, bytes]:
    """Waits for the next message of a queue."""
    message: tuple[Any, Any, bytes] = until(lambda: (got := channel.basic_get(queue, auto_ack=True))[0] and got, f"{queue} has a message")
    return message


class Cable:
    """A TCP relay on loopback. While it is muted it discards data; `cut` breaks its connections."""

    def __init__(self, target_port: int) -> None:
        self.target_port = target_port
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        self.sockets: list[socket.socket] = []
        self.muted = False
        self.discarded_bytes = 0
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self.listener.accept()
                try:
                    far = socket.create_connection(("127.0.0.1", self.target_port))
                except OSError:
                    near.close()
                    continue
                self.sockets += [near, far]
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source: socket.socket, destination: socket.socket) -> None:
        with source:
            with contextlib.suppress(OSError):
                # A stream that has lost bytes must not resume.
                is_broken = False
                while data := source.recv(65536):
                    is_broken = is_broken or self.muted
                    if is_broken:
                        self.discarded_bytes += len(data)
                    else:
                        destination.sendall(data)
            with contextlib.suppress(OSError):
                destination.shutdown(socket.SHUT_RDWR)

    def cut(self) -> None:
        """Breaks the open connections, and relays new ones."""
        self.muted = False
        while self.sockets:
            with contextlib.suppress(OSError):
                self.sockets.pop().shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
        self.cut()
