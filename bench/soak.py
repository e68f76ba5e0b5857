#!/usr/bin/env python3
"""Starts one node or three, each told that it has 512 MiB, and runs `leveret-bench soak` against them.

Further arguments go to `leveret-bench soak`. Build first: `bench/measure build`.
"""

import argparse
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster  # noqa: E402
from harness.servers import Leveret, free_port  # noqa: E402

SETTINGS = {"total_memory_available_override_value": "512MiB"}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    options, more = parser.parse_known_args()
    with tempfile.TemporaryDirectory(dir=options.work) as folder:
        work = Path(folder)
        broker = Cluster(options.binary, work, **SETTINGS) if options.nodes == 3 else Leveret(options.binary, work / "node", settings=dict(SETTINGS))
        nodes = broker.nodes if isinstance(broker, Cluster) else [broker]
        http, metrics = free_port(), free_port()
        nodes[0].settings |= {"management.tcp.port": http, "prometheus.tcp.port": metrics}
        with closing(broker):
            broker.start()
            command = [options.bench, "soak", "--uri", ",".join(node.url() for node in nodes)]
            command += [f"--probe-dir={work}", f"--http=127.0.0.1:{http}", f"--metrics=127.0.0.1:{metrics}", *(f"--data-dir={node.data_dir}" for node in nodes)]
            code = subprocess.run([*command, *more], check=False).returncode
            for node in nodes:
                print(*(line for line in node.log().splitlines() if " WARN " in line or " ERROR " in line), sep="\n", file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
