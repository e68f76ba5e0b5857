"""A queue keeps its type, arguments, settings and replicas through restarts, growth and a restore."""

import json

import pika
from harness.cluster import ctl, equal_mirrors, name_of, rows
from test_backup import run
from test_grow import address, start, trio  # noqa: F401
from test_nodes import PERSISTENT, bodies, connect, until
from test_placement import SETTINGS, assert_kept, fill, members

COLUMNS = ("name", "type", "durable", "auto_delete", "arguments", "policy", "operator_policy", "effective_policy_definition", "messages")
ARGUMENTS = {
    "plain": {"x-max-priority": 3, "x-message-deduplication": True},
    "all": {"x-ha-policy": "all"},
    "sized": {"x-queue-type": "quorum", "x-quorum-initial-group-size": 3, "x-delivery-limit": 7, "x-delayed-retry-min": 50},
    "by-policy": {},
    "named": {},
}


def described(node):
    return {row["name"]: row for row in rows(node, "list_queues", *COLUMNS)}


def assert_priorities(node):
    """Checks the order of the two messages in each queue, and publishes them for the next check."""
    with connect(node) as connection:
        channel = connection.channel()
        assert [bodies(channel, queue, 2) for queue in ("ranked", "unranked")] == [[b"5", b"1"], [b"1", b"5"]]
    publish_priorities(node)


def publish_priorities(node):
    with connect(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in ("ranked", "unranked"):
            for priority in (1, 5):
                channel.basic_publish("", queue, b"%d" % priority, pika.BasicProperties(delivery_mode=2, priority=priority))


def assert_same(node, queues, replicas=None):
    def counts():
        return {queue: len(names) for queue, names in members(node).items()}

    until(lambda: described(node) == queues, f"the queues are {queues}", describe=lambda: described(node))
    if replicas:
        until(lambda: counts() == replicas, f"the replica counts are {replicas}", describe=counts)
    assert_priorities(node)


def test_queues_keep_what_their_declares_gave_them(trio, cluster_of, tmp_path):  # noqa: F811
    one, two, three = trio.nodes
    one.settings |= {**SETTINGS, "cluster.default_replicas": 1}
    start(one, two, three)
    for queue, mode, parameters in (("by-policy", "exactly", 3), ("named", "nodes", [name_of(three)])):
        ctl(one, "set_policy", queue, f"^{queue}$", json.dumps({"ha-mode": mode, "ha-params": parameters, "max-length": 9}))
    for queue, arguments in ARGUMENTS.items():
        fill(one, [queue], arguments)
    ctl(one, "set_policy", "ranks", "^ranked$", '{"max-priority": 5}')
    assert_kept(one, fill(one, ["ranked", "unranked"], {"x-ha-policy": "all"}))
    ctl(one, "set_policy", "ranks", "^unranked$", '{"max-priority": 5}')
    publish_priorities(one)
    fill(one, ["stream"], {"x-queue-type": "stream", "x-initial-cluster-size": 3})
    ctl(one, "update_vhost_metadata", "/", "--default-queue-type", "quorum")
    fill(one, ["by-vhost"])
    ctl(one, "update_vhost_metadata", "/", "--default-queue-type", "stream")
    with connect(one) as connection:
        connection.channel().exchange_declare("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
    queues = described(one)
    assert [queues[name]["type"] for name in ("plain", "by-vhost")] == ["classic", "quorum"]

    # A killed node replays its journal, and a stopped one reads its checkpoint.
    for end in (one.kill, one.stop):
        end()
        assert_same(one.start(), queues)

    with connect(one) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("transient", arguments={"x-queue-type": "quorum", "x-quorum-initial-group-size": 3})
        channel.basic_publish("", "transient", b"transient", PERSISTENT)
    queues = described(one)
    replicas = dict.fromkeys(queues, 3) | dict.fromkeys(("plain", "named", "by-vhost", "amq.delayed.later"), 1)
    for node in (two, three):
        ctl(node, "join_cluster", address(trio))
        node.wait_serving()
    assert_same(two, queues, replicas)
    until(lambda: members(two)["named"] == {name_of(three)}, "the named node holds its queue")

    # The policy now asks for fewer replicas than the operator keeps, and the target's default for more.
    ctl(one, "set_policy", "by-policy", "^(by-policy|all)$", '{"ha-mode": "exactly", "ha-params": 1}')
    for queue, count in (("by-policy", "3"), ("all", "all")):
        ctl(one, "set_replicas", queue, count)
        queues[queue] |= {column: described(one)[queue][column] for column in ("policy", "effective_policy_definition")}
    for end in (one.kill, one.stop):
        end()
        assert_same(one.start(), queues, replicas)
    equal_mirrors(trio.nodes)
    ctl(one, "check_damage")
    exchanges = rows(one, "list_exchanges", "name", "arguments")
    run(two, "backup", tmp_path / "backup")
    for node in trio.nodes:
        node.kill()

    target = cluster_of(SETTINGS).nodes[0]
    run(target, "restore", tmp_path / "backup")
    assert_same(target, queues, replicas)
    assert rows(target, "list_exchanges", "name", "arguments") == exchanges
    assert_kept(target, [*ARGUMENTS, "by-vhost", "transient"])
