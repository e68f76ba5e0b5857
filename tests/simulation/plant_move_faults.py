#!/usr/bin/env python3
"""Plants ten faults in the code that moves queues, and reports the first seed that finds each.

If an assertion finds a fault, a second line shows what the same seeds find without the debug assertions.
It edits the sources, builds the simulation once with a switch for each fault, and restores them. It exits with 1 if no seed finds a fault.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = ROOT / "target/simulate-planted"
REPLICATION, NODE = "broker/core/replication/src/", "broker/core/node/src/"
SWITCH, SPLIT = REPLICATION + "session/forwarding/switch.rs", REPLICATION + "session/forwarding/split.rs"
SOURCE, DRIVER = REPLICATION + "leader/moves/source.rs", NODE + "membership/moves/driver.rs"
# The file, a text that occurs once in it, and its replacement. In that, `$` is the text, and `ON` is true if the fault is chosen.
FAULTS = {
    "batches in flight stay in the source": (SWITCH, "batch.number > cut", "$ && !ON"),
    "requests stay in the source": (SWITCH, "queue.and_then(departed)", "$.filter(|_| !ON)"),
    "consumers forget their unacked messages": (SWITCH, "consumer.delayed_in = 0;", "$ if ON { consumer.held.iter_mut().for_each(|held| held.number = None); }"),
    "a forwarded part is submitted twice": (SWITCH, "inner.push_batch(batch, false);", "if ON { inner.push_batch(Batch::unobserved(Vec::new(), batch.content.clone()), false); } $"),
    "the old session does not find a moved consumer": (SWITCH, "consumer.registration.is_none()", "$ && !ON"),
    "a split batch holds back all confirms": (SPLIT, "inner.watermark.unfinished.remove(&self.number);", "if !ON { $ }"),
    "the queue's state stays behind": (SOURCE, "queue.pieces()", "$.into_iter().filter(|_| !ON)"),
    "priority levels are merged": (SOURCE, "&places, *level,", "&places, if ON { 0 } else { *level },"),
    "the source is not fenced": (SOURCE, "if MoveMark::Fence.get(&state.replica) == self.id", "$ || ON"),
    "the last round is skipped": (DRIVER, 'its source");\n        self.copy_round()?;', 'its source"); if !ON { self.copy_round()?; }'),
}
# The crates that these faults can affect, and the macros that give their debug assertions a switch.
ASSERTING = [f"{folder}lib.rs" for folder in (REPLICATION, NODE, "broker/model/queue/src/")]
MACROS = "".join(
    f'#[allow(unused_macros)] macro_rules! {name} {{ ($($t:tt)*) => {{ if std::env::var_os("LEVERET_UNASSERTED").is_none() {{ std::{name}!($($t)*) }} }} }} '
    for name in ("debug_assert", "debug_assert_eq")
)


def build(profile: str) -> None:
    originals = {ROOT / path: (ROOT / path).read_text() for path in [*ASSERTING, *(path for path, _, _ in FAULTS.values())]}
    try:
        for path in ASSERTING:
            (ROOT / path).write_text(re.sub(r"(?m)^(?=(pub )?mod )", MACROS, originals[ROOT / path], count=1))
        for name, (path, text, replacement) in FAULTS.items():
            source = (ROOT / path).read_text()
            if source.count(text) != 1:
                sys.exit(f"cannot plant '{name}': {path} does not have exactly one `{text}`")
            switch = f'std::env::var("LEVERET_PLANTED").is_ok_and(|name| name == "{name}")'
            (ROOT / path).write_text(source.replace(text, replacement.replace("ON", switch).replace("$", text)))
        subprocess.run(["cargo", "build", "--quiet", "--profile", profile, "-p", "leveret-simulation", "--bins", "--examples"], cwd=ROOT, check=True)
    finally:
        for file, original in originals.items():
            file.write_text(original)
    shutil.copy(ROOT / "target" / ("debug" if profile == "dev" else profile) / "simulate", BINARY)


def first_failure(environment: dict[str, str], seeds: list[int]) -> str | None:
    for seed in seeds:
        # The runner would clear the environment of its children.
        command = [str(BINARY), "--child", str(seed), str(seed), "--features", "QueueMoves"]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        outcome = json.loads(done.stdout.splitlines()[-1])
        if failure := outcome["failure"]:
            return f"seed {seed} at {outcome['simulated_ms']} ms: {failure['check']}: {' '.join(failure['detail'].split())}"
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--profile", default="simulation")
    parser.add_argument("--no-build", action="store_true", help="use the binary of the last run")
    parser.add_argument("--only", default="", help="a pattern for the names of the faults")
    parser.add_argument("seeds", type=int, nargs="*", default=list(range(1, 101)), help="seeds that pass without a fault")
    options = parser.parse_args()
    if not options.no_build:
        build(options.profile)
    missed = 0
    for name in filter(re.compile(options.only).search, FAULTS):
        planted = {"LEVERET_PLANTED": name}
        failure = first_failure(planted, options.seeds)
        missed += failure is None
        print(f"{name}: {failure or 'not found'}", flush=True)
        if failure and " ms: panic at " in failure:
            later = first_failure(planted | {"LEVERET_UNASSERTED": "1"}, options.seeds)
            print(f"  without assertions: {later or 'not found'}", flush=True)
    sys.exit(missed > 0)


if __name__ == "__main__":
    main()
