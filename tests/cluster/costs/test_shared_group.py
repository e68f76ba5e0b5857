"""Nodes with one worker keep their non-durable queues in one group."""

from contextlib import ExitStack
from uuid import uuid4

from harness.cluster import balance_leaders, name_of, rows
from harness.federation import until
from test_power import opened


def leaders_of_new_queues(nodes, durable):
    """Declares reply queues and other queues through every node, and deletes them again."""
    with ExitStack() as stack:
        for node in nodes:
            connection, channel = opened(node)
            stack.callback(connection.close)
            for prefix in ("reply_", "requests_") * 3:
                queue = channel.queue_declare(prefix + uuid4().hex, durable=durable).method.queue
                stack.callback(channel.queue_delete, queue)
        return {row["leader"] for row in rows(nodes[0], "list_queues", "name", "leader") if row["leader"]}


def test_only_non_durable_queues_share_one_leader(cluster_of):
    nodes = cluster_of({"leveret.worker_threads": 1, "cluster.silence_ms": 5000}).nodes
    balance_leaders(nodes)
    # Queues spread while a node is busy or answers late, as it may after its start.
    until(lambda: len(leaders_of_new_queues(nodes, durable=False)) == 1, "non-durable queues have one leader")
    until(lambda: len(leaders_of_new_queues(nodes, durable=True)) == 3, "durable queues have three leaders")


def test_shared_group_keeps_its_messages_and_consumers_when_its_leader_is_killed(cluster_of):
    nodes = cluster_of({"leveret.worker_threads": 1}).nodes
    queues = [f"reply_{number}" for number in range(6)]

    def leaders():
        return {row["leader"] for row in rows(nodes[0], "list_queues", "name", "leader")}

    def share_a_leader():
        connection, channel = opened(nodes[0])
        for queue in queues:
            channel.queue_delete(queue)
        for queue in queues:
            channel.queue_declare(queue)
        connection.close()
        return len(leaders()) == 1

    until(share_a_leader, "the queues have one leader")
    (leader,) = (node for node in nodes if name_of(node) in leaders())
    connection, channel = opened(next(node for node in nodes if node is not leader))
    received = []
    for queue in queues:
        channel.basic_consume(queue, lambda _channel, method, _properties, body: received.append((method.routing_key, body)))
        channel.basic_publish("", queue, b"before")
    leader.kill()
    for queue in queues:
        channel.basic_publish("", queue, b"after")
    until(lambda: connection.process_data_events(0.05) or len(received) == 2 * len(queues), "all messages arrive")
    assert sorted(received, key=lambda pair: pair[0]) == [(queue, body) for queue in queues for body in (b"before", b"after")]
    connection.close()
    leader.start()
