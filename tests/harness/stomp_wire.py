"""A blocking STOMP client that shows every frame, over TCP, TLS or a WebSocket."""

import socket
import ssl
from typing import Any, NamedTuple, Self

import websocket

from .management import DEADLINE_S


class Frame(NamedTuple):
    command: str
    headers: dict[str, str]
    body: bytes


class StompError(ConnectionError):
    """The broker sent an ERROR frame."""

    def __init__(self, frame: Frame) -> None:
        super().__init__(f"{frame.headers['message']}: {frame.body.decode()}")
        self.headers = frame.headers


def encode(command: str, body: bytes = b"", **headers: object) -> bytes:
    """An underscore in a header's name stands for a hyphen. Values are not escaped, and None leaves a header out."""
    headers["content_length"] = len(body) if b"\0" in body else None
    lines = [f"{name.replace('_', '-')}:{value}\n" for name, value in headers.items() if value is not None]
    return f"{command}\n{''.join(lines)}\n".encode() + body + b"\0"


class StompWire:
    def __init__(self, port: int, web: bool = False, tls: ssl.SSLContext | None = None, preamble: bytes = b"", **options: Any) -> None:
        """`preamble` precedes everything else. `options` are those of the WebSocket."""
        self.socket = socket.create_connection(("127.0.0.1", port), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(preamble)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.web: Any = web and websocket.create_connection(f"ws://127.0.0.1:{port}/ws", DEADLINE_S, socket=self.socket, **options)
        self.unread = b""
        self.messages: list[Frame] = []

    def write(self, data: bytes) -> None:
        (self.web.send_binary if self.web else self.socket.sendall)(data)

    def send(self, command: str, body: bytes = b"", **headers: Any) -> None:
        self.write(encode(command, body, **headers))

    def read(self) -> None:
        opcode, data = self.web.recv_data() if self.web else (None, self.socket.recv(1 << 20))
        if not data or opcode == websocket.ABNF.OPCODE_CLOSE:
            raise ConnectionError("the broker closed the connection")
        self.unread += data

    def frame(self) -> Frame:
        while b"\n\n" not in self.unread.lstrip():
            self.read()
        head, self.unread = self.unread.lstrip().split(b"\n\n", 1)
        command, *lines = head.decode(errors="surrogateescape").split("\n")
        headers = dict(line.split(":", 1) for line in lines)
        length = int(headers.get("content-length", 0))
        while len(self.unread) <= length:
            self.read()
        frame, self.unread = Frame(command, headers, self.unread[:length]), self.unread[length + 1 :]
        if command == "ERROR":
            raise StompError(frame)
        return frame

    def connect(self, **headers: Any) -> Self:
        self.send("CONNECT", **{"accept_version": "1.2", **headers})
        self.server = self.frame().headers
        return self

    def receipt(self) -> str:
        while (frame := self.frame()).command == "MESSAGE":
            self.messages.append(frame)
        return frame.headers["receipt-id"]

    def call(self, command: str, body: bytes = b"", **headers: Any) -> Self:
        self.send(command, body, receipt="r", **headers)
        assert self.receipt() == "r"
        return self

    def receive(self) -> Frame:
        return self.messages.pop(0) if self.messages else self.frame()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
