#!/usr/bin/env python3
"""Measures what a running backup costs publishers, as the ratio of their confirmed rates with and without one.

The script starts its own nodes, fills a backlog, and alternates between the two cases. Backups run back to back and are written to the
disk of the nodes. Build first: `bench/measure build`, or `cargo build --release -p leveret -p leveret-bench`.
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import threading
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster  # noqa: E402
from harness.servers import Leveret  # noqa: E402

MESSAGES = ["--size", "1024", "--durable", "--persistent", "--confirm-window", "1000"]


def confirmed_rate(options: argparse.Namespace, node: Leveret, work: Path) -> float:
    """Runs one publisher and one consumer as fast as they can go."""
    report = work / "load.json"
    load = [options.bench, "run", "--uri", node.url(), *MESSAGES, "--prefetch", "1000", "--ack-every", "100"]
    subprocess.run([*load, "--time", str(options.time), "--warmup", "1", "--quiet", "--json", report], check=True, stdout=subprocess.DEVNULL)
    return float(json.loads(report.read_text())["outcome"]["confirmed_per_s"])


def confirmed_rate_during_backups(options: argparse.Namespace, node: Leveret, work: Path) -> float:
    is_over = threading.Event()
    codes: list[int] = []

    def back_up() -> None:
        command = [node.binary, "backup", "--quiet", "--data-dir", str(node.data_dir), str(work / "backup")]
        while not is_over.is_set():
            codes.append(subprocess.run(command + ["--full-speed"] * options.full_speed, check=False).returncode)

    backups = threading.Thread(target=back_up)
    backups.start()
    try:
        rate = confirmed_rate(options, node, work)
    finally:
        is_over.set()
        backups.join()
    if any(codes):
        sys.exit("a backup failed")
    return rate


def measure(options: argparse.Namespace, node: Leveret, work: Path) -> None:
    fill = [options.bench, "backlog", "--uri", node.url(), *MESSAGES, "--messages", options.backlog, "--prefix", "backlog"]
    subprocess.run([*fill, "--keep", "--settle", "1"], check=True, stdout=subprocess.DEVNULL)
    ratios = []
    for number in range(options.rounds):
        # The order alternates, so that a drift of the machine favours neither case.
        cases = [confirmed_rate, confirmed_rate_during_backups][:: -1 if number % 2 else 1]
        rates = {case: case(options, node, work) for case in cases}
        alone, during = rates[confirmed_rate], rates[confirmed_rate_during_backups]
        ratios.append(during / alone)
        print(f"round {number + 1}: {alone:,.0f} confirms/s alone, {during:,.0f} during a backup, ratio {ratios[-1]:.2f}", flush=True)
    size_mb = (work / "backup").stat().st_size / 1e6
    spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
    print(f"nodes: {options.nodes}; backup: {size_mb:,.0f} MB; median ratio: {statistics.median(ratios):.2f} ({spread})")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--bench", default=str(ROOT / "target/release/leveret-bench"))
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--backlog", default="500k", help="messages of 1 KiB that each backup reads")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--time", type=float, default=6, help="seconds of each load, with one of warm-up")
    parser.add_argument("--full-speed", action="store_true", help="passed to `leveret backup`")
    options = parser.parse_args()
    # The data stays beside the build, because the system's temporary directory may be in memory.
    with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="backup-cost-") as name:
        work = Path(name)
        if options.nodes == 1:
            with closing(Leveret(options.binary, work / "node")) as node:
                measure(options, node.start(), work)
        else:
            with closing(Cluster(options.binary, work, options.nodes)) as cluster:
                measure(options, cluster.start().nodes[0], work)


if __name__ == "__main__":
    main()
