"""An AMQP 0-9-1 client that pipelines its requests, and only counts the replies and deliveries."""

import select
import socket
import struct
from collections import Counter
from collections.abc import Iterable
from typing import Any

import methods
from harness.management import DEADLINE_S
from wire import BODY, CAPABILITIES, HEADER, METHOD, PROTOCOL_HEADER, frame

NAMES = {struct.pack(">HH", *ids): definition.name for ids, definition in methods.BY_IDS.items()}


def method(name: str, channel: int = 1, **fields: Any) -> bytes:
    return frame(METHOD, channel, methods.encode(name, fields))


def message(key: str, exchange: str = "", channel: int = 1, **properties: Any) -> bytes:
    header = struct.pack(">HHQ", 60, 0, 1) + methods.encode_properties({"delivery_mode": 2, **properties})
    publish = method("basic.publish", channel, exchange=exchange, routing_key=key)
    return publish + frame(HEADER, channel, header) + frame(BODY, channel, b"m")


LOGIN = method("connection.start-ok", 0, client_properties={"capabilities": CAPABILITIES}, mechanism="PLAIN", response="\0guest\0guest")
OPEN = method("connection.tune-ok", 0, frame_max=131072) + method("connection.open", 0, virtual_host="/") + method("channel.open")


class Client:
    """A connection with channel 1."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = b""
        self.unclaimed = Counter[str]()
        self.latest: dict[str, tuple[int, bytes]] = {}
        self.exchange(PROTOCOL_HEADER + LOGIN + OPEN, "channel.open-ok")

    def exchange(self, data: bytes, reply: str, count: int = 1) -> dict[str, Any]:
        """Sends `data`, and waits for `count` methods named `reply`. Returns the fields and the channel of the last."""
        output, poll = memoryview(data), select.poll()
        while output or self.unclaimed[reply] < count:
            poll.register(self.socket, select.POLLIN | (select.POLLOUT if output else 0))
            events = poll.poll(1000 * DEADLINE_S)
            assert events, f"{self.unclaimed[reply]} of {count} {reply} have arrived"
            if events[0][1] == select.POLLOUT:
                output = output[self.socket.send(output) :]
            else:
                self.read()
        self.unclaimed[reply] -= count
        channel, payload = self.latest[reply]
        return {"channel": channel, **methods.decode(payload)[1]}

    def read(self) -> None:
        data, at = self.input + self.socket.recv(1 << 20), 0
        assert len(data) > len(self.input), "the node closed the connection"
        while at + 8 <= len(data):
            kind, channel, size = struct.unpack_from(">BHI", data, at)
            if at + 8 + size > len(data):
                break
            if kind == METHOD:
                payload = data[at + 7 : at + 7 + size]
                name = NAMES[payload[:4]]
                assert not name.endswith(".close"), payload
                self.unclaimed[name] += 1
                self.latest[name] = channel, payload
            at += 8 + size
        self.input = data[at:]

    def call(self, name: str, **fields: Any) -> dict[str, Any]:
        return self.each(name, [fields])

    def each(self, name: str, requests: Iterable[dict[str, Any]]) -> dict[str, Any]:
        frames = [method(name, **fields) for fields in requests]
        return self.exchange(b"".join(frames), f"{name}-ok", len(frames))

    def send(self, data: bytes, queue: str = "q") -> int:
        """Sends methods that have no reply. Returns the number of ready messages that `queue` has after them."""
        return self.exchange(data + method("queue.declare", queue=queue, passive=True), "queue.declare-ok")["message_count"]

    def close(self) -> None:
        self.call("connection.close", channel=0)
        self.socket.close()
