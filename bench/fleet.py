#!/usr/bin/env python3
"""Starts three nodes of Leveret or of RabbitMQ 4, and runs `leveret-bench fleet` against them.

The fault is `kill -9` of the first node. Further arguments go to `leveret-bench fleet`. Build first:
`bench/measure build`. RabbitMQ is installed from conda-forge with micromamba if it is missing.
"""

import argparse
import subprocess
import sys
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.figures.brokers import LEVERET, RABBITMQ, Broker  # noqa: E402

NODES = 3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("broker", choices=("leveret", "rabbitmq"))
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--rabbitmq-env", type=Path, default=ROOT / "target/tools/rabbitmq-4", help="a conda environment")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    options, more = parser.parse_known_args()
    name, program = (RABBITMQ, options.rabbitmq_env) if options.broker == "rabbitmq" else (LEVERET, options.binary)
    with closing(Broker(name, Path(program), Path(options.work), NODES)) as broker:
        broker.start()
        command = [options.bench, "fleet", "--uri", broker.uris(), "--keep", f"--fault=kill -9 {broker.nodes[0].pid()}"]
        return subprocess.run([*command, *more], check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
