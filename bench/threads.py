#!/usr/bin/env python3
"""Measures the processor time of each serial part of a node for one message, and prints the ceilings that follow as a Markdown table.

A serial part is a thread, a lock or a peer connection: it uses one core at a time. Its ceiling is the rate at which it would fill that core.
The ceilings assume that the cost of a message stays the same on a larger host, and leave out the disk and the network. Build first: `bench/measure build`.
"""

import argparse
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import balance_leaders  # noqa: E402
from harness.management import Api, Three  # noqa: E402
from harness.scrape import scrape  # noqa: E402
from harness.servers import Leveret, free_port  # noqa: E402

TOTAL = "whole node"
# The title of each kind of serial part, by the name of its thread or its label in the metric.
TITLES = {
    "group_lock": "group lock",
    "raft_reader": "peer reader",
    "session_reader": "peer reader",
    "raft_writer": "peer writer",
    "session_writer": "peer writer",
    "journal-writer": "`journal-writer`",
    "journal-sync": "`journal-sync`",
}
OTHER = "other thread"
SERIAL = (*dict.fromkeys(TITLES.values()), OTHER)
COLUMNS = (TOTAL, *SERIAL)
# These threads exist several times, and share their work.
PARALLEL = ("leveret", "reader")
QUEUES = 64
# A part that takes less for a message, in µs, has no ceiling that matters.
COST_MIN = 0.01


class Load(NamedTuple):
    nodes: int
    size: int
    is_durable: bool
    messages: int

    @property
    def title(self) -> str:
        return f"{'one node' if self.nodes == 1 else 'three nodes'}, {self.size:,} B, {'durable' if self.is_durable else 'non-durable'}"


LOADS = (Load(1, 1024, False, 2_000_000), Load(1, 1024, True, 1_000_000), Load(3, 1024, False, 400_000), Load(3, 1024, True, 400_000))
# Seconds of processor time by the name and the id of a part.
Times = Counter[tuple[str, str]]


def times_of(pid: int, metrics: Api) -> Times:
    times: dict[tuple[str, str], Any] = Counter()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            name = (task / "comm").read_text().strip()
            seconds = int((task / "schedstat").read_text().split()[0]) / 1e9
            times[TOTAL, ""] += seconds
            if name not in PARALLEL:
                times[name, task.name] = seconds
    for series in scrape(metrics):
        if series.name == "leveret_serial_part_seconds_total":
            times[series.labels["part"], series.labels["id"]] = series.value
    return Counter(times)


def costs_of(used: list[Times], messages: int) -> dict[str, float]:
    """Microseconds for a message: of the mean node, and of the busiest serial part of each kind on any node."""
    costs = dict.fromkeys((TOTAL, *SERIAL), 0.0)
    for times in used:
        for (name, _), seconds in times.items():
            cost = seconds * 1e6 / messages
            if name == TOTAL:
                costs[TOTAL] += cost / len(used)
            else:
                title = TITLES.get(name, OTHER)
                costs[title] = max(costs[title], cost)
    return costs


def measure(options: argparse.Namespace, load: Load) -> dict[str, float]:
    settings: dict[str, Any] = {
        "leveret.worker_threads": options.workers,
        "leveret.min_active_workers": options.workers,
        "leveret.measure_serial_parts": "true",
        "leveret.busy_poll": "false",
    }
    with tempfile.TemporaryDirectory(dir=options.work) as folder:
        port = free_port()
        alone = {**settings, "prometheus.tcp.ip": "127.0.0.1", "prometheus.tcp.port": port}
        broker = Three(options.binary, Path(folder), **settings) if load.nodes > 1 else Leveret(options.binary, Path(folder) / "node", settings=alone)
        with closing(broker):
            broker.start()
            nodes = list(zip(broker.nodes, broker.metrics, strict=True)) if isinstance(broker, Three) else [(broker, Api(port, None))]
            if isinstance(broker, Three):
                balance_leaders(broker.nodes)
            flags = f"--producers {QUEUES} --consumers {QUEUES} --queues {QUEUES} --confirm-window 1000 --ack-every 100 --prefetch 1000 --quiet"
            flags += f" --size {load.size} --messages {load.messages}" + " --persistent --durable" * load.is_durable
            command = [options.bench, "run", "--uri", ",".join(node.url() for node, _ in nodes), *flags.split()]
            # A new node pays for fresh pages of memory and of its segments, so the first run is a warm-up.
            subprocess.run(command, check=True, stdout=sys.stderr)
            before = [times_of(node.pid(), metrics) for node, metrics in nodes]
            subprocess.run(command, check=True, stdout=sys.stderr)
            used = [times_of(node.pid(), metrics) - start for (node, metrics), start in zip(nodes, before, strict=True)]
    return costs_of(used, load.messages)


def ceiling(cost: float, size: int) -> str:
    """The messages and bytes a second that fill one core, if a message of `size` bytes takes `cost` µs."""
    if cost < COST_MIN:
        return ""
    return f"{float(f'{1 / cost:.2g}'):g} M/s, {float(f'{size / cost / 1e3:.2g}'):g} GB/s"


def cells(costs: dict[str, float], load: Load) -> list[str]:
    return [f"{costs[TOTAL]:.2f} µs", *(ceiling(costs[name], load.size) for name in SERIAL)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    print("| load |", " | ".join(COLUMNS), "|\n|---" + "|--:" * len(COLUMNS) + "|")
    for load in LOADS:
        print("|", " | ".join([load.title, *cells(measure(options, load), load)]), "|", flush=True)


if __name__ == "__main__":
    main()
