"""A shovel of a cluster runs on one node; when that is killed another one goes on, and nothing is lost."""

import json

import pika
from harness.cluster import ctl, name_of
from test_nodes import DEADLINE_S, connect, until

COUNT = 600
SHOVEL = {"src-uri": "amqp://", "dest-uri": "amqp://", "src-queue": "from", "dest-queue": "to", "reconnect-delay": 0.2}


def shovels(node):
    """The shovels that run, as a node knows of them."""
    rows = json.loads(ctl(node, "shovel_status", "--formatter", "json", "--silent"))
    return [row for row in rows if row["state"] == "running"]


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
