"""A message for several queue groups crosses each connection between nodes once."""

import itertools
import random
from contextlib import closing

import pytest
from harness.cluster import Cluster, balance_leaders, equal_mirrors, name_of, rows
from harness.federation import until
from test_nodes import PERSISTENT, connect
from test_peer_bytes import declare, received_bytes, subscribe

pytestmark = pytest.mark.leveret_only

QUEUES = [f"agent-{number}" for number in range(24)]
# The clients' node publishes to two leaders, each of three leaders has two followers, and two leaders deliver.
CONNECTIONS = 2 + 3 * 2 + 2
SEEDS = itertools.count()


@pytest.fixture(scope="module")
def cluster(pytestconfig, tmp_path_factory):
    settings = {"cluster.queue_groups": 8, "queue_leader_locator": "balanced", "cluster.silence_ms": 5000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("fanout"), **settings)) as cluster:
        balance_leaders(cluster.start().nodes)
        declare(cluster, QUEUES)
        assert {row["leader"] for row in rows(cluster.nodes[0], "list_queues", "leader")} == set(map(name_of, cluster.nodes))
        yield cluster
        equal_mirrors(cluster.nodes)


def copies(cluster, count, size):
    """Sends new messages to a consumer of each queue. Returns the bytes between all nodes, as a multiple of the bodies."""
    sent = [random.Random(next(SEEDS)).randbytes(size) for _ in range(count)]
    with connect(cluster.nodes[0]) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        expect, before = subscribe(channel, QUEUES), sum(map(received_bytes, cluster.nodes))
        for body in sent:
            channel.basic_publish(QUEUES[0], "", body, PERSISTENT)
        expect(sent)
        channel.basic_ack(0, multiple=True)
        # The followers that a commit does not need get their entries later.
        equal_mirrors(cluster.nodes)
        crossed = (sum(map(received_bytes, cluster.nodes)) - before) / (count * size)
    print(f"{crossed:.1f} copies of {size} bytes")
    return crossed


@pytest.mark.parametrize(("count", "size"), [(20, 7000), (1, 2_200_000)], ids=["small", "fragmented"])
def test_body_is_not_sent_for_each_group(cluster, count, size):
    """Without the dictionaries, replication alone takes 16 copies. A long pause clears them, so one round may cost more."""
    until(lambda: 2 <= copies(cluster, count, size) < CONNECTIONS + 4, "one copy for each connection, and headers")


def test_restarted_node_gets_the_bodies_again(cluster):
    with connect(cluster.nodes[0]) as connection:
        channel, sent = connection.channel(), [b"same" * 1000] * 3
        channel.confirm_delivery()
        for body, action in zip(sent, (cluster.nodes[2].kill, cluster.start, lambda: equal_mirrors(cluster.nodes)), strict=True):
            channel.basic_publish(QUEUES[0], "", body, PERSISTENT)
            action()
    balance_leaders(cluster.nodes)
    with connect(cluster.nodes[2]) as connection:
        subscribe(channel := connection.channel(), QUEUES)(sent)
        channel.basic_ack(0, multiple=True)
