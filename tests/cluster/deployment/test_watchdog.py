"""systemd's watchdog and `check_liveness` end a node that hangs, and no other node."""

import resource
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import pytest
from harness.cluster import Cluster, ctl
from harness.federation import until
from harness.options import address
from harness.servers import Leveret, serves
from harness.supervisor import Supervisor
from harness.switches import missing_tool
from wire import Wire

pytestmark = pytest.mark.leveret_only

# The timeout of the tests that only count keepalives.
SHORT_S = 0.5


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    if not shutil.which("cc"):
        missing_tool("the preloaded library needs cc")
    built = tmp_path_factory.mktemp("stall") / "stall.so"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).parents[1] / "stall.c", "-o", built], check=True)
    return built


@pytest.fixture
def node(pytestconfig, tmp_path):
    return Leveret(pytestconfig.getoption("--binary"), tmp_path / "node")


@pytest.fixture
def members(pytestconfig, tmp_path):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1})) as made:
        yield made


@pytest.fixture
def supervise(library, tmp_path):
    """Starts a node with `stall.c`, and returns its supervisor. A supervisor that kills has the unit's timeout."""
    with ExitStack() as stack:

        def start(node, kills=False, wait=True):
            supervisor = stack.enter_context(closing(Supervisor(node) if kills else Supervisor(node, SHORT_S, kills=False)))
            stack.callback(node.close_process)
            stack.callback(lambda: print(node.report(20)))
            node.start([*supervisor.prefix, f"LD_PRELOAD={library}", f"STALLS={tmp_path}"], wait=False)
            until(lambda: not wait or "READY=1" in supervisor.received, "the node is ready")
            return supervisor

        yield start


@contextmanager
def stall(switch, cause=lambda: None):
    """Turns a stall of `stall.c` on, calls `cause` and yields its result once a thread is stalled."""
    switch.touch()
    result = cause()
    until(lambda: switch.stat().st_size, f"a thread reaches the stall {switch.name}")
    yield result
    switch.unlink()


def assert_alive(supervisor):
    before = supervisor.keepalives()
    until(lambda: supervisor.keepalives() >= before + 5, "keepalives arrive")
    ctl(supervisor.node, "check_liveness")


def await_hung(node):
    until(lambda: "worker threads hang" in ctl(node, "check_liveness", code=None), "the check fails")


def test_stopped_process_survives_a_short_pause_and_is_killed_in_a_long_one(node, supervise):
    supervisor = supervise(node, kills=True)
    node.signal(signal.SIGSTOP)
    time.sleep(2)
    node.signal(signal.SIGCONT)
    ctl(node, "check_liveness")
    supervisor.kills = False
    node.signal(signal.SIGSTOP)
    ctl(node, "check_liveness", "--timeout", "1", code=75)
    supervisor.kills = True
    assert node.wait() == -signal.SIGKILL
    ctl(node, "check_liveness", code=69)


def test_member_with_eight_hung_workers_is_killed(members, supervise, tmp_path):
    first, *others = members.nodes
    first.settings["leveret.worker_threads"] = 8
    for other in others:
        other.start(wait=False)
    supervise(first, kills=True)
    with stall(tmp_path / "sleep"):
        assert first.wait() == -signal.SIGKILL
    assert "worker threads hang" in first.log()


def test_check_fails_until_hung_workers_recover(node, supervise, tmp_path):
    supervisor = supervise(node)
    with stall(tmp_path / "sleep"):
        await_hung(node)
    node.wait_serving()
    assert_alive(supervisor)
    assert "only a local node" in ctl(node, "-n", "other", "check_liveness", code=64)


@pytest.mark.parametrize("kind", ["spin", "page-fault"])
def test_workers_that_are_busy_or_in_a_page_fault_are_alive(node, supervise, tmp_path, kind):
    supervisor = supervise(node)
    with stall(tmp_path / kind):
        assert_alive(supervisor)


def test_blocked_workers_are_alive_while_a_sync_is_in_flight(node, supervise, tmp_path):
    supervisor = supervise(node)
    channel = Wire.opened(address(node)).channel()
    channel.confirm()
    channel.declare("q", durable=True)
    with ExitStack() as workers:
        with stall(tmp_path / "sync", lambda: channel.publish("", "q", b"", delivery_mode=2)):
            workers.enter_context(stall(tmp_path / "sleep"))
            assert_alive(supervisor)
        await_hung(node)


def test_node_at_its_open_file_limit_sends_keepalives(node, supervise):
    supervisor = supervise(node)
    resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE, (3, 3))
    before = supervisor.keepalives()
    until(lambda: supervisor.keepalives() >= before + 5, "keepalives arrive")


def test_node_is_alive_while_it_recovers_and_while_it_stops(node, supervise, tmp_path):
    node.start().kill()
    with stall(tmp_path / "sync", lambda: supervise(node, wait=False)) as supervisor:
        assert_alive(supervisor)
        assert "READY=1" not in supervisor.received
    node.wait_serving()
    with stall(tmp_path / "sync", node.terminate):
        until(lambda: "STOPPING=1" in supervisor.received, "the node stops")
        assert_alive(supervisor)
    assert node.wait() == 0
    assert not list(node.data_dir.glob("*.sock"))


def test_restart_in_place_has_a_longer_timeout(node, supervise):
    supervisor = supervise(node)
    ctl(node, "stop_app")
    ctl(node, "reset")
    until(lambda: supervisor.received.count("READY=1") == 2, "the node is ready again")
    assert_alive(supervisor)
    start = ["WATCHDOG_USEC=300000000", "WATCHDOG_USEC=500000", "READY=1"]
    assert [line for line in supervisor.received if line != "WATCHDOG=1"] == [*start, start[0], *start]


def test_member_without_a_majority_is_alive(members, supervise):
    first, *others = members.nodes
    supervisor = supervise(first, wait=False)
    assert_alive(supervisor)
    members.start()
    first.wait_serving()
    for other in others:
        other.kill()
    until(lambda: not serves(first.port), "the node refuses clients")
    assert_alive(supervisor)
