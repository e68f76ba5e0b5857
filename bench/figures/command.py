"""Measures the figures of README.md, docs/reference/benchmarks.md and docs/operate/sizing.md, and writes their tables.

Without a section, all sections run and replace the stored figures. A named section replaces only its own figures, and
each table names its build and machine. The exit status is 1 if a load failed, and 2 if the command refused to run.
"""

import argparse
import os
import resource
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from harness.paths import ROOT, TARGET

from bench.figures import latency, tables
from bench.figures.brokers import LAVINMQ, LEVERET, Broker
from bench.figures.probes import Trial
from bench.figures.results import Outcome, Outcomes, Refused, Results, describe_setup, require_peer
from bench.figures.sections import SECTIONS, Load, Section


@contextmanager
def failure_noted(broker: Broker, outcomes: dict[str, Outcome]) -> Iterator[None]:
    """Turns an exception into the broker's outcome, and stops its nodes."""
    try:
        yield
    except Exception as error:
        print(traceback.format_exc(), *(node.report(10) for node in broker.nodes), sep="\n", file=sys.stderr)
        outcomes[broker.title] = (str(error).partition("\n")[0] or type(error).__name__)[:200]
        broker.close()


def measure_load(load: Load, brokers: list[Broker], options: argparse.Namespace) -> dict[str, Outcome]:
    """Runs the rounds on the brokers in turn. One failed round fails the load, and the next load gets new nodes."""
    outcomes: dict[str, Outcome] = {broker.title: {} for broker in brokers}
    for number in range(1 if options.tiny else load.rounds):
        # All brokers start first, so that they wait for the end of their first work together.
        for broker in brokers:
            if isinstance(outcomes[broker.title], str):
                continue
            with failure_noted(broker, outcomes):
                if load.fresh:
                    broker.close()
                broker.prepare_for(load.is_durable())
                broker.start()
        for broker in brokers:
            if isinstance(values := outcomes[broker.title], str):
                continue
            with failure_noted(broker, outcomes):
                if broker.count > 1 and broker.name == LEVERET:
                    broker.await_start_up(0 if options.tiny else 1)
                broker.settle()
                report = load.probe(Trial(broker, options.bench, number, options.tiny))
                for figure in load.figures:
                    values.setdefault(figure.title, []).append(figure.read(report))
                broker.settle()
    return outcomes


def default_workers(options: argparse.Namespace, nodes: int) -> int:
    with closing(Broker(LEVERET, options.binary, options.work, max(nodes, 1))) as broker:
        broker.start()
        return broker.workers()


def measure_section(name: str, options: argparse.Namespace) -> tuple[Outcomes, dict[str, str], dict[Path, str]]:
    """Returns the section's outcomes, its setup, and its charts by their paths."""
    section = SECTIONS[name]
    setup = describe_setup(options.binary, options.bench, options.work)
    workers = {variant.workers or section.workers or default_workers(options, section.nodes) for variant in section.variants}
    outcomes: Outcomes = {}
    with ExitStack() as stack:
        brokers = [stack.enter_context(closing(broker)) for broker in brokers_of(section, options)]
        for load in section.loads:
            began = time.monotonic()
            outcomes[load.title] = measure_load(load, brokers[:1] if load.leveret_only else brokers, options)
            print(f"{time.monotonic() - began:4.0f} s  {load.title}", file=sys.stderr, flush=True)
            require_peers(brokers)
        charts: dict[Path, str] = {}
        if name == "latency":
            outcomes, charts = latency.measure(brokers, options.bench, options.tiny)
            require_peers(brokers)
    if setup != describe_setup(options.binary, options.bench, options.work):
        raise Refused(f"a binary changed during the section {name}")
    peers = " and ".join(broker.version for broker in brokers if broker.version)
    return outcomes, setup | {"workers": " or ".join(map(str, sorted(workers))), "peers": peers}, charts


def brokers_of(section: Section, options: argparse.Namespace) -> list[Broker]:
    brokers = [Broker(LEVERET, options.binary, options.work, section.nodes, section.plugin, variant) for variant in section.variants]
    if section.peer:
        brokers.append(Broker(section.peer, options.rabbitmq_env, options.work, section.nodes, section.plugin))
    if section.has_lavinmq and options.lavinmq:
        brokers.append(Broker(LAVINMQ, options.lavinmq, options.work, section.nodes))
    return brokers


def require_peers(brokers: list[Broker]) -> None:
    for broker in brokers:
        if broker.version:
            require_peer(broker.name, broker.version)


def parse(arguments: list[str]) -> argparse.Namespace:
    def path(text: str) -> Path:
        return Path(text).resolve()

    parser = argparse.ArgumentParser("bench/measure figures", description=__doc__, allow_abbrev=False)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=", ".join(SECTIONS))
    parser.add_argument("--binary", type=path, help="a release build of leveret; with --bench, nothing is built")
    parser.add_argument("--bench", type=path, help="a release build of leveret-bench")
    parser.add_argument("--rabbitmq-env", type=path, default=TARGET / "tools/rabbitmq-4", help="a conda environment")
    parser.add_argument("--lavinmq", type=path, help="a release build of LavinMQ, which then gets a column in the tables of one node")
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
    if options.lavinmq and not os.access(options.lavinmq, os.X_OK):
        parser.error(f"--lavinmq: {options.lavinmq} is not a program")
    return options


def measure(options: argparse.Namespace, root: Path) -> int:
    writes = not (options.tiny or options.print_only)
    results = Results() if options.new or not writes or not options.sections else Results.load(root)
    if writes:
        # A page without its markers fails here, before the first load.
        tables.render(root, results)
    options.work.mkdir(parents=True, exist_ok=True)
    for name in options.sections or SECTIONS:
        print(f"== {name}", flush=True)
        results.sections[name], results.setups[name], charts = measure_section(name, options)
        print(tables.block(name, results), flush=True)
        if writes:
            for path, svg in charts.items():
                (root / path).parent.mkdir(exist_ok=True)
                (root / path).write_text(svg)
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
