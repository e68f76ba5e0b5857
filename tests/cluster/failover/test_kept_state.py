"""A queue keeps its flags, tokens and counters through a restart, a planned change of leader and a failure."""

from contextlib import closing

import pytest
from harness.cluster import ctl, equal_mirrors, name_of
from harness.management import Three, start
from wire import Broker, Wire

BACKLOG = 300
HOURLY = {"x-message-key": "header:user", "x-key-delivery-rate": str(1 / 3600)}
ONE_AT_A_TIME = {"x-message-key": "header:user", "x-key-concurrency": 1}


@pytest.fixture(scope="module")
def three(pytestconfig, tmp_path_factory):
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("kept") / "cluster")) as made:
        for node in made.nodes:
            # A long timeout keeps a loaded machine from causing a failover.
            node.settings.update({"cluster.queue_groups": 1, "cluster.silence_ms": 5000})
        yield made


def channel_of(node):
    channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.confirm()
    return channel


def prepare(node, name):
    """Leaves two backlogs that a message has overtaken, each with one seen message, and a key without a token."""
    channel = channel_of(node)
    for queue, arguments in ((f"{name}-priority", {"x-max-priority": 5}), (f"{name}-keys", ONE_AT_A_TIME)):
        channel.declare(queue, durable=True, arguments=arguments)
        channel.put(queue, b"seen", *[b"unseen"] * BACKLOG, delivery_mode=2, headers={"user": "a"})
        channel.get(queue, no_ack=False)
        channel.put(queue, b"urgent", delivery_mode=2, priority=5, headers={"user": "b"})
        urgent = channel.get(queue, no_ack=False)
        assert urgent.body == b"urgent"
        channel.ack(urgent.delivery_tag)
    channel.declare(f"{name}-rate", durable=True, arguments=HOURLY)
    channel.put(f"{name}-rate", b"first", delivery_mode=2, headers={"user": "a"})
    channel.ack(channel.get(f"{name}-rate", no_ack=False).delivery_tag)
    # This confirm follows the commit of the acks.
    channel.put(f"{name}-rate", b"second", delivery_mode=2, headers={"user": "a"})
    channel.wire.close()


def counters(api, name):
    def is_settled(queue):
        return queue.get("messages_ready") == queue.get("messages") == BACKLOG + 1

    stats = api.eventually(f"/queues/%2F/{name}-priority", is_settled).get("message_stats", {})
    return [stats.get(key) for key in ("publish", "get", "ack")]


def check(node, name, flagged_max):
    channel = channel_of(node)
    channel.put(f"{name}-rate", b"other key", headers={"user": "b"})
    assert channel.bodies(f"{name}-rate") == [b"other key"]
    for queue in (f"{name}-priority", f"{name}-keys"):
        channel.consume(queue)
        flags = []
        for _ in range(BACKLOG + 1):
            (message,) = channel.deliveries(1)
            flags.append(message.redelivered)
            channel.ack(message.delivery_tag)
        assert flags[0] and sum(flags[1:]) <= flagged_max, queue
    channel.wire.close()


def test_standalone_restart_keeps_the_state(launch, name):
    node, api, _ = start(launch)
    prepare(node, name)
    for _ in range(2):
        node.restart()
    assert counters(api, name) == [BACKLOG + 2, 2, 1]
    check(node, name, 0)


@pytest.mark.parametrize("how", ["drain", "stop", "kill"])
def test_change_of_leader_keeps_the_state(three, name, how):
    equal_mirrors(three.start().nodes)
    prepare(three.nodes[0], name)
    before = counters(three.apis[0], name)
    leader_name = three.apis[0].eventually(f"/queues/%2F/{name}-rate", lambda queue: queue.get("node"))["node"]
    at = [name_of(node) for node in three.nodes].index(leader_name)
    leader = three.nodes[at]
    {"drain": lambda: ctl(leader, "drain"), "stop": leader.stop, "kill": leader.kill}[how]()
    three.apis[at - 1].eventually(f"/queues/%2F/{name}-rate", lambda queue: queue.get("node") not in (None, leader_name))
    if how == "drain":
        ctl(leader, "revive")
    if how != "kill":
        assert counters(three.apis[at - 1], name) == before == [BACKLOG + 2, 2, 1]
    three.nodes[at - 1].wait_serving()
    check(three.nodes[at - 1], name, 64 if how == "kill" else 0)
    equal_mirrors(three.nodes)
