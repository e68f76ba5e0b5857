"""`reset` and `force_reset`: a stopped node forgets all that it has, and never before its cluster has let it go."""

import os
import shutil
import signal
import threading

import pika
import pytest
from harness.cluster import ctl, name_of, status, wait_for_voters
from harness.options import kind
from test_nodes import DEADLINE_S, PERSISTENT, connect, until

ATTEMPTS = 10


@pytest.fixture
def alone(pytestconfig, launch):
    """A node that runs alone, with a queue and a message in it."""
    if kind(pytestconfig) != "leveret":
        pytest.skip("a promise of Leveret's")
    node = launch("reset").start()
    fill(node, "q")
    yield node
    node.close()


def fill(node, queue):
    connection = connect(node)
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(queue, durable=True)
    channel.basic_publish("", queue, b"x", PERSISTENT, mandatory=True)
    connection.close()


def has(node, queue):
    """Whether the node has the queue with its message."""
    return [queue, "1"] in [line.split() for line in ctl(node, "list_queues", "name", "messages").splitlines()]


def lacks(node, queue):
    """Whether the node has no such queue, whatever is known of its messages."""
    return queue not in ctl(node, "list_queues", "name", "--silent").split()


def keeps(node, queue):
    """Whether it has them once the queue's leader is known: a leadership that moves meanwhile leaves the counts open."""
    until(lambda: has(node, queue), f"{queue} or its message is gone", describe=lambda: ctl(node, "list_queues", "name", "messages"))
    return True


def serves(node):
    try:
        connect(node).close()
    except pika.exceptions.AMQPError:
        return False
    return True


def members(node):
    return status(node)["membership"]


def all_of(nodes):
    return dict.fromkeys(map(name_of, nodes), "member")


def begun(node, verb):
    """Waits until the node has begun a command that others are not to come between."""
    until(lambda: f'verb="{verb}"' in node.log(), f"{verb} does not begin")
    # Refused in any case.
    until(lambda: f"{verb} is running on this node" in ctl(node, "forget_cluster_node", "nobody@there", code=69), f"{verb} does not begin")


def hang(nodes, number=signal.SIGSTOP):
    for node in nodes:
        os.kill(node.pid(), number)


def reset_in_vain(cluster):
    """A reset of the third node, which has a queue, that is under way: the others are there, as far as it knows, and never answer."""
    *others, node = cluster.nodes
    fill(node, "q")
    ctl(node, "stop_app")
    hang(others)
    asked = Asked(node, "reset")
    begun(node, "reset")
    return asked


class Asked(threading.Thread):
    """A command that takes its time: what it said, and its exit code."""

    def __init__(self, node, *words):
        super().__init__(daemon=True)
        self.node, self.words, self.said = node, words, None
        self.start()

    def run(self):
        try:
            ctl(self.node, *self.words)
            self.said = ""
        except AssertionError as refused:
            self.said = str(refused)

    def answer(self):
        self.join(DEADLINE_S)
        assert self.said is not None, f"{self.words}: no answer"
        return self.said


def test_a_node_whose_program_was_replaced_begins_anew(pytestconfig, launch, tmp_path):
    """An update has put another file in its place, and has not started the node again yet."""
    if kind(pytestconfig) != "leveret":
        pytest.skip("a promise of Leveret's")
    node = launch("updated")
    program, node.binary = node.binary, str(tmp_path / "leveret")
    shutil.copy(program, node.binary)
    node.start()
    os.unlink(node.binary)
    shutil.copy(program, node.binary)
    ctl(node, "stop_app")
    ctl(node, "reset")
    assert "is not running" in ctl(node, "is_running")
    ctl(node, "start_app")
    assert serves(node)
    node.close()


def test_a_node_that_is_reset_has_nothing_and_waits_to_be_started(alone, tmp_path):
    node = alone
    outside = tmp_path / "0000000009.journal"
    outside.write_text("somebody else's")
    for link in ("journal/0000000009.journal", "elsewhere"):
        (node.data_dir / link).symlink_to(outside if "journal" in link else tmp_path)
    (node.data_dir / "cookie").write_text("an operator's")
    assert "stop_app" in ctl(node, "reset", code=64)
    assert "stop_app" in ctl(node, "force_reset", code=64)
    ctl(node, "add_vhost", "v")
    for verb in ("reset", "force_reset", "reset"):
        ctl(node, "stop_app")
        ctl(node, verb)
        # As before, nobody is served.
        assert "is not running" in ctl(node, "is_running")
        assert not serves(node)
    ctl(node, "start_app")
    assert ctl(node, "list_vhosts", "--silent").split() == ["/"]
    assert [line.split()[0] for line in ctl(node, "list_users", "--silent").splitlines()] == ["guest"]
    assert lacks(node, "q")
    assert serves(node)
    assert outside.read_text() == "somebody else's"
    assert (node.data_dir / "cookie").read_text() == "an operator's"
    # Only once: what is made now stays.
    fill(node, "q")
    node.kill()
    node.start()
    assert keeps(node, "q")


def test_a_node_that_is_killed_before_its_data_are_gone_comes_up_empty(alone):
    node, ordered = alone, alone.data_dir / "reset"
    for _ in range(ATTEMPTS):
        ctl(node, "stop_app")
        asked = Asked(node, "force_reset")
        # The file may have been there between two looks only.
        until(lambda asked=asked: ordered.exists() or asked.said is not None, "nothing says that the data are to go")
        node.kill()
        in_between = ordered.exists()
        node.start()
        # It waited for the node to begin anew.
        asked.answer()
        assert not ordered.exists() and lacks(node, "q")
        if in_between:
            return
        fill(node, "q")
    pytest.fail("the data were always gone before the kill")


def test_a_node_of_a_cluster_is_reset_and_joins_again_when_it_is_told_to(cluster):
    one, two, three = cluster.nodes
    fill(one, "q")
    ctl(three, "stop_app")
    ctl(three, "reset")
    assert members(one) == all_of([one, two])
    # It finds them, and does not come back before somebody wants it.
    until(lambda: "this node is stopped, and joins" in ctl(three, "cluster_status", code=69), "it does not find its cluster")
    assert members(one) == all_of([one, two]) and not serves(three)
    # As it does after another one.
    ctl(three, "reset")
    until(lambda: "this node is stopped, and joins" in ctl(three, "cluster_status", code=69), "it does not find its cluster")
    ctl(three, "start_app")
    until(lambda: members(one) == all_of(cluster.nodes), "the node is no member again")
    assert keeps(three, "q") and serves(three)
    ctl(three, "stop_app")
    ctl(three, "reset")
    until(lambda: "this node is stopped, and joins" in ctl(three, "cluster_status", code=69), "it does not find its cluster")
    # Nobody starts a process again that ended in good order. Whoever does wants it to serve.
    assert three.stop() == 0
    three.start()
    until(lambda: members(one) == all_of(cluster.nodes), "the node is no member again")
    ctl(three, "stop_app")
    ctl(three, "reset")
    ctl(three, "join_cluster", name_of(one))
    until(lambda: members(one) == all_of(cluster.nodes), "the node is no member again")
    ctl(three, "start_app")
    assert keeps(three, "q")
    wait_for_voters(one, 3)


def test_a_node_that_its_cluster_does_not_let_go_has_all_that_it_had(cluster):
    one, two, three = cluster.nodes
    asked = reset_in_vain(cluster)
    for words in (["reset"], ["force_reset"], ["join_cluster", name_of(one)], ["forget_cluster_node", name_of(one)], ["drain"]):
        assert "reset is running on this node" in ctl(three, *words, code=69)
    assert "hears no majority" in asked.answer()
    assert not (three.data_dir / "reset").exists()
    # Nor is it asked when that is known.
    assert "hears no majority" in ctl(three, "reset", code=69)
    hang([one, two], signal.SIGCONT)
    until(lambda: Asked(three, "start_app").answer() == "", "the node does not serve again")
    # Behind all that it asked for before: that it goes, and that it stays.
    ctl(three, "add_vhost", "later")
    until(lambda: members(one) == all_of(cluster.nodes), "the node is no member any more", describe=lambda: members(one))
    wait_for_voters(one, 3)
    assert keeps(three, "q") and serves(three)


def test_a_node_that_is_told_to_stop_in_the_midst_of_a_reset_ends_and_keeps_its_data(cluster):
    one, two, three = cluster.nodes
    asked = reset_in_vain(cluster)
    # The process ends: it does not begin anew.
    assert three.stop() == 0
    assert asked.answer() != ""
    hang([one, two], signal.SIGCONT)
    three.start()
    until(lambda: members(one) == all_of(cluster.nodes), "the node is no member any more", describe=lambda: members(one))
    assert keeps(three, "q")


def test_a_node_that_was_reset_by_force_is_let_in_when_the_others_have_forgotten_it(cluster):
    one, _, three = cluster.nodes
    fill(one, "q")
    ctl(three, "stop_app")
    ctl(three, "force_reset")
    assert members(one) == all_of(cluster.nodes)
    assert f"forget_cluster_node {name_of(three)}" in ctl(three, "join_cluster", name_of(one), code=69)
    starts = Asked(three, "start_app")
    until(lambda: f"forget_cluster_node {name_of(three)}" in ctl(three, "cluster_status", code=None), "it does not say what to do")
    ctl(one, "forget_cluster_node", name_of(three))
    assert starts.answer() == ""
    assert keeps(three, "q")
    wait_for_voters(one, 3)


def test_all_nodes_are_reset_and_begin_anew(cluster):
    """What Kolla-Ansible does."""
    fill(cluster.nodes[0], "q")
    for verb in ("force_reset", "reset"):
        for words in ("stop_app", verb, "start_app"):
            for node in cluster.nodes:
                ctl(node, words)
        until(lambda: members(cluster.nodes[0]) == all_of(cluster.nodes), "they are no cluster again")
        for node in cluster.nodes:
            assert lacks(node, "q") and serves(node)
        fill(cluster.nodes[1], "q")
