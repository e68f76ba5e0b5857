#!/usr/bin/env python3
"""Compares a build with an earlier one: calls, messages and idle nodes, in alternating rounds on one node and on three.

Each row has both medians, their ratio, and the lowest and highest ratio of two neighbouring rounds.
Build first: `cargo build --release`, and the same with `-p leveret-bench`. The earlier build should be that of the last release.
"""

import argparse
import statistics
import sys
import time
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests"), str(ROOT / "tests/spec")]

from harness.paths import TARGET  # noqa: E402

from bench.figures.brokers import LEVERET, Broker  # noqa: E402
from bench.figures.probes import Probe, Trial, timed  # noqa: E402
from bench.figures.sections import ACKED, CPU, DURABLE, Figure, rate  # noqa: E402

RATE, CALLS = rate("rate_per_s"), rate("rate_per_s", "calls/s")
LOADS: dict[str, tuple[Probe, Figure]] = {
    # This is first, because a node slows its background checks only some time after a load.
    "idle": (lambda trial: {"cores": trial.broker.busy_cores(3)}, Figure("% of a core", "cores", 100)),
    "1 caller": (timed("rpc", 1.25), CALLS),
    "32 callers": (timed("rpc --callers 32 --servers 4", 1.25), CALLS),
    "200 callers": (timed("rpc --callers 200 --servers 4", 1.25), CALLS),
    "sparse calls": (timed("rpc --handler-ms 20", 3), CPU),
    "non-durable, 16 B": (timed(f"run --size 16 --under-way 20000 {ACKED}", 1.25), RATE),
    "durable, 1 KiB": (timed(f"run --size 1024 {DURABLE} --confirm-window 1000", 1.25), RATE),
    "durable, 1 MiB": (timed(f"run --size 1Mi {DURABLE} --confirm-window 4", 1.25), RATE),
}


def compare(brokers: list[Broker], title: str, options: argparse.Namespace) -> str:
    (probe, figure), values = LOADS[title], {broker: list[float]() for broker in brokers}
    for number in range(options.rounds):
        for broker in brokers[:: -1 if number % 2 else 1]:
            values[broker].append(figure.read(probe(Trial(broker, options.bench, number, False))))
            broker.settle()
    earlier, new = map(statistics.median, values.values())
    ratios = sorted(second / first for first, second in zip(*values.values(), strict=True))
    return f"| {brokers[0].count} | {title}, {figure.title} | {earlier:,.2f} | {new:,.2f} | {new / earlier:.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("earlier", type=Path, help="the earlier `leveret`")
    parser.add_argument("--binary", type=Path, default=TARGET / "release/leveret")
    parser.add_argument("--bench", type=Path, default=TARGET / "release/leveret-bench")
    parser.add_argument("--nodes", type=int, choices=(1, 3), action="append")
    parser.add_argument("--load", choices=LOADS, action="append")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print("| nodes | load | earlier | new | ratio | rounds |\n|--:|---|--:|--:|--:|--:|")
    for count in options.nodes or (1, 3):
        with closing(Broker(LEVERET, options.earlier, TARGET, count)) as earlier, closing(Broker(LEVERET, options.binary, TARGET, count)) as new:
            earlier.start()
            new.start()
            # A new cluster spends its first seconds on spreading its leaders.
            time.sleep(20 if count > 1 else 2)
            for title in options.load or LOADS:
                print(compare([earlier, new], title, options), flush=True)


if __name__ == "__main__":
    main()
