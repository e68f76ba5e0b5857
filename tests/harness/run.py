"""The parts of `tests/run`: each runs a command, counts its tests, and adds to the sum.

Everything started is in the process group of this program's child and ends with it, whatever happens: brokers that a killed
test left behind are found by their data folder, which is under one temporary folder of this run.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as xml
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from harness import accounts, benchmark, panics, plan
from harness.background import Background, wait_measured
from harness.cluster import Cluster, balance_leaders
from harness.paths import ROOT, TARGET, TESTS
from harness.plan import BROKER_PARTS, CHECKS, PARTS, WORKSPACE
from harness.programs import install_python_packages, provide
from harness.servers import WORKERS, Leveret, RabbitMQ, StartFailed

# Parts that start nothing of their own, and so can use a cluster that is shared.
SHARED_PARTS = ("spec",)
# The timeout of one command, in the gate and outside it. Each test has a shorter one of its own.
PART_DEADLINE_S, PART_DEADLINE_LONG_S = 2700, 5 * 3600
CARGO_RESULT = re.compile(r"^test result: \w+\. (\d+) passed; (\d+) failed; (\d+) ignored", re.MULTILINE)
# The heading of a failed test's output; it is there with --quiet too.
CARGO_FAILED = re.compile(r"^---- (\S.*?) stdout ----$", re.MULTILINE)


@dataclass
class Count:
    passed: int = 0
    failed: int = 0
    skipped: int = 0
    names: list = field(default_factory=list)

    def add(self, other):
        self.passed += other.passed
        self.failed += other.failed
        self.skipped += other.skipped
        self.names += other.names

    def __str__(self):
        return f"{self.passed} passed, {self.failed} failed, {self.skipped} skipped"


class Run:
    """One run: its options, its temporary folder, its children."""

    def __init__(self, options, folder):
        self.options = options
        self.folder = Path(folder)
        self.child = None
        self.server = None
        self.background = Background({})
        self.early_build = Background({})
        self.side = plan.Side()
        self.side_suites = Background({})
        self.figures_file = self.folder / "figures.tsv"
        self.processor_s = 0
        self.seconds_by_file = Counter()

    def command(self, command, **environment):
        """Runs a command whose output is shown as it comes; returns (exit code, output). Ends it at the deadline."""
        deadline = PART_DEADLINE_LONG_S if self.options.full else PART_DEADLINE_S
        print("+", " ".join(map(str, command)), flush=True)
        self.child = subprocess.Popen(
            [str(word) for word in command],
            cwd=environment.pop("cwd", ROOT),
            env={**os.environ, **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            start_new_session=True,
        )
        signal.signal(signal.SIGALRM, lambda *_: self.end_child())
        signal.alarm(deadline)
        output = []
        for line in self.child.stdout:
            sys.stdout.write(line)
            sys.stdout.flush()
            output.append(line)
        code, processor_s = wait_measured(self.child)
        self.processor_s += processor_s
        signal.alarm(0)
        self.child = None
        return code, "".join(output)

    def end_child(self):
        if self.child is not None:
            try:
                os.killpg(self.child.pid, signal.SIGKILL)
            except ProcessLookupError:
                pass

    def close(self):
        """Ends all that is left of this run: the child, the server, brokers whose arguments name our folder, its mounts."""
        signal.alarm(0)
        self.end_child()
        self.background.cancel()
        self.early_build.cancel()
        self.side_suites.cancel()
        if self.server is not None:
            self.server.close()
        mark = str(self.folder).encode()
        for cmdline in Path("/proc").glob("[0-9]*/cmdline"):
            try:
                if mark in cmdline.read_bytes() and int(cmdline.parent.name) != os.getpid():
                    os.kill(int(cmdline.parent.name), signal.SIGKILL)
            except (OSError, ValueError):
                pass
        for line in Path("/proc/mounts").read_text().splitlines():
            if (point := line.split()[1]).startswith(str(self.folder)):
                subprocess.run(["umount", "-l", point], check=False)

    # The parts.

    def check(self, part):
        count = Count()
        for command in CHECKS[part]:
            code, _ = self.command(command)
            count.add(self.at_least_one_failure(Count(passed=int(code == 0)), code, part))
        return count

    def runner(self):
        return self.pytest("runner", TESTS / "runner", self.selection(), workers=1)

    def cargo(self):
        command = ["cargo", "test", *WORKSPACE, "--no-fail-fast", *(["--quiet"] if self.options.quiet else [])]
        environment = {"LEVERET_TEST_BROKER": self.shared_url(), "LEVERET_SIM_SEEDS": str(plan.GATE_SEEDS)}
        if self.options.server == "leveret" and not self.options.broker:
            environment |= {"LEVERET_TEST_BINARY": str(self.binary())}
        # rustdoc takes a second for each crate, although few have a doctest.
        count = self.cargo_test([*command, "--doc"], {}) if self.options.full else Count()
        targets = ["--tests"]
        if self.options.has_background:
            metadata = subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT)
            targets = plan.foreground_targets(json.loads(metadata))
        count.add(self.cargo_test([*command, *targets], environment))
        if self.options.full:
            count.add(self.cargo_test([*command, *plan.IGNORED_TESTS], environment))
        if not self.options.has_background:
            code, _ = self.command(plan.simulation_command(self.options.long))
            count.add(self.at_least_one_failure(Count(passed=int(code == 0)), code, "simulation"))
        return count

    def cargo_test(self, command, environment):
        return self.cargo_count(*self.command(command, **environment))

    def cargo_count(self, code, output):
        count = Count(names=[f"cargo: {name}" for name in CARGO_FAILED.findall(output)])
        for passed, failed, ignored in CARGO_RESULT.findall(output):
            count.add(Count(int(passed), int(failed), int(ignored)))
        return self.at_least_one_failure(count, code, "cargo test")

    def spec(self):
        return self.pytest("spec", TESTS / "spec", self.spec_options())

    def spec_options(self):
        # The tests of users and policies need an operator; with --broker there is none, and they count as skipped.
        broker = ["--broker", self.shared_url()]
        control = ["--ctl", self.server.ctl()] if self.server is not None else []
        return [*broker, *control]

    def settings(self):
        return self.pytest("settings", TESTS / "settings", self.server_options())

    def interop(self):
        options = self.server_options()
        count = self.pytest("interop", TESTS / "interop", [*options, "-k", "not test_oslo_suite"])
        if self.options.full:
            count.add(self.pytest("oslo-one-node", TESTS / "interop", [*options, "-k", "test_oslo_suite"], workers=1))
        return count

    def protocols(self):
        return self.pytest("protocols", TESTS / "protocols", self.server_options())

    def judge(self):
        # One process, so that all tests share one RabbitMQ.
        return self.pytest("judge", TESTS / "judge", self.server_options(), workers=1)

    def crash(self):
        # Alone on the machine: a crash test that has no processor time tests little.
        return self.pytest("crash", TESTS / "crash", self.server_options())

    def compat(self):
        return self.pytest("compat", TESTS / "compat", self.server_options())

    def cluster(self):
        options = self.server_options()
        count = self.pytest("cluster", TESTS / "cluster", [*options, "-k", "not test_oslo_suite"])
        # Beside no other cluster: it has twelve processes of its own.
        if "oslo" not in self.side.suites:
            count.add(self.pytest("oslo", TESTS / "cluster", [*options, "-k", "test_oslo_suite"], workers=1))
        return count

    def http(self):
        options = self.server_options()
        count = self.pytest("http", TESTS / "http", [*options, "-m", "not alone"])
        count.add(self.pytest("http-alone", TESTS / "http", [*options, "-m", "alone"], workers=1))
        return count

    def partition(self):
        # One cluster at a time: a test fails if a healthy node misses its heartbeats.
        return self.pytest("partition", TESTS / "partition", self.server_options(), workers=1)

    def mirrored(self):
        """The protocol through the nodes of a cluster: the tests of `spec` again."""
        if self.options.broker or self.options.server != "leveret":
            return Count()
        # An explicit number of groups spreads the queues, so that the tests meet local and remote leaders.
        settings = {"cluster.alarm_scope": "cluster", "leveret.worker_threads": 1, "cluster.queue_groups": 8}
        cluster = Cluster(self.binary(), self.folder / "mirrored-nodes", **settings)
        try:
            cluster.start()
            # A change of leader also restarts the round robin of a queue's consumers.
            balance_leaders(cluster.nodes)
            options = ["--broker", cluster.url(), "--ctl", cluster.ctl()]
            # What is about one node whatever its neighbours are is not done again; what a connection leaves behind is.
            again = "not test_handshake and (not test_connection or test_close)"
            if not self.options.full:
                again = " or ".join(f"{name}.py" for name in plan.MIRRORED_IN_GATE)
            count = self.pytest("mirrored", TESTS / "spec", [*options, "-k", again])
            if cluster.look() is not None:
                count.add(Count(failed=1, names=["mirrored: a node ended by itself"]))
            # One after the other, beside no other test: they stop every publisher.
            alarms = [*options, "--alarms", "-k", "test_blocked"]
            count.add(self.pytest("alarms", TESTS / "spec", alarms, workers=1))
            if count.failed:
                print(f"== the nodes: {cluster.report(50)}", flush=True)
            return count
        finally:
            cluster.close()

    def abuse(self):
        options = self.server_options()
        count = self.pytest("abuse", TESTS / "abuse", [*options, "-k", "not test_soak"])
        if self.options.full:
            # A soak measures a client's longest wait, so each one runs alone.
            count.add(self.pytest("soak", TESTS / "abuse", [*options, "-k", "test_soak"], workers=1))
        return count

    def growth(self):
        return self.pytest("growth", TESTS / "growth", self.server_options(), workers=1)

    def chosen(self, part):
        """The tests of a part that the command line names, whether or not the gate has them."""
        tests = [test for test in self.options.tests if plan.part_of(test) == part]
        options = self.spec_options() if part == "spec" else [] if part == "runner" else self.server_options()
        return self.pytest(part, TESTS / part, options, workers=min(len(tests), self.workers(part)) if self.options.quick else 1, only=tests)

    def workers(self, part):
        # Outside the gate, the tests of `compat` share the builds of earlier releases.
        if self.options.full and part == "compat" or self.options.timing and part in plan.CLUSTER_PARTS:
            return 1
        return min(self.options.workers, plan.CLUSTERS_AT_ONCE) if part in plan.CLUSTER_PARTS else self.options.workers

    def selection(self):
        if self.options.long:
            return ["--long"]
        return [] if self.options.full or (self.options.tests and not self.options.quick) else ["--gate"]

    def server_options(self):
        options = self.selection()
        if self.options.broker:
            return [*options, "--broker", self.options.broker]
        if self.options.server == "leveret":
            options += ["--binary", self.binary()]
        return [*options, "--server", self.options.server]

    def pytest(self, name, tests, options, workers=None, only=()):
        code, _ = self.command(self.pytest_command(name, tests, options, workers or self.workers(tests.name), only), cwd=tests)
        return self.pytest_count(name, code)

    def pytest_command(self, name, tests, options, workers, only=()):
        # The protocol tests give way to the brokers, which this process has started.
        priority = ["nice"] if tests.name == "spec" else []
        other_shards = set(plan.files_of(tests.name)) - set(plan.files_of(tests.name, self.options.shard))
        return [
            *(*priority, sys.executable, "-m", "pytest", *(only or [tests]), *options),
            *(f"--ignore={file}" for file in sorted(other_shards)),
            *("-p", "no:cacheprovider", "-q", "--durations=5", "-n", str(workers if workers > 1 else 0)),
            *(f"--junitxml={self.folder / name}.xml", f"--basetemp={self.folder / name}"),
        ]

    def pytest_count(self, name, code):
        results = self.folder / f"{name}.xml"
        count = read_junit(results, name, self.seconds_by_file) if results.exists() else Count()
        # Brokers' data: the next part needs the room.
        shutil.rmtree(self.folder / name, ignore_errors=True)
        # 5: nothing collected.
        return self.at_least_one_failure(count, code, f"pytest {name}")

    def at_least_one_failure(self, count, code, what):
        """A command that failed without a failed test (did not build, was ended) counts as one failure."""
        if code != 0 and count.failed == 0:
            count.add(Count(failed=1, names=[f"{what}: exit code {code}"]))
        return count

    def list_figures(self):
        """Prints the figures of the benchmarks. Their targets hold only for a release build, so the gate prints none."""
        figures = benchmark.read_figures(self.figures_file) if self.options.full else []
        for figure in figures:
            print("figure:", figure)
        missed = [str(figure) for figure in figures if figure.is_missed and self.options.timing]
        return Count(failed=len(missed), names=missed)

    # The brokers.

    def binary(self):
        return self.options.binary or TARGET / ("release" if self.options.full else "debug") / "leveret"

    def builds(self, parts):
        options = self.options
        needs_binary = bool(parts) and not (options.binary or options.broker or options.server == "rabbitmq")
        return plan.builds(parts, options.full, needs_binary, options.tests)

    def background_checks(self, parts):
        return plan.background_checks(parts, self.options.full) if self.options.has_background else {}

    def plan_side(self, parts):
        """Chooses the suites that run beside other parts."""
        if self.options.has_background and not self.options.tests:
            self.side = plan.side(parts, self.options.full)
        self.side_suites = Background({suite: [self.side_command(suite)] for suite in self.side.suites}, niceness=0)

    def side_command(self, suite):
        tests, only = (TESTS / "cluster", ["deployment/test_oslo_suite.py"]) if suite == "oslo" else (TESTS / suite, [])
        command = self.pytest_command(suite, tests, self.server_options(), workers=1, only=only)
        # The last worker's ports are not used by the parts that run at the same time.
        return ["env", "-C", str(tests), f"PYTEST_XDIST_WORKER=gw{WORKERS - 1}", *map(str, command)]

    def start_early_build(self, parts):
        """Builds while packages are installed and the sources are checked."""
        self.early_build = Background({"build": self.builds(parts)}, niceness=0)
        self.early_build.start()

    def build(self, parts):
        # Cargo keeps the crates that the early build has finished. The whole gate waits, and so loses no half-compiled crate.
        if self.options.only:
            self.early_build.cancel()
        else:
            print("+ waiting for the build", flush=True)
        self.processor_s += sum(outcome.processor_seconds for outcome in self.early_build.finish())
        return all(self.command(command)[0] == 0 for command in self.builds(parts))

    def shared_url(self):
        """The broker that several parts use, started when the first of them asks."""
        if self.options.broker:
            return self.options.broker
        if self.server is None:
            data = self.folder / "shared"
            if self.options.server == "leveret":
                self.server = Leveret(self.binary(), data)
            elif self.options.server == "leveret-cluster":
                self.server = Cluster(self.binary(), data)
            else:
                self.server = RabbitMQ(data)
        if self.server.process is None:
            self.server.start()
        return self.server.url()

    def look_at_shared(self, part, count):
        """After a part: a shared broker that ended, panicked or miscounts is a failure, and a failure shows the end of the shared broker's log."""
        if self.server is None or self.server.process is None:
            return
        ended = self.server.look() is not None
        if ended:
            count.add(Count(failed=1, names=[f"{part}: the shared broker ended by itself"]))
        for failure in accounts.finish() + panics.finish():
            count.add(Count(failed=1, names=[f"{part}: {failure}"]))
        if count.failed:
            print(f"== the broker that parts share: {self.server.report(50)}", flush=True)
        if ended:
            self.server.process = None


def read_junit(path, part, seconds_by_file):
    count = Count()
    for case in xml.parse(path).iter("testcase"):
        seconds_by_file[f"{part}: {case.get('classname')}"] += float(case.get("time", 0))
        kinds = {child.tag for child in case}
        name = f"{part}: {case.get('classname')}::{case.get('name')}"
        if kinds & {"failure", "error"}:
            # A CI service may show only the end of the output.
            reason = " ".join(" ".join(child.get("message", "") for child in case).split())[:300]
            count.add(Count(failed=1, names=[f"{name} {reason}".rstrip()]))
        elif "skipped" in kinds:
            count.skipped += 1
        else:
            count.passed += 1
    return count


def parse(arguments):
    parser = argparse.ArgumentParser(
        prog="tests/run",
        description="Runs the gate that every change has to pass: format, lints, docs, and the tests that tests/long.txt does not name.",
    )
    parser.add_argument("tests", metavar="TEST", nargs="*", help="run only this Python test: FILE or FILE::FUNCTION, such as tests/spec/test_ack.py")
    parser.add_argument(
        "--only", metavar="PART", action="append", choices=PARTS, help=f"one of {', '.join(PARTS)}; may be repeated"
    )
    parser.add_argument(
        "--broker",
        metavar="URL",
        help="AMQP URL of a running broker instead; tests that start, stop or kill brokers are skipped",
    )
    parser.add_argument(
        "--server",
        choices=("leveret", "leveret-cluster", "rabbitmq"),
        default="leveret",
        help="which broker the tests start; a cluster of three serves the part spec only",
    )
    parser.add_argument("--quick", action="store_true", help="only the gate's tests in the files of tests/quick.txt; needs no root")
    parser.add_argument("--full", action="store_true", help="also the tests of tests/long.txt, on the release binary")
    parser.add_argument("--timing", action="store_true", help="as --full, and a figure that misses its target fails; needs an idle machine")
    parser.add_argument("--shard", metavar="K/N", type=plan.shard, default=plan.WHOLE, help="every Nth Python file of a part, from the Kth on")
    parser.add_argument("--long", action="store_true", help="as --full, with hundreds of rounds and random seeds")
    parser.add_argument("--binary", metavar="PATH", help="test this leveret binary instead of building one")
    parser.add_argument("--workers", type=int, default=4, help="pytest processes at once, for tests without a cluster (default 4)")
    parser.add_argument("--quiet", action="store_true", help="cargo prints failures only")
    options = parser.parse_args(arguments)
    options.full |= options.long or options.timing
    # Work in the background would distort the figures that --timing judges. --long prints the progress of its seeds.
    options.has_background = not (options.long or options.timing)
    if options.quick:
        if options.full or options.only or options.tests:
            parser.error("--quick chooses its own tests")
        options.tests = plan.quick_tests()
    if options.tests:
        if options.only:
            parser.error("name tests or use --only, not both")
        try:
            options.tests = [plan.locate(test) for test in options.tests]
        except ValueError as error:
            parser.error(str(error))
        options.only = [plan.part_of(test) for test in options.tests]
    options.binary = options.binary and Path(options.binary).absolute()
    return options


def main():
    options = parse(sys.argv[1:])
    possible = SHARED_PARTS if options.server == "leveret-cluster" else PARTS
    # A run against another broker checks the sources only on request.
    default = PARTS if options.server == "leveret" and not options.broker else BROKER_PARTS
    parts = [part for part in possible if part in (options.only or default)]
    os.environ.update(plan.environment(options.full, options.long, options.timing))
    folder = tempfile.mkdtemp(prefix="leveret-tests-")
    run = Run(options, folder)
    os.environ[benchmark.VARIABLE] = str(run.figures_file)
    for number in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT):
        signal.signal(number, lambda *_: sys.exit(130))
    total, lines, began = Count(), [], time.monotonic()

    def note(part, started, processor_s, result=""):
        lines.append(f"{part:10} {time.monotonic() - started:6.0f} s {processor_s:6.0f} CPU s   {result}".rstrip())
        print("==", lines[-1], flush=True)

    def run_part(part):
        started, run.processor_s = time.monotonic(), 0
        try:
            count = run.chosen(part) if options.tests else run.check(part) if part in CHECKS else getattr(run, part)()
        except StartFailed as failed:
            count = Count(failed=1, names=[f"{part}: {failed}"])
        run.look_at_shared(part, count)
        total.add(count)
        note(part, started, run.processor_s, count)

    def finish(background):
        for outcome in background.finish():
            print("+", *outcome.command, flush=True)
            print(outcome.output, end="", flush=True)
            if outcome.part == "cargo":
                count = run.cargo_count(outcome.code, outcome.output)
            elif outcome.part in run.side.suites:
                count = run.pytest_count(outcome.part, outcome.code)
            else:
                count = run.at_least_one_failure(Count(passed=int(outcome.code == 0 and outcome.part != "test-build")), outcome.code, outcome.part)
            total.add(count)
            note(outcome.part, time.monotonic() - outcome.seconds, outcome.processor_seconds, f"{count} (in the background)")

    try:
        with_broker = [part for part in parts if part in BROKER_PARTS]
        in_background = run.background_checks(parts)
        run.background = Background(in_background)
        run.start_early_build(with_broker)
        install_python_packages()
        note("packages", began, sum(os.times()[:4]))
        for part in parts:
            if part not in with_broker and part not in in_background:
                run_part(part)
        started, run.processor_s = time.monotonic(), 0
        # Downloads wait for the network while the build has the processors.
        with ThreadPoolExecutor() as pool:
            programs = pool.submit(provide, [] if options.quick else plan.programs(with_broker, options.full, options.server))
            if not run.build(with_broker):
                total.add(Count(failed=1, names=["the build"]))
                with_broker = []
            programs.result()
        note("build", started, run.processor_s)
        run.background.start()
        run.plan_side(with_broker)
        for part in with_broker:
            if part in run.side.beside:
                run.side_suites.start()
            if part not in run.side.suites:
                run_part(part)
            if part in run.side.beside[-1:]:
                finish(run.side_suites)
        finish(run.background)
        total.add(run.list_figures())
        for file, seconds in run.seconds_by_file.most_common(15):
            print(f"slowest files: {seconds:4.0f} s  {file}")
        note("all", began, sum(os.times()[:4]))
    finally:
        run.close()
        shutil.rmtree(folder, ignore_errors=True)
    print("\n".join(["", *(f"FAILED {name}" for name in total.names), "", *lines]))
    print(total, flush=True)
    return 1 if total.failed else 0


if __name__ == "__main__":
    sys.exit(main())
