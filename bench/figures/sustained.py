"""The probes of a long run, and of a backlog that does not fit into its node's memory."""

import os
import tempfile
from collections import Counter
from dataclasses import replace
from pathlib import Path

from harness.servers import Leveret

from bench.figures.brokers import LEVERET, Broker
from bench.figures.keys import with_nodes
from bench.figures.probes import LOAD_TIMEOUT_S, Probe, Report, Trial, generate

PERIODS = 10
WATERMARK_BYTES = 256 << 20


def peak_resident_kib(broker: Broker) -> int:
    """The most memory that one of the nodes has had."""
    return max(int(Path(f"/proc/{node.pid()}/status").read_text().partition("VmHWM:")[2].split()[0]) for node in broker.nodes)


def long_run(line: str, seconds: int) -> Probe:
    """A load on three nodes, with the rate of its slowest tenth."""

    def probe(trial: Trial) -> Report:
        length_s, received = trial.count(seconds), Counter[int]()
        with with_nodes(trial, 3) as started:
            outcome = generate(started, f"{line} --quiet --time {length_s}", length_s + LOAD_TIMEOUT_S)["outcome"]
            for sample in outcome["series"]:
                received[int(sample["at_s"] * PERIODS / length_s)] += sample["counts"]["received"]
            slowest = min(received[period] for period in range(PERIODS)) * PERIODS / length_s
            return outcome | {"slowest": slowest, "peak_kib": peak_resident_kib(started.broker)}

    return probe


def drop_cached_pages(folder: Path) -> None:
    for path in folder.rglob("*.journal"):
        with path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def large_backlog(flags: str, messages: int) -> Probe:
    """Fills a queue on a node with a low watermark, and drains it from the disk."""

    def probe(trial: Trial) -> Report:
        line = f"backlog --quiet --messages {trial.count(messages)} --size 1024 --confirm-window 1000 --settle 1 {flags}"
        broker, settings = Broker(LEVERET, trial.broker.program, trial.broker.work, 1), {"vm_memory_high_watermark.absolute": WATERMARK_BYTES}
        with tempfile.TemporaryDirectory(dir=broker.work) as folder, Leveret(broker.program, Path(folder, "node"), settings=settings) as node:
            broker.nodes, started = [node.start()], replace(trial, broker=broker)
            fill = generate(started, f"{line} --keep")["fill"]
            drop_cached_pages(node.data_dir)
            drain = generate(started, f"{line} --drain-only")["drain"]
            return {"fill": fill, "drain": drain, "peak_kib": peak_resident_kib(broker)}

    return probe
