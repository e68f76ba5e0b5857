"""A STOMP client whose every step ends with a receipt or an ERROR, and returns all that the broker has sent."""

import socket
from typing import Any

from harness.management import DEADLINE_S
from harness.stomp_wire import encode

from judge.amqp091 import Event, masked
from judge.brokers import Side


class Client:
    def __init__(self, side: Side, node: int = 0, version: str | None = "1.2") -> None:
        """Without a version, the caller sends the CONNECT."""
        self.side, self.node, self.version = side, node, version
        self.open()

    def open(self) -> None:
        self.socket = socket.create_connection(("127.0.0.1", self.side.node(self.node).stomp_port), DEADLINE_S / 6)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.messages: list[Event] = []
        # The `message-id` of each body, as it came.
        self.ids: dict[bytes, str] = {}
        if self.version:
            login = {"host": self.side.vhost, "login": "guest", "passcode": "guest", "accept_version": self.version}
            assert self.write(encode("CONNECT", b"", **login))["name"] == "CONNECTED"

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def frame(self) -> Event:
        try:
            while (command := self.input.readline()) == b"\n":
                pass
        except ConnectionResetError:
            command = b""
        if not command:
            return {"name": "disconnected"}
        headers: dict[str, str] = {}
        while line := self.input.readline()[:-1].decode(errors="backslashreplace"):
            # The first of repeated headers counts.
            headers.setdefault(*line.split(":", 1))
        body = self.input.read(int(headers.get("content-length", 0)) + 1)[:-1]
        if "message-id" in headers:
            self.ids[body] = headers["message-id"]
        return {"name": command.decode().strip(), "headers": {key: masked(it) for key, it in headers.items()}, "body": body}

    def write(self, data: bytes) -> Event:
        """Returns the next frame that is no MESSAGE."""
        self.socket.sendall(data)
        while (frame := self.frame())["name"] == "MESSAGE":
            self.messages.append(frame)
        return frame

    def call(self, command: str, body: bytes = b"", **headers: Any) -> Event:
        return self.write(encode(command, body, **{"receipt": "r", **headers}))

    def send(self, command: str, body: bytes = b"", **headers: Any) -> None:
        self.socket.sendall(encode(command, body, **headers))

    def settle(self, command: str, body: bytes, **headers: Any) -> Event:
        """Sends an ACK or NACK for the message with this body."""
        return self.call(command, b"", **{"id" if self.version == "1.2" else "message_id": self.ids[body]}, **headers)

    def receive(self, count: int = 1) -> list[Event]:
        while len(self.messages) < count:
            self.messages.append(self.frame())
        messages, self.messages = self.messages, []
        return messages
