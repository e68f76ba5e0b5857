"""An MQTT client that can send any CONNECT, and that turns each packet into values which the judge compares."""

import io
import socket
from collections.abc import Iterable, Mapping
from typing import Any

from harness.management import DEADLINE_S
from harness.mqtt_wire import CONNACK, DISCONNECT, PINGRESP, PUBACK, SUBACK, UNSUBACK, read_sized, sized, text

from judge.brokers import Side

Packet = dict[str, Any]
Properties = Mapping[str, Any]

# The identifier of each property, and its width or type.
PROPERTIES: dict[str, tuple[int, int | str]] = {
    "utf8": (0x01, 1), "expiry": (0x02, 4), "content_type": (0x03, "text"), "response_topic": (0x08, "text"),
    "correlation": (0x09, "binary"), "subscription_ids": (0x0B, "varint"), "session_expiry": (0x11, 4),
    "assigned_id": (0x12, "text"), "authentication": (0x15, "text"), "will_delay": (0x18, 4), "reason": (0x1F, "text"),
    "receive_maximum": (0x21, 2), "alias_maximum": (0x22, 2), "alias": (0x23, 2), "maximum_qos": (0x24, 1),
    "user": (0x26, "pair"), "packet_maximum": (0x27, 4), "has_shared": (0x2A, 1),
}  # fmt: skip
NAMES = {0x20: "CONNACK", 0x30: "PUBLISH", 0x40: "PUBACK", 0x50: "PUBREC", 0x60: "PUBREL", 0x70: "PUBCOMP", 0x90: "SUBACK",
         0xB0: "UNSUBACK", 0xD0: "PINGRESP", 0xE0: "DISCONNECT"}  # fmt: skip


def binary(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data


def encode(properties: Properties) -> bytes:
    """`user` is a list of pairs, and `subscription_ids` a list of numbers below 128."""
    data = b""
    for name, value in properties.items():
        code, kind = PROPERTIES[name]
        if kind == "pair":
            items = [text(key) + text(it) for key, it in value]
        elif kind == "varint":
            items = [bytes([it]) for it in value]
        else:
            items = [value.to_bytes(kind) if isinstance(kind, int) else text(value) if kind == "text" else binary(value)]
        data += b"".join(bytes([code]) + item for item in items)
    return data


def read_binary(stream: io.BytesIO) -> bytes:
    return stream.read(int.from_bytes(stream.read(2)))


def decode(data: bytes) -> dict[str, Any]:
    stream = io.BytesIO(data)
    found: dict[str, Any] = {}
    while code := stream.read(1):
        name, kind = next((name, kind) for name, (known, kind) in PROPERTIES.items() if known == code[0])
        if kind == "pair":
            found.setdefault(name, []).append((read_binary(stream).decode(), read_binary(stream).decode()))
        elif kind == "varint":
            # The standard gives these no order.
            found[name] = sorted([*found.get(name, []), stream.read(1)[0]])
        elif isinstance(kind, int):
            found[name] = int.from_bytes(stream.read(kind))
        else:
            found[name] = read_binary(stream).decode() if kind == "text" else read_binary(stream)
    return found


class Client:
    """Opens a socket. `connect` sends the CONNECT."""

    def __init__(self, side: Side, version: int = 5, node: int = 0) -> None:
        self.side, self.version = side, version
        self.socket = socket.create_connection(("127.0.0.1", side.node(node).mqtt_port), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.stream = self.socket.makefile("rb")
        self.inbox: list[Packet] = []
        self.aliases: dict[int, str] = {}
        self.last_id = 0

    def listed(self, properties: Properties | None = None) -> bytes:
        return sized(encode(properties or {})) if self.version == 5 else b""

    def send(self, first: int, body: bytes = b"") -> None:
        self.socket.sendall(bytes([first]) + sized(body))

    def start_connect(self, name: str, clean: bool = True, properties: Properties | None = None, *, will: Packet | None = None,
                      flags: int = 0, keep_alive_s: int = 0, login: Iterable[str] | None = None) -> None:  # fmt: skip
        """`flags` are added to those that the other arguments need."""
        words = [self.side.mqtt_user, "guest"] if login is None else list(login)
        flags |= (0, 0x80, 0xC0)[len(words)] | clean << 1
        payload = text(name)
        if will:
            flags |= 4 | will["qos"] << 3 | will.get("retain", False) << 5
            payload += self.listed(will.get("properties")) + text(will["topic"]) + binary(will["body"])
        head = text("MQIsdp" if self.version == 3 else "MQTT") + bytes([self.version, flags]) + keep_alive_s.to_bytes(2)
        self.send(0x10, head + self.listed(properties) + payload + b"".join(map(text, words)))

    def connect(self, name: str, clean: bool = True, properties: Properties | None = None, **more: Any) -> "Client":
        self.start_connect(name, clean, properties, **more)
        self.connack = self.expect(CONNACK)
        return self

    def read(self, count: int) -> bytes:
        if len(data := self.stream.read(count)) < count:
            raise ConnectionError("the broker closed the connection")
        return data

    def packet(self) -> Packet:
        first, body = self.read(1)[0], io.BytesIO(read_sized(self.read))
        kind = first & 0xF0
        packet: Packet = {"type": NAMES[kind]}

        def properties() -> dict[str, Any]:
            return decode(read_sized(body.read)) if self.version == 5 and body.tell() < len(body.getvalue()) else {}

        if kind == 0x30:
            packet |= {"topic": read_binary(body).decode(), "qos": first >> 1 & 3, "retain": bool(first & 1), "dup": bool(first & 8)}
            packet |= {"id": int.from_bytes(body.read(2 if packet["qos"] else 0)), "properties": properties(), "body": body.read()}
            if alias := packet["properties"].pop("alias", None):
                packet["topic"] = self.aliases[alias] = packet["topic"] or self.aliases.get(alias, "")
        elif kind == CONNACK:
            packet |= {"is_present": bool(body.read(1)[0]), "code": body.read(1)[0], "properties": properties()}
        elif kind in (SUBACK, UNSUBACK):
            packet |= {"id": int.from_bytes(body.read(2)), "properties": properties(), "codes": list(body.read())}
        elif kind == DISCONNECT:
            packet |= {"code": int.from_bytes(body.read(1)), "properties": properties()}
        elif kind != PINGRESP:
            packet |= {"id": int.from_bytes(body.read(2)), "code": int.from_bytes(body.read(1)), "properties": properties()}
        return packet

    def reply(self) -> Packet:
        """The next packet that is no PUBLISH."""
        while (packet := self.packet())["type"] == "PUBLISH":
            self.inbox.append(packet)
        return packet

    def expect(self, kind: int) -> Packet:
        assert (packet := self.reply())["type"] == NAMES[kind & 0xF0], packet
        return packet

    def next_id(self) -> bytes:
        self.last_id += 1
        return self.last_id.to_bytes(2)

    def subscribe(self, filters: Iterable[tuple[str, int]], properties: Properties | None = None) -> Packet:
        self.send(0x82, self.next_id() + self.listed(properties) + b"".join(text(it) + bytes([options]) for it, options in filters))
        return self.expect(SUBACK)

    def unsubscribe(self, filters: Iterable[str]) -> Packet:
        self.send(0xA2, self.next_id() + self.listed() + b"".join(map(text, filters)))
        return self.expect(UNSUBACK)

    def start(self, topic: str, body: bytes, qos: int = 0, retain: bool = False, properties: Properties | None = None) -> None:
        self.send(0x30 | qos << 1 | retain, text(topic) + (self.next_id() if qos else b"") + self.listed(properties) + body)

    def publish(self, topic: str, body: bytes, retain: bool = False, properties: Properties | None = None) -> int:
        """Publishes with QoS 1, and returns the reason code."""
        self.start(topic, body, 1, retain, properties)
        return int(self.expect(PUBACK)["code"])

    def ping(self) -> None:
        self.send(0xC0)
        self.expect(PINGRESP)

    def receive(self, acknowledges: bool = True) -> Packet:
        assert (packet := self.inbox.pop(0) if self.inbox else self.packet())["type"] == "PUBLISH", packet
        if acknowledges:
            self.acknowledge(packet)
        return packet

    def acknowledge(self, packet: Packet) -> None:
        if packet["qos"] == 1:
            self.send(PUBACK, packet["id"].to_bytes(2))

    def rest(self) -> list[Packet]:
        """The packets that arrive until the broker closes the connection."""
        packets = []
        with self.socket, self.stream:
            try:
                while True:
                    packets.append(self.packet())
            except ConnectionError:
                return packets

    def leave(self, says_goodbye: bool = True) -> list[Packet]:
        if says_goodbye:
            self.send(DISCONNECT)
        self.socket.shutdown(socket.SHUT_WR)
        return self.rest()
