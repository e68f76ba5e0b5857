"""Probes of calls: beside the machine's floor, and beside another client's fsyncs."""

import json
import os
import shlex
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.figures.probes import Probe, Report, Trial, output_of, timed

CALL_BYTES = 2048
# Its clients send two publishes and two acks, and receive two deliveries and two confirms.
ROUND_TRIPS_OF_A_CALL = 4


def limit(trial: Trial, flags: str) -> Report:
    """A measurement of `leveret-bench limit` for the size of a call's messages."""
    with tempfile.NamedTemporaryFile() as file:
        # The system counts CPU time in ticks of 10 ms, so a tiny trial cannot shorten this.
        line = f"limit {flags} --size {CALL_BYTES} --time 0.5"
        output_of([trial.generator, *shlex.split(line), "--dir", trial.broker.work, "--json", file.name])
        return dict(json.loads(Path(file.name).read_text()))


def floor_per_s(trial: Trial, callers: int, is_durable: bool) -> float:
    """The calls a second that the machine's sockets, disk and cores allow, without any work of a broker."""
    round_trip = limit(trial, "--round-trip")
    if trial.broker.count == 1:
        one_way_s = 1 / round_trip["rate_per_s"]
    elif is_durable:
        one_way_s = 1 / limit(trial, "--mirror --in-line")["rate_per_s"]
    else:
        # The leader also waits for a follower.
        one_way_s = 2 / round_trip["rate_per_s"]
    cpu_s = ROUND_TRIPS_OF_A_CALL * round_trip["cpu_per_million"] / 1e6
    return float(min(callers / (2 * one_way_s), len(os.sched_getaffinity(0)) / cpu_s))


def beside_floor(callers: int, flags: str) -> Probe:
    calls = timed(f"rpc --size {CALL_BYTES} --callers {callers} --servers {min(callers, 4)} {flags}")
    return lambda trial: {"floor_per_s": floor_per_s(trial, callers, "--durable" in flags)} | calls(trial)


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
