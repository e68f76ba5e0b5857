#!/usr/bin/env python3
"""Measures a delayed exchange: how late messages come on idle nodes, and the memory of a backlog of waiting messages.

Build first: `cargo build --release -p leveret`.
"""

import argparse
import random
import struct
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/spec")]

import methods  # noqa: E402
from harness.cluster import Cluster  # noqa: E402
from harness.servers import Leveret  # noqa: E402
from wire import BODY, HEADER, METHOD, Broker, Channel, Silence, Wire, frame  # noqa: E402

HOUR_MS = 3_600_000
BATCH = 2000


def connect(node: Leveret) -> Channel:
    channel: Channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    channel.declare("due", durable=True)
    channel.bind("due", "later")
    return channel


def measure_lateness(nodes: list[Leveret], count: int) -> None:
    """Publishes 100 messages a second with delays of up to 3 s, and consumes them through another node."""
    publisher, consumer = connect(nodes[0]), connect(nodes[-1])
    consumer.consume("due", no_ack=True)
    start, sent = time.monotonic(), 0
    late_ms: list[float] = []
    while len(late_ms) < count:
        wait_s = start + sent / 100 - time.monotonic() if sent < count else 60
        if wait_s <= 0:
            delay_ms = random.randint(100, 3000)
            body = struct.pack("d", time.monotonic() + delay_ms / 1000)
            publisher.publish("later", "", body, delivery_mode=2, headers={"x-delay": delay_ms})
            sent += 1
            continue
        try:
            (due_s,) = struct.unpack("d", consumer.next(wait_s).body)
            late_ms.append((time.monotonic() - due_s) * 1000)
        except Silence:
            if sent == count:
                raise
    consumer.wire.close()
    late_ms.sort()
    shares = {"least": 0, "median": count // 2, "p99": count * 99 // 100, "most": count - 1}
    print(f"{count} messages, ms late:", ", ".join(f"{name} {late_ms[at]:.1f}" for name, at in shares.items()))


def memory_mib(node: Leveret, field: str) -> int:
    assert node.process is not None
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) >> 10


def fill(nodes: list[Leveret], count: int, size: int) -> None:
    """Publishes messages with random delays of 1 to 25 hours, and samples the nodes' anonymous memory."""
    channel = connect(nodes[0])
    channel.confirm()
    publish = frame(METHOD, channel.number, methods.encode("basic.publish", {"exchange": "later"}))

    def message() -> bytes:
        properties = methods.encode_properties({"headers": {"x-delay": random.randint(HOUR_MS, 25 * HOUR_MS)}})
        header = frame(HEADER, channel.number, struct.pack(">HHQ", 60, 0, size) + properties)
        return bytes(publish + header + frame(BODY, channel.number, bytes(size)))

    messages = [message() for _ in range(10 * BATCH)]
    start, sent, confirmed, peak = time.monotonic(), 0, 0, 0
    while confirmed < count:
        if sent < count and sent - confirmed < 4 * BATCH:
            batch = random.sample(messages, min(BATCH, count - sent))
            channel.wire.send_raw(b"".join(batch))
            sent += len(batch)
            peak = max(peak, *(memory_mib(node, "RssAnon") for node in nodes))
        else:
            confirmed = channel.expect("basic.ack", timeout=120).delivery_tag
    waiting = channel.declare("amq.delayed.later", passive=True).message_count
    print(f"{waiting} messages wait after {time.monotonic() - start:.0f} s; the most memory of a node was {peak} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--samples", type=int, default=2000, help="messages whose lateness is measured, before and after the backlog")
    parser.add_argument("--backlog", type=int, default=10_000_000, help="waiting messages")
    parser.add_argument("--size", type=int, default=16, help="bytes of a waiting message's body")
    parser.add_argument("--budget", default="128MiB", help="the memory budget of each node")
    options = parser.parse_args()
    settings = {"leveret.memory_budget": options.budget}
    # The data stays beside the build, because the system's temporary directory may be in memory.
    with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="delays-") as work:
        single = options.nodes == 1
        broker = Leveret(options.binary, Path(work) / "node", settings=settings) if single else Cluster(options.binary, Path(work), options.nodes, **settings)
        with closing(broker):
            broker.start()
            nodes = broker.nodes if isinstance(broker, Cluster) else [broker]
            measure_lateness(nodes, options.samples)
            if options.backlog:
                fill(nodes, options.backlog, options.size)
                measure_lateness(nodes, options.samples)
                print("Memory of the nodes now, MiB:", *(memory_mib(node, "RssAnon") for node in nodes))


if __name__ == "__main__":
    main()
