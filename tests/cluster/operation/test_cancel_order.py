"""`basic.cancel` follows the unconfirmed publishes of its connection, as on a standalone node."""

import pytest
from harness.cluster import Cluster, balance_leaders
from harness.confirms import terms
from harness.options import address
from wire import Wire

pytestmark = pytest.mark.leveret_only


def deliveries_before_cancel_ok(channel):
    queue = channel.declare(durable=True).queue
    channel.consume(queue, "tag", no_ack=True)
    for _ in range(3):
        channel.publish("", queue)
    channel.send("basic.cancel", consumer_tag="tag")
    return len(list(iter(lambda: channel.next().name, "basic.cancel-ok")))


def test_consumer_gets_the_messages_that_precede_its_cancel(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1, "cluster.silence_ms": 5000})
    try:
        cluster.start()
        balance_leaders(cluster.nodes)
        for node in cluster.nodes:
            channel, before = Wire.opened(address(node)).channel(), terms(node)
            counts = [deliveries_before_cancel_ok(channel) for _ in range(3)]
            # After a change of leader, the messages may stay in the queue.
            assert counts == [3] * 3 or terms(node) != before
    finally:
        cluster.close()
