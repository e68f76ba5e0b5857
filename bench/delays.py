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
BURST_DELAY_MS = 10_000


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


def memory_now_mib(nodes: list[Leveret]) -> int:
    """The anonymous memory of the largest node."""
    return max(memory_mib(node, "RssAnon") for node in nodes)


def fill(nodes: list[Leveret], count: int, size: int, delays_ms: tuple[int, int]) -> None:
    """Publishes messages with random delays, and samples the nodes' anonymous memory."""
    channel = connect(nodes[0])
    channel.confirm()
    publish = frame(METHOD, channel.number, methods.encode("basic.publish", {"exchange": "later"}))

    def message() -> bytes:
        properties = methods.encode_properties({"delivery_mode": 2, "headers": {"x-delay": random.randint(*delays_ms)}})
        header = frame(HEADER, channel.number, struct.pack(">HHQ", 60, 0, size) + properties)
        return bytes(publish + header + frame(BODY, channel.number, bytes(size)))

    messages = [message() for _ in range(10 * BATCH)]
    start, sent, confirmed, peak = time.monotonic(), 0, 0, 0
    while confirmed < count:
        if sent < count and sent - confirmed < 4 * BATCH:
            batch = random.choices(messages, k=min(BATCH, count - sent))
            channel.wire.send_raw(b"".join(batch))
            sent += len(batch)
            peak = max(peak, memory_now_mib(nodes))
        else:
            confirmed = channel.expect("basic.ack", timeout=120).delivery_tag
    print(f"{count} messages were confirmed in {time.monotonic() - start:.1f} s; the most memory of a node was {peak} MiB")


def restart(nodes: list[Leveret]) -> None:
    """Kills all nodes, starts them and counts the waiting messages."""
    for node in nodes:
        node.kill()
    start = time.monotonic()
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()
    waiting = connect(nodes[0]).declare("amq.delayed.later", passive=True).message_count
    peak = max(memory_mib(node, "VmHWM") for node in nodes)
    print(f"{waiting} messages wait {time.monotonic() - start:.1f} s after a kill; the most resident memory of a node was {peak} MiB")


def measure_burst(nodes: list[Leveret], count: int, size: int) -> None:
    """Publishes messages with one delay as fast as possible, and waits until all are routed."""
    fill(nodes, count, size, (BURST_DELAY_MS, BURST_DELAY_MS))
    due, channel, peak = time.monotonic() + BURST_DELAY_MS / 1000, connect(nodes[0]), 0
    while channel.declare("due", passive=True).message_count < count:
        peak = max(peak, memory_now_mib(nodes))
        time.sleep(0.05)
    print(f"the last was routed {time.monotonic() - due:.1f} s late; the most memory of a node was {peak} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--samples", type=int, default=2000, help="messages whose lateness is measured while the backlog waits")
    parser.add_argument("--backlog", type=int, default=10_000_000, help="messages that wait for 1 to 25 hours")
    parser.add_argument("--burst", type=int, default=0, help="messages that fall due as fast as they were published")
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
            if options.backlog:
                fill(nodes, options.backlog, options.size, (HOUR_MS, 25 * HOUR_MS))
                restart(nodes)
            if options.samples:
                measure_lateness(nodes, options.samples)
            print(f"the largest node now has {memory_now_mib(nodes)} MiB")
            if options.burst:
                measure_burst(nodes, options.burst, options.size)


if __name__ == "__main__":
    main()
