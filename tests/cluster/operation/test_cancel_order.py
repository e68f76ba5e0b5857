"""`basic.cancel` follows the unconfirmed publishes of its connection, as on a standalone node."""

import pytest
from harness.cluster import Cluster
from harness.options import address
from wire import Wire

pytestmark = pytest.mark.leveret_only


def test_consumer_gets_the_messages_that_precede_its_cancel(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1})
    try:
        cluster.start()
        for node in cluster.nodes:
            channel = Wire.opened(address(node)).channel()
            channel.declare("q", durable=True)
            for _ in range(3):
                channel.consume("q", "tag", no_ack=True)
                for _ in range(3):
                    channel.publish("", "q")
                channel.send("basic.cancel", consumer_tag="tag")
                channel.deliveries(3)
                channel.expect("basic.cancel-ok")
    finally:
        cluster.close()
