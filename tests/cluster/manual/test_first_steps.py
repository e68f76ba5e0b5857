"""Runs the commands of the README and of getting started, in order and as written.

They run in a network namespace of their own, so the default ports are free. A stand-in for `cargo run --release` starts the
binary under test, and one for `pip install` checks that the package is in the tests' environment.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from harness.manual import shell_blocks
from harness.options import kind
from harness.paths import ROOT
from harness.servers import have
from harness.switches import missing_tool
from test_nodes import DEADLINE_S, until

STAND_INS = {
    "cargo": 'set -e; [ "$*" = "run --release" ]; exec target/release/leveret',
    "pip": 'set -e; [ "$1" = install ]; exec python3 -c "import $2"',
    "python3": f'exec "{sys.executable}" "$@"',
}
BROKER = re.compile(r"cargo run --release|leveret server.*|leveret local-cluster( --.*)?")
PROGRESS = re.compile(r"^(\d+) confirmed, (-?\d+) ", re.MULTILINE)


class Reader:
    """Follows a page. A broker or a client that keeps running gets a process of its own, as it gets a terminal."""

    def __init__(self, folder: Path, enter_namespace: list[str]) -> None:
        self.folder = folder
        self.shell = [*enter_namespace, "bash", "-e", "-o", "pipefail", "-c"]
        self.environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("LEVERET_", "RABBITMQ_")) and not name.lower().endswith("_proxy")
        }
        self.environment["PATH"] = f"{folder / 'stand-ins'}:{os.environ['PATH']}"
        self.exports = ""
        self.running: dict[str, subprocess.Popen[bytes]] = {}
        self.output = ""

    def follow(self, block: str) -> None:
        if BROKER.fullmatch(block.strip()):
            self.start_broker(block)
        elif "survivor.py" in block:
            self.start("client", block)
            until(self.progress, "the client reports nothing", describe=lambda: self.log("client"))
        # `tests/run` is the gate, which runs this test.
        elif block.strip() != "tests/run":
            self.output += self.run(block)
            self.exports += "".join(re.findall(r"^export .*\n", block, re.MULTILINE))

    def run(self, script: str) -> str:
        done = subprocess.run(
            [*self.shell, self.exports + script],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=4 * DEADLINE_S,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}\n{self.log('broker')[-4000:]}"
        assert "Warning:" not in done.stderr, f"{script}\n{done.stderr}"
        return done.stdout

    def start(self, role: str, script: str) -> None:
        *first, last = script.strip().splitlines()
        with open(self.folder / f"{role}.log", "wb") as log:
            self.running[role] = subprocess.Popen(
                [*self.shell, "\n".join([self.exports, *first, f"exec env --default-signal=INT {last}"])],
                cwd=self.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def start_broker(self, script: str) -> None:
        if "broker" in self.running:
            self.stop_broker()
        self.start("broker", script)
        nodes = 3 if "local-cluster" in script else 1
        until(
            lambda: self.log("broker").count("Server startup complete") == nodes,
            f"`{script.strip()}` does not start",
            describe=lambda: self.log("broker"),
        )

    def stop_broker(self) -> None:
        """Presses Ctrl-C."""
        broker = self.running["broker"]
        os.killpg(broker.pid, signal.SIGINT)
        assert broker.wait(DEADLINE_S) == 0, self.log("broker")
        del self.running["broker"]

    def log(self, role: str) -> str:
        return (self.folder / f"{role}.log").read_text(errors="replace")

    def progress(self) -> list[tuple[int, int]]:
        """The client's reports: the messages that were confirmed, and those of them that it has not received."""
        return [(int(confirmed), int(missing)) for confirmed, missing in PROGRESS.findall(self.log("client"))]

    def check_cluster(self) -> None:
        """The client makes progress after the kill and misses nothing, and the cluster's output names its nodes."""
        before = len(self.progress())
        until(
            lambda: any(missing <= 0 for _, missing in self.progress()[before:]),
            "the client has stopped, or confirmed messages are missing",
            describe=lambda: self.log("client"),
        )
        log = self.log("broker")
        assert re.search(r"^leveret3@127.0.0.1 +5674 +25674 +15694 +http://127.0.0.1:15674/$", log, re.MULTILINE), log
        assert "local-cluster restart 2" in log and "has ended: signal: 9" in log, log
        assert re.search(r"^leveret3@127.0.0.1 \| .*Server startup complete", log, re.MULTILINE), log
        assert "Running Nodes" in self.output
        self.running["client"].send_signal(signal.SIGINT)
        self.running["client"].wait(DEADLINE_S)
        assert "KeyboardInterrupt" not in self.log("client")

    def close(self) -> None:
        for process in self.running.values():
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


@contextmanager
def reader_in(folder: Path, binary: Path) -> Iterator[Reader]:
    (folder / "target/release").mkdir(parents=True)
    (folder / "target/release/leveret").symlink_to(binary)
    (folder / "docs").symlink_to(ROOT / "docs")
    (folder / "stand-ins").mkdir()
    for name, script in STAND_INS.items():
        (folder / "stand-ins" / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / "stand-ins" / name).chmod(0o755)
    create, enter = ([], []) if os.geteuid() == 0 else (["--map-root-user"], ["--user", "--preserve-credentials"])
    # The namespace lives until this process reads the end of its standard input.
    holder = ["unshare", "--net", *create, "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(holder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as namespace:
        assert namespace.stdout is not None
        if namespace.stdout.readline() != b"up\n":
            missing_tool("a network namespace needs root or unprivileged user namespaces")
        made = Reader(folder, ["nsenter", "--target", str(namespace.pid), "--net", *enter])
        try:
            yield made
        finally:
            made.close()


def follow_readme(reader: Reader) -> None:
    for block in shell_blocks(ROOT / "README.md"):
        reader.follow(block)
    assert "Published 1 message.\nHello, world\n" in reader.output
    reader.check_cluster()


def follow_getting_started(reader: Reader) -> None:
    page = ROOT / "docs/start/getting-started.md"
    (example,) = re.findall(r"^```python\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    (reader.folder / "example.py").write_text(example)
    for block in shell_blocks(page):
        reader.follow(block)
        if "leveret consume" in block:
            assert reader.run("python3 example.py") == "Hello\n"
    for expected in ("Status of node", "\nHello, world\n", "\nhello\t1\t0\n", '"name":"hello"', 'for user "nova"'):
        assert expected in reader.output
    reader.check_cluster()


def test_readme_and_getting_started(pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the manual describes the leveret binary")
    for program in ("unshare", "nsenter", "ip", "curl"):
        if not have(program):
            missing_tool(f"{program} is not installed")

    def follow(page):
        with reader_in(tmp_path / page.__name__, Path(pytestconfig.getoption("--binary")).resolve()) as reader:
            page(reader)

    # The pages run at the same time, because each mostly waits for its cluster.
    with ThreadPoolExecutor() as pool:
        list(pool.map(follow, (follow_readme, follow_getting_started)))


def test_readme_has_less_than_1000_words():
    assert len((ROOT / "README.md").read_text().split()) < 1000
