"""Seven nodes with three replicas of each queue, under the load and the checker of the other partition tests."""

import json
import time
from collections import Counter

import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl, name_of, rows
from harness.servers import serves
from nodes import AMQP_PORT
from verdict import longest_pause

SETTINGS = {"cluster.queue_groups": 1, "cluster.move_interval": "0"}
# The aim for the longest pause in confirms while replicas move.
PAUSE_S = 1.0


@pytest.fixture
def placed(make, trial, peer):
    """Starts a cluster whose queues have three replicas, and a workload on the nodes that run."""
    if peer:
        pytest.skip("placement is Leveret's")

    def started(per_second, **cluster):
        nodes = make(count=7, **SETTINGS, **cluster)
        ctl(nodes[0], "set_policy", "three", ".*", json.dumps({"ha-mode": "exactly", "ha-params": 3}))
        run = trial(nodes)
        for publisher in run.publishers:
            publisher.interval = 1 / per_second
        return run

    return started


def members(node):
    return [row["members"] for row in rows(node, "list_queues", "name", "members")]


def loads(node):
    return Counter(name for names in members(node) for name in names)


@pytest.mark.timeout(900)
def test_cluster_grows_from_three_nodes_to_seven_and_back(placed):
    with placed(per_second=40, founders=3) as run:
        first, joiners = run.nodes[0], run.nodes.spares
        began = time.monotonic()
        with run.fault("four nodes join"):
            for node in joiners:
                node.start()

            def is_even():
                # Four durable and four non-durable groups have 12 replicas each.
                held = loads(first)
                return len(held) == 7 and held.total() == 24 and set(held.values()) <= {2, 3, 4}

            run.until(is_even, lambda: f"the replicas are not spread: {loads(first)}", 300)
            run.load(2)
        with run.fault("four nodes are forgotten"):
            for node in joiners:
                node.ask("forgotten")
                ctl(first, "forget_cluster_node", name_of(node))
                node.wait()
        ended = time.monotonic()
        assert loads(first) == dict.fromkeys(map(name_of, run.nodes), 8)
        run.accept()
        pause = max(longest_pause(times, began, ended) for times in run.notes.confirms.values())
        report_figure("longest pause in confirms", pause, PAUSE_S)


@pytest.mark.timeout(900)
def test_zones_are_killed_and_cut_off(placed):
    zones = "aaabbcc"
    with placed(per_second=15, zones=zones) as run:
        zone_of = dict(zip(map(name_of, run.nodes), zones, strict=True))

        def spreads():
            return {"".join(sorted(zone_of[name] for name in names)) for names in members(run.nodes[0])}

        run.until(lambda: spreads() == {"abc"}, lambda: f"groups are in the zones {spreads()}")
        for zone, is_killed in (("a", True), ("b", False)):
            lost = [at for at, own in enumerate(zones) if own == zone]
            with run.fault(f"zone {zone} is {'killed' if is_killed else 'cut off'}", *lost):
                if is_killed:
                    run.nodes.kill(*lost)
                else:
                    run.nodes.network.split(set(lost), set(range(7)) - set(lost))
                run.load(3)
                # Each publisher sends to all queues, so every group has kept its majority.
                before = len(run.notes.confirmed)
                run.until(lambda before=before: len(run.notes.confirmed) > before + 300, f"no confirms without zone {zone}")
                run.nodes.network.heal()
                run.nodes.start()
                run.until(lambda: all(serves(AMQP_PORT, host=node.host) for node in run.nodes), f"zone {zone} does not serve again")
        run.accept()
