"""A node that was told to join (`join_cluster`), has no list of founders, and loses its disk: nothing there says that it was a member."""

import shutil
import signal

import pika
import pytest
from harness.cluster import ctl, name_of, status, wait_for_voters, wipe
from harness.servers import serves
from test_nodes import DEADLINE_S, PERSISTENT, connect, until
from test_reset import fill, keeps, lacks


@pytest.fixture
def joined(cluster):
    """Three nodes, a queue with a message, and a fourth node that joined without a list."""
    one = cluster.nodes[0]
    fill(one, "q")
    four = cluster.add(alone=True).start()
    ctl(four, "join_cluster", f"{name_of(one)}:{cluster.ports[0]}")
    wait_for_voters(one, 4)
    until(lambda: serves(four.port), "the node that joined does not serve")
    return four


def refused(node):
    """What the node says that it waits for, if it serves nobody."""
    text = ctl(node, "cluster_status", code=None)
    return f"forget_cluster_node {name_of(node)}" in text and "does not serve yet" in text


def test_it_serves_nobody_until_it_is_forgotten_and_joins_again(cluster, joined):
    one, *_ = cluster.nodes
    joined.kill()
    wipe(joined)
    joined.start(wait=False)
    until(lambda: refused(joined), "the node does not say what it waits for")
    assert f"{name_of(joined)} is a member already, with another disk" in joined.log()
    # Nor has it before.
    assert not serves(joined.port) and "listening" not in joined.log()
    # Also if the one that told it is gone, and it starts once more.
    one.kill()
    joined.kill()
    joined.start(wait=False)
    until(lambda: refused(joined), "the node does not say what it waits for")
    assert not serves(joined.port) and "listening" not in joined.log()
    one.start()
    # It may not hear both of the others yet, and refuses what needs them.
    ctl(one, "await_online_nodes", "3", "--timeout", str(DEADLINE_S))
    ctl(one, "forget_cluster_node", name_of(joined))
    joined.wait_serving()
    wait_for_voters(one, 4)
    assert keeps(joined, "q")


def test_what_clients_left_while_nobody_could_tell_it_is_an_operators_to_give_up(cluster, joined):
    one, *_ = cluster.nodes
    cluster.kill()
    wipe(joined)
    joined.start()
    fill(joined, "left")
    client = connect(joined)
    for node in cluster.nodes[:3]:
        node.start(wait=False)
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        client.process_data_events(time_limit=DEADLINE_S)
    assert closed.value.reply_code == 320
    until(lambda: refused(joined), "the node does not say what it waits for")
    # A start changes nothing, nor does an operator who does not ask the cluster.
    assert joined.stop() == 0
    joined.start(wait=False)
    until(lambda: refused(joined), "the node does not say what it waits for")
    assert not serves(joined.port) and "listening" not in joined.log()
    ctl(joined, "force_standalone_boot")
    until(lambda: joined.log().count("clients are not served") == 2, "the node serves on")
    one.wait_serving()
    ctl(one, "forget_cluster_node", name_of(joined))
    ctl(joined, "force_standalone_boot")
    joined.wait_serving()
    assert keeps(joined, "left")
    ctl(joined, "stop_app")
    ctl(joined, "reset")
    ctl(joined, "join_cluster", f"{name_of(one)}:{cluster.ports[0]}")
    wait_for_voters(one, 4)
    until(lambda: serves(joined.port), "the node does not serve again")
    assert keeps(joined, "q") and lacks(joined, "left")


def test_reset_sets_aside_what_clients_left_on_the_empty_node(cluster, joined, launch):
    one, *_ = cluster.nodes
    cluster.kill()
    wipe(joined)
    joined.start()
    fill(joined, "left")
    for node in cluster.nodes[:3]:
        node.start(wait=False)
    until(lambda: refused(joined), "the node does not say what it waits for")
    one.wait_serving()
    ctl(one, "await_online_nodes", "3", "--timeout", str(DEADLINE_S))
    ctl(one, "forget_cluster_node", name_of(joined))
    ctl(joined, "reset")
    ctl(joined, "join_cluster", f"{name_of(one)}:{cluster.ports[0]}")
    joined.wait_serving()
    assert keeps(joined, "q") and lacks(joined, "left")
    (folder,) = (joined.data_dir / "set-aside").iterdir()
    assert str(folder) in ctl(joined, "check_damage", code=69)
    with launch("set-aside") as separate:
        shutil.copytree(folder, separate.data_dir, dirs_exist_ok=True)
        assert keeps(separate.start(), "left")


def test_one_that_was_let_go_is_not_told_by_a_member_that_does_not_know_yet(cluster, joined):
    two = cluster.nodes[1]
    two.signal(signal.SIGSTOP)
    try:
        ctl(joined, "stop_app")
        ctl(joined, "reset")
        ctl(joined, "start_app")
        joined.wait_serving()
        fill(joined, "own")
        client = connect(joined)
    finally:
        two.signal(signal.SIGCONT)
    until(lambda: name_of(joined) not in status(two)["membership"], "the member that hung does not hear of it")
    # From now on it does not ask any more who is there.
    client.process_data_events()
    assert client.is_open and keeps(joined, "own")
    client.close()


def test_one_whose_cluster_is_gone_for_good_is_reset_and_runs_alone(cluster, joined):
    joined.kill()
    wipe(joined)
    joined.start(wait=False)
    until(lambda: refused(joined), "the node does not say what it waits for")
    for node in cluster.nodes[:3]:
        node.kill()
    ctl(joined, "reset")
    ctl(joined, "start_app")
    fill(joined, "own")
    assert keeps(joined, "own")
    joined.kill()
