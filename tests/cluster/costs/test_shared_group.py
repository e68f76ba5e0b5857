"""Nodes with one worker keep their non-durable queues in one group."""

from contextlib import ExitStack
from uuid import uuid4

from harness.cluster import balance_leaders, rows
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
