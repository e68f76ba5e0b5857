"""How long publishers on the other nodes pause when the node that leads most is lost: no longer than is promised."""

import re
import time

import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl
from pauses import declare, names, one, share, until
from wire import Broker

PER_SECOND = 200


def declared(nodes, count):
    queues = names(count)
    declare(Broker.parse(nodes[0].url()), queues)
    return queues


def detour(nodes):
    """Nodes 2 and 3 talk through node 1, though their own link is whole again."""
    marks = {node: node.logged() for node in (nodes[1], nodes[2])}
    nodes.network.set({(1, 2), (2, 1)})
    for node, mark in marks.items():
        until(lambda: "relaying through another node" in node.all_log()[mark:], "no way through node 1")
    for node in marks:
        ctl(node, "await_online_nodes", "3", "--timeout", "60")
    nodes.network.heal()


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("fault", "limit_s"), (("kill", 1), ("stop", 3), ("cut", 3)), ids=("killed", "hangs", "cut off"))
def test_publishers_pause_for_a_moment(make, peer, rounds, request, fault, limit_s):
    """Of a few tries the median, as a machine that does other things too is slow now and then; with --long 99 % of 50, with 10,000 queues."""
    if peer:
        pytest.skip("a promise of Leveret only")
    tries, count, part = (3, 100, 0.5) if rounds == 1 else (50, 10_000, 0.99)
    nodes = make()
    queues = declared(nodes, count)
    pauses = sorted(max(one(nodes, queues, nodes.leader(), fault, PER_SECOND)) for _ in range(tries))
    request.node.user_properties.append(("what was seen", ", ".join(f"{pause:.2f} s" for pause in pauses)))
    report_figure("pause in confirms", share(pauses, part), limit_s)


@pytest.mark.timeout(600)
def test_no_longer_if_the_node_hangs_through_which_the_others_still_talk(make, peer, request):
    """Their own link is whole again, and they have not tried it yet. Both tries count: until their connections end by themselves it takes 5 s."""
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make()
    queues = declared(nodes, 100)
    pauses = [max(one(nodes, queues, 0, "stop", PER_SECOND, 2, lambda: detour(nodes))) for _ in range(2)]
    request.node.user_properties.append(("what was seen", ", ".join(f"{pause:.2f} s" for pause in pauses)))
    report_figure("pause in confirms", max(pauses), 3)


def test_the_end_of_a_process_is_noticed_behind_a_node_that_hangs(make, peer):
    """Its connections went through that one, and do not close."""
    if peer:
        pytest.skip("a promise of Leveret only")
    nodes = make()
    detour(nodes)
    mark = nodes[1].logged()
    nodes[0].freeze()
    nodes.kill(2)
    until(lambda: re.search("node is gone.* peer=node3@", nodes[1].all_log()[mark:]), "node 3 is only taken for silent")
    nodes[0].thaw()
    nodes.start()


@pytest.mark.timeout(600)
def test_a_longer_silence_is_waited_out(make, peer):
    """A node that stands still for less than `cluster.silence_ms` is named in the logs and no more; one that hangs keeps what it leads for so long."""
    if peer:
        pytest.skip("a setting of Leveret's")
    nodes = make(**{"cluster.silence_ms": "5000"})
    queues = declared(nodes, 100)
    victim = nodes.leader()
    other = nodes[(victim + 1) % 3]
    mark = other.logged()
    nodes[victim].freeze()
    time.sleep(2.7)
    nodes[victim].thaw()
    until(lambda: re.search(f"node was heard late.* peer=node{victim + 1}@", other.all_log()[mark:]), "nothing is said of it")
    assert "node is silent" not in other.all_log()[mark:]
    pause_s = max(one(nodes, queues, nodes.leader(), "stop", PER_SECOND, 2))
    assert pause_s > 4.5
    report_figure("pause in confirms", pause_s, 5 + 3)
