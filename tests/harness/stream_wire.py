"""A blocking client of RabbitMQ's stream protocol that shows every frame. It works with any broker."""

import enum
import gzip
import socket
import ssl
import struct
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, Self

from .management import DEADLINE_S

Key = enum.IntEnum("Key", """DECLARE_PUBLISHER PUBLISH PUBLISH_CONFIRM PUBLISH_ERROR QUERY_PUBLISHER_SEQUENCE DELETE_PUBLISHER SUBSCRIBE
    DELIVER CREDIT STORE_OFFSET QUERY_OFFSET UNSUBSCRIBE CREATE DELETE METADATA METADATA_UPDATE PEER_PROPERTIES SASL_HANDSHAKE
    SASL_AUTHENTICATE TUNE OPEN CLOSE HEARTBEAT ROUTE PARTITIONS CONSUMER_UPDATE EXCHANGE_COMMAND_VERSIONS STREAM_STATS
    CREATE_SUPER_STREAM DELETE_SUPER_STREAM RESOLVE_OFFSET_SPEC""")
Code = enum.IntEnum("Code", """OK NO_STREAM SUBSCRIPTION_EXISTS NO_SUBSCRIPTION STREAM_EXISTS UNAVAILABLE UNKNOWN_MECHANISM LOGIN_FAILED
    SASL_ERROR SASL_CHALLENGE LOOPBACK_ONLY VHOST_REFUSED UNKNOWN_FRAME FRAME_TOO_LARGE INTERNAL_ERROR ACCESS_REFUSED
    PRECONDITION_FAILED NO_PUBLISHER NO_OFFSET CHANGED_MECHANISM CHANGED_USER""")
RESPONSE = 0x8000
# "none", "first", "last", "next", an offset, or a time in seconds since the Unix epoch as a float.
Start = str | int | float


class StreamError(ConnectionError):
    """The broker has answered with an error code, or has sent Close."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(f"{Code(code).name}: {reason}")
        self.code = Code(code)


def string(text: str | None) -> bytes:
    return b"\xff\xff" if text is None else struct.pack(">H", len(text.encode())) + text.encode()


def sized(content: bytes) -> bytes:
    return struct.pack(">I", len(content)) + content


def array(items: Iterable[bytes]) -> bytes:
    listed = list(items)
    return struct.pack(">I", len(listed)) + b"".join(listed)


def pairs(mapping: Mapping[str, str] | None) -> bytes:
    return array(string(name) + string(value) for name, value in (mapping or {}).items())


def offset_spec(start: Start) -> bytes:
    if isinstance(start, str):
        return struct.pack(">H", ["none", "first", "last", "next"].index(start))
    return struct.pack(">HQ", 4, start) if isinstance(start, int) else struct.pack(">Hq", 5, round(start * 1000))


def data_section(body: bytes) -> bytes:
    """An AMQP 1.0 message that has only a body."""
    return b"\0Su\xa0" + bytes([len(body)]) + body if len(body) < 256 else b"\0Su\xb0" + sized(body)


def batch(messages: Sequence[bytes], compression: int = 0, compress: Callable[[bytes], bytes] = bytes) -> bytes:
    """A sub-entry batch, for `send_entries`."""
    plain = b"".join(map(sized, messages))
    return struct.pack(">BHI", 0x80 | compression << 4, len(messages), len(plain)) + sized(compress(plain))


class Frame:
    """A received frame, whose fields are read in order."""

    def __init__(self, content: bytes) -> None:
        self.rest = memoryview(content)
        self.key, self.version = self.numbers("HH")

    def take(self, length: int) -> bytes:
        assert length <= len(self.rest), "the frame is truncated"
        taken, self.rest = self.rest[:length], self.rest[length:]
        return bytes(taken)

    def numbers(self, layout: str) -> tuple[int, ...]:
        return struct.unpack(f">{layout}", self.take(struct.calcsize(f">{layout}")))

    def number(self, layout: str) -> int:
        return self.numbers(layout)[0]

    def string(self) -> str:
        return self.take(self.number("H")).decode()

    def array(self, item: Callable[[], Any]) -> list[Any]:
        return [item() for _ in range(self.number("I"))]

    def pairs(self) -> dict[str, str]:
        return dict(self.array(lambda: (self.string(), self.string())))


class Chunk(NamedTuple):
    subscription: int
    committed: int | None
    timestamp_ms: int
    first_offset: int
    messages: list[bytes]


class StreamWire:
    def __init__(self, port: int, tls: ssl.SSLContext | None = None, preamble: bytes = b"", host: str = "127.0.0.1") -> None:
        """`preamble` precedes everything else."""
        self.socket = socket.create_connection((host, port), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket.sendall(preamble)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname=host)
        self.unread = bytearray()
        # The frames that arrived while the client waited for others.
        self.kept: list[Frame] = []
        self.correlation = self.last_id = 0
        # The function that unpacks a received batch, by its compression type.
        self.decompress: dict[int, Callable[[bytes], bytes]] = {0: bytes, 1: gzip.decompress}

    def send(self, key: int, fields: bytes = b"", version: int = 1) -> None:
        self.socket.sendall(sized(struct.pack(">HH", key, version) + fields))

    def frame(self) -> Frame:
        while len(self.unread) < (end := 4 + int.from_bytes(self.unread[:4])):
            if not (data := self.socket.recv(1 << 20)):
                raise ConnectionError("the broker closed the connection")
            self.unread += data
        frame = Frame(bytes(self.unread[4:end]))
        del self.unread[:end]
        if frame.key == Key.CLOSE:
            raise StreamError(frame.numbers("IH")[1], frame.string())
        return frame

    def expect(self, *keys: int) -> Frame:
        """Returns the oldest frame with one of these keys."""
        for index, frame in enumerate(self.kept):
            if frame.key in keys:
                return self.kept.pop(index)
        while (frame := self.frame()).key not in keys:
            self.kept.append(frame)
        return frame

    def request(self, key: int, *fields: bytes) -> Frame:
        """Returns the response from its code on."""
        self.correlation += 1
        self.send(key, struct.pack(">I", self.correlation) + b"".join(fields))
        response = self.expect(key | RESPONSE)
        assert response.number("I") == self.correlation
        return response

    def call(self, key: int, *fields: bytes) -> Frame:
        """Returns the response after its code, which must be OK."""
        response = self.request(key, *fields)
        if (code := response.number("H")) != Code.OK:
            raise StreamError(code, Key(key).name)
        return response

    def authenticate(self, user: str, secret: str, mechanism: str = "PLAIN") -> None:
        self.call(Key.SASL_AUTHENTICATE, string(mechanism), sized(f"\0{user}\0{secret}".encode() if mechanism == "PLAIN" else b""))

    def connect(self, user: str = "guest", secret: str = "guest", vhost: str = "/", mechanism: str = "PLAIN", heartbeat: int = 0,
                frame_max: int | None = None, **properties: str) -> Self:
        self.server = self.call(Key.PEER_PROPERTIES, pairs(properties)).pairs()
        offer = self.call(Key.SASL_HANDSHAKE)
        self.mechanisms = offer.array(offer.string)
        self.authenticate(user, secret, mechanism)
        self.tune = self.expect(Key.TUNE).numbers("II")
        self.send(Key.TUNE | RESPONSE, struct.pack(">II", self.tune[0] if frame_max is None else frame_max, heartbeat))
        self.advertised = self.call(Key.OPEN, string(vhost)).pairs()
        return self

    def create(self, stream: str, arguments: Mapping[str, str] | None = None) -> None:
        self.call(Key.CREATE, string(stream), pairs(arguments))

    def create_super_stream(self, name: str, partitions: Iterable[str], keys: Iterable[str], arguments: Mapping[str, str] | None = None) -> None:
        self.call(Key.CREATE_SUPER_STREAM, string(name), array(map(string, partitions)), array(map(string, keys)), pairs(arguments))

    def metadata(self, *streams: str) -> dict[str, tuple[int, Any, list[Any]]]:
        """Returns each stream's code, and the addresses of its leader and its replicas."""
        frame = self.request(Key.METADATA, array(map(string, streams)))
        brokers = dict(frame.array(lambda: (frame.number("H"), (frame.string(), frame.number("I")))))

        def broker() -> Any:
            return brokers.get(frame.number("H"))

        return dict(frame.array(lambda: (frame.string(), (frame.number("H"), broker(), frame.array(broker)))))

    def declare_publisher(self, stream: str, reference: str = "", publisher: int = 0) -> None:
        self.call(Key.DECLARE_PUBLISHER, bytes([publisher]), string(reference), string(stream))

    def send_entries(self, entries: Sequence[bytes], ids: Iterable[int] | None = None, publisher: int = 0, version: int = 1) -> None:
        """Sends one Publish frame. An entry is a `sized` message or a `batch`; in version 2, a `string` precedes it."""
        if ids is None:
            ids = range(self.last_id + 1, self.last_id + 1 + len(entries))
            self.last_id += len(entries)
        numbered = (struct.pack(">Q", number) + entry for number, entry in zip(ids, entries, strict=True))
        self.send(Key.PUBLISH, bytes([publisher]) + array(numbered), version)

    def outcomes(self, count: int) -> list[tuple[int, int]]:
        """Waits for this many confirms or errors, and returns their publishing ids and codes."""
        outcomes: list[tuple[int, int]] = []
        while len(outcomes) < count:
            frame = self.expect(Key.PUBLISH_CONFIRM, Key.PUBLISH_ERROR)
            for _ in range(frame.numbers("BI")[1]):
                outcomes.append((frame.number("Q"), Code.OK if frame.key == Key.PUBLISH_CONFIRM else frame.number("H")))
        return outcomes

    def publish(self, *messages: bytes, ids: Iterable[int] | None = None, publisher: int = 0, filter_value: str | None = None) -> None:
        """Returns when all messages are confirmed."""
        prefix, version = (b"", 1) if filter_value is None else (string(filter_value), 2)
        self.send_entries([prefix + sized(message) for message in messages], ids, publisher, version)
        for number, code in self.outcomes(len(messages)):
            if code != Code.OK:
                raise StreamError(code, f"publishing id {number}")

    def sequence(self, stream: str, reference: str) -> int:
        return self.call(Key.QUERY_PUBLISHER_SEQUENCE, string(reference), string(stream)).number("Q")

    def subscribe(self, stream: str, start: Start = "first", properties: Mapping[str, str] | None = None, subscription: int = 0,
                  credit: int = 10) -> None:
        self.call(Key.SUBSCRIBE, bytes([subscription]), string(stream), offset_spec(start), struct.pack(">H", credit), pairs(properties))

    def credit(self, chunks: int = 1, subscription: int = 0) -> None:
        self.send(Key.CREDIT, struct.pack(">BH", subscription, chunks))

    def chunk(self) -> Chunk:
        """Waits for a chunk, checks its CRC, and unpacks its batches."""
        frame = self.expect(Key.DELIVER)
        subscription, committed = frame.number("B"), frame.number("Q") if frame.version == 2 else None
        magic, entries, records, timestamp_ms, _epoch, first_offset, crc, length = frame.numbers("HHIqQQII8x")
        assert (magic, crc, length) == (0x5000, zlib.crc32(frame.rest), len(frame.rest))
        messages = [message for _ in range(entries) for message in self.entry(frame)]
        assert (len(messages), len(frame.rest)) == (records, 0)
        return Chunk(subscription, committed, timestamp_ms, first_offset, messages)

    def entry(self, frame: Frame) -> list[bytes]:
        if frame.rest[0] < 0x80:
            return [frame.take(frame.number("I"))]
        kind, records, length = frame.numbers("BHI")
        unpacked = Frame(bytes(4) + self.decompress[kind >> 4 & 7](frame.take(frame.number("I"))))
        assert len(unpacked.rest) == length
        return [unpacked.take(unpacked.number("I")) for _ in range(records)]

    def receive(self, count: int) -> list[tuple[int, bytes]]:
        """Returns at least `count` messages with their offsets, and replaces the used credit."""
        received: list[tuple[int, bytes]] = []
        while len(received) < count:
            chunk = self.chunk()
            received += enumerate(chunk.messages, chunk.first_offset)
            self.credit(1, chunk.subscription)
        return received

    def answer_update(self, start: Start = "none") -> bool:
        """Answers the next ConsumerUpdate, and returns whether it activates the subscription."""
        correlation, _, active = self.expect(Key.CONSUMER_UPDATE).numbers("IBB")
        self.send(Key.CONSUMER_UPDATE | RESPONSE, struct.pack(">IH", correlation, Code.OK) + offset_spec(start))
        return bool(active)

    def store_offset(self, stream: str, reference: str, offset: int) -> None:
        self.send(Key.STORE_OFFSET, string(reference) + string(stream) + struct.pack(">Q", offset))

    def stored_offset(self, stream: str, reference: str) -> int:
        return self.call(Key.QUERY_OFFSET, string(reference), string(stream)).number("Q")

    def stats(self, stream: str) -> dict[str, int]:
        frame = self.call(Key.STREAM_STATS, string(stream))
        return dict(frame.array(lambda: (frame.string(), frame.number("q"))))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.socket.close()
