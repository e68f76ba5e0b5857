"""The parts of `tests/run`, the programs that each needs, and the cargo commands that they share.

The gate compiles the workspace once, with the profile `gate`. Every command here selects the whole workspace with its
dev-dependencies, so cargo resolves the same features each time and reuses what is built.
"""

import os
import random
import sys
from collections.abc import Collection, Iterable

WORKSPACE = ["--workspace", "--locked", "--profile", "gate"]

# Parts that run no test and count as one check for each command.
CHECKS = {
    "format": [["cargo", "fmt", "--all", "--check"]],
    "lint": [[sys.executable, "-m", "harness.lint"]],
    "licences": [[sys.executable, ".ci/licences.py"], [sys.executable, ".ci/licences.py", "--self-test"]],
    "clippy": [["cargo", "clippy", *WORKSPACE, "--all-targets", "--", "-D", "warnings"]],
    # With `--examples` the dependencies have the same features as for clippy, and its metadata is reused.
    "docs": [["env", "RUSTDOCFLAGS=-D warnings", "cargo", "doc", *WORKSPACE, "--no-deps", "--lib", "--bin", "leveret-bench", "--examples"]],
}
# Parts that start brokers.
BROKER_PARTS = ("cargo", "spec", "settings", "interop", "crash", "compat", "cluster", "http", "mirrored", "partition", "abuse")
PARTS = (*CHECKS, "runner", *BROKER_PARTS)
# The gate runs these checks at idle priority beside these parts, none of which starts a cluster of processes.
BACKGROUND_CHECKS = ("clippy", "docs")
BESIDE_CHECKS = ("cargo", "spec", "settings", "interop", "crash")

# The programs that a part needs in the gate, and those that its other tests need too.
GATE_PROGRAMS = {
    "settings": ["openssl"],
    "crash": ["strace"],
    "cluster": ["openssl", "ip", "curl"],
    "http": ["openssl", "chromium"],
    "partition": ["ip"],
}
FULL_PROGRAMS = {
    "interop": ["epmd"],
    "cluster": ["haproxy", "ip"],
    "http": ["prometheus", "epmd"],
    "partition": ["haproxy", "keepalived", "helm"],
}

# The gate simulates the seeds from 1 to this number at each of the three levels.
GATE_SEEDS = 12
LONG_SEEDS = 20_000


def background_checks(parts: Collection[str], full: bool) -> dict[str, list[list[str]]]:
    """The checks that run beside the tests. There are none when tests assert wall-clock bounds."""
    if full or "cargo" not in parts:
        return {}
    return {part: CHECKS[part] for part in BACKGROUND_CHECKS if part in parts}


def programs(parts: Iterable[str], full: bool, server: str) -> list[str]:
    tables = (GATE_PROGRAMS, FULL_PROGRAMS) if full else (GATE_PROGRAMS,)
    needed = [program for part in parts for table in tables for program in table.get(part, [])]
    return list(dict.fromkeys([*needed, *(["epmd"] if server == "rabbitmq" else [])]))


def builds(parts: Collection[str], full: bool, needs_binary: bool) -> list[list[str]]:
    """The commands that build the Rust tests, if their part runs, and the broker, if it is needed."""
    commands = []
    if "cargo" in parts:
        commands.append(["cargo", "build", *WORKSPACE, "--bins", "--tests"])
    elif needs_binary and not full:
        # Naming one test turns the dev-dependencies' features on.
        commands.append(["cargo", "build", *WORKSPACE, "--bins", "--test", "lapin"])
    if needs_binary and full:
        commands.append(["cargo", "build", "--release", "--locked", "-p", "leveret"])
    return commands


def environment(full: bool, long: bool) -> dict[str, str]:
    """The seeds and switches of a run. Only `--long` chooses seeds at random; a variable that is set wins."""
    seed = str(random.SystemRandom().randrange(1, 2**32) if long else 1)
    variables = {"LEVERET_SEED": seed, "PYTHONHASHSEED": seed}
    if not long:
        variables["PROPTEST_RNG_SEED"] = seed
    if full:
        variables["LEVERET_TEST_TIMING"] = "1"
    return {name: os.environ.get(name, value) for name, value in variables.items()}
