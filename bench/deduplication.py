#!/usr/bin/env python3
"""Measures a deduplication window on three nodes: its cost in publish rate, and a new leader's first lookup.

Build first: `cargo build --release -p leveret`.
"""

import argparse
import itertools
import json
import statistics
import struct
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/spec")]

import methods  # noqa: E402
from harness.cluster import Cluster, ctl, name_of, rows  # noqa: E402
from harness.servers import Leveret  # noqa: E402
from wire import BODY, HEADER, METHOD, Broker, Channel, Wire, frame  # noqa: E402

BATCH = 1000
BATCHES_IN_FLIGHT = 8
ROUNDS = 4
BODY_BYTES = 16
ID_FORMAT = b"%016d"


def connect(node: Leveret) -> Channel:
    channel: Channel = Wire.opened(Broker.parse(node.url())).channel()
    channel.confirm()
    return channel


def publish_rate(node: Leveret, queue: str, ids: range) -> float:
    """Publishes one persistent message for each id, and purges the queue. Returns confirms a second."""
    channel, placeholder = connect(node), ID_FORMAT % 0
    properties = methods.encode_properties({"delivery_mode": 2, "message_id": placeholder.decode()})
    message = frame(METHOD, channel.number, methods.encode("basic.publish", {"routing_key": queue}))
    message += frame(HEADER, channel.number, struct.pack(">HHQ", 60, 0, BODY_BYTES) + properties)
    message += frame(BODY, channel.number, bytes(BODY_BYTES))
    before, after = message.split(placeholder)
    batches = [b"".join(before + ID_FORMAT % n + after for n in ids[at : at + BATCH]) for at in range(0, len(ids), BATCH)]
    start, confirmed = time.monotonic(), 0
    for number, batch in enumerate(itertools.chain(batches, [b""] * BATCHES_IN_FLIGHT)):
        while confirmed < min((number + 1 - BATCHES_IN_FLIGHT) * BATCH, len(ids)):
            confirmed = channel.expect("basic.ack").delivery_tag
        channel.wire.send_raw(batch)
    rate = len(ids) / (time.monotonic() - start)
    assert channel.call("queue.purge", queue=queue).message_count == len(ids)
    channel.wire.close()
    return rate


def confirm_ms(channel: Channel, message_id: str) -> float:
    start = time.monotonic()
    channel.publish("", "window", delivery_mode=2, message_id=message_id)
    channel.expect("basic.ack")
    return (time.monotonic() - start) * 1000


def measure_failover(nodes: list[Leveret], last_id: int) -> None:
    """Kills the queue's leader. A message without an id waits for the election, and needs no lookup."""
    leader = next(row["leader"] for row in rows(nodes[0], "list_queues", "name", "leader") if row["name"] == "window")
    channel = connect(next(node for node in nodes if name_of(node) != leader))
    next(node for node in nodes if name_of(node) == leader).kill()
    election_ms, plain_ms = confirm_ms(channel, ""), confirm_ms(channel, "")
    resends_ms = [confirm_ms(channel, (ID_FORMAT % (last_id - n)).decode()) for n in range(100)]
    assert channel.declare("window", passive=True).message_count == 2
    print(f"after the kill, without an id: {election_ms:.0f} ms, then {plain_ms:.0f} ms")
    print(f"100 resends: the first {resends_ms[0]:.0f} ms, the slowest {max(resends_ms):.0f} ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--keys", type=int, default=1_000_000)
    options = parser.parse_args()
    # The data stays beside the build, because the system's temporary directory may be in memory.
    with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="deduplication-") as work, closing(Cluster(options.binary, Path(work))) as cluster:
        node = cluster.start().nodes[0]
        ctl(node, "set_policy", "once", "^window$", json.dumps({"deduplication-window": 3_600_000, "deduplication-size": options.keys}))
        rates: dict[str, list[float]] = {"plain": [], "window": []}
        for queue in rates:
            connect(node).declare(queue, durable=True, arguments={"x-queue-leader-locator": "client-local"})
        count = options.keys // ROUNDS
        for first, queue in itertools.product(range(0, ROUNDS * count, count), rates):
            rates[queue].append(publish_rate(node, queue, range(first, first + count)))
        for queue, found in rates.items():
            print(f"{queue}:", *(f"{rate:.0f}" for rate in found), "messages a second")
        print(f"ratio: {statistics.harmonic_mean(rates['window']) / statistics.harmonic_mean(rates['plain']):.2f}")
        print("keys:", rows(node, "list_deduplication")[0]["keys"])
        measure_failover(cluster.nodes, ROUNDS * count - 1)


if __name__ == "__main__":
    main()
