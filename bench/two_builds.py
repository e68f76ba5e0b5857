#!/usr/bin/env python3
"""Compares a build with an earlier one: calls, messages and idle nodes, in alternating rounds on one node and on three.

Each row has both medians, their ratio, and the lowest and highest ratio of two neighbouring rounds.
With --key-ratios, the rows are durable calls and a lone caller against the earlier build, four workers against one, and TLS against plain TCP.
Build first: `cargo build --release`, and the same with `-p leveret-bench`. The earlier build should be that of the last release.
"""

import argparse
import statistics
import sys
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests"), str(ROOT / "tests/spec")]

from harness.paths import TARGET  # noqa: E402

from bench.figures.brokers import DEFAULTS, FOUR_WORKERS, LEVERET, ONE_WORKER, PLAIN_PEERS, WITH_TLS, Broker, Variant  # noqa: E402
from bench.figures.calls import CALL_BYTES  # noqa: E402
from bench.figures.probes import Probe, Trial, dead_letters, timed  # noqa: E402
from bench.figures.sections import ACKED, COMMITS, CPU, DURABLE, QUORUM, Figure, rate, transactions  # noqa: E402


def calls(callers: int, flags: str = "") -> Probe:
    return timed(f"rpc --size {CALL_BYTES} --callers {callers} --servers {min(callers, 4)} {flags}", 1.25)


RATE, CALLS = rate("rate_per_s"), rate("rate_per_s", "calls/s")
LOADS: dict[str, tuple[Probe, Figure]] = {
    # This is first, because a node slows its background checks only some time after a load.
    "idle": (lambda trial: {"cores": trial.broker.busy_cores(3)}, Figure("% of a core", "cores", 100)),
    "1 caller": (calls(1), CALLS),
    "32 callers": (calls(32), CALLS),
    "200 callers": (calls(200), CALLS),
    "sparse calls": (timed("rpc --handler-ms 20", 3), CPU),
    "non-durable, 16 B": (timed(f"run --size 16 --under-way 20000 {ACKED}", 1.25), RATE),
    "durable, 1 KiB": (timed(f"run --size 1024 {DURABLE} --confirm-window 1000", 1.25), RATE),
    "durable, 1 MiB": (timed(f"run --size 1Mi {DURABLE} --confirm-window 4", 1.25), RATE),
    "dead letters, 1 KiB": (dead_letters(300_000), RATE),
    "1 worker, one group": (transactions(1, targets=0), COMMITS),
    "32 workers, one group": (transactions(32, targets=0), COMMITS),
    "1 worker, three groups": (transactions(1), COMMITS),
    "32 workers, three groups": (transactions(32), COMMITS),
    "1 durable caller": (calls(1, QUORUM), CALLS),
    "32 durable callers": (calls(32, QUORUM), CALLS),
    "200 durable callers": (calls(200, QUORUM), CALLS),
    "cost of durable, 1 KiB": (timed(f"run --size 1024 {DURABLE} --confirm-window 1000", 1.25), CPU),
    "cost of durable, 1 MiB": (timed(f"run --size 1Mi {DURABLE} --confirm-window 4", 1.25), CPU),
    "cost of 1 caller": (calls(1), CPU),
    "cost of 32 callers": (calls(32), CPU),
}


@dataclass(frozen=True)
class Pair:
    """Two sets of nodes and their loads. Without a `base`, the first set has the earlier build."""

    nodes: int
    loads: list[str]
    base: Variant | None = None
    new: Variant = DEFAULTS

    def title(self) -> str:
        return f"{self.new.title} / {self.base.title}" if self.base else "new / earlier build"


KEY_RATIOS = [
    Pair(3, ["32 durable callers", "200 durable callers"]),
    Pair(3, ["32 callers", "32 durable callers"], ONE_WORKER, FOUR_WORKERS),
    Pair(1, ["1 caller"]),
    Pair(1, ["cost of durable, 1 KiB"], ONE_WORKER, WITH_TLS),
    Pair(3, ["cost of durable, 1 KiB"], ONE_WORKER, WITH_TLS),
    Pair(3, ["cost of durable, 1 KiB", "cost of durable, 1 MiB", "cost of 1 caller", "cost of 32 callers"], PLAIN_PEERS, ONE_WORKER),
]


def compare(brokers: list[Broker], title: str, options: argparse.Namespace) -> str:
    (probe, figure), values = LOADS[title], {broker: list[float]() for broker in brokers}
    for number in range(options.rounds):
        for broker in brokers[:: -1 if number % 2 else 1]:
            values[broker].append(figure.read(probe(Trial(broker, options.bench, number, options.tiny))))
            broker.settle()
    earlier, new = map(statistics.median, values.values())
    ratios = sorted(second / first for first, second in zip(*values.values(), strict=True))
    return f"| {title}, {figure.title} | {earlier:,.2f} | {new:,.2f} | {new / earlier:.2f} | {ratios[0]:.2f} to {ratios[-1]:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("earlier", type=Path, help="the earlier `leveret`")
    parser.add_argument("--binary", type=Path, default=TARGET / "release/leveret")
    parser.add_argument("--bench", type=Path, default=TARGET / "release/leveret-bench")
    parser.add_argument("--nodes", type=int, choices=(1, 3), action="append")
    parser.add_argument("--load", choices=LOADS, action="append")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--key-ratios", action="store_true", help="measure the key ratios; --nodes and --load select among them")
    parser.add_argument("--tiny", action="store_true", help="only try each load briefly")
    options = parser.parse_args()
    pairs = KEY_RATIOS if options.key_ratios else [Pair(count, list(LOADS)) for count in (1, 3)]
    print("| nodes | ratio of | load | base | new | ratio | rounds |\n|--:|---|---|--:|--:|--:|--:|")
    for pair in pairs:
        loads = [title for title in pair.loads if title in (options.load or LOADS)]
        if not loads or pair.nodes not in (options.nodes or (1, 3)):
            continue
        base = Broker(LEVERET, options.binary if pair.base else options.earlier, TARGET, pair.nodes, variant=pair.base or DEFAULTS)
        new = Broker(LEVERET, options.binary, TARGET, pair.nodes, variant=pair.new)
        with closing(base), closing(new):
            base.start()
            new.start()
            new.await_start_up(0 if options.tiny else 1)
            for title in loads:
                print(f"| {pair.nodes} | {pair.title()} {compare([base, new], title, options)}", flush=True)


if __name__ == "__main__":
    main()
