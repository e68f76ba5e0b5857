#!/usr/bin/env python3
"""Measures the CPU time of each kind of thread for one message, and prints the ceilings that follow as a Markdown table.

The ceilings are a model: they assume that the cost of a message stays the same on a larger host. Build first: `bench/measure build`.
"""

import argparse
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster  # noqa: E402
from harness.servers import Leveret  # noqa: E402

WORKERS = "leveret"
SERIAL = ("journal-writer", "journal-sync", "journal-supply", "maintenance", "heartbeat")
COLUMNS = ("all workers", *(f"`{name}`" for name in SERIAL), "model: 8 cores", "model: 32 cores")
# Nodes, bytes of a body, and messages.
LOADS = ((1, 100, 2_000_000), (1, 4096, 200_000), (3, 100, 1_000_000), (3, 4096, 60_000))


def cpu_ns(pid: int) -> Counter[str]:
    """The CPU time of a process by thread name."""
    times: Counter[str] = Counter()
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            times[(task / "comm").read_text().strip()] += int((task / "schedstat").read_text().split()[0])
    return times


def measure(options: argparse.Namespace, count: int, size: int, messages: int) -> dict[str, float]:
    """Microseconds for a message by thread name, each on the node where it is highest."""
    settings: dict[str, Any] = {"leveret.worker_threads": options.workers, "leveret.busy_poll": "false"}
    with tempfile.TemporaryDirectory(dir=options.work) as folder:
        broker = Cluster(options.binary, Path(folder), **settings) if count > 1 else Leveret(options.binary, Path(folder) / "node", settings=settings)
        with closing(broker):
            broker.start()
            nodes = broker.nodes if isinstance(broker, Cluster) else [broker]
            before = [cpu_ns(node.pid()) for node in nodes]
            load = "--producers 6 --consumers 6 --queues 6 --persistent --durable --confirm-window 1000 --ack-every 100 --prefetch 1000 --quiet"
            command = [options.bench, "run", "--uri", ",".join(node.url() for node in nodes), f"--size={size}", f"--messages={messages}"]
            subprocess.run([*command, *load.split()], check=True, stdout=sys.stderr)
            used = [cpu_ns(node.pid()) - start for node, start in zip(nodes, before, strict=True)]
    return {name: max(times[name] for times in used) / 1000 / messages for name in (WORKERS, *SERIAL)}


def ceiling(costs: dict[str, float], cores: int) -> str:
    """The rate at which the first kind of thread is saturated. Half of the cores are workers."""
    cost, name = max((costs[WORKERS] / (cores // 2), "workers"), *((costs[name], f"`{name}`") for name in SERIAL))
    return f"{float(f'{1e6 / cost:.2g}'):,.0f}/s ({name})"


def cells(costs: dict[str, float]) -> list[str]:
    return [*(f"{cost:.2f} µs" for cost in costs.values()), ceiling(costs, 8), ceiling(costs, 32)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    parser.add_argument("--workers", type=int, default=4)
    options = parser.parse_args()
    head = ["nodes", "body", *COLUMNS]
    print("|", " | ".join(head), "|\n" + "|--:" * len(head) + "|")
    for count, size, messages in LOADS:
        costs = measure(options, count, size, messages)
        print("|", " | ".join([str(count), f"{size:,} B", *cells(costs)]), "|", flush=True)


if __name__ == "__main__":
    main()
