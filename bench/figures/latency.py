"""The section of latency by offered rate, which `leveret-bench latency` measures and draws."""

import json
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

from bench.figures.brokers import Broker
from bench.figures.results import Outcomes

LOADS = ("bulk", "calls")
SATURATION = "saturation, per second"
GENERATOR_LIMIT = "the generator was the limit"
TIMEOUT_S = 900


def chart_path(load: str) -> Path:
    return Path(f"docs/pictures/latency-{load}.svg")


def run(command: Sequence[str | Path], timeout_s: float) -> None:
    """Shows the command's progress. After the timeout, the command still writes its report."""
    with subprocess.Popen(command) as process:
        try:
            process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            process.send_signal(signal.SIGINT)


def measure(brokers: list[Broker], generator: Path, is_tiny: bool) -> tuple[Outcomes, dict[Path, str]]:
    """Returns the medians of each offered rate, and the charts by their paths."""
    for broker in brokers:
        broker.start()
    length = "--rounds 1 --time 0.3 --warmup 0" if is_tiny else "--rounds 3 --time 1.5 --warmup 0.3"
    addresses = [f"--address={broker.title}={broker.uris()}" for broker in brokers]
    outcomes: Outcomes = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        run([generator, "latency", *length.split(), *addresses, "--out", folder / "latency.md"], TIMEOUT_S)
        for curve in json.loads((folder / "latency.json").read_text())["curves"]:
            steps = curve["steps"]
            figures = {
                SATURATION: [curve["saturation_per_s"] or 0],
                "offered": [step["offered_per_s"] for step in steps],
                **{f"{title}, ms": [round(step["latency_ms"][at], 3) for step in steps] for at, title in enumerate(("p50", "p99", "p99.9"))},
                GENERATOR_LIMIT: [int(step["generator_is_limit"]) for step in steps],
            }
            outcomes.setdefault(curve["load"], {})[curve["broker"]] = curve.get("failure") or figures
        return outcomes, {chart_path(load): (folder / chart_path(load).name).read_text() for load in outcomes}
