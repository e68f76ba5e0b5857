"""An AMQP 1.0 client of the judge. Each method waits for the broker's last frame of its step, and returns what came."""

import socket
import time
from io import BytesIO
from typing import Any, Self

from harness import amqp10 as a
from harness.amqp10 import described, encode, frame
from proton import symbol, ubyte

from judge.amqp10_types import number, read, sections
from judge.brokers import Side

Frame = dict[str, Any]
WINDOW = 1_000_000
# The handles of the management links.
REQUESTS, RESPONSES = 100, 101
# The fields of a transfer or a flow that count a broker's own frames.
COUNTERS = ("next-incoming-id", "next-outgoing-id", "incoming-window", "tag")
# The listed differences that any step may show.
EXCUSES = {
    "amqp10.windows": ["*-window", "*/max-message-size"],
    "amqp10.texts": ["*/error/description"],
    "amqp10.terminus": ["*/source/mode", "*[0-9]/target"],
}


class Peer:
    """One connection with one session. After an error it reopens the endpoint that has ended."""

    def __init__(self, side: Side, node: int = 0, user: str = "guest") -> None:
        self.side, self.node, self.user = side, node, user
        self.connect()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.drop()

    def connect(self) -> None:
        self.socket = socket.create_connection(("127.0.0.1", self.side.node(self.node).amqp_port), a.DEADLINE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        self.send(a.SASL_HEADER)
        self.until("sasl-mechanisms")
        self.send(frame(a.SASL_INIT, symbol("PLAIN"), f"\0{self.user}\0guest".encode()))
        self.until("sasl-outcome")
        self.send(a.AMQP_HEADER, frame(a.OPEN, "judge", f"vhost:{self.side.vhost}", 4096))
        self.opened = self.until("open")[-1]
        self.begin()

    def drop(self) -> None:
        """Closes the socket without a frame."""
        self.input.close()
        self.socket.close()

    def begin(self) -> None:
        self.send(frame(a.BEGIN, None, 0, WINDOW, WINDOW))
        self.begun = self.next()
        self.next_incoming, self.transfers, self.deliveries = number(self.begun.pop("next-outgoing-id")), 0, 0
        # The delivery count of each attached link, and the handle of each unsettled delivery.
        self.links: dict[int, int] = {}
        self.unsettled: dict[int, int] = {}

    def send(self, *frames: bytes) -> None:
        self.socket.sendall(b"".join(frames))

    def next(self) -> Frame:
        """The next frame. A delivery is one transfer, with its `message`."""
        payload, first = b"", None
        while header := self.input.read(8):
            if header.startswith(b"AMQP") or not (body := self.input.read(int.from_bytes(header[:4]) - 8)):
                continue
            found: Frame = read(source := BytesIO(body))
            if found["kind"] != "transfer":
                return found
            self.next_incoming += 1
            payload, first = payload + source.read(), first or found
            if not found.pop("more", False):
                return {**first, "message": sections(payload)}
        return {"kind": "disconnected"}

    def until(self, *kinds: str, handle: int | None = None) -> list[Frame]:
        """The frames up to one of these kinds, or up to an error that ends the wait."""
        seen = []
        while True:
            found = self.next()
            kind, own = found["kind"], number(found.get("handle", ":-1"))
            is_last = kind in kinds and handle in (None, own)
            if kind == "transfer":
                self.links[own] += 1
                self.unsettled |= {} if found.get("settled") else {number(found["id"]): own}
            elif kind == "flow" and found.get("drain"):
                self.links[own] = number(found["delivery-count"])
            elif kind == "detach" and self.forget(own):
                self.send(frame(a.DETACH, own, True))
            # When a broker renews a sender's credit or its window is its own choice.
            if is_last or kind != "flow":
                seen.append({key: value for key, value in found.items() if key not in COUNTERS})
            if kind in ("end", "close", "disconnected") and not is_last:
                self.reopen(kind)
                return seen
            if is_last or kind == "detach" and own == handle:
                return seen

    def forget(self, handle: int) -> bool:
        self.unsettled = {key: owner for key, owner in self.unsettled.items() if owner != handle}
        return self.links.pop(handle, None) is not None

    def reopen(self, ended: str) -> None:
        if ended == "end":
            self.send(frame(a.END))
            self.begin()
        else:
            self.drop()
            self.connect()

    def attach(self, handle: int, receives: bool, terminus: Any, mode: int | None = None, *further: Any, name: str = "") -> list[Frame]:
        """`terminus` is an address, or the fields of the broker's end. `further` are the fields from `max-message-size` on."""
        fields = terminus if isinstance(terminus, list) else [terminus]
        own = fields if name else []
        ends = described(a.SOURCE, fields if receives else own), described(a.TARGET, own if receives else fields)
        modes = None if mode is None else ubyte(mode), None
        return self.attach_with(handle, frame(a.ATTACH, name or f"link{handle}", handle, receives, *modes, *ends, None, None, 0, *further))

    def attach_with(self, handle: int, attach: bytes) -> list[Frame]:
        self.send(attach)
        seen = self.until("attach")
        if (reply := seen[-1])["kind"] != "attach":
            return seen
        is_sender = reply.get("role", False)
        self.links[handle] = number(reply.get("delivery-count", ":0"))
        # The start of the count is the broker's choice.
        reply.pop("delivery-count", None)
        if ("target" if is_sender else "source") not in reply:
            return seen + self.until("detach")
        return seen + (self.until("flow", handle=handle) if is_sender else [])

    def detach(self, handle: int, closed: bool = True) -> list[Frame]:
        self.forget(handle)
        self.send(frame(a.DETACH, handle, closed))
        return self.until("detach", handle=handle)

    def end(self) -> list[Frame]:
        self.send(frame(a.END))
        seen = self.until("end")
        self.begin()
        return seen

    def close(self) -> list[Frame]:
        self.send(frame(a.CLOSE))
        seen = self.until("close")
        self.reopen("close")
        return seen

    def transfer(self, handle: int, message: bytes, settled: bool = False, part_bytes: int = 60_000) -> None:
        parts = [message[at : at + part_bytes] for at in range(0, len(message) or 1, part_bytes)]
        for at, part in enumerate(parts, 1):
            self.send(frame(a.TRANSFER, handle, self.deliveries, b"%d" % self.deliveries, 0, settled, at < len(parts), payload=part))
        self.transfers += len(parts)
        self.deliveries += 1

    def publish(self, handle: int, message: bytes, part_bytes: int = 60_000) -> list[Frame]:
        self.transfer(handle, message, part_bytes=part_bytes)
        return self.until("disposition", "detach")

    def publish_to(self, address: Any, *messages: bytes) -> list[Frame]:
        """Publishes on a link of its own, and returns the outcomes and errors."""
        seen = self.attach(9, False, address)
        seen = [] if 9 in self.links else seen
        for message in messages:
            seen += self.publish(9, message) if 9 in self.links else []
        seen += self.detach(9) if 9 in self.links else []
        return [{key: value for key, value in it.items() if key != "first"} for it in seen]

    def flow(self, handle: int, credit: int, drain: bool = False, echo: bool = False) -> None:
        link = handle, self.links.get(handle, 0), credit, None, drain, echo
        self.send(frame(a.FLOW, self.next_incoming, WINDOW, self.transfers, WINDOW, *link))

    def drain(self, handle: int, credit: int = 1000) -> list[Frame]:
        """The ready messages, and last the flow that ends the drain."""
        self.flow(handle, credit, drain=True)
        seen = self.until("flow", handle=handle)
        seen[-1].pop("delivery-count", None)
        return seen

    def settle(self, first: int, last: int, outcome: Any, settled: bool = True) -> list[Frame]:
        self.unsettled = {key: owner for key, owner in self.unsettled.items() if not first <= key <= last}
        self.send(frame(a.DISPOSITION, True, first, last, settled, outcome))
        return [] if settled else self.until("disposition")

    def take(self, terminus: Any, count: int = 1) -> list[Any]:
        """Waits for so many messages on a link of its own, and consumes them."""
        assert (seen := self.attach(8, True, terminus))[-1]["kind"] == "attach", seen
        self.flow(8, count)
        taken = [self.until("transfer", handle=8)[-1] for _ in range(count)]
        assert all(it["kind"] == "transfer" for it in taken), taken
        for delivery in taken:
            self.settle(number(delivery["id"]), number(delivery["id"]), described(a.ACCEPTED, []))
        self.detach(8)
        return [it["message"] for it in taken]

    def request(self, method: str, path: str, body: object = None) -> Any:
        """The management node's response, or the frames that have ended the session."""
        if REQUESTS not in self.links:
            for handle in REQUESTS, RESPONSES:
                self.attach(handle, handle == RESPONSES, "/management", 1, None, None, None, {symbol("paired"): True}, name="pair")
            self.flow(RESPONSES, WINDOW)
        self.transfer(REQUESTS, encode(a.PROPERTIES, ["id", None, path, method, "$me"]) + encode(a.VALUE, body), settled=True)
        seen = self.until("transfer", handle=RESPONSES)
        return seen[0]["message"] if [it["kind"] for it in seen] == ["transfer"] else seen

    def declare(self, queue: str, **arguments: Any) -> str:
        """Declares a durable queue and returns its address. `max_length` stands for `x-max-length`."""
        named = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
        response = self.request("PUT", f"/queues/{queue}", {"durable": True, "arguments": named})
        assert response["properties"]["subject"] == "201", response
        return f"/queues/{queue}"

    def await_ready(self, total: int, *queues: str) -> list[int]:
        """Waits until the queues together have so many ready messages, and returns each one's number."""
        deadline = time.monotonic() + a.DEADLINE_S
        while True:
            counts = [number(self.request("GET", it)["body"][0]["value"]["message_count"]) for it in queues]
            if sum(counts) == total:
                return counts
            assert time.monotonic() < deadline, f"{queues} have {counts} ready messages, and not {total}"
            time.sleep(0.005)
