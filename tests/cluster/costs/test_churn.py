"""Queues that come and go leave nothing behind on any node: not in memory, the metadata, checkpoints, or the log."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from harness.cluster import ctl, status
from test_nodes import MIRRORED, until
from wire import Broker, Wire

# What is not needed goes at once, so that what stays is seen.
SETTINGS = {
    "journal.segment_size_bytes": 1024 * 1024,
    "journal.checkpoint_interval_ms": 200,
    "cluster.log_keep_bytes": 0,
}
# How many queues there are at once, and how often all of them are made, used and deleted: until a node has what it needs for so many, and then.
QUEUES, WARM, LIVES = 300, 2, 5
QUEUES_LONG, WARM_LONG, LIVES_LONG = 10_000, 2, 4
# Requests that wait for their answers together.
AT_ONCE = 100
SLOW_S = 120
# What may be there when nothing is: the log of commands that come by themselves, a segment that is written and some to come.
ENTRIES_MAX, SEGMENTS_MAX = 20, 6
# Memory is given back in large pieces, and not at once.
MEMORY_MAX = 8 << 20


def parts(queues):
    return [queues[at : at + AT_ONCE] for at in range(0, len(queues), AT_ONCE)]


def live(node, queues):
    """Declares queues, binds them, consumes from them, and deletes them, each with a message that is held and one that waits."""
    wire = Wire.opened(Broker.parse(node.url()))
    channel = wire.channel()
    channel.confirm()
    channel.qos(1)
    for some in parts(queues):
        for queue in some:
            channel.send("queue.declare", queue=queue, durable=queue.endswith("0"), arguments=MIRRORED)
            channel.send("queue.bind", queue=queue, exchange="amq.topic", routing_key=f"{queue}.#")
        come(channel, {"queue.declare-ok": len(some), "queue.bind-ok": len(some)})
        for queue in some:
            channel.send("basic.consume", queue=queue, consumer_tag=queue)
        come(channel, {"basic.consume-ok": len(some)})
        for queue in some * 3:
            channel.publish("amq.topic", f"{queue}.key", b"x" * 100, delivery_mode=2)
        for delivery in come(channel, {"basic.deliver": len(some)}):
            channel.ack(delivery.delivery_tag)
        come(channel, {"basic.deliver": len(some)})
    for some in parts(queues):
        for queue in some:
            channel.send("queue.delete", queue=queue)
        come(channel, {"queue.delete-ok": len(some)})
    wire.close()


def come(channel, wanted):
    """Waits for so many of each; returns them."""
    wanted, seen = dict(wanted), []
    while any(wanted.values()):
        event = channel.next(SLOW_S)
        if event.name in wanted:
            wanted[event.name] -= 1
            seen.append(event)
    return seen


def lives(cluster, queues, count):
    """Each queue is made through another node each time."""
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        for life in range(count):
            shares = [queues[(at + life) % 3 :: 3] for at in range(3)]
            list(pool.map(live, cluster.nodes, shares))


def left(node):
    """What a node has."""
    sizes = lambda folder, name: [path.stat().st_size for path in (node.data_dir / folder).glob(name)]
    return {
        "entries": sum(group["log_next"] - group["log_first"] for group in status(node)["groups"]),
        "segments": len(sizes("journal", "*.journal")),
        "checkpoints": sum(sizes("checkpoints", "*.checkpoint")),
    }


def at_rest(cluster, checkpoints_max=None):
    """Waits until the nodes have no log and no journal but what they work with, and checkpoints that are not larger; returns how large they are."""
    most = {"entries": ENTRIES_MAX, "segments": SEGMENTS_MAX, "checkpoints": checkpoints_max or 1 << 30}

    def rests():
        return all(found <= most[what] for node in cluster.nodes for what, found in left(node).items())

    until(rests, "queues that are gone left something behind", describe=lambda: f"{list(map(left, cluster.nodes))}, at most {most}")
    return max(left(node)["checkpoints"] for node in cluster.nodes)


@pytest.mark.timeout(1800)
def test_queues_that_come_and_go_leave_nothing(cluster_of, pytestconfig):
    cluster = cluster_of(SETTINGS)
    is_long = pytestconfig.getoption("--long")
    count, warm, more = (QUEUES_LONG, WARM_LONG, LIVES_LONG) if is_long else (QUEUES, WARM, LIVES)
    queues = [f"queue-{at}" for at in range(count)]
    lives(cluster, queues, warm)
    checkpoints = at_rest(cluster)
    before = [node.rss_bytes() for node in cluster.nodes]
    lives(cluster, queues, more)
    # Numbers grow, by a digit or so in each group.
    at_rest(cluster, checkpoints + 1000)

    def grown():
        return [node.rss_bytes() - memory for node, memory in zip(cluster.nodes, before, strict=True)]

    until(lambda: max(grown()) < MEMORY_MAX, f"memory grew with {more} lives of {count} queues", describe=lambda: f"by {grown()} bytes")
    print(f"{more} lives of {count} queues: memory grew by {grown()} bytes")
    for node in cluster.nodes:
        assert "queue-" not in ctl(node, "list_queues", "name") + ctl(node, "list_bindings")
