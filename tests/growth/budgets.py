"""Counts the work of one message and one call, and compares it with the budgets in budgets.json.

Run `../target/test-env/bin/python -m growth.budgets` in the folder `tests`. docs/internals/budgets.md describes the counts.
"""

import argparse
import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

from harness import plan
from harness.paths import ROOT, TARGET

from growth import meter

FILE = Path(__file__).with_suffix(".json")
SIMULATE = TARGET / "debug/simulate"
GROWTH_MAX = 0.03
# Another standard library can order hash maps differently, and an incremental build inlines less.
OTHER_BUILD_GROWTH_MAX = 0.10
# A budget that is far too high would hide a later regression.
SAVING_MAX = 0.10
# The compiler and its standard library decide these counts too.
OF_COMPILER = ("instructions", "allocations")
KINDS = (*OF_COMPILER, "system_calls", "peer_frames")
# The counts of one operation, by load and kind.
Counts = dict[str, dict[str, float]]


def compiler_of(program: Path) -> str:
    comment = subprocess.check_output(["readelf", "--string-dump=.comment", program], text=True)
    return re.findall(r"rustc version (\S+)", comment)[0]


def is_incremental(program: Path) -> bool:
    """Only a build that is not incremental names its units of code after their crate."""
    return not re.search(rb"leveret_node\.[0-9a-f]+-cgu\.", program.read_bytes())


def count(program: Path, seed: int = 1) -> Counts:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        meter.build_tool(folder)
        # If Valgrind chased branches, it would count some instructions that they skip.
        valgrind = [*meter.Meter(folder, folder / "run").prefix, "--total-only=yes", "--vex-guest-chase=no", "--px-default=sp-at-mem-access"]
        return run([*valgrind, str(program), str(seed), "--budgets", str(folder / "run.counters")])


def count_without_instructions(program: Path) -> Counts:
    return run([str(program), "1", "--budgets", "/dev/zero"])


def run(command: list[str]) -> Counts:
    output = subprocess.check_output(command, text=True, env={"PATH": os.environ["PATH"]})
    loads = [json.loads(line) for line in output.splitlines() if line]
    assert all("samples" in load for load in loads), output
    return {
        load["name"]: {kind: round(min(sample[kind] for sample in load["samples"]) / load["operations"], 3) for kind in KINDS}
        for load in loads
    }


def faults(counts: Counts, budgets: Counts, kind: str, growth_max: float = GROWTH_MAX) -> list[str]:
    if counts.keys() != budgets.keys():
        return [f"only the run or only the budgets have {sorted(counts.keys() ^ budgets.keys())}"]
    return [
        f"{load}: {counts[load][kind]:,} {kind}, with a budget of {budget[kind]:,}"
        for load, budget in budgets.items()
        if not budget[kind] * (1 - SAVING_MAX) <= counts[load][kind] <= budget[kind] * (1 + growth_max)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--write", action="store_true", help="make the counts the new budgets")
    parser.add_argument("--program", type=Path, help="a build of `simulate`; by default, that of the gate is built")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    if not options.program:
        subprocess.run(["cargo", "build", *plan.WORKSPACE, "--test=config", "--bin=simulate"], cwd=ROOT, check=True)
    program = options.program or SIMULATE
    counts = count(program, options.seed)
    print(f"{'':40}", *(f"{kind:>14}" for kind in KINDS))
    for load, counted in counts.items():
        print(f"{load:40}", *(f"{counted[kind]:14,.2f}" for kind in KINDS))
    if options.write:
        FILE.write_text(json.dumps({"compiler": compiler_of(program), "incremental": is_incremental(program), "loads": counts}, indent=2) + "\n")


if __name__ == "__main__":
    main()
