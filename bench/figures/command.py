"""Measures the figures of README.md, docs/reference/benchmarks.md and docs/operate/sizing.md, and writes their tables.

Without a section, all sections run and replace the stored figures. Named sections are added to the stored figures, which
must be of the same binaries and machine. The exit status is 1 if a load failed, and 2 if the command refused to run.
"""

import argparse
import os
import resource
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from harness.paths import ROOT, TARGET

from bench.figures import tables
from bench.figures.brokers import LEVERET, Broker
from bench.figures.probes import Trial
from bench.figures.results import Outcome, Outcomes, Refused, Results, describe_setup
from bench.figures.sections import SECTIONS, Load, Section


def measure_load(load: Load, brokers: list[Broker], options: argparse.Namespace) -> dict[str, Outcome]:
    """Runs the rounds on the brokers in turn. One failed round fails the load, and the next load gets new nodes."""
    outcomes: dict[str, Outcome] = {broker.name: {} for broker in brokers}
    for number in range(1 if options.tiny else load.rounds):
        for broker in brokers:
            if isinstance(values := outcomes[broker.name], str):
                continue
            try:
                if load.fresh:
                    broker.close()
                broker.start()
                broker.settle()
                report = load.probe(Trial(broker, options.bench, number, options.tiny))
                for figure in load.figures:
                    values.setdefault(figure.title, []).append(figure.read(report))
                broker.settle()
            except Exception as error:
                print(traceback.format_exc(), *(node.report(10) for node in broker.nodes), sep="\n", file=sys.stderr)
                outcomes[broker.name] = (str(error).partition("\n")[0] or type(error).__name__)[:200]
                broker.close()
    return outcomes


def measure_section(section: Section, results: Results, options: argparse.Namespace) -> Outcomes:
    programs = {LEVERET: options.binary} | ({section.peer: options.rabbitmq_env} if section.peer else {})
    outcomes: Outcomes = {}
    with ExitStack() as stack:
        brokers = [
            stack.enter_context(closing(Broker(name, program, options.work, section.nodes, section.plugin)))
            for name, program in programs.items()
        ]
        for load in section.loads:
            began = time.monotonic()
            outcomes[load.title] = measure_load(load, brokers[:1] if load.leveret_only else brokers, options)
            print(f"{time.monotonic() - began:4.0f} s  {load.title}", file=sys.stderr, flush=True)
            for broker in brokers:
                if broker.version:
                    results.require_peer(broker.name, broker.version)
    return outcomes


def parse(arguments: list[str]) -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser("bench/measure figures", description=__doc__, allow_abbrev=False)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=", ".join(SECTIONS))
    parser.add_argument("--binary", type=path, help="a release build of leveret; with --bench, nothing is built")
    parser.add_argument("--bench", type=path, help="a release build of leveret-bench")
    parser.add_argument("--rabbitmq-env", type=path, default=TARGET / "tools/rabbitmq-4", help="a conda environment")
    parser.add_argument("--work", type=path, default=TARGET, help="where the nodes keep their data")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--new", action="store_true", help="discard the stored figures of all sections")
    mode.add_argument("--print-only", action="store_true", help="measure in full, print the tables, and write no file")
    mode.add_argument("--tiny", action="store_true", help="try each load briefly, print the tables, and write no file")
    mode.add_argument("--write-only", action="store_true", help="write the tables from the stored figures")
    options = parser.parse_intermixed_args(arguments)
    if unknown := [name for name in options.sections if name not in SECTIONS]:
        parser.error(f"unknown section {unknown[0]!r}; choose from {', '.join(SECTIONS)}")
    if bool(options.binary) != bool(options.bench):
        parser.error("give both --binary and --bench, or neither")
    return options


def measure(options: argparse.Namespace, root: Path) -> int:
    writes = not (options.tiny or options.print_only)
    results = Results() if options.new or not writes or not options.sections else Results.load(root)
    if writes:
        # A page without its markers fails here, before the first load.
        tables.render(root, results)
    options.work.mkdir(parents=True, exist_ok=True)
    results.require_setup(describe_setup(options.binary, options.bench, options.work))
    for name in options.sections or SECTIONS:
        print(f"== {name}", flush=True)
        results.sections[name] = measure_section(SECTIONS[name], results, options)
        print(tables.block(name, results), flush=True)
        # A build may have replaced a binary meanwhile.
        results.require_setup(describe_setup(options.binary, options.bench, options.work))
        if writes:
            results.save(root)
            tables.write(root, results)
    failed = [name for name, outcomes in results.sections.items() if tables.failures(outcomes)]
    missing = [name for name in SECTIONS if name not in results.sections]
    print(f"sections with a failed load: {' '.join(failed) or 'none'}; not measured: {' '.join(missing) or 'none'}")
    return int(bool(failed))


def main(arguments: list[str], build: Callable[[], int]) -> int:
    options = parse(arguments)
    # The nodes have their own process groups, so only an orderly exit stops them.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.pop("LEVERET_TEST_WORKERS", None)
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    try:
        if options.write_only:
            tables.write(ROOT, Results.load(ROOT))
            return 0
        if not options.binary:
            if build():
                raise Refused("the build failed")
            options.binary, options.bench = TARGET / "release/leveret", TARGET / "release/leveret-bench"
        return measure(options, ROOT)
    except (Refused, OSError, subprocess.CalledProcessError) as error:
        print(f"bench/measure figures: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print("bench/measure figures: interrupted; the current section is discarded", file=sys.stderr)
        return 130
