#!/usr/bin/env python3
"""Starts one node or three, each told that it has 512 MiB, and runs `leveret-bench soak` against them.

Further arguments go to `leveret-bench soak`. Build first: `bench/measure build`.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "tests"))

from harness.cluster import Cluster  # noqa: E402
from harness.servers import Leveret, free_port  # noqa: E402

MEMORY_BYTES, DISK_BYTES = 512 << 20, 4 << 30
SETTINGS = {"total_memory_available_override_value": str(MEMORY_BYTES)}
# An idle node returns free memory every 5 s. Its memory is read after three such periods.
SETTLE_S = 15
# A node leaks if it ends the last round with this much more memory than it had after the first.
LEAK_BYTES = 8 << 20


@contextmanager
def volume(folder: Path) -> Iterator[None]:
    """Mounts a new ext4 file system of `DISK_BYTES` on `folder`."""
    folder.mkdir(exist_ok=True)
    image = folder.with_suffix(".img")
    subprocess.run(["fallocate", "-l", str(DISK_BYTES), image], check=True)
    subprocess.run(["mkfs.ext4", "-q", "-m0", "-Enodiscard,lazy_itable_init=0,lazy_journal_init=0", image], check=True)
    with ExitStack() as stack:
        device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=on", image], text=True).strip()
        stack.callback(lambda: subprocess.run(["losetup", "--detach", device], check=True))
        subprocess.run(["mount", device, folder], check=True)
        stack.callback(lambda: subprocess.run(["umount", folder], check=True))
        yield


@contextmanager
def control_group(group: Path) -> Iterator[Path]:
    """Creates a control group, of version 1 or 2, that limits memory and page cache to `MEMORY_BYTES`."""
    group.mkdir()
    try:
        limit = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
        (group / limit).write_text(str(MEMORY_BYTES))
        yield group
    finally:
        group.rmdir()


def anonymous_bytes(node: Leveret) -> int:
    """The node's resident memory that no file backs."""
    status = Path(f"/proc/{node.lives[-1].pid}/status").read_text()
    return int(re.findall(r"RssAnon:\s*(\d+)", status)[0]) << 10


def repeat(command: list[str], rounds: int, nodes: list[Leveret]) -> int:
    """Runs the soak several times on the same nodes, and judges how their memory grows. Returns the exit status.

    The first round makes buffers resident and leaves partly used pages with the allocator. Later rounds reuse both, but add to a leak.
    """
    code, history = 0, [list(map(anonymous_bytes, nodes))]
    for _ in range(rounds):
        code = subprocess.run(command, check=False).returncode or code
        time.sleep(SETTLE_S)
        history.append(list(map(anonymous_bytes, nodes)))
    for number, sizes in enumerate(zip(*history, strict=True), 1):
        leaks = sizes[-1] - sizes[1] > LEAK_BYTES
        print(f"node {number}, MiB at the start and after each round:", *(f"{size / 2**20:.1f}" for size in sizes), "LEAKS" if leaks else "ok")
        code = code or 3 * leaks
    return code


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--binary", default=ROOT / "target/release/leveret")
    parser.add_argument("--bench", default=ROOT / "target/release/leveret-bench")
    parser.add_argument("--work", default=ROOT / "target", help="where the nodes keep their data")
    parser.add_argument("--cgroup", type=Path, help="a memory control group, in which each node gets one of 512 MiB (needs root)")
    parser.add_argument("--volumes", action="store_true", help="give each node a file system of 4 GiB (needs root)")
    parser.add_argument("--rounds", type=int, default=1, help="repeat the soak on the same nodes, and fail if their memory keeps growing")
    options, more = parser.parse_known_args()
    with tempfile.TemporaryDirectory(dir=options.work) as folder:
        work = Path(folder)
        broker = Cluster(options.binary, work, **SETTINGS) if options.nodes == 3 else Leveret(options.binary, work / "node", settings=dict(SETTINGS))
        nodes = broker.nodes if isinstance(broker, Cluster) else [broker]
        http, metrics = free_port(), free_port()
        nodes[0].settings |= {"management.tcp.port": http, "prometheus.tcp.port": metrics}
        with ExitStack() as stack:
            for node in nodes if options.volumes else []:
                stack.enter_context(volume(node.data_dir))
            groups = [options.cgroup and stack.enter_context(control_group(options.cgroup / f"soak-{node.port}")) for node in nodes]
            stack.enter_context(closing(broker))
            for node, group in zip(nodes, groups, strict=True):
                node.start(prefix=["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(group)] if group else [], wait=False)
            for node in nodes:
                node.wait_serving()
            command = [options.bench, "soak", "--uri", ",".join(node.url() for node in nodes)]
            command += [f"--probe-dir={work}", f"--http=127.0.0.1:{http}", f"--metrics=127.0.0.1:{metrics}", *(f"--data-dir={node.data_dir}" for node in nodes)]
            command += more
            code = repeat(command, options.rounds, nodes) if options.rounds > 1 else subprocess.run(command, check=False).returncode
            for node in nodes:
                print(*(line for line in node.log().splitlines() if " WARN " in line or " ERROR " in line), sep="\n", file=sys.stderr)
    return code


if __name__ == "__main__":
    sys.exit(main())
