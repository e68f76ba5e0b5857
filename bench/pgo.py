#!/usr/bin/env python3
"""Records `.cargo/leveret.profdata`, the profile that guides the optimiser in every optimised build.

The script builds an instrumented broker, and runs each load on new nodes. It needs the `llvm-profdata` of rustc's LLVM
version: `rustup component add llvm-tools`.
"""

import argparse
import itertools
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]

from bench.figures.brokers import LEVERET, Broker  # noqa: E402

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
PROFILE = ROOT / ".cargo/leveret.profdata"
QUORUM = "--durable --queue-arg x-queue-type=quorum"
ACKED = "--ack-every 1 --prefetch 1000"
DURABLE = f"{QUORUM} --persistent {ACKED}"
# The loads, in classes whose profiles are scaled to the given weight. The compiler optimises a branch for size if no load takes it.
CLASSES = [
    (4, [f"rpc --size 2048 {queues} --time 5" for queues in ("", QUORUM)]),
    (4, [f"rpc --size 2048 --callers 32 --servers 4 {queues} --time 4" for queues in ("", QUORUM)]),
    (
        2,
        [
            f"run --size 16 --under-way 20000 {ACKED} --messages 50k",
            "run --size 100 --under-way 20000 --messages 50k",
            f"run --size 256 --exchange fanout:20 --consumers 20 --under-way 20000 {ACKED} --messages 2k",
            f"run --size 256 --exchange topic --bindings 100 --properties typical --under-way 20000 {ACKED} --messages 20k",
            f"run --size 100 --queue-arg x-max-priority=5 --queue-arg x-message-ttl=600000 --under-way 20000 {ACKED} --messages 20k",
            f"run --size 1024 {DURABLE} --confirm-window 1000 --messages 50k",
            f"run --size 100 {DURABLE} --confirm-window 10 --producers 30 --consumers 30 --queues 30 --time 1",
            f"backlog --size 1024 {DURABLE} --confirm-window 1000 --messages 100k --settle 1 --drain-all",
            "amqp10 --queue-type quorum --time 1",
        ],
    ),
    (1, [f"run --size 1Mi {DURABLE} --confirm-window 4 --time 1", "stream --messages 300k --readers 2"]),
    (1, ["mqtt --persistent --messages 50k"]),
    (1, ["churn --kind all --time 1", f"transactions {QUORUM} --messages 10k --time 3"]),
]
# How long the nodes idle after their loads, so that the profile has their periodic work.
IDLE_S = 3
# A function whose counts in a class are all lower is left out. Without a profile it is optimised as usual, and not for size.
COUNT_MIN = 100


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


def build_instrumented() -> Path:
    """Builds the broker with counters. Naming the target keeps them from the build scripts."""
    host, folder = rustc_prints("host-tuple"), TARGET / "pgo"
    command = ["cargo", "rustc", "--release", "--locked", "--package=leveret", "--bin=leveret", f"--target={host}", f"--target-dir={folder}"]
    # The counters are inserted before the link, so the slow optimisation after it can be left out.
    environment = {**os.environ, "RUSTFLAGS": "-Cprofile-generate", "CARGO_PROFILE_RELEASE_LTO": "thin"}
    subprocess.run([*command, "--", "-Copt-level=0"], cwd=ROOT, env=environment, check=True)
    return folder / host / "release/leveret"


def run(binary: Path, bench: Path, work: Path, nodes: int, loads: list[str]) -> None:
    """Runs the loads on new nodes. Each node writes its counts into `work` when it stops."""
    os.environ["LLVM_PROFILE_FILE"] = str(work / "%p.profraw")
    plugin = next((name for name in ("mqtt", "stream") if any(load.startswith(name) for load in loads)), None)
    with closing(Broker(LEVERET, binary, work, nodes, plugin=plugin)) as broker:
        broker.start()
        for load in loads:
            uris = broker.uris(load)
            uri = uris.partition(",")[0] if plugin else uris
            subprocess.run([bench, *load.split(), "--uri", uri, "--quiet"], stdout=sys.stderr, check=True)
        time.sleep(IDLE_S)
        for node in broker.nodes:
            if node.stop() != 0:
                sys.exit(f"a node did not stop cleanly, so its profile is missing:\n{node.log()}")


def keep_frequent(profile: Path) -> int:
    """Removes the rarely run functions from a profile in LLVM's text form. Returns the sum of the counts that are left."""
    header, flag, records = profile.read_text().partition(":ir\n")
    kept, total = [], 0
    for record in records.split("\n\n"):
        found = re.search(r"# Counter Values:\n([\d\n]+)", record)
        counts = [int(count) for count in found[1].split()] if found else [0]
        if max(counts) >= COUNT_MIN:
            kept.append(record)
            total += sum(counts)
    profile.write_text(header + flag + "\n\n".join(kept) + "\n")
    return total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--bench", type=Path, help="a built leveret-bench")
    parser.add_argument("--binary", type=Path, help="a broker that this script has built before")
    options = parser.parse_args()
    profdata = find_profdata()
    if not options.bench:
        subprocess.run(["cargo", "build", "--release", "--locked", "-p", "leveret-bench"], cwd=ROOT, check=True)
    bench = options.bench or TARGET / "release/leveret-bench"
    binary = options.binary or build_instrumented()
    with tempfile.TemporaryDirectory(dir=TARGET) as name:
        parts = []
        for (weight, loads), nodes in itertools.product(CLASSES, (1, 3)):
            work = Path(tempfile.mkdtemp(dir=name))
            run(binary, bench, work, nodes, loads)
            text = work / "counts.proftext"
            subprocess.run([profdata, "merge", "--text", "--sparse", "-o", text, *work.glob("*.profraw")], check=True)
            parts.append((weight, keep_frequent(text), text))
        largest = max(total for _, total, _ in parts)
        inputs = [f"--weighted-input={round(weight * largest / total)},{text}" for weight, total, text in parts]
        subprocess.run([profdata, "merge", "-o", PROFILE, *inputs], check=True)


if __name__ == "__main__":
    main()
