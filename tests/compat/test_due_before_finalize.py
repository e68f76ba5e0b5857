"""Due messages in a cluster below version 7, where a target does not say why it refuses one."""

import json
import signal

import pytest
from harness.cluster import balance_leaders, ctl, name_of, rows
from harness.federation import until
from test_stored_data import unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only

WAITING = "amq.delayed.due"
UNIQUE = {"x-queue-type": "quorum", "x-quorum-initial-group-size": 1, "x-message-deduplication": True}


def cell(node, queue, column):
    return next(row[column] for row in rows(node, "list_queues", "name", column) if row["name"] == queue)


def leader_of(nodes, queue):
    name = until(lambda: cell(nodes[0], queue, "leader"), f"{queue} has a leader")
    return next(node for node in nodes if name_of(node) == name)


def test_refusal_for_a_new_limit_is_not_taken_for_a_duplicate(unpack):  # noqa: F811
    cluster, _ = unpack("v6-0.3.0", "cluster-stopped", rebooted=True)
    nodes = cluster.nodes
    for node in nodes:
        node.settings["cluster.silence_ms"] = 5000
    cluster.start()
    balance_leaders(nodes)
    cluster.connect().channel().exchange("due", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    node = leader_of(nodes, WAITING)
    channel = cluster.connect(nodes.index(node)).channel()
    for target in (f"unique{at}" for at in range(20)):
        channel.declare(target, durable=True, arguments=UNIQUE)
        if (holder := leader_of(nodes, target)) is not node:
            break
    assert holder is not node
    channel.declare("witness", durable=True)
    for queue in target, "witness":
        channel.bind(queue, "due")
    channel.consume("witness", no_ack=True)

    holder.signal(signal.SIGSTOP)
    for number in range(10):
        channel.publish("due", "", b"%d" % number, delivery_mode=2, headers={"x-delay": 1, "x-deduplication-header": str(number)})
    channel.deliveries(10, timeout=60)
    holder.kill()
    until(lambda: "node is gone" in node.log(), "the exit is noticed")
    ctl(node, "set_policy", "limit", f"^{target}$", json.dumps({"max-length": 2, "overflow": "reject-publish"}), "--priority", "99")
    holder.start()
    until(lambda: cell(node, target, "messages"), "the first messages arrive")

    reader = cluster.connect(nodes.index(node)).channel()
    reader.consume(target, no_ack=True)
    numbers = set()
    while numbers != set(range(10)):
        numbers.add(int(reader.deliveries(1, timeout=60)[0].body))
    until(lambda: cell(node, WAITING, "messages_persistent") == 0, "no message waits")
