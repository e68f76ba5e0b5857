"""A node that continues after a pause sends its clients nothing stale."""

import contextlib
import signal

import pytest
from harness.cluster import balance_leaders, ctl, rows
from test_nodes import until
from test_redelivery import leader_of
from wire import Broker, Refused, Wire


def channel_of(node):
    channel = Wire.opened(Broker.parse(node.url())).channel()
    channel.confirm()
    return channel


@contextlib.contextmanager
def paused(node):
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


@pytest.mark.parametrize("no_ack", [False, True], ids=["acks", "automatic acks"])
def test_paused_node_drops_the_deliveries_that_another_consumer_has_acked(cluster_of, no_ack):
    cluster = cluster_of({"cluster.queue_groups": 1, "cluster.minority_grace_ms": 8000})
    balance_leaders(cluster.nodes)
    channel_of(cluster.nodes[0]).declare("work", durable=True)
    leader = leader_of(cluster, "work")
    node = next(node for node in cluster.nodes if node is not leader)
    stalled, healthy, publisher = channel_of(node), channel_of(leader), channel_of(leader)
    stalled.qos(3)
    stalled.consume("work", no_ack=no_ack, arguments={"x-priority": 1})
    healthy.consume("work", "healthy", no_ack=False)
    with paused(node):
        publisher.put("work", b"1", b"2", b"3")
        healthy.ack(healthy.deliveries(3)[-1].delivery_tag, multiple=True)
        healthy.call("basic.cancel", consumer_tag="healthy")
        healthy.put("work", b"4", b"5", b"6")
    assert [message.body for message in stalled.deliveries(3)] == [b"4", b"5", b"6"]


def test_deliveries_that_a_paused_node_has_lost_keep_their_prefetch_slots(cluster_of):
    cluster = cluster_of({"cluster.queue_groups": 1, "cluster.minority_grace_ms": 8000})
    balance_leaders(cluster.nodes)
    channel_of(cluster.nodes[0]).declare("work", durable=True)
    leader = leader_of(cluster, "work")
    node = next(node for node in cluster.nodes if node is not leader)
    stalled, healthy = channel_of(node), channel_of(leader)
    stalled.qos(2)
    stalled.consume("work")
    healthy.put("work", b"1", b"2")
    stalled.deliveries(2)
    with paused(node):
        healthy.consume("work", "healthy", no_ack=True)
        healthy.deliveries(2)
        healthy.call("basic.cancel", consumer_tag="healthy")
        healthy.put("work", b"3", b"4", b"5")

    def ready():
        """The request follows the reattach of the consumer's node."""
        return stalled.wire.channel().declare("work", passive=True).message_count

    assert ready() == 3
    stalled.ack(1)
    assert stalled.deliveries(1)[0].body == b"3"
    assert ready() == 2
    # The next leader learns of the remaining lost delivery.
    ctl(leader, "drain")
    assert ready() == 2
    stalled.ack(2)
    assert stalled.deliveries(1)[0].body == b"4"
    assert ready() == 1


def test_node_that_was_marked_down_disconnects_its_clients_without_a_cancel(cluster):
    node, other, _ = cluster.nodes
    channels = [channel_of(node) for _ in range(12)]
    for at, channel in enumerate(channels):
        kind = [{"exclusive": True}, {"auto_delete": True}, {"arguments": {"x-expires": 3000}}][at % 3]
        channel.declare(f"q{at}", **kind)
        channel.consume(f"q{at}")
    with paused(node):
        until(lambda: not rows(other, "list_queues", "name"), "the temporary queues are not deleted")
    for channel in channels:
        with pytest.raises(Refused, match="CONNECTION_FORCED"):
            pytest.fail(f"the close follows {channel.next()}")
