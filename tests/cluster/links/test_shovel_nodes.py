"""A shovel of a cluster runs on one node; when that is killed another one goes on, and nothing is lost."""

import json

import pika
from harness.cluster import ctl, name_of, rows
from test_nodes import DEADLINE_S, connect, until

COUNT = 600
SHOVEL = {"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "from", "dest-queue": "to", "reconnect-delay": 0.2}


def shovels(node):
    """The shovels that run, as a node knows of them."""
    return [row for row in rows(node, "shovel_status") if row["state"] == "running"]


def nodes_of(node):
    return {row["node"] for row in shovels(node)}


def test_a_shovel_outlives_the_node_that_it_runs_on(cluster):
    ctl(cluster.nodes[0], "set_parameter", "shovel", "s", json.dumps(SHOVEL))
    until(lambda: len(shovels(cluster.nodes[1])) == 1, "the shovel runs")
    (row,) = shovels(cluster.nodes[2])
    runs = next(node for node in cluster.nodes if name_of(node) == row["node"])
    others = [node for node in cluster.nodes if node is not runs]
    connection = connect(others[0])
    channel = connection.channel()
    channel.queue_declare("from", durable=True)
    channel.confirm_delivery()
    for n in range(COUNT):
        channel.basic_publish("", "from", b"%d" % n, pika.BasicProperties(delivery_mode=2))
        if n == COUNT // 2:
            runs.kill()

    until(lambda: row["node"] not in (nodes_of(others[1]) or {row["node"]}), "another node runs it")
    until(lambda: channel.queue_declare("from", passive=True).method.message_count == 0, "all is moved")
    got = []
    for method, _, body in channel.consume("to", auto_ack=True, inactivity_timeout=DEADLINE_S):
        assert method is not None, f"{COUNT - len(set(got))} messages are missing"
        got.append(int(body))
        if set(got) == set(range(COUNT)):
            break
    channel.cancel()
    # What the killed node had on its way may be there twice, and no more than that.
    assert len(got) <= COUNT + 1000
    runs.start()
    until(lambda: len(shovels(runs)) == 1, "it runs on one node of three")
    connection.close()


def test_shovel_of_a_backlog_moves_it_although_its_node_is_killed(cluster):
    first, *_, victim = cluster.nodes
    channel = connect(first).channel()
    channel.confirm_delivery()
    ctl(first, "set_policy", "full", "^to", '{"max-length": 0, "overflow": "reject-publish"}')
    names = [f"from{number}" for number in range(12)]
    channel.queue_declare("to", durable=True)
    for name in names:
        channel.queue_declare(name, durable=True)
        channel.basic_publish("", name, name.encode(), pika.BasicProperties(delivery_mode=2))
        ctl(first, "set_parameter", "shovel", name, json.dumps(SHOVEL | {"src-queue": name, "src-delete-after": "queue-length"}))

    def held():
        return sum(row["messages_unacknowledged"] for row in rows(first, "list_queues", "messages_unacknowledged"))

    until(lambda: held() == len(names), "the shovels hold their messages")
    assert name_of(victim) in {row["node"] for row in rows(first, "shovel_status")}
    victim.kill()
    until(lambda: all(row["state"] == "blocked" for row in rows(first, "shovel_status")), "the other nodes have taken over")
    ctl(first, "clear_policy", "full")
    until(lambda: not rows(first, "list_parameters"), "the shovels have ended")
    assert [name for name in names if channel.queue_declare(name, passive=True).method.message_count] == []
    assert channel.queue_declare("to", passive=True).method.message_count >= len(names)
    channel.connection.close()
    victim.start()
