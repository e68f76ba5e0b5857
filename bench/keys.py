#!/usr/bin/env python3
"""Measures message keys against a queue without them: the rate, and the memory and failover of a backlog.

Build first: `cargo build --release -p leveret -p leveret-bench`.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/spec")]

import wire  # noqa: E402
from figures.brokers import LEVERET, Broker  # noqa: E402
from harness.cluster import name_of, rows  # noqa: E402
from harness.management import Api  # noqa: E402

ORDERED = "--queue-arg x-message-key=correlation-id --queue-arg x-key-concurrency=1"
VARIANTS = {"plain": "", "ordered": ORDERED, "fair": f"{ORDERED} --queue-arg x-key-order=fair"}
COMMON = "--quiet --durable --persistent --confirm-window 1000 --queue-arg x-queue-leader-locator=client-local"
QUEUE = "bench-0000000"


def load(broker: Broker, flags: str) -> Any:
    """Runs the load generator, which fails if a message is lost, repeated or out of order within its key."""
    report = broker.nodes[0].data_dir.with_name("report.json")
    command = [str(broker.program.with_name("leveret-bench")), *f"{flags} {COMMON}".split()]
    subprocess.run([*command, "--uri", broker.uris(), "--json", report], check=True, stdout=subprocess.DEVNULL)
    return json.loads(report.read_text())


def measure_rates(broker: Broker, size: int, rounds: int) -> None:
    flags = f"run --keys 10k --size {size} --consumers 4 --prefetch 250 --ack-every 25 --under-way 10k --time 2 --warmup 0.5"
    rates: dict[str, list[float]] = {name: [] for name in VARIANTS}
    for name in list(VARIANTS) * rounds:
        rates[name].append(load(broker, f"{flags} {VARIANTS[name]}")["outcome"]["received_per_s"])
    for name, found in rates.items():
        ratio = statistics.median(found) / statistics.median(rates["plain"])
        print(f"{broker.count} nodes, {size} B, {name}: ratio {ratio:.2f};", *(f"{rate:.0f}" for rate in found), "messages a second")


def measure_drain(broker: Broker) -> None:
    flags = "backlog --messages 500k --size 256 --keys 10k --settle 0 --drain-all --consumers 4 --prefetch 250 --ack-every 25"
    for name, arguments in VARIANTS.items():
        rate = load(broker, f"{flags} {arguments}")["drain"]["received_per_s"]
        print(f"draining a backlog, {name}: {rate:.0f} messages a second")


def keys_of(node: Any) -> Any:
    return Api(node.settings["management.tcp.port"]).get(f"/queues/%2F/{QUEUE}/keys").json


def measure_backlog(broker: Broker, name: str, messages: int, keys: int) -> None:
    """Fills a queue, and kills its leader while a consumer on another node works."""
    load(broker, f"backlog --messages {messages} --keys {keys} --settle 2 --keep {VARIANTS[name]}")
    nodes: list[Any] = broker.nodes
    leader_name = rows(nodes[0], "list_queues", "name", "leader")[0]["leader"]
    other, _, leader = sorted(nodes, key=lambda node: name_of(node) == leader_name)
    memory_kib = int(Path(f"/proc/{leader.pid()}/status").read_text().partition("RssAnon:")[2].split()[0])
    channel = wire.Wire.opened(wire.Broker.parse(other.url())).channel()
    channel.qos(1)
    channel.consume(QUEUE)
    held = channel.expect("basic.deliver")
    if keys == 1:
        channel.consume(QUEUE)
        start = time.monotonic()
        channel.publish("", QUEUE, correlation_id="other")
        channel.expect("basic.deliver")
        print(f"a message behind the blocked key took {(time.monotonic() - start) * 1000:.0f} ms")
    start = time.monotonic()
    leader.kill()
    exit_ms = (time.monotonic() - start) * 1000
    channel.ack(held.delivery_tag)
    channel.expect("basic.deliver", timeout=60)
    print(f"{name}, {keys} keys: the leader had {memory_kib >> 10} MiB; deliveries paused for {(time.monotonic() - start) * 1000:.0f} ms")
    print(f"{name}, {keys} keys: {exit_ms:.0f} ms of that passed until the process had exited")
    if VARIANTS[name]:
        while keys_of(other)["messages_unindexed"]:
            time.sleep(0.5)
        print(f"{name}, {keys} keys: indexed again after {time.monotonic() - start:.1f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, default=ROOT / "target/release/leveret")
    parser.add_argument("--rounds", type=int, default=3, help="0 leaves the rates out")
    parser.add_argument("--messages", type=int, default=10_000_000, help="0 leaves the backlog out")
    options = parser.parse_args()
    for count in (1, 3) if options.rounds else ():
        with closing(Broker(LEVERET, options.binary, ROOT / "target", count)) as broker:
            broker.start()
            for size in (16, 1024):
                measure_rates(broker, size, options.rounds)
            if count == 1:
                measure_drain(broker)
    many = options.messages // 10
    for name, keys in (("plain", many), ("ordered", many), ("ordered", 1)) if options.messages else ():
        with closing(Broker(LEVERET, options.binary, ROOT / "target", 3)) as broker:
            broker.start()
            measure_backlog(broker, name, options.messages, keys)


if __name__ == "__main__":
    main()
