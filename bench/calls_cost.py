#!/usr/bin/env python3
"""Measures the cost of the view of calls: the rate of calls with the view off and on, in alternating rounds.

The load `properties` is `leveret-bench rpc`, whose calls have `reply_to` and `correlation_id`. The load
`envelopes` sends batches of oslo.messaging's envelopes from one Python process, so read its CPU figures.

Build first: `cargo build --release -p leveret -p leveret-bench`.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/spec")]

from harness.cluster import Cluster, ctl  # noqa: E402
from harness.servers import Leveret  # noqa: E402
from wire import Broker, Wire  # noqa: E402

CALLERS = 32
ARGUMENTS = {f"field_{number}": "x" * 12 for number in range(30)}
CONTEXT = {f"_context_field_{number}": "x" * 12 for number in range(25)}


def with_properties(options: argparse.Namespace, nodes: list[Leveret]) -> float:
    """Returns the calls a second."""
    uris = ",".join(node.url() for node in nodes)
    words = f"rpc --callers {CALLERS} --servers 4 --time {options.time} --uri {uris} --quiet --broker-pid none --json".split()
    with tempfile.NamedTemporaryFile() as file:
        subprocess.run([options.generator, *words, file.name], check=True, stdout=subprocess.DEVNULL)
        return float(json.loads(Path(file.name).read_text())["outcome"]["rate_per_s"])


def envelope(**members: object) -> bytes:
    return json.dumps({"oslo.version": "2.0", "oslo.message": json.dumps(members)}).encode()


def with_envelopes(options: argparse.Namespace, nodes: list[Leveret]) -> float:
    """Returns the calls a second. A request has about 2 KiB, and a reply half of that."""
    caller, service = (Wire.opened(Broker.parse(node.url())).channel() for node in (nodes[0], nodes[-1]))
    for channel, queue in ((caller, "replies"), (service, "requests")):
        channel.declare(queue)
        channel.consume(queue, no_ack=True)
    request = envelope(method="work", args=ARGUMENTS, _msg_id="%s", _reply_q="replies", **CONTEXT)
    reply = envelope(result=ARGUMENTS, failure=None, ending=True, _msg_id="%s")
    start, calls = time.monotonic(), 0
    while time.monotonic() < start + options.time:
        ids = [uuid.uuid4().hex.encode() for _ in range(CALLERS)]
        for sender, receiver, queue, body in ((caller, service, "requests", request), (service, caller, "replies", reply)):
            for call_id in ids:
                sender.publish("", queue, body % call_id, expiration="60000")
            receiver.deliveries(CALLERS)
        calls += CALLERS
    rate = calls / (time.monotonic() - start)
    for channel in (caller, service):
        channel.wire.close()
    return rate


def cpu_s(nodes: list[Leveret]) -> float:
    stats = [Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split() for node in nodes if node.process]
    return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")


LOADS = {"properties": with_properties, "envelopes": with_envelopes}


def compare(options: argparse.Namespace, nodes: list[Leveret]) -> None:
    for load in options.loads:
        rounds: dict[str, list[tuple[float, float]]] = {"off": [], "on": []}
        for state in [*rounds] * options.rounds:
            ctl(nodes[0], f"calls_{state}")
            before_s = cpu_s(nodes)
            rate = LOADS[load](options, nodes)
            rounds[state].append((rate, (cpu_s(nodes) - before_s) * 1e6 / (rate * options.time)))
        view = json.loads(ctl(nodes[0], "calls", "--formatter", "json"))
        paired = sum(row["replies"] for row in view["rows"]) / sum(row["calls"] for row in view["rows"])
        (rate_off, cpu_off), (rate_on, cpu_on) = (map(statistics.median, zip(*found, strict=True)) for found in rounds.values())
        print(f"| {len(nodes)} | {load} | {rate_off:.0f} | {rate_on:.0f} | {rate_on / rate_off:.2f} | {cpu_off:.1f} | {cpu_on:.1f} | {paired:.1%} |", *view["gaps"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--generator", default=str(ROOT / "target/release/leveret-bench"))
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--time", type=float, default=4, help="seconds of each round")
    options = parser.parse_args()
    print("| nodes | load | calls/s, off | on | ratio | broker CPU µs/call, off | on | paired |\n" + "|---" * 8 + "|")
    # The data stays beside the build, because the system's temporary directory may be in memory.
    with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="calls-") as work:
        with closing(Leveret(options.binary, Path(work, "standalone"))) as node:
            node.start()
            compare(options, [node])
        with closing(Cluster(options.binary, Path(work, "cluster"))) as cluster:
            compare(options, cluster.start().nodes)


if __name__ == "__main__":
    main()
