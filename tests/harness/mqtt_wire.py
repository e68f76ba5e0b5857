"""An MQTT client that sends and receives single packets, so that a test decides on each acknowledgement."""

import contextlib
import socket
from collections.abc import Callable
from typing import Any, NamedTuple

from .management import DEADLINE_S

CONNACK, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK, UNSUBACK, PINGRESP, DISCONNECT = 0x20, 0x40, 0x50, 0x62, 0x70, 0x90, 0xB0, 0xD0, 0xE0


def text(value: str) -> bytes:
    return len(value.encode()).to_bytes(2) + value.encode()


def sized(data: bytes) -> bytes:
    """The data behind its length as a variable byte integer."""
    digits = [len(data) >> shift & 127 for shift in range(0, max(len(data).bit_length(), 1), 7)]
    return bytes([digit | 128 for digit in digits[:-1]] + digits[-1:]) + data


def read_sized(read: Callable[[int], bytes]) -> bytes:
    size, shift = 0, 0
    while (digit := read(1)[0]) > 127:
        size, shift = size | (digit & 127) << shift, shift + 7
    return read(size | digit << shift)


class Will(NamedTuple):
    topic: str
    delay_s: int = 0
    retain: bool = False
    # The default is the client id.
    body: bytes = b""
    properties: bytes = b""


class Message(NamedTuple):
    topic: str
    body: bytes
    qos: int
    retain: bool
    dup: bool
    id: int
    properties: bytes


def connect_packet(client_id: str, expiry_s: int = 0, *, will: Will | None = None, version: int = 5,
                   login: tuple[str, str] = ("guest", "guest"), properties: bytes = b"", keep_alive_s: int = 0) -> bytes:
    """A CONNECT, which asks for a clean start unless it has `expiry_s`."""

    def listed(data: bytes) -> bytes:
        return sized(data) if version == 5 else b""

    flags, payload = 0xC0 if expiry_s else 0xC2, text(client_id)
    if will:
        flags |= 0x0C | will.retain << 5
        payload += listed(b"\x18" + will.delay_s.to_bytes(4) + will.properties) + text(will.topic) + text(will.body.decode() or client_id)
    head = text("MQTT") + bytes([version, flags]) + keep_alive_s.to_bytes(2) + listed(b"\x11" + expiry_s.to_bytes(4) + properties)
    return b"\x10" + sized(head + payload + b"".join(map(text, login)))


class MqttWire:
    """Connects at once. With `expiry_s` it resumes its session; `code` and `is_resumed` are those of the CONNACK."""

    def __init__(self, node: Any, client_id: str, expiry_s: int = 0, *, will: Will | None = None, version: int = 5,
                 login: tuple[str, str] = ("guest", "guest"), properties: bytes = b"", keep_alive_s: int = 0) -> None:
        self.socket = socket.create_connection((node.host, node.ports["mqtt"]), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.version = version
        self.inbox: list[tuple[int, bytes]] = []
        self.socket.sendall(connect_packet(client_id, expiry_s, will=will, version=version, login=login, properties=properties, keep_alive_s=keep_alive_s))
        self.is_resumed, self.code = self.expect(CONNACK)[:2]

    def listed(self, properties: bytes = b"") -> bytes:
        return sized(properties) if self.version == 5 else b""

    def send(self, first: int, body: bytes = b"") -> None:
        self.socket.sendall(bytes([first]) + sized(body))

    def read(self, count: int) -> bytes:
        data = b""
        while len(data) < count:
            if not (more := self.socket.recv(count - len(data))):
                raise ConnectionError("the broker closed the connection")
            data += more
        return data

    def packet(self) -> tuple[int, bytes]:
        return self.read(1)[0], read_sized(self.read)

    def expect(self, kind: int) -> bytes:
        """The next packet that is no PUBLISH."""
        while (packet := self.packet())[0] >> 4 == 3:
            self.inbox.append(packet)
        assert packet[0] == kind, packet
        return packet[1]

    def ack(self, kind: int, packet_id: int, answer: int | None = None) -> None:
        self.send(kind, packet_id.to_bytes(2))
        assert answer is None or self.expect(answer)[:2] == packet_id.to_bytes(2)

    def subscribe(self, topic_filter: str, options: int = 1, properties: bytes = b"", code: int | None = None) -> "MqttWire":
        self.send(0x82, b"\0\1" + self.listed(properties) + text(topic_filter) + bytes([options]))
        assert self.expect(SUBACK)[-1] == (options & 3 if code is None else code)
        return self

    def unsubscribe(self, topic_filter: str) -> int:
        self.send(0xA2, b"\0\1" + self.listed() + text(topic_filter))
        return self.expect(UNSUBACK)[-1]

    def start(self, topic: str, body: bytes, qos: int = 1, *, retain: bool = False, packet_id: int = 1, properties: bytes = b"") -> None:
        self.send(0x30 | qos << 1 | retain, text(topic) + (packet_id.to_bytes(2) if qos else b"") + self.listed(properties) + body)

    def publish(self, topic: str, body: bytes, qos: int = 1, **options: Any) -> int:
        """Completes a publish, and returns its reason code."""
        self.start(topic, body, qos, **options)
        reply = self.expect(PUBACK if qos == 1 else PUBREC) if qos else b""
        if (code := int.from_bytes(reply[2:3])) < 0x80 and qos == 2:
            self.ack(PUBREL, int.from_bytes(reply[:2]), PUBCOMP)
        return code

    def receive(self, ack: bool = True) -> Message:
        first, data = self.inbox.pop(0) if self.inbox else self.packet()
        assert first >> 4 == 3, (first, data)

        def take(count: int) -> bytes:
            nonlocal data
            taken, data = data[:count], data[count:]
            return taken

        qos, topic = first >> 1 & 3, take(int.from_bytes(take(2))).decode()
        packet_id, properties = int.from_bytes(take(2 if qos else 0)), read_sized(take) if self.version == 5 else b""
        if ack and qos == 2:
            self.ack(PUBREC, packet_id, PUBREL)
        if ack and qos:
            self.ack(PUBACK if qos == 1 else PUBCOMP, packet_id)
        return Message(topic, data, qos, bool(first & 1), bool(first & 8), packet_id, properties)

    def bodies(self, count: int) -> list[bytes]:
        return [self.receive().body for _ in range(count)]

    def ping(self) -> None:
        self.send(0xC0)
        self.expect(PINGRESP)

    def await_close(self) -> None:
        with self.socket, contextlib.suppress(ConnectionError):
            while True:
                self.packet()

    def leave(self, body: bytes = b"") -> None:
        self.send(DISCONNECT, body)
        self.await_close()
