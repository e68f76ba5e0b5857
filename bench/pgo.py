#!/usr/bin/env python3
"""Builds the profile `packaged` with profile-guided optimisation, and prints the path of the binary.

The script builds an instrumented broker, runs the benchmarks' loads on one node and on three, and builds the broker again
with the recorded profile. It needs the `llvm-profdata` of rustc's LLVM version: `rustup component add llvm-tools`.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.figures.brokers import LEVERET, Broker  # noqa: E402

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
QUORUM = "--durable --queue-arg x-queue-type=quorum"
ACKED = "--ack-every 1 --prefetch 1000"
DURABLE = f"{QUORUM} --persistent {ACKED}"
# The compiler optimises code that no load reaches for size, so each kind of load is here. Calls run longest,
# because they execute the fewest messages a second.
LOADS = [
    *(f"rpc {callers} {queues} --time 5" for callers in ("", "--callers 32 --servers 4") for queues in ("", QUORUM)),
    f"run --size 16 --under-way 20000 {ACKED} --messages 50k",
    "run --size 100 --under-way 20000 --messages 50k",
    f"run --size 256 --exchange fanout:20 --consumers 20 --under-way 20000 {ACKED} --messages 2k",
    f"run --size 1024 {DURABLE} --confirm-window 1000 --messages 50k",
    f"run --size 100 {DURABLE} --confirm-window 10 --producers 30 --consumers 30 --queues 30 --time 1",
    f"run --size 1Mi {DURABLE} --confirm-window 4 --time 1",
    f"backlog --size 1024 {DURABLE} --confirm-window 1000 --messages 200k --settle 1 --drain-all",
    "amqp10 --queue-type quorum --time 1",
    "churn --kind all --time 1",
]


def rustc_prints(what: str) -> str:
    return subprocess.check_output(["rustc", "--print", what], text=True).strip()


def llvm_version(*command: str) -> list[str]:
    return re.findall(r"LLVM version:? (\d+)", subprocess.run(command, capture_output=True, text=True, check=False).stdout)


def find_profdata() -> str:
    """Finds an `llvm-profdata` that can read rustc's profiles, whose format changes with LLVM's major version."""
    wanted = llvm_version("rustc", "-vV")
    for folder in (str(Path(rustc_prints("target-libdir")).parent / "bin"), *os.get_exec_path()):
        program = shutil.which("llvm-profdata", path=folder)
        if program and llvm_version(program, "--version") == wanted:
            return program
    sys.exit(f"llvm-profdata {wanted[0]} is missing. Run `rustup component add llvm-tools`, or put it on the PATH")


def build(flag: str, *link_flags: str) -> Path:
    """Builds the broker with one more flag for rustc. Naming the target keeps that flag from the build scripts."""
    host, folder = rustc_prints("host-tuple"), TARGET / "pgo"
    flags = "\x1f".join([*os.environ.get("RUSTFLAGS", "").split(), flag])
    command = ["cargo", "rustc", "--profile=packaged", "--locked", "--package=leveret", "--bin=leveret"]
    command += [f"--target={host}", f"--target-dir={folder}"]
    subprocess.run([*command, "--", *link_flags], cwd=ROOT, env={**os.environ, "CARGO_ENCODED_RUSTFLAGS": flags}, check=True)
    return folder / host / "packaged/leveret"


def train(binary: Path, bench: Path, work: Path) -> None:
    """Runs the loads. Each node writes its profile into `work` when it stops."""
    os.environ["LLVM_PROFILE_FILE"] = str(work / "%p.profraw")
    for nodes in (1, 3):
        with closing(Broker(LEVERET, binary, work, nodes, plugin="mqtt" if nodes == 1 else None)) as broker:
            broker.start()
            loads = [f"{load} --uri {broker.uris()}" for load in LOADS]
            if broker.plugin:
                loads.append(f"mqtt --persistent --messages 50k --uri {broker.uris('mqtt')}")
            for load in loads:
                subprocess.run([bench, *load.split(), "--quiet"], stdout=sys.stderr, check=True)
            for node in broker.nodes:
                if node.stop() != 0:
                    sys.exit(f"a node did not stop cleanly, so its profile is missing:\n{node.log()}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--bench", type=Path, help="a built leveret-bench")
    bench = parser.parse_args().bench
    profdata = find_profdata()
    if not bench:
        subprocess.run(["cargo", "build", "--release", "--locked", "-p", "leveret-bench"], cwd=ROOT, check=True)
        bench = TARGET / "release/leveret-bench"
    # The counters are inserted before the link, so the slow optimisation of the whole program can be left out.
    instrumented = build("-Cprofile-generate", "-Copt-level=0")
    profile = TARGET / "pgo/leveret.profdata"
    with tempfile.TemporaryDirectory(dir=TARGET) as work:
        train(instrumented, bench, Path(work))
        subprocess.run([profdata, "merge", "-o", profile, *Path(work).glob("*.profraw")], check=True)
    print(build(f"-Cprofile-use={profile}"))


if __name__ == "__main__":
    main()
