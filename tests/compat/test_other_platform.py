"""A build for another processor shares data and a cluster with this one. `.ci/platforms arm` names that build in LEVERET_TEST_OTHER_BINARY."""

import json
import os
from contextlib import closing

import pika
import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows
from harness.federation import until
from harness.servers import Leveret, free_port
from harness.stream_wire import StreamWire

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


def with_streams(node):
    node.stream_port = free_port()
    node.settings["stream.listeners.tcp.1"] = f"127.0.0.1:{node.stream_port}"
    return node


def append(node, is_first):
    with StreamWire(node.stream_port).connect() as client:
        if is_first:
            client.create("stream")
        client.declare_publisher("stream")
        client.publish(*BODIES)


def assert_stream_holds(node, bodies):
    with StreamWire(node.stream_port).connect() as client:
        client.subscribe("stream")
        assert [body for _, body in client.receive(len(bodies))] == bodies


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_each_build_opens_the_data_of_the_other(pytestconfig, tmp_path, end):
    own = str(pytestconfig.getoption("--binary"))
    with closing(with_streams(Leveret(own, tmp_path / "data"))) as node:
        for turn, following in enumerate((os.environ["LEVERET_TEST_OTHER_BINARY"], own)):
            publish(node.start())
            append(node, is_first=turn == 0)
            getattr(node, end)()
            node.binary = following
        assert_holds(node.start(), BODIES * 2)
        assert_stream_holds(node, BODIES * 2)


def members(node, queue):
    return next(set(row["members"]) for row in rows(node, "list_queues", "name", "members") if row["name"] == queue)


def move_back_and_forth(own, other):
    """Each build is the source and the target of a move of the classic queue. All queues then return to all nodes."""
    for holder in (name_of(other), name_of(own)):
        ctl(own, "set_policy", "place", "^classic$", json.dumps({"ha-mode": "nodes", "ha-params": [holder]}))
        until(lambda holder=holder: members(own, "classic") == {holder}, f"the queue is on {holder}")
    for queue in (*QUEUES, "stream"):
        for count, expected in (("1", 1), ("all", 3)):
            ctl(own, "set_replicas", queue, count)
            until(lambda queue=queue, expected=expected: len(members(own, queue)) == expected, f"{queue} has {expected} replicas")


def test_both_builds_form_one_cluster(pytestconfig, tmp_path):
    # An emulated node is slow.
    settings = {"cluster.queue_groups": 1, "cluster.silence_ms": 5000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        first, _, other = map(with_streams, cluster.nodes)
        other.binary = os.environ["LEVERET_TEST_OTHER_BINARY"]
        cluster.start()
        publish(first)
        publish(other)
        append(first, is_first=True)
        append(other, is_first=False)
        move_back_and_forth(first, other)
        assert equal_mirrors(cluster.nodes) > 0
        first.kill()
        assert_holds(other, BODIES * 2)
        assert_stream_holds(other, BODIES * 2)
