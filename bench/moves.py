#!/usr/bin/env python3
"""Measures queue moves on three local nodes: one large queue under load, and many small queues under one policy.

The aims are a pause below 200 ms, 10,000 small queues within a minute, and 80 % of the rate for other queues.
Build first: `cargo build --release -p leveret`. The script needs pika.
"""

import argparse
import json
import random
import struct
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from itertools import pairwise
from pathlib import Path

import pika

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/spec")]

import methods  # noqa: E402
import wire  # noqa: E402
from harness.cluster import Cluster, ctl, rows  # noqa: E402
from harness.servers import Leveret  # noqa: E402

BODY = bytes(100)
PERSISTENT = pika.BasicProperties(delivery_mode=2)
BASELINE_S = 5
OTHER_QUEUES = 4
FILL_BATCH = 1000
AWAITED_QUEUES = 16


def set_policy(node: Leveret, definition: dict[str, object]) -> None:
    ctl(node, "set_policy", "moving", "^moving", json.dumps(definition))


def resident_mib(node: Leveret) -> float:
    assert node.process is not None
    lines = Path(f"/proc/{node.process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon")) / 1024


def exchange_messages(node: Leveret, queue: str, is_done: threading.Event) -> list[float]:
    """Publishes and takes one message at a time. Returns the time of each round trip's end."""
    times = []
    with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True)
        while not is_done.is_set():
            channel.basic_publish("", queue, BODY, PERSISTENT)
            channel.basic_get(queue, auto_ack=True)
            times.append(time.monotonic())
    return times


def fill(node: Leveret, queues: int, messages: int) -> None:
    """Gives each of the queues this many messages."""
    names = [f"moving-{number}" for number in range(queues)]
    definitions = {"queues": [{"vhost": "/", "name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in names]}
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(definitions, file)
        file.flush()
        ctl(node, "import_definitions", file.name)
    channel = wire.Wire.opened(wire.Broker.parse(node.url())).channel()
    header = struct.pack(">HHQ", 60, 0, len(BODY)) + methods.encode_properties({"delivery_mode": 2})
    content = wire.frame(wire.HEADER, channel.number, header) + wire.frame(wire.BODY, channel.number, BODY)
    for name in names:
        publish = wire.frame(wire.METHOD, channel.number, methods.encode("basic.publish", {"routing_key": name})) + content
        for sent in range(0, messages, FILL_BATCH):
            channel.wire.send_raw(publish * min(FILL_BATCH, messages - sent))
    channel.wire.close()
    while sum(row["messages"] or 0 for row in rows(node, "list_queues", "messages")) < queues * messages:
        time.sleep(0.5)


def wait_for_moves(node: Leveret) -> None:
    """Lists the queues rarely, because a long listing would slow the clients as much as the moves do."""
    moving = ["moving-0"]
    while moving:
        for name in random.sample(moving, min(len(moving), AWAITED_QUEUES)):
            ctl(node, "sync_queue", name, "--timeout", "100", code=None)
        moving = [row["name"] for row in rows(node, "list_queues", "name", "replica_move") if row["replica_move"]]


def measure(cluster: Cluster, queues: int, messages: int) -> str:
    first = cluster.start().nodes[0]
    set_policy(first, {"ha-mode": "exactly", "ha-params": 1})
    fill(first, queues, messages)
    is_done, names = threading.Event(), ["moving-0", *(f"other-{number}" for number in range(OTHER_QUEUES))]
    with ThreadPoolExecutor(len(names) + 1) as pool:
        clients = [pool.submit(exchange_messages, cluster.nodes[at % 3], name, is_done) for at, name in enumerate(names)]
        try:
            time.sleep(1 + BASELINE_S)
            memory = [max(map(resident_mib, cluster.nodes))]
            start = time.monotonic()
            set_policy(first, {"ha-mode": "all"})
            moved = pool.submit(wait_for_moves, first)
            while wait([moved], timeout=0.5).not_done:
                memory.append(max(map(resident_mib, cluster.nodes)))
            moved.result()
            end = time.monotonic()
            time.sleep(1)
        finally:
            is_done.set()
    moving, *others = (client.result() for client in clients)

    def rate(since: float, until: float) -> float:
        return sum(since <= at < until for times in others for at in times) / (until - since)

    pause_ms = 1000 * max(later - earlier for earlier, later in pairwise(moving) if later >= start)
    share = rate(start, end) / rate(start - BASELINE_S, start)
    return f"| {queues} | {messages} | {end - start:.1f} s | {pause_ms:.0f} ms | {100 * share:.0f} % | {memory[0]:.0f} to {max(memory):.0f} MiB |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--messages", type=int, default=10_000_000, help="the backlog of the large queue")
    parser.add_argument("--queues", type=int, default=10_000, help="the number of small queues")
    options = parser.parse_args()
    print("| queues | messages in each | duration | longest pause | rate of other queues | largest node's memory |\n|--:|--:|--:|--:|--:|--:|")
    for queues, messages in ((1, options.messages), (options.queues, 3)):
        with tempfile.TemporaryDirectory() as folder, closing(Cluster(options.binary, Path(folder))) as cluster:
            print(measure(cluster, queues, messages), flush=True)


if __name__ == "__main__":
    main()
