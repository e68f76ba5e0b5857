"""oslo.messaging's own functional tests through three hosts: in peace, and while the nodes are killed one after another."""

import json
import threading

import pytest
from harness.cluster import ctl
from harness.oslo_suite import EXPECTED, SUITE_DEADLINE_S, run_suite, unpack
from test_nodes import until

# Of the tests that run while a node is killed some see its end: a message of a server without acknowledgements goes with the
# connection, a count of connections is another. They have to pass alone, when nobody is killed.
UNLUCKY_MAX = 12
# Nodes stay up so long between two kills.
PAUSE_S = 5


def address(cluster):
    hosts = ",".join(f"guest:guest@127.0.0.1:{node.port}" for node in cluster.nodes)
    return f"rabbit://{hosts}/"


def check(found):
    assert sorted(found) == EXPECTED
    assert not {test: details[-3000:] for test, (status, details) in found.items() if status != "success"}


@pytest.mark.timeout(2 * SUITE_DEADLINE_S + 120)
def test_the_suite_passes_through_three_hosts(cluster, tmp_path):
    check(run_suite(address(cluster), unpack(tmp_path / "suite")))


@pytest.mark.timeout(2 * SUITE_DEADLINE_S + 120)
def test_the_suite_passes_while_nodes_are_killed(cluster, tmp_path):
    over = threading.Event()
    kills = []
    failures = []

    def kill_one_after_another():
        try:
            while not over.wait(PAUSE_S):
                victim = cluster.nodes[len(kills) % 3]
                victim.kill()
                kills.append(victim)
                cluster.start()
        except Exception as failure:
            failures.append(failure)

    killer = threading.Thread(target=kill_one_after_another)
    killer.start()

    def peace():
        over.set()
        killer.join()

    source = unpack(tmp_path / "suite")
    try:
        found = run_suite(address(cluster), source, alone=[])
    finally:
        peace()
    unlucky = [test for test, (status, _) in found.items() if status == "fail"]
    print("interrupted by a kill:", *unlucky, sep="\n")
    assert len(unlucky) <= UNLUCKY_MAX
    # The interrupted tests have left queues behind.
    for queue in json.loads(ctl(cluster.nodes[0], "list_queues", "name", "--formatter", "json")):
        ctl(cluster.nodes[0], "delete_queue", queue["name"], code=None)
    found |= run_suite(address(cluster), source, alone=unlucky, only_those=True)
    assert not failures
    until(lambda: all(node.process.poll() is None for node in cluster.nodes), "all nodes run")
    print(f"{len(kills)} kills")
    check(found)
    assert len(kills) >= 3
