"""A client of the stream protocol that returns the broker's answers in a comparable form, including its refusals."""

import gzip
import socket
import struct
import time
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from io import BytesIO
from typing import Any

from harness import stream_wire
from harness.stream_wire import RESPONSE, Key, sized

from judge.brokers import Side

OK, TIMEOUT_S = 1, 60
UNCHANGED, FIRST, LAST, NEXT = (kind.to_bytes(2) for kind in range(4))


def at_offset(offset: int) -> bytes:
    return struct.pack(">HQ", 4, offset)


def at_time(milliseconds: int) -> bytes:
    return struct.pack(">Hq", 5, milliseconds)


def encode(field: Any) -> bytes:
    """Encodes a text, a list, a map or a one-byte id. A tuple is a sequence of fields, and bytes are already encoded."""
    match field:
        case None:
            return b"\xff\xff"
        case str():
            return len(field.encode()).to_bytes(2) + field.encode()
        case int():
            return bytes([field])
        case tuple():
            return b"".join(map(encode, field))
        case list():
            return len(field).to_bytes(4) + encode(tuple(field))
        case dict():
            return encode(list(field.items()))
    return field


def batch(messages: list[bytes], is_compressed: bool = False) -> bytes:
    return stream_wire.batch(messages, 1, gzip.compress) if is_compressed else stream_wire.batch(messages)


class Fields(BytesIO):
    def number(self, size: int, signed: bool = False) -> int:
        assert len(data := self.read(size)) == size, f"a frame is truncated: {self.getvalue()!r}"
        return int.from_bytes(data, signed=signed)

    def text(self) -> str:
        return self.read(self.number(2)).decode()

    def each(self, read: Callable[[], Any]) -> list[Any]:
        return [read() for _ in range(self.number(4))]

    def entry(self) -> list[bytes]:
        if (kind := self.number(1)) < 0x80:
            return [self.read(kind << 24 | self.number(3))]
        count, _, data = self.number(2), self.number(4), self.read(self.number(4))
        records = Fields(gzip.decompress(data) if kind & 0x70 else data)
        return [records.read(records.number(4)) for _ in range(count)]

    def chunk(self) -> list[tuple[int, bytes]]:
        magic, entries, records, _, _, first, checksum, length = struct.unpack(">HHIqQQII8x", self.read(48))
        data = Fields(self.read())
        messages = [message for _ in range(entries) for message in data.entry()]
        assert (magic, records, checksum, length) == (0x5000, len(messages), zlib.crc32(data.getvalue()), data.tell())
        return list(enumerate(messages, first))


class Closed(Exception):
    """The broker has ended the connection."""


class Client:
    def __init__(self, side: Side, node: int = 0, stream: str = "s") -> None:
        self.side, self.stream = side, stream
        self.socket = socket.create_connection(("127.0.0.1", side.node(node).stream_port), TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        # The frames that have arrived and that no method has used yet, by their key.
        self.frames: dict[int, list[Fields]] = defaultdict(list)
        # The unread offsets and messages of each subscription.
        self.delivered: dict[int, list[tuple[int, bytes]]] = defaultdict(list)

    def login(self, user: str = "guest", password: str = "guest", mechanism: str = "PLAIN") -> int:
        assert (self.code(Key.PEER_PROPERTIES, {}), self.code(Key.SASL_HANDSHAKE)) == (OK, OK)
        return self.authenticate(user, password, mechanism)

    def authenticate(self, user: str, password: str, mechanism: str = "PLAIN") -> int:
        return self.code(Key.SASL_AUTHENTICATE, mechanism, sized(f"\0{user}\0{password}".encode()))

    def tune(self) -> tuple[int, int]:
        frame_max, heartbeat = struct.unpack(">II", self.take(Key.TUNE).read())
        self.send(Key.TUNE, struct.pack(">II", frame_max, 0))
        return frame_max, heartbeat

    def opened(self, user: str = "guest") -> "Client":
        assert self.login(user) == OK
        self.tune()
        assert self.code(Key.OPEN, self.side.vhost) == OK
        return self

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, key: int, *fields: Any, version: int = 1) -> None:
        # If the broker has already reset the connection, `receive` reports its end.
        with suppress(ConnectionError):
            self.socket.sendall(sized(struct.pack(">HH", key, version) + encode(fields)))

    def receive(self) -> None:
        try:
            size = self.input.read(4)
        except ConnectionError:
            size = b""
        if not size:
            raise Closed("disconnected")
        frame = Fields(self.input.read(int.from_bytes(size)))
        key, _ = frame.number(2), frame.number(2)
        if key == Key.CLOSE:
            frame.number(4)
            raise Closed(f"closed with {frame.number(2)}")
        if key == Key.DELIVER:
            self.delivered[frame.number(1)] += frame.chunk()
        else:
            self.frames[key].append(frame)

    def take(self, key: int) -> Fields:
        while not self.frames[key]:
            self.receive()
        return self.frames[key].pop(0)

    def call(self, key: int, *fields: Any) -> Fields:
        self.send(key, b"call", *fields)
        response = self.take(key | RESPONSE)
        assert response.read(4) == b"call"
        return response

    def code(self, key: int, *fields: Any) -> int:
        return self.call(key, *fields).number(2)

    def query(self, key: int, reference: str, stream: str | None = None) -> tuple[int, int]:
        response = self.call(key, reference, stream or self.stream)
        return response.number(2), response.number(8)

    def names(self, key: int, *fields: Any) -> tuple[int, list[str]]:
        response = self.call(key, *fields)
        return response.number(2), response.each(response.text)

    def stats(self, stream: str | None = None) -> tuple[int, dict[str, int]]:
        response = self.call(Key.STREAM_STATS, stream or self.stream)
        return response.number(2), dict(response.each(lambda: (response.text(), response.number(8, signed=True))))

    def metadata(self, *streams: str) -> dict[str, tuple[int, bool]]:
        """Each stream's code, and whether its leader is one of the listed nodes."""
        response = self.call(Key.METADATA, list(streams))
        nodes = response.each(lambda: (response.number(2), response.text(), response.number(4))[0])
        rows = response.each(lambda: (response.text(), response.number(2), response.number(2), response.each(lambda: response.number(2))))
        return {name: (code, leader in nodes) for name, code, leader, _ in rows}

    def declare(self, publisher: int = 0, reference: str | None = "", stream: str | None = None) -> int:
        return self.code(Key.DECLARE_PUBLISHER, publisher, reference, stream or self.stream)

    def publish(self, entries: Iterable[tuple[int, bytes]], publisher: int = 0, filter_value: str | None = None) -> list[tuple[int, int]]:
        """Sends publishing ids with encoded entries in one frame. Returns each id with its code."""
        items = [(number.to_bytes(8), filter_value or b"", entry) for number, entry in entries]
        self.send(Key.PUBLISH, publisher, items, version=2 if filter_value else 1)
        outcomes: list[tuple[int, int]] = []
        while len(outcomes) < len(items):
            self.receive()
            for key in (Key.PUBLISH_CONFIRM, Key.PUBLISH_ERROR):
                for frame in self.frames.pop(key, []):
                    assert frame.number(1) == publisher
                    outcomes += [(frame.number(8), OK if key == Key.PUBLISH_CONFIRM else frame.number(2)) for _ in range(frame.number(4))]
        return sorted(outcomes)

    def append(self, *messages: bytes, filter_value: str | None = None) -> None:
        """Stores each message in a chunk of its own."""
        assert self.declare(255) == OK
        for message in messages:
            assert self.publish([(1, sized(message))], 255, filter_value) == [(1, OK)]
        assert self.code(Key.DELETE_PUBLISHER, 255) == OK

    def subscribe(
        self, subscription: int = 0, start: bytes = FIRST, properties: Mapping[str, str] | None = None, credit: int = 10_000, stream: str | None = None
    ) -> int:
        return self.code(Key.SUBSCRIBE, subscription, stream or self.stream, start, credit.to_bytes(2), properties or {})

    def read_through(self, last: bytes, subscription: int = 0) -> list[tuple[int, bytes]]:
        while last not in dict(self.delivered[subscription]).values():
            self.receive()
        return self.delivered.pop(subscription)

    def answer_update(self, start: bytes = FIRST) -> tuple[int, bool]:
        """Answers the next ConsumerUpdate. Returns its subscription, and whether that is now active."""
        update = self.take(Key.CONSUMER_UPDATE)
        self.send(Key.CONSUMER_UPDATE | RESPONSE, update.read(4), OK.to_bytes(2), start)
        return update.number(1), bool(update.number(1))

    def store(self, reference: str, offset: int) -> None:
        """Stores an offset, and waits until a query returns it."""
        self.send(Key.STORE_OFFSET, reference, self.stream, offset.to_bytes(8))
        deadline = time.monotonic() + TIMEOUT_S
        while (found := self.query(Key.QUERY_OFFSET, reference)) != (OK, offset):
            assert time.monotonic() < deadline, f"{offset} was stored, and the query returns {found}"
