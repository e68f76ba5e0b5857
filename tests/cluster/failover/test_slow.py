"""Slow disks on all nodes, and busy workers on one, slow the cluster down and cause no election."""

import shutil
import subprocess
import time
from pathlib import Path

import pytest
from harness.benchmark import report_figure
from harness.cluster import Cluster, ctl, equal_mirrors, name_of
from harness.confirms import await_balance, confirm_waits, declare, terms
from harness.options import kind
from harness.switches import missing_tool

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def start(pytestconfig, tmp_path):
    """Starts three nodes with `slow.c`. Its switches are the files `slow` and `busy-N` in `tmp_path`."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    if not shutil.which("cc"):
        missing_tool("the preloaded library needs cc")
    library = tmp_path / "slow.so"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).parents[1] / "slow.c", "-o", library], check=True)
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster")

    def started(sync_ms=0):
        for at, node in enumerate(cluster.nodes):
            switches = [f"SLOW_DISK={tmp_path}/slow", f"SYNC_MS={sync_ms}", f"BUSY_WORKERS={tmp_path}/busy-{at}"]
            node.start(prefix=["env", f"LD_PRELOAD={library}", *switches], wait=False)
        for node in cluster.nodes:
            node.wait_serving(60 + 60 * sync_ms / 1000)
        return cluster.nodes

    yield started
    print(cluster.report(30))
    cluster.close()


def until(condition, what):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain: {what}"
        time.sleep(0.1)


def urls(nodes):
    return [node.url() for node in nodes]


@pytest.mark.parametrize("sync_ms", [1000, 5000])
def test_slow_syncs_cause_no_election_and_a_confirm_takes_three_at_most(start, tmp_path, sync_ms):
    nodes = start(sync_ms)
    queues = declare(nodes[0].url(), 8)
    before = await_balance(nodes[0])
    (tmp_path / "slow").touch()
    waits = confirm_waits(urls(nodes), queues, 60, 5 + 3 * sync_ms / 1000)
    print(f"syncs of {sync_ms} ms: the longest of {len(waits)} confirms took {waits[-1]:.2f} s")
    assert terms(nodes[0]) == before
    assert waits[-1] > sync_ms / 1000, "the disks were not slow"
    report_figure("longest confirm", waits[-1], 3 * sync_ms / 1000)
    assert "journal syncs are slow" in nodes[0].log()
    (tmp_path / "slow").unlink()
    equal_mirrors(nodes)


@pytest.mark.parametrize("sync_ms", [1000, 5000])
def test_cluster_forms_and_fails_over_with_slow_syncs(start, tmp_path, sync_ms):
    (tmp_path / "slow").touch()
    began = time.monotonic()
    nodes = start(sync_ms)
    formed_s = time.monotonic() - began
    queues = declare(nodes[1].url(), 2)
    before = terms(nodes[1])
    # The first node leads all groups, because leaders are not balanced while the disks are slow.
    nodes[0].kill()
    waits = confirm_waits(urls(nodes[1:]), queues, 4, 1)
    after = terms(nodes[1])
    print(f"syncs of {sync_ms} ms: formed in {formed_s:.1f} s, confirms {waits[-1]:.1f} s after a kill; {before} {after}")
    assert max(before.values()) <= 2, "slow syncs caused repeated elections while the cluster formed"
    assert all(after[group] <= term + 3 for group, term in before.items())
    (tmp_path / "slow").unlink()
    equal_mirrors(nodes)


def test_busy_node_keeps_its_leaderships_and_a_stuck_one_is_given_up(start, tmp_path):
    nodes = start()
    queues = declare(nodes[0].url(), 8)
    before = await_balance(nodes[0])
    for busy in ([0], [1, 2], [0, 1, 2]):
        for at in busy:
            (tmp_path / f"busy-{at}").touch()
        time.sleep(3)
        for at in busy:
            (tmp_path / f"busy-{at}").unlink()
        confirm_waits(urls(nodes), queues, 24, 2)
        assert terms(nodes[0]) == before, f"nodes {busy} were busy"
    assert not any("node is silent" in node.log() for node in nodes)

    (tmp_path / "busy-0").touch()
    confirm_waits(urls(nodes[1:]), queues, 16, 1)
    # The elections may end before the failure-detection timeout does.
    until(lambda: "node is silent" in nodes[1].log(), "the stuck node is given up")
    until(lambda: "worker threads have made no progress" in nodes[0].log(), "the stuck node says so")
    assert terms(nodes[1]) != before
    (tmp_path / "busy-0").unlink()
    equal_mirrors(nodes)


def test_removal_returns_only_when_the_new_members_are_saved(start, tmp_path):
    first, _, third = start(200)
    members, name = first.data_dir / "cluster/members", name_of(third)
    until(lambda: members.exists() and name.encode() in members.read_bytes(), "the members are saved")
    until(lambda: first.log().count("node is up") >= 2, "both peers are connected")
    third.kill()
    (tmp_path / "slow").touch()
    ctl(first, "forget_cluster_node", name)
    assert name.encode() not in members.read_bytes()
