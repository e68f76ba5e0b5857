#!/usr/bin/env python3
"""Measures what the same messages cost clusters of several sizes: journal bytes, CPU time and network bytes, summed over the nodes.

The network figure is all traffic on the loopback interface, clients included, so run the script on a quiet machine or in a network
namespace of its own. Build first: `bench/measure build`, or `cargo build --release -p leveret -p leveret-bench`.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster, ctl, name_of  # noqa: E402
from harness.servers import Leveret, free_port  # noqa: E402

BODY_BYTES = 1024
# This divides evenly among the groups of three nodes, and among those of seven.
QUEUES = 56
WRITTEN = "leveret_journal_written_bytes_total"
POLICIES = {"3": {"ha-mode": "exactly", "ha-params": 3}, "all": {"ha-mode": "all"}}


class Cost(NamedTuple):
    """The cost of one message."""

    journal_bytes: float
    cpu_us: float
    network_bytes: float
    busiest_share: float


def cpu_seconds(node: Leveret) -> float:
    assert node.process is not None
    threads = Path(f"/proc/{node.process.pid}/task").glob("*/schedstat")
    return sum(int(path.read_text().split()[0]) for path in threads) / 1e9


def journal_bytes(node: Leveret) -> float:
    with urllib.request.urlopen(f"http://127.0.0.1:{node.settings['prometheus.tcp.port']}/metrics") as reply:
        lines = reply.read().decode().splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith(WRITTEN))


def loopback_bytes() -> int:
    lines = Path("/proc/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[0]) for line in lines if line.strip().startswith("lo:"))


def start(cluster: Cluster, policy: str) -> None:
    for node in cluster.nodes:
        node.settings.update({"prometheus.tcp.ip": "127.0.0.1", "prometheus.tcp.port": free_port()})
    ctl(cluster.start().nodes[0], "set_policy", "replicas", ".*", json.dumps(POLICIES[policy]))


def load(options: argparse.Namespace, cluster: Cluster, messages: int, *more: str) -> None:
    """Sends persistent messages with confirms at a fixed rate, through all nodes, to consumers on all nodes."""
    queues = str(options.queues)
    shape = ["--queues", queues, "--producers", queues, "--consumers", queues, "--size", str(BODY_BYTES)]
    safety = ["--durable", "--persistent", "--confirm-window", "100", "--ack-every", "1", "--prefetch", "100"]
    pace = ["--rate", str(options.rate), "--messages", str(messages), "--quiet", "--keep", *more]
    subprocess.run([options.bench, "run", "--uri", cluster.url(), *shape, *safety, *pace], check=True, stdout=subprocess.DEVNULL)


def measure_load(options: argparse.Namespace, cluster: Cluster) -> Cost:
    nodes, messages = cluster.nodes, int(options.rate * options.time)
    load(options, cluster, options.queues)
    ctl(nodes[0], "rebalance", "all")
    written = [journal_bytes(node) for node in nodes]
    cpu, network = sum(map(cpu_seconds, nodes)), loopback_bytes()
    load(options, cluster, messages, "--reuse")
    cpu, network = sum(map(cpu_seconds, nodes)) - cpu, loopback_bytes() - network
    written = [journal_bytes(node) - before for node, before in zip(nodes, written, strict=True)]
    return Cost(sum(written) / messages, cpu * 1e6 / messages, network / messages, max(written) / sum(written))


def idle_percent(options: argparse.Namespace, node: Leveret) -> float:
    before = cpu_seconds(node)
    time.sleep(options.time)
    return float((cpu_seconds(node) - before) / options.time * 100)


def measure_idle(options: argparse.Namespace, cluster: Cluster) -> None:
    """Compares an idle node that holds no placed replica, before and after the other nodes have got groups."""
    last = cluster.nodes[-1]
    ctl(last, "rebalance", "all")
    before = idle_percent(options, last)
    load(options, cluster, options.queues)
    ctl(last, "shrink", name_of(last))
    ctl(last, "rebalance", "all")
    after = idle_percent(options, last)
    print(f"An idle node uses {before:.2f} % of a core without placed groups, and {after:.2f} % beside groups that it is not in.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", default=str(ROOT / "target/release/leveret"))
    parser.add_argument("--bench", default=str(ROOT / "target/release/leveret-bench"))
    parser.add_argument("--cases", default="3:3,7:3,7:all", help="pairs of a node count and the replicas, 3 or all; the first is the reference")
    parser.add_argument("--queues", type=int, default=QUEUES, help="queues, each with a producer and a consumer")
    parser.add_argument("--rate", type=int, default=2000, help="messages a second")
    parser.add_argument("--time", type=float, default=10, help="seconds of each load")
    parser.add_argument("--idle", action="store_true", help="measure an idle node of seven instead")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of every node")
    options = parser.parse_args()
    settings = dict(pair.split("=", 1) for pair in options.set)
    cases = [case.split(":") for case in ("7:3" if options.idle else options.cases).split(",")]
    costs: list[Cost] = []
    for count, policy in cases:
        # The data stays beside the build, because the system's temporary directory may be in memory.
        with (
            tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="placement-") as work,
            closing(Cluster(options.binary, Path(work), int(count), **settings)) as cluster,
        ):
            start(cluster, policy)
            if options.idle:
                return measure_idle(options, cluster)
            costs.append(measure_load(options, cluster))
        cost, first = costs[-1], costs[0]
        print(
            f"{count} nodes, replicas {policy}, per message of {BODY_BYTES} B: "
            f"journal {cost.journal_bytes:,.0f} B ({cost.journal_bytes / first.journal_bytes:.2f}), "
            f"CPU {cost.cpu_us:,.0f} us ({cost.cpu_us / first.cpu_us:.2f}), "
            f"network {cost.network_bytes:,.0f} B ({cost.network_bytes / first.network_bytes:.2f}); "
            f"the busiest node writes {cost.busiest_share:.0%}",
            flush=True,
        )
    return None


if __name__ == "__main__":
    main()
