"""The parts of `tests/run`, the programs that each needs, and the cargo commands that they share.

The gate compiles the workspace once, with the profile `dev`. Every command here selects the whole workspace with its
dev-dependencies, so cargo resolves the same features each time and reuses what is built.
"""

import os
import random
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from harness.paths import TESTS, read_list

WORKSPACE = ["--workspace", "--locked"]
BUILD_TESTS = ["cargo", "build", *WORKSPACE, "--bins", "--tests"]
QUICK_LIST = TESTS / "quick.txt"
# Runs a command in the environment that `cargo clippy -- -D warnings` gives to cargo. `cargo doc` then reuses the metadata that
# clippy wrote for the workspace's crates. If clippy changes its environment, the crates are only checked a second time.
AS_CLIPPY = [
    *("sh", "-c", 'RUSTC_WORKSPACE_WRAPPER="$(rustc --print sysroot)/bin/clippy-driver" exec env "$@"', "sh"),
    "CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__",
]
# The tests named `write_the_corpus` check nothing: they write files of the repository.
IGNORED_TESTS = ["--lib", "--bins", "--test=*", "--", "--ignored", "--skip=write_the_corpus"]

# Parts that run no test and count as one check for each command.
CHECKS = {
    "format": [["cargo", "fmt", "--all", "--check"]],
    "lint": [[sys.executable, "-m", "harness.lint"]],
    "licences": [[sys.executable, ".ci/licences.py"], [sys.executable, ".ci/licences.py", "--self-test"]],
    "clippy": [
        ["cargo", "clippy", *WORKSPACE, "--all-targets", "--keep-going", "--", "-D", "warnings"],
        # The fuzz targets. Naming a test keeps the dev-dependencies' features on, so only the crates with a feature `fuzzing` are checked again.
        ["cargo", "clippy", *WORKSPACE, "--bin=fuzz", "--test=config", "--features=leveret-fuzz/fuzzing", "--", "-D", "warnings"],
    ],
    # With `--examples` the dependencies have the same features as for clippy, and its metadata is reused.
    "docs": [[*AS_CLIPPY, "RUSTDOCFLAGS=-D warnings", "cargo", "doc", *WORKSPACE, "--keep-going", "--no-deps", "--lib", "--bin=leveret-bench", "--examples"]],
}
# Parts that start brokers, in the order in which they run. `cargo` is last, because the gate builds its tests beside the others.
BROKER_PARTS = ("crash", "spec", "settings", "interop", "protocols", "judge", "compat", "cluster", "http", "mirrored", "partition", "abuse", "growth", "cargo")
PARTS = (*CHECKS, "runner", *BROKER_PARTS)
# The gate and `--full` build the Rust tests, and run these checks and test binaries, at idle priority beside the other parts, which mostly wait.
# The binaries only compute: they have no timeout that a busy machine could expire.
BACKGROUND_CHECKS = ("clippy", "docs")
BACKGROUND_TESTS = ("crash", "queue", "seeds")
# The gate runs oslo.messaging's suite beside these parts. They start no cluster, and both sides mostly wait.
BESIDE_OSLO_SUITE = ("spec", "settings", "interop")
# `--full` runs the long parts that have one process, in this order, beside the parts of the next line.
SIDE_PARTS = ("growth", "judge")
BESIDE_SIDE_PARTS = (*BESIDE_OSLO_SUITE, "protocols", "compat")
# The files of `spec` that the gate runs again through three nodes: those of confirms and settlement.
MIRRORED_IN_GATE = ("test_ack", "test_confirm", "test_reply_to", "test_tx")

# The worker threads of a test's broker, whatever the machine. The part `mirrored` and some tests choose one.
BROKER_WORKERS = 4
# The parts in which most tests start a cluster, and their pytest processes. More clusters on two cores could miss their heartbeats.
CLUSTER_PARTS = ("protocols", "compat", "cluster")
CLUSTERS_AT_ONCE = 2

# The programs that a part needs in the gate, and those that its other tests need too.
GATE_PROGRAMS = {
    "settings": ["openssl", "jq", "faketime"],
    "crash": ["strace"],
    "protocols": ["mosquitto_pub", "mosquitto_sub", "rhea", "amqp-client", "stream-js", "openssl", "chromium", "slapd", "haproxy"],
    "judge": ["rabbitmq-4"],
    "cluster": ["openssl", "ip", "curl", "faketime", "haproxy", "mkfs.btrfs", "amqplib", "strace"],
    "http": ["openssl", "chromium", "curl", "slapd"],
    "partition": ["ip", "nft"],
    "growth": ["valgrind", "pkg-config"],
}
FULL_PROGRAMS = {
    "interop": ["epmd", "chromium"],
    "cluster": ["ocf-tester", "xmllint", "etcd", "consul"],
    "judge": ["prometheus"],
    "http": ["prometheus", "promtool", "epmd", "oauth2-mock-server", "rabbitmqadmin-2"],
    "partition": ["haproxy", "keepalived", "helm", "prometheus"],
}

# The programs of single test files. Every run builds them with the profile `dev`.
DEV_TARGETS = {"test_course.py": "--example=course", "test_budgets.py": "--bin=simulate"}

# The gate simulates the seeds from 1 to this number. The other runs add seeds of the optimised simulation.
GATE_SEEDS = 16
FULL_SEEDS = 300
LONG_SEEDS = 10_000


class Shard(NamedTuple):
    """Every `total`th file of a part, starting with the file `number`."""

    number: int
    total: int


WHOLE = Shard(1, 1)


def shard(text: str) -> Shard:
    """Parses `NUMBER/TOTAL`."""
    number, total = map(int, text.split("/"))
    if not 1 <= number <= total:
        raise ValueError(f"there is no shard {number} of {total}")
    return Shard(number, total)


def files_of(part: str, chosen: Shard = WHOLE) -> list[Path]:
    """The Python test files of a part."""
    return sorted((TESTS / part).rglob("test_*.py"))[chosen.number - 1 :: chosen.total]


def quick_tests() -> list[str]:
    return [str(file) for pattern in read_list(QUICK_LIST) for file in sorted(TESTS.glob(pattern))]


def locate(test: str) -> str:
    """Makes the path of `FILE`, `FILE::FUNCTION` or a part's subfolder absolute. It may be relative to the working directory or to `tests`."""
    name, separator, function = test.partition("::")
    for file in (Path(name).resolve(), TESTS / name):
        if file.exists() and any(TESTS / part in file.parents for part in PARTS):
            return f"{file}{separator}{function}"
    raise ValueError(f"{name} is not a Python test file of a part; run a Rust test with `cargo test -p CRATE NAME`")


def part_of(test: str) -> str:
    """The part of a test that `locate` has returned."""
    return Path(test.partition("::")[0]).relative_to(TESTS).parts[0]


def simulation_command(long: bool) -> list[str]:
    """The optimised simulation. A long run takes new seeds, and must reach every feature, fault and branch."""
    if long:
        return [".ci/seeds", str(LONG_SEEDS)]
    return ["cargo", "run", "--profile", "simulation", "--locked", "-p", "leveret-simulation", "--", f"1..{FULL_SEEDS}"]


def background_checks(parts: Collection[str], full: bool) -> dict[str, list[list[str]]]:
    """The commands that run beside the other parts."""
    if "cargo" not in parts:
        return {}
    tests = ["env", f"LEVERET_SIM_SEEDS={GATE_SEEDS}", "cargo", "test", *WORKSPACE, "--no-fail-fast"]
    tests += [f"--test={name}" for name in BACKGROUND_TESTS]
    # The tests follow the builds, because cargo does not lock the build folder while they run, and the part `cargo` needs that lock.
    checks = {"test-build": [BUILD_TESTS], **{part: CHECKS[part] for part in BACKGROUND_CHECKS if part in parts}, "cargo": [tests]}
    return checks | ({"simulation": [simulation_command(long=False)]} if full else {})


class Side(NamedTuple):
    """Python suites that run one after another, at normal priority, while the parts `beside` run."""

    suites: Sequence[str] = ()
    beside: Sequence[str] = ()


def side(parts: Collection[str], full: bool) -> Side:
    """The suites of a run that do not wait for their turn."""
    if full:
        suites, companions = [part for part in SIDE_PARTS if part in parts], list(BESIDE_SIDE_PARTS)
    else:
        suites, companions = ["oslo"] if "cluster" in parts else [], list(BESIDE_OSLO_SUITE)
    beside = [part for part in companions if part in parts]
    return Side(suites, beside) if suites and beside else Side()


def foreground_targets(metadata: Mapping[str, Any]) -> list[str]:
    """Cargo's options for what `--tests` selects, without the background tests. `metadata` is the output of `cargo metadata`."""
    targets = [target for package in metadata["packages"] for target in package["targets"] if target["test"]]
    named = {(kind, target["name"]) for target in targets for kind in target["kind"] if kind in ("test", "bench", "example")}
    return ["--lib", "--bins", *sorted(f"--{kind}={name}" for kind, name in named if kind != "test" or name not in BACKGROUND_TESTS)]


def programs(parts: Iterable[str], full: bool, server: str) -> list[str]:
    tables = (GATE_PROGRAMS, FULL_PROGRAMS) if full else (GATE_PROGRAMS,)
    needed = [program for part in parts for table in tables for program in table.get(part, [])]
    return list(dict.fromkeys([*needed, *(["epmd"] if server == "rabbitmq" else [])]))


def builds(parts: Collection[str], full: bool, needs_binary: bool, chosen: Collection[str] = ()) -> list[list[str]]:
    """The commands that build the programs that the parts or the chosen tests start."""
    commands = []
    paths = [Path(test.partition("::")[0]) for test in chosen] or [TESTS / part for part in parts]
    files = [file for path in paths for file in ([path] if path.is_file() else path.rglob("test_*.py"))]
    needs_generator = any("leveret-bench" in file.read_text() for file in files)
    if needs_binary and not full:
        # Naming a test turns the dev-dependencies' features on. This test is small, and its crate depends on no other.
        commands.append(["cargo", "build", *WORKSPACE, "--bin=leveret", "--test=config"])
        if needs_generator:
            commands[-1].append("--bin=leveret-bench")
    if needs_binary and full:
        commands.append(["cargo", "build", "--release", "--locked", "-p", "leveret"])
    if needs_generator and full:
        commands.append(["cargo", "build", "--release", "--locked", "-p", "leveret-bench"])
    if targets := sorted({DEV_TARGETS[file.name] for file in files if file.name in DEV_TARGETS}):
        if needs_binary and not full:
            commands[0] += targets
        else:
            commands.append(["cargo", "build", *WORKSPACE, "--test=config", *targets])
    return commands


def environment(full: bool, long: bool, timing: bool) -> dict[str, str]:
    """The seeds and switches of a run. Only `--long` chooses seeds at random; a variable that is set wins."""
    seed = str(random.SystemRandom().randrange(1, 2**32) if long else 1)
    variables = {"LEVERET_SEED": seed, "PYTHONHASHSEED": seed}
    variables["LEVERET_TEST_WORKERS"] = str(BROKER_WORKERS)
    if not long:
        variables["PROPTEST_RNG_SEED"] = seed
    if timing:
        variables["LEVERET_TEST_TIMING"] = "1"
    if not full:
        variables["LEVERET_TEST_GATE"] = "1"
    return {name: os.environ.get(name, value) for name, value in variables.items()}
