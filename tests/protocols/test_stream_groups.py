"""A stream's consumer group across nodes, through a move and the loss of its leader."""

from contextlib import closing, suppress

import pytest
from harness.cluster import Cluster, balance_leaders, ctl, equal_mirrors, name_of, rows, wait_for_voters
from harness.federation import until
from harness.protocols import enable
from harness.stream_wire import Key, StreamWire

pytestmark = pytest.mark.leveret_only
STREAM = "orders-1"
GROUP = {"single-active-consumer": "true", "name": "billing", "super-stream": "orders"}


def connect(node):
    def attempt():
        with suppress(ConnectionError):
            return StreamWire(node.ports["stream"]).connect()

    return until(attempt, "the node serves")


def placement(node):
    return next(row for row in rows(node, "list_queues", "name", "leader", "members") if row["name"] == STREAM)


def test_group_keeps_its_active_member_and_hands_over_its_offset(pytestconfig, tmp_path):
    settings = {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        for node in cluster.nodes:
            enable(node)
        cluster.start()
        for node in cluster.nodes:
            wait_for_voters(node, 3)
        balance_leaders(cluster.nodes)
        with connect(node) as client:
            client.create_super_stream("orders", ["orders-0", STREAM], ["0", "1"])
        name = until(lambda: placement(node)["leader"], "the stream has a leader")
        *others, leader = sorted(cluster.nodes, key=lambda node: name_of(node) == name)
        with connect(others[0]) as first, connect(others[1]) as second:
            first.declare_publisher(STREAM, "writer")
            first.subscribe(STREAM, properties=GROUP)
            assert first.answer_update()
            first.publish(b"0")
            assert first.receive(1) == [(0, b"0")]

            # The second partition belongs to the second member, which waits for the first one's answer.
            second.subscribe(STREAM, properties=GROUP)
            assert second.sequence(STREAM, "writer") == 1
            leader.kill()
            first.publish(b"0", b"1", ids=[1, 2])
            assert second.sequence(STREAM, "writer") == 2
            assert not second.kept
            first.store_offset(STREAM, "billing", 0)
            assert not first.answer_update()
            second.kept.append(second.expect(Key.CONSUMER_UPDATE))
            assert second.answer_update(second.stored_offset(STREAM, "billing") + 1)
            assert second.receive(1) == [(1, b"1")]

            leader.start()
            equal_mirrors(cluster.nodes)
            ctl(others[0], "set_replicas", STREAM, "1")
            until(lambda: len(placement(others[0])["members"]) == 1, "the stream has moved")
            first.publish(b"1", b"2", ids=[2, 3])
            assert second.receive(1) == [(2, b"2")]
            assert Key.CONSUMER_UPDATE not in [frame.key for frame in first.kept + second.kept]

            second.store_offset(STREAM, "billing", 2)
            second.call(Key.UNSUBSCRIBE, b"\0")
            assert first.answer_update("next")
            assert first.stored_offset(STREAM, "billing") == 2
