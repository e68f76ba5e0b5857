"""A build for another processor shares data and a cluster with this one. `.ci/platforms arm` names that build in LEVERET_TEST_OTHER_BINARY."""

import os
from contextlib import closing

import pika
import pytest
from harness.cluster import Cluster, equal_mirrors
from harness.servers import Leveret

pytestmark = [
    pytest.mark.leveret_only,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not os.environ.get("LEVERET_TEST_OTHER_BINARY"), reason="needs the build of `.ci/platforms arm`"),
]

QUEUES = {"classic": {}, "priorities": {"x-max-priority": 5}, "quorum": {"x-queue-type": "quorum"}}
BODIES = [bytes([number]) * number**3 for number in range(50)]


def connect(node):
    return pika.BlockingConnection(pika.URLParameters(node.url()))


def publish(node):
    with connect(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue, arguments in QUEUES.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            for body in BODIES:
                channel.basic_publish("", queue, body, pika.BasicProperties(delivery_mode=2))


def assert_holds(node, bodies):
    with connect(node) as connection:
        channel = connection.channel()
        for queue in QUEUES:
            assert [channel.basic_get(queue, auto_ack=True)[2] for _ in range(len(bodies) + 1)] == [*bodies, None]


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_each_build_opens_the_data_of_the_other(pytestconfig, tmp_path, end):
    own = str(pytestconfig.getoption("--binary"))
    with closing(Leveret(own, tmp_path / "data")) as node:
        for following in (os.environ["LEVERET_TEST_OTHER_BINARY"], own):
            publish(node.start())
            getattr(node, end)()
            node.binary = following
        assert_holds(node.start(), BODIES * 2)


def test_both_builds_form_one_cluster(pytestconfig, tmp_path):
    # An emulated node is slow.
    settings = {"cluster.queue_groups": 1, "cluster.silence_ms": 5000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        first, _, other = cluster.nodes
        other.binary = os.environ["LEVERET_TEST_OTHER_BINARY"]
        cluster.start()
        publish(first)
        publish(other)
        assert equal_mirrors(cluster.nodes) > 0
        first.kill()
        assert_holds(other, BODIES * 2)
