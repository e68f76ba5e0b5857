"""Key limits and rates hold through a failover, a drain and a restart. harness/keyed.py explains the bodies."""

from contextlib import ExitStack, closing

import pytest
from harness.cluster import ctl, name_of
from harness.keyed import HOUR_MS, ORDERED, RARELY, Consumer, Queue, running


def start_stopped(nodes):
    for node in nodes:
        if node.process is None:
            node.start(wait=False)
    for node in nodes:
        node.wait_serving()


@pytest.fixture(scope="module")
def shared_cluster(pytestconfig, tmp_path_factory):
    with running(pytestconfig, tmp_path_factory.mktemp("keys"), 3) as nodes:
        yield nodes


@pytest.fixture
def three(shared_cluster):
    yield shared_cluster
    start_stopped(shared_cluster)


@pytest.fixture
def one(pytestconfig, tmp_path):
    with running(pytestconfig, tmp_path, 1) as nodes:
        yield nodes


@pytest.fixture
def queue_on():
    with ExitStack() as stack:
        yield lambda *where: stack.enter_context(closing(Queue(*where)))


@pytest.mark.parametrize("fault", ["drain", "kill"])
def test_only_the_consumers_of_a_lost_leader_lose_their_keys(three, queue_on, fault):
    declared = queue_on(three)
    declared.declare(ORDERED)
    by_name = {name_of(node): node for node in three}
    listed = declared.api.eventually(f"/queues/%2F/{declared.name}", lambda it: it.get("leader") in by_name)
    leader = by_name.pop(listed["leader"])
    queue = queue_on(list(by_name.values()), declared.name)
    queue.publish("a1 a2 a3 b1 b2 c1 c2")
    holder = Consumer(queue, at=0, prefetch=1)
    holder.expect("a1")
    Consumer(queue_on([leader], queue.name), prefetch=1).expect("b1")
    survivor = Consumer(queue, at=1)
    assert survivor.process(1) == ["c1"]
    survivor.expect("c2")

    with ExitStack() as stack:
        if fault == "kill":
            leader.kill()
        else:
            stack.callback(ctl, leader, "revive")
            ctl(leader, "drain")
        survivor.expect_only("b1")
        assert survivor.held["b1"].redelivered
        survivor.ack("b1")
        survivor.expect_only("b2")
        holder.channel.call("basic.cancel", consumer_tag=holder.held["a1"].consumer_tag)
        holder.ack("a1")
        survivor.expect_only("a2")


@pytest.mark.parametrize(("size", "end"), [("one", "stop"), ("one", "kill"), ("three", "kill")])
def test_order_retries_and_rates_hold_through_a_restart(request, queue_on, size, end):
    nodes = request.getfixturevalue(size)
    limited = queue_on(nodes)
    limited.declare({"delivery-rate": RARELY})
    limited.publish("a1 a2")
    assert limited.publisher.get(limited.name).body == b"a1"
    # A confirm shows that the queue's earlier changes are durable.
    limited.publish("a3")

    queue = queue_on(nodes)
    # Only a nack is delayed, and not the requeue when a connection closes.
    queue.declare({**ORDERED, "delayed-retry-type": "returned", "delayed-retry-min": HOUR_MS})
    queue.publish("a1 a2 b1 b2 c1 c2")
    consumer = Consumer(queue)
    consumer.expect("a1 b1 c1")
    consumer.channel.nack(consumer.tag("c1"))
    consumer.ack("b1")
    consumer.expect("b2")
    queue.publish("b3")

    for node in nodes:
        getattr(node, end)()
    start_stopped(nodes)

    consumer = Consumer(queue_on(nodes, queue.name))
    consumer.expect_only("a1 b2")
    consumer.ack("a1")
    consumer.expect_only("a2")
    queue_on(nodes, limited.name).assert_blocked()
