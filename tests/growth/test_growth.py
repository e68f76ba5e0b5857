"""No operation's work grows faster than its job, and none holds other clients for long."""

import contextlib
import platform
import time
from functools import partial
from pathlib import Path

import pytest
from harness.servers import have
from harness.switches import missing_tool

from growth import dimensions, meter, verdict
from growth.broker import Broker
from growth.client import message
from growth.operations import FIXED, REPORTS
from growth.sweep import RUNS, Sweep

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]
IN_GATE = [dimensions.HeaderBindings, dimensions.ExclusiveQueues, dimensions.Channels]
GATE_SIZE = 500
# A little longer than the interval of statistics, and than that at which queues free their capacity.
PERIOD_S = 5.5


@pytest.fixture(scope="module")
def metered(pytestconfig, tmp_path_factory):
    if pytestconfig.getoption("--broker") or platform.machine() != "x86_64":
        pytest.skip("the sweep starts its own nodes, on x86-64")
    if not all(map(have, ("valgrind", "pkg-config", "cc"))):
        missing_tool("the sweep needs Valgrind, pkg-config and a C compiler")
    tool = tmp_path_factory.mktemp("tool")
    meter.build_tool(tool)
    return lambda members: contextlib.closing(Broker(pytestconfig.getoption("--binary"), tool, tmp_path_factory.mktemp("nodes"), members))


@pytest.fixture(scope="module")
def standalone(metered):
    with metered(0) as broker:
        broker.start()
        yield broker


@pytest.fixture(scope="module")
def cluster(metered):
    with metered(3) as broker:
        broker.start()
        yield broker


@pytest.fixture
def limits(pytestconfig):
    return verdict.UNOPTIMISED if Path(pytestconfig.getoption("--binary")).parent.name == "debug" else verdict.OPTIMISED


def check(sweep):
    if faults := list(sweep.run()):
        pytest.fail("\n".join(faults), pytrace=False)


@pytest.mark.parametrize("kind", IN_GATE)
def test_sample(standalone, limits, kind):
    check(Sweep(standalone, kind, GATE_SIZE, limits, {}))


def check_idle(sweep):
    """In each period, one other queue is declared and one is shown. The first periods after the fill still visit the new queues."""

    def run_period():
        FIXED["declare_queue"](sweep.broker)
        FIXED["show_queue"](sweep.broker)
        time.sleep(PERIOD_S)

    sweep.filled(sweep.size // 10)
    small = sweep.measure(run_period)
    sweep.filled(sweep.size)
    large = None
    for _ in range(RUNS):
        period = sweep.measure(run_period)
        large = period.least(large or period)
        if not (faults := verdict.faults(small, large, sweep.size, True, sweep.limits)):
            return
    pytest.fail("\n".join(faults), pytrace=False)


def test_idle_queues_cost_nothing(standalone, limits):
    check_idle(Sweep(standalone, dimensions.LimitedQueues, 1000, limits, {}))


def test_idle_queues_cost_a_cluster_nothing(cluster, limits):
    check_idle(Sweep(cluster, dimensions.LimitedQueues, 1000, limits, {}))


@pytest.mark.parametrize("operation", ["set_policy", "delete_vhost"])
def test_command_on_many_queues_releases_the_topology(standalone, limits, operation):
    """Only the metadata lock is held for the whole command, and clients that publish do not take it."""
    work = Sweep(standalone, dimensions.Queues, 2000, limits, {}).afresh(operation, 2000)
    holds = [each for each in work.slices if each.kind == "lock" and "metadata" in "".join(each.stack)]
    holds.sort(key=lambda hold: hold.instructions, reverse=True)
    # The policy is set and deleted.
    commands = 2 if operation == "set_policy" else 1
    # The meter does not report short holds, so there may be no further one.
    longest, further = holds[0], holds[commands:]
    assert [hold.stack for hold in further if hold.instructions >= longest.instructions / 5] == []


def test_choice_of_watched_queues_is_linear(standalone, limits):
    """Each queue has a message and a dead-letter key of its own, and is bound to the dead-letter exchange."""

    def scrape(size):
        client = dimensions.Dimension(standalone).client
        names = [f"q{i}" for i in range(size)]
        arguments = {"x-dead-letter-exchange": "x"}
        client.each("queue.declare", ({"queue": name, "arguments": arguments | {"x-dead-letter-routing-key": f"dead.{name}"}} for name in names))
        client.each("queue.bind", ({"queue": name, "exchange": "x", "routing_key": "all"} for name in names))
        client.send(message("all", "x"))
        measure = partial(meter.measure, standalone.meters, partial(standalone.http, "GET", "/metrics"))
        return measure().least(measure()).least(measure())

    small, large = scrape(500), scrape(5000)
    own = sum(count for name, count in large.functions.items() if "watched" in name or "dead_letter_targets" in name)
    print(f"a scrape takes {small.functions.total():,} and {large.functions.total():,} instructions, of which {own:,} are in functions of the choice")
    assert any("dead_letter_targets" in name for name in large.functions)
    assert verdict.faults(small, large, 5000, False, limits) == []


def test_meter_sees_scans_polls_and_lock_holds(standalone, limits):
    """A policy visits each exchange under the topology's lock, and a worker deletes a queue's bindings in one poll."""
    sweep = Sweep(standalone, dimensions.Exchanges, 2000 if limits == verdict.OPTIMISED else GATE_SIZE, limits, {})
    works = [sweep.afresh("set_policy", size) for size in (sweep.size // 10, sweep.size)]
    assert verdict.excess(*works, sweep.size, True, limits)
    deletion = Sweep(standalone, dimensions.DirectBindings, sweep.size, limits, {}).afresh("delete_queue", sweep.size)
    assert any(it.kind == "poll" for it in deletion.slices)
    assert any(it.kind == "lock" and "metadata" in "".join(it.stack) for it in works[1].slices)


@pytest.mark.parametrize("kind", dimensions.DIMENSIONS)
def test_standalone(standalone, limits, kind):
    check(Sweep(standalone, kind, kind.size, limits, REPORTS))


@pytest.mark.parametrize("kind", dimensions.DIMENSIONS)
def test_cluster(cluster, limits, kind):
    """Each request waits for three metered nodes, so the sizes are smaller."""
    check(Sweep(cluster, kind, kind.size // 5, limits, REPORTS))
