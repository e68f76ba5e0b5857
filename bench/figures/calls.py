"""Probes of calls: beside the machine's floor, and beside another client's fsyncs."""

import json
import shlex
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.figures.probes import Probe, Report, Trial, output_of, timed

CALL_BYTES = 2048


def floor_per_s(trial: Trial, line: str) -> float:
    """The rate of the calls of `line` on `leveret-bench floor`, with as many nodes as the broker has."""
    command: list[str | Path] = [trial.generator, "floor", "--nodes", str(trial.broker.count), "--dir", trial.broker.work]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as floor, tempfile.NamedTemporaryFile() as file:
        try:
            uris = floor.stdout.readline().strip() if floor.stdout else ""
            seconds = trial.seconds(1)
            output_of([trial.generator, *shlex.split(f"{line} --quiet --time {seconds} --warmup {seconds / 5}"), "--uri", uris, "--json", file.name])
        finally:
            floor.kill()
        return float(json.loads(Path(file.name).read_text())["outcome"]["rate_per_s"])


def beside_floor(callers: int, flags: str) -> Probe:
    line = f"rpc --size {CALL_BYTES} --callers {callers} --servers {min(callers, 4)} {flags}"
    return lambda trial: {"floor_per_s": floor_per_s(trial, line)} | timed(line)(trial)


def beside_syncs(line: str) -> Probe:
    """`line`, while another client publishes 100 durable messages a second with confirms."""
    trickle = timed("run --prefix trickle --durable --persistent --confirm-window 100 --rate 100 --size 100")

    def probe(trial: Trial) -> Report:
        with ThreadPoolExecutor() as pool:
            other = pool.submit(trickle, trial)
            report = timed(line)(trial)
            other.result()
        return report

    return probe
