"""AMQP 1.0 clients for tests: one on Qpid Proton, and one that sends single frames."""

import functools
import socket
import struct
import uuid
from typing import Any

from proton import Data, Delivery, Described, Link, Message, _reactor, symbol, uint, ulong
from proton.reactor import LinkOption
from proton.utils import BlockingConnection

DEADLINE_S = 90
SASL_HEADER, AMQP_HEADER = b"AMQP\3\1\0\0", b"AMQP\0\1\0\0"
OPEN, BEGIN, ATTACH, FLOW, TRANSFER, DISPOSITION, DETACH, END, CLOSE = range(0x10, 0x19)
ACCEPTED, REJECTED, RELEASED, MODIFIED, SOURCE, TARGET = range(0x24, 0x2A)
SASL_MECHANISMS, SASL_INIT, SASL_OUTCOME = 0x40, 0x41, 0x44
HEADER, ANNOTATIONS, PROPERTIES, APPLICATION, DATA, SEQUENCE, VALUE, FOOTER = 0x70, *range(0x72, 0x79)

# Each of Proton's containers would load the system's certificates again, even for a connection without TLS.
_reactor.SSLConfig = functools.cache(_reactor.SSLConfig)  # type: ignore[assignment, misc]


class Paired(LinkOption):
    def apply(self, link: Any) -> None:
        link.source.address = link.target.address = "/management"
        link.snd_settle_mode, link.properties = Link.SND_SETTLED, {symbol("paired"): True}


class Client(BlockingConnection):
    """A connection to a node, as a context manager."""

    def __init__(self, node: Any, user: str = "guest", password: str = "guest") -> None:
        login: dict[str, Any] = {"user": user, "password": password, "allowed_mechs": "PLAIN", "allow_insecure_mechs": True}
        super().__init__(f"amqp://{node.host}:{node.port}", timeout=DEADLINE_S, **login)
        self.responses = self.create_receiver("/management", credit=100, name="pair", options=Paired())
        self.requests = self.create_sender("/management", name="pair", options=Paired())

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def request(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Returns the status and body of the management node's response."""
        link = self.requests.link
        delivery = link.delivery(uuid.uuid4().hex)
        link.stream(encode(PROPERTIES, ["id", None, path, method, "$me"]) + encode(VALUE, body))
        link.advance()
        delivery.settle()
        response: Any = self.responses.receive()
        return int(response.subject), response.body

    def queue(self, **arguments: object) -> str:
        """Declares a durable queue and returns its address. `max_length` stands for `x-max-length`."""
        address = f"/queues/{uuid.uuid4().hex}"
        named = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
        assert self.request("PUT", address, {"durable": True, "arguments": named})[0] == 201
        return address

    def ready(self, address: str) -> int:
        return int(self.request("GET", address)[1]["message_count"])

    def publish(self, address: str | None, *messages: Any) -> list[Any]:
        """Sends messages, or durable ones with the given bodies, and returns their outcomes."""
        sender = self.create_sender(address, name=uuid.uuid4().hex)
        sent: list[Any] = [sender.link.send(it if isinstance(it, Message) else Message(it, durable=True)) for it in messages]
        self.wait(lambda: all(delivery.settled for delivery in reversed(sent)))
        outcomes = [delivery.remote_state for delivery in sent]
        sender.close()
        return outcomes

    def fill(self, address: str, *messages: Any) -> None:
        assert set(self.publish(address, *messages)) == {Delivery.ACCEPTED}

    def receiver(self, address: str | None, **options: Any) -> Any:
        """A receiver without credit. Its `receive` grants one."""
        return self.create_receiver(address, credit=0, name=uuid.uuid4().hex, **options)

    def drain(self, receiver: Any, credit: int = 10_000) -> list[Any]:
        """Returns the messages that a drain brings. They stay unsettled."""
        receiver.link.drain(credit)
        self.wait(lambda: receiver.link.credit == 0)
        receiver.link.drain_mode = False
        return [receiver.fetcher.pop() for _ in range(receiver.fetcher.has_message)]


def described(code: int, content: Any) -> Any:
    return Described(ulong(code), content)


def encode(code: int, content: object) -> bytes:
    data = Data()
    data.put_object(described(code, content))
    return bytes(data.encode())


def frame(code: int, *fields: object, payload: bytes = b"", channel: int = 0) -> bytes:
    """Encodes a frame. A plain integer becomes a `uint`."""
    body = encode(code, [uint(it) if type(it) is int else it for it in fields]) + payload
    return struct.pack(">IBBH", 8 + len(body), 2, code >= 0x40, channel) + body


def attach(handle: int, address: str, receives: bool, *further: object) -> bytes:
    ends = described(SOURCE, [address]), described(TARGET, [address])
    return frame(ATTACH, f"link-{handle}", handle, receives, None, None, *ends, None, None, 0, *further)


LOGIN = SASL_HEADER + frame(SASL_INIT, symbol("PLAIN"), b"\0guest\0guest") + AMQP_HEADER
START = LOGIN + frame(OPEN, "raw", None, 512) + frame(BEGIN, None, 0, 100_000, 100_000)


class Raw:
    """A socket, as a context manager. After the default start it has a session, and gets frames of 512 bytes."""

    def __init__(self, node: Any, start: bytes = START) -> None:
        self.socket = socket.create_connection((node.host, node.port), DEADLINE_S)
        self.input = self.socket.makefile("rb")
        self.send(start)

    @classmethod
    def over(cls, accepted: socket.socket) -> "Raw":
        """The server's end of a connection, for a test that plays another broker."""
        raw = cls.__new__(cls)
        accepted.settimeout(DEADLINE_S)
        raw.socket, raw.input = accepted, accepted.makefile("rb")
        return raw

    def __enter__(self) -> "Raw":
        return self

    def __exit__(self, *_: object) -> None:
        self.input.close()
        self.socket.close()

    def send(self, *frames: bytes) -> None:
        self.socket.sendall(b"".join(frames))

    def next(self, *codes: int) -> tuple[int, list[Any], bytes]:
        """Skips to a frame with one of the codes. Returns its code, its fields padded with nulls, and its payload."""
        while header := self.input.read(8):
            if header.startswith(b"AMQP"):
                continue
            if not (body := self.input.read(int.from_bytes(header[:4], "big") - 8)):
                continue
            data = Data()
            used = data.decode(body)
            found: Any = data.get_object()
            if found.descriptor in codes:
                return found.descriptor, [*found.value, *[None] * 10], body[used:]
            assert found.descriptor not in (DETACH, END, CLOSE), found
        raise EOFError("the broker closed the socket")

    def error(self) -> tuple[int, str]:
        """The next frame that ends an endpoint, and its condition."""
        code, fields, _ = self.next(DETACH, END, CLOSE)
        return code, fields[2 if code == DETACH else 0].value[0]

    def message(self) -> bytes:
        """The payload of the next delivery."""
        _, fields, payload = self.next(TRANSFER)
        return payload + self.message() if fields[5] else payload
