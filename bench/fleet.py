#!/usr/bin/env python3
"""Starts three nodes of Leveret or of RabbitMQ 4, and runs `leveret-bench fleet` against them.

The fault is `kill -9` of the first node. Further arguments go to `leveret-bench fleet`. Build first:
`bench/measure build`. RabbitMQ is installed from conda-forge with micromamba if it is missing.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster  # noqa: E402
from harness.servers import RabbitMQ, Server  # noqa: E402

NODES = 3


class RabbitNode(RabbitMQ):
    """A member of a RabbitMQ cluster. All members use the cookie and the epmd of `first`."""

    def __init__(self, prefix: Path, data_dir: Path, first: "RabbitNode | None") -> None:
        super().__init__(data_dir)
        self.tools = prefix / "lib/rabbitmq/sbin"
        self.home = data_dir.parent
        if first:
            self.epmd_port, self.epmd = first.epmd_port, first.epmd
            self.settings = {
                "cluster_formation.peer_discovery_backend": "classic_config",
                "cluster_formation.classic_config.nodes.1": first.environment()["RABBITMQ_NODENAME"],
                "cluster_formation.classic_config.nodes.2": self.environment()["RABBITMQ_NODENAME"],
            }

    def command(self) -> list[str]:
        return [str(self.tools / "rabbitmq-server")]

    def environment(self) -> dict[str, str]:
        return {**super().environment(), "HOME": str(self.home)}


def start_rabbitmq(prefix: Path, work: Path, stack: ExitStack) -> list[Server]:
    if not (prefix / "bin/rabbitmq-server").exists():
        package = (ROOT / "bench/rabbitmq.txt").read_text().strip()
        subprocess.run(["micromamba", "create", "-qy", "-p", str(prefix), "-c", "conda-forge", package], check=True)
    os.environ["PATH"] = f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}"
    nodes: list[RabbitNode] = []
    for number in range(NODES):
        nodes.append(stack.enter_context(RabbitNode(prefix, work / f"node{number + 1}", nodes[0] if nodes else None)))
        nodes[-1].start()
    wait = [str(nodes[0].tools / "rabbitmqctl"), "--quiet", "await_online_nodes", str(NODES), "--timeout", "60"]
    subprocess.run(wait, env=nodes[0].environment(), check=True)
    return list(nodes)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("broker", choices=("leveret", "rabbitmq"))
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--rabbitmq-env", type=Path, default=ROOT / "target/tools/rabbitmq-4", help="a conda environment")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    options, more = parser.parse_known_args()
    with tempfile.TemporaryDirectory(dir=options.work) as folder, ExitStack() as stack:
        if options.broker == "rabbitmq":
            nodes = start_rabbitmq(options.rabbitmq_env.resolve(), Path(folder).resolve(), stack)
        else:
            nodes = stack.enter_context(closing(Cluster(options.binary, Path(folder), NODES))).start().nodes
        command = [options.bench, "fleet", "--uri", ",".join(node.url() for node in nodes)]
        command += ["--keep", f"--fault=kill -9 {nodes[0].pid()}"]
        return subprocess.run([*command, *more], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
