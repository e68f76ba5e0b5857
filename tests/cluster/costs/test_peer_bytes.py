"""Counts the bytes that deliveries cost between nodes, as the kernel reports them for the receiving node's cluster port."""

import re
import shutil
import subprocess
from contextlib import closing, contextmanager

import pytest
from harness.cluster import Cluster, balance_leaders, equal_mirrors, name_of, rows
from harness.switches import missing_tool
from test_nodes import PERSISTENT, bodies, connect
from test_repair import body as numbered
from test_repair import flip_byte

LARGE = 300_000


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    settings = {"cluster.queue_groups": 1, "cluster.silence_ms": 5000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("bytes"), **settings)) as cluster:
        balance_leaders(cluster.start().nodes)
        yield cluster
        equal_mirrors(cluster.nodes)


def received_bytes(node):
    if not shutil.which("ss"):
        missing_tool("ss of iproute2 is not installed")
    sockets = subprocess.check_output(["ss", "-Htin", "src", node.settings["cluster.listen"]], text=True)
    return sum(map(int, re.findall(r"bytes_received:(\d+)", sockets)))


@contextmanager
def receiving_less(node, limit):
    """Yields a channel of a node, which must receive fewer than `limit` bytes from its peers meanwhile."""
    with connect(node) as connection:
        before = received_bytes(node)
        yield connection.channel()
        assert 0 < received_bytes(node) - before < limit


def declare(cluster, queues, arguments=None):
    """Binds the queues to a fanout exchange with the name of the first. Returns the nodes, that queue's leader first."""
    with connect(cluster.nodes[0]) as connection:
        channel = connection.channel()
        channel.exchange_declare(queues[0], "fanout")
        for queue in queues:
            channel.queue_declare(queue, durable=True, arguments=arguments)
            channel.queue_bind(queue, queues[0])
        channel.queue_declare(queues[0], passive=True)
    leaders = {row["name"]: row["leader"] for row in rows(cluster.nodes[0], "list_queues", "name", "leader")}
    return sorted(cluster.nodes, key=lambda node: name_of(node) != leaders[queues[0]])


def publish(node, exchange, numbers, size):
    sent = [numbered(number).ljust(size, b"-") for number in numbers]
    with connect(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for body in sent:
            channel.basic_publish(exchange, "", body, PERSISTENT)
    return sent


def subscribe(channel, queues, arguments=None):
    """Starts a consumer of each queue. Returns a function that waits until each has got the given bodies."""
    got = {}
    channel.basic_qos(prefetch_count=1000)
    for queue in queues:
        got[channel.basic_consume(queue, lambda _, it, __, body: got[it.consumer_tag].append(body), arguments=arguments)] = []

    def expect(sent):
        for _ in range(len(sent) * len(queues) + 60):
            if any(len(each) < len(sent) for each in got.values()):
                channel.connection.process_data_events(1)
        assert [each == sent for each in got.values()] == [True] * len(queues)

    return expect


@pytest.mark.parametrize(("count", "size"), [(8, LARGE), (100, 20_000)])
def test_backlog_is_read_from_the_replica_of_the_consumers_node(three, name, count, size):
    leader, follower, _ = declare(three, [name])
    sent = publish(leader, name, range(count), size)
    equal_mirrors(three.nodes)
    with receiving_less(follower, count * size / 4) as channel:
        subscribe(channel, [name])(sent)


def test_get_is_read_from_the_replica_of_its_node(three, name):
    leader, follower, _ = declare(three, [name])
    sent = publish(leader, name, range(3), LARGE)
    equal_mirrors(three.nodes)
    with receiving_less(follower, LARGE) as channel:
        assert bodies(channel, name, len(sent)) == sent


def test_small_message_of_a_fanout_is_not_sent_for_each_consumer(three, name):
    queues = [f"{name}-{number}" for number in range(20)]
    leader, follower, _ = declare(three, queues)
    with receiving_less(follower, 5 * 10 * 8000) as channel:
        subscribe(channel, queues)(publish(leader, queues[0], range(10), 8000))


def test_node_without_a_replica_gets_a_message_once_for_all_consumers(three, name):
    leader, outside, _ = declare(three, [name], {"x-queue-type": "stream", "x-initial-cluster-size": 1})
    with receiving_less(outside, 2 * LARGE) as channel:
        expect = subscribe(channel, [name], {"x-stream-offset": "first"})
        with connect(outside) as second, connect(outside) as third:
            others = [subscribe(it.channel(), [name], {"x-stream-offset": "first"}) for it in (second, third)]
            sent = publish(leader, name, [7000], LARGE)
            for each in (expect, *others):
                each(sent)
    assert not any(sent[0] in path.read_bytes() for path in (outside.data_dir / "journal").glob("*.journal"))


def test_new_message_reaches_a_follower_only_through_its_log(three, name):
    leader, stopped, follower = declare(three, [name])
    # Each commit now needs the consumer's node, so its replica never lags.
    stopped.kill()
    try:
        with receiving_less(follower, 7 * LARGE) as channel:
            subscribe(channel, [name])(publish(leader, name, range(6), LARGE))
    finally:
        balance_leaders(three.start().nodes)


def test_leader_sends_a_message_that_is_damaged_in_the_replica(three, name):
    leader, follower, _ = declare(three, [name])
    sent = publish(leader, name, range(5000, 5004), LARGE)
    equal_mirrors(three.nodes)
    flip_byte(follower, 5001)
    with connect(follower) as connection:
        subscribe(connection.channel(), [name])(sent)
