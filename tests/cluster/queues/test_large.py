"""Large messages go through a cluster as any others: over the wire, and into a snapshot."""

import json

import pika
from harness.cluster import ctl, name_of, status
from test_membership import came_of
from test_nodes import MIRRORED, PERSISTENT, bodies, connect, until

MIB = 1024 * 1024
SLOW_S = 180


def patient(node):
    """No library beats its heart while it is busy with so much."""
    parameters = pika.URLParameters(node.url() + "?heartbeat=0")
    parameters.blocked_connection_timeout = SLOW_S
    return pika.BlockingConnection(parameters)


def leader_of(cluster, queue):
    """The node that leads a queue's group, when leaderships have come to rest: they are spread by kind, and altogether."""
    node = cluster.nodes[0]

    def even(leaders):
        counts = [leaders.count(name_of(node)) for node in cluster.nodes]
        return None not in leaders and max(counts) - min(counts) < 2

    def spread():
        groups = status(node)["groups"]
        durable, transient = ([group["leader"] for group in groups if group["kind"] == kind] for kind in ("durable", "transient"))
        return all(map(even, (durable, transient, durable + transient)))

    def led():
        rows = json.loads(ctl(node, "quorum_status", queue, "--formatter", "json"))
        return next((row["Node Name"] for row in rows if row["Raft State"] == "leader"), None)

    until(lambda: spread() and led(), "leaderships do not come to rest")
    found = led()
    return next((node for node in cluster.nodes if name_of(node) == found), node)


def is_purged(node):
    return all(group["log_first"] == group["log_next"] for group in status(node)["groups"] if group["kind"] == "durable")


def test_large_messages_come_in_a_snapshot(cluster_of, name):
    """All of them together are more than a frame between two nodes takes."""
    cluster = cluster_of({"cluster.log_keep_bytes": "0", "journal.checkpoint_interval_ms": "300"})
    connection = connect(cluster.nodes[0])
    connection.channel().queue_declare(name, durable=True, arguments=MIRRORED)
    connection.close()
    leader = leader_of(cluster, name)
    follower, away = (node for node in cluster.nodes if node is not leader)
    away.kill()

    sent = [b"%d " % at + bytes(3 * MIB // 2) for at in range(60)]
    connection = patient(follower)
    channel = connection.channel()
    channel.confirm_delivery()
    for body in sent:
        channel.basic_publish("", name, body, PERSISTENT, mandatory=True)
    connection.close()
    until(lambda: is_purged(leader) and is_purged(follower), "what was missed stays in the logs", SLOW_S)

    away.start()
    until(lambda: came_of(away, len(sent)), "no snapshot comes", SLOW_S)
    leader.kill()
    connection = patient(away)
    assert bodies(connection.channel(), name, len(sent)) == sent
    connection.close()


def test_large_messages_one_behind_the_other_wait_for_no_election(cluster, name):
    """More of them are on their way than the leader has in flight of small ones."""
    connection = connect(cluster.nodes[0])
    connection.channel().queue_declare(name, durable=True, arguments=MIRRORED)
    connection.close()
    leader = leader_of(cluster, name)
    follower = next(node for node in cluster.nodes if node is not leader)
    sent = [b"%d " % at + bytes(8 * MIB) for at in range(12)]
    connection = patient(follower)
    channel = connection.channel()
    # Without confirms: nothing waits for the one before.
    for body in sent:
        channel.basic_publish("", name, body, PERSISTENT, mandatory=True)
    for body in sent:
        method, _, got = channel.basic_get(name, auto_ack=True)
        assert method is not None and not method.redelivered and got == body
    connection.close()
    assert "Raft refused a proposal" not in leader.log_path.read_text(errors="replace")
