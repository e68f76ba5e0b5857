"""Nodes that start with other ports than before, between each other, find their cluster again."""

import pytest
from harness.cluster import ctl, name_of, wait_for_voters
from harness.servers import free_port
from test_nodes import MIRRORED, PERSISTENT, bodies, connect

LIST = "cluster_formation.classic_config.nodes"


def move(node):
    """The node is to listen for others at another port from its next start on."""
    port = free_port()
    node.settings["cluster.listen"] = f"127.0.0.1:{port}"
    return port


def has_list(node, ports):
    for at, port in enumerate(ports):
        node.settings[f"{LIST}.{at + 1}"] = f"node{at + 1}@127.0.0.1:{port}"


def publish(cluster, name):
    channel = connect(cluster.nodes[0]).channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    channel.basic_publish("", name, b"kept", PERSISTENT, mandatory=True)


def all_serve(cluster, name):
    """Every node is heard by every other, and the queue has its message."""
    for node in cluster.nodes:
        ctl(node, "await_online_nodes", str(len(cluster.nodes)), "--timeout", "60")
    wait_for_voters(cluster.nodes[0], len(cluster.nodes))
    channel = connect(cluster.nodes[-1]).channel()
    assert bodies(channel, name, 1) == [b"kept"]


def test_all_ports_change_while_nothing_runs(cluster, name):
    publish(cluster, name)
    for node in cluster.nodes:
        node.stop()
    ports = [move(node) for node in cluster.nodes]
    for node in cluster.nodes:
        has_list(node, ports)
    cluster.start()
    all_serve(cluster, name)


def test_all_ports_change_one_node_after_another(cluster, name):
    """Each has the list of what is to be from its own restart on."""
    publish(cluster, name)
    ports = [free_port() for _ in cluster.nodes]
    for node, port in zip(cluster.nodes, ports, strict=True):
        node.stop()
        node.settings["cluster.listen"] = f"127.0.0.1:{port}"
        has_list(node, ports)
        node.start()
    all_serve(cluster, name)


@pytest.mark.parametrize("listed", (True, False), ids=("founder", "joined"))
def test_one_node_alone_has_another_port(cluster, name, listed):
    """No list says so, not even its own; and it may be in none."""
    if not listed:
        joins = cluster.add(alone=True).start()
        ctl(joins, "join_cluster", f"{name_of(cluster.nodes[0])}:{cluster.ports[0]}")
        joins.wait_serving()
        wait_for_voters(cluster.nodes[0], 4)
    publish(cluster, name)
    moved = cluster.nodes[-1]
    moved.stop()
    move(moved)
    moved.start()
    # The others know it from now on.
    for node in cluster.nodes:
        node.stop()
    cluster.start()
    all_serve(cluster, name)
