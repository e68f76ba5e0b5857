"""Queues move between groups while they serve."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pika
import pytest
from harness.cluster import ctl, name_of, rows
from test_backup import parse, run
from test_membership import go_on_alone
from test_nodes import DEADLINE_S, PERSISTENT, bodies, connect, until
from test_placement import assert_kept, fill, listed, members, numbered, stored_groups
from test_power import opened

SETTINGS = {"cluster.queue_groups": 1, "cluster.move_interval": "0"}
ONE = {"ha-mode": "exactly", "ha-params": 1}
ALL = {"ha-mode": "all"}


def set_policy(node, prefix, definition):
    return ctl(node, "set_policy", prefix, f"^{prefix}", json.dumps(definition))


def sizes(node):
    return {queue: len(names) for queue, names in members(node).items()}


def await_sizes(node, expected):
    until(lambda: sizes(node) == expected, f"the queues have {expected} replicas", describe=lambda: (sizes(node), listed(node, "replica_move")))


def named(cluster, name):
    return next(node for node in cluster.nodes if name_of(node) == name)


def take(consumer, count):
    taken = [next(consumer) for _ in range(count)]
    assert all(method for method, _, _ in taken), "a delivery did not arrive"
    return taken


def test_a_raised_policy_mirrors_an_existing_queue_and_its_node_may_then_fail(cluster_of):
    cluster = cluster_of(SETTINGS)
    set_policy(cluster.nodes[0], "orders", ONE)
    fill(cluster.nodes[0], ["orders"])
    holder = named(cluster, *members(cluster.nodes[0])["orders"])
    other = next(node for node in cluster.nodes if node is not holder)
    connection, channel = opened(other)
    consumer = channel.consume("orders", inactivity_timeout=DEADLINE_S)
    [(held, _, _)] = take(consumer, 1)

    set_policy(other, "orders", ALL)
    ctl(other, "sync_queue", "orders")
    assert sizes(other) == {"orders": 3}
    holder.kill()
    # The consumer attached in the group that is down now.
    channel.basic_ack(held.delivery_tag)
    channel.basic_publish("", "orders", b"later", PERSISTENT)
    assert [body for _, _, body in take(consumer, 1)] == [b"later"]
    connection.close()
    with connect(other) as connection:
        assert bodies(connection.channel(), "orders", 1) == [b"later"]
    holder.start()


def test_clients_notice_nothing_of_moves_up_and_down(cluster_of):
    first, second, third = cluster_of(SETTINGS).nodes
    connection, channel = opened(third)
    kinds = {"work": {"x-max-priority": 3}, "log": {"x-queue-type": "stream"}, "neighbour": {}, "batch": {}}
    for queue, arguments in kinds.items():
        channel.queue_declare(queue, durable=True, arguments=arguments)
        if queue != "batch":
            channel.queue_bind(queue, "amq.fanout")
    readers = {queue: connection.channel() for queue in ("work", "log")}
    for reader in readers.values():
        reader.basic_qos(prefetch_count=5)
    work = readers["work"].consume("work", inactivity_timeout=DEADLINE_S)
    log = readers["log"].consume("log", arguments={"x-stream-offset": "first"}, inactivity_timeout=DEADLINE_S)
    transaction = connection.channel()
    transaction.tx_select()
    has_moved = threading.Event()

    def publish():
        own, publisher = opened(second)
        sent = 0
        while sent < 10 or not has_moved.wait(0.005):
            publisher.basic_publish("amq.fanout", "", b"%d" % sent, PERSISTENT)
            sent += 1
        own.close()
        return sent

    def receive(queue, consumer):
        [delivery] = take(consumer, 1)
        readers[queue].basic_ack(delivery[0].delivery_tag)
        return delivery

    worked, logged = [], []
    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(publish)
        try:
            for count in ("1", "3", "all"):
                worked.append(receive("work", work))
                logged.append(receive("log", log))
                transaction.basic_publish("", "batch", count.encode(), PERSISTENT)
                for queue in ("work", "log", "batch"):
                    ctl(first, "set_replicas", queue, count)
                await_sizes(first, {**dict.fromkeys(kinds, 1 if count == "1" else 3), "neighbour": 3})
        finally:
            has_moved.set()
        sent = publishing.result()
    ctl(first, "set_replicas", "batch", "3")
    transaction.tx_commit()
    assert bodies(channel, "batch", 3) == [b"1", b"3", b"all"]
    worked += [receive("work", work) for _ in range(sent - len(worked))]
    logged += [receive("log", log) for _ in range(sent - len(logged))]
    assert [int(body) for _, _, body in worked] == list(range(sent))
    assert [(properties.headers["x-stream-offset"], int(body)) for _, properties, body in logged] == [(at, at) for at in range(sent)]
    expected = {"work": 0, "log": sent, "neighbour": sent, "batch": 0}
    until(lambda: listed(first, "messages") == expected, f"the queues have {expected}", describe=lambda: listed(first, "messages"))
    connection.close()


def test_commands_and_policies_choose_the_replicas_and_a_full_target_is_refused(cluster_of):
    cluster = cluster_of(SETTINGS)
    first, full = cluster.nodes[0], cluster.nodes[2]
    ctl(first, "set_policy", "--priority=-1", "home", ".*", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(first)]}))
    queues = fill(first, ["grown", "sized", "refused"])
    for wrong in ("0", "256", "many"):
        assert "from 1 to 255" in ctl(first, "set_replicas", "grown", wrong, code=65)
    assert rows(first, "grow_to_count", "3", "all", "--vhost-pattern", "^other$") == []
    assert rows(first, "grow_to_count", "3", "all", "--queue-pattern", "^grown$") == [{"vhost": "/", "name": "grown", "size": 3, "result": "ok"}]
    assert rows(first, "grow_to_count", "1") == []
    fill(first, ["quiet"])
    assert rows(first, "grow_to_count", "3", "all", "--queue-pattern", "^quiet$", "--errors-only") == []
    ctl(first, "delete_queue", "quiet")
    assert "fewer" not in set_policy(first, "sized", {"target-group-size": 3})
    await_sizes(first, {"grown": 3, "sized": 3, "refused": 1})
    assert listed(first, "requested_replicas") == {"grown": 3, "sized": 3, "refused": [name_of(first)]}
    set_policy(first, "sized", {"ha-mode": "exactly", "ha-params": 3, "target-group-size": 1})
    assert listed(first, "requested_replicas")["sized"] == 3
    assert "fewer replicas:\nqueue 'sized' in vhost '/'" in ctl(first, "clear_policy", "sized")
    ctl(first, "set_replicas", "grown", "policy")
    await_sizes(first, dict.fromkeys(queues, 1))

    ctl(full, "set_disk_free_limit", str(1 << 60))
    assert f"{name_of(full)} has no room" in ctl(first, "set_replicas", "refused", "all", code=69)
    assert "has no room" in listed(first, "replica_move")["refused"]
    assert "has no room" in ctl(first, "doctor", code=None)
    ctl(full, "set_disk_free_limit", "1000000")
    await_sizes(first, {"grown": 1, "sized": 1, "refused": 3})
    assert_kept(first, queues)


def test_a_group_without_queues_raises_nothing_and_is_used_again(cluster_of):
    cluster = cluster_of(SETTINGS)
    first, holder, _ = cluster.nodes
    set_policy(first, "orders", on_node(holder))
    fill(first, ["orders"])
    until(lambda: stored_groups(holder), "the group has a checkpoint")
    groups = stored_groups(holder)
    set_policy(first, "orders", ALL)
    await_sizes(first, {"orders": 3})
    ctl(holder, "check_if_node_is_quorum_critical")
    set_policy(first, "orders", on_node(holder))
    await_sizes(first, {"orders": 1})
    holder.restart()
    assert stored_groups(holder) == groups
    assert_kept(first, ["orders"])


def test_rebalance_separates_large_queues(cluster_of):
    first = cluster_of({**SETTINGS, "cluster.queue_groups": 2}).nodes[0]
    set_policy(first, "queue", {"ha-mode": "nodes", "ha-params": [name_of(first)]})
    connection, channel = opened(first)
    for queue in fill(first, numbered(4)):
        channel.basic_publish("", queue, bytes(300_000), PERSISTENT)
    connection.close()
    # One move puts them all into one group of a class that may have eight.
    set_policy(first, "queue", {"ha-mode": "exactly", "ha-params": 3})
    await_sizes(first, dict.fromkeys(numbered(4), 3))
    for option in "--vhost-pattern", "--queue-pattern":
        assert rows(first, "rebalance", "all", "--move-queues", "--dry-run", option, "^other$") == []
    plan = rows(first, "rebalance", "all", "--move-queues", "--dry-run")
    assert [(move["message_bytes"], move["to_group"]) for move in plan] == [(300_007, "new")] * 3
    assert "another group: 3" in ctl(first, "rebalance", "all", "--move-queues")
    assert rows(first, "rebalance", "all", "--move-queues", "--dry-run") == []
    assert_kept(first, numbered(4))


def test_a_queue_that_differs_from_its_request_waits_for_the_doctors_command(cluster_of):
    cluster = cluster_of(SETTINGS)
    first = cluster.nodes[0]
    fill(first, ["older"])
    first.stop()
    first.settings["cluster.default_replicas"] = 1
    first.start()
    until(lambda: "apply_replica_policies" in ctl(first, "doctor", code=None), "the doctor names the queue")
    assert "removes replicas" in ctl(first, "doctor", code=None)
    assert sizes(first) == {"older": 3}
    ctl(first, "apply_replica_policies")
    await_sizes(first, {"older": 1})
    assert "apply_replica_policies" not in ctl(first, "doctor", code=None)
    assert_kept(first, ["older"])


@pytest.mark.parametrize("victims", ((0,), (1,), (0, 1, 2)), ids=("source", "target", "all"))
def test_a_move_finishes_by_itself_after_a_kill_during_the_copy(cluster_of, victims):
    cluster = cluster_of({**SETTINGS, "cluster.catch_up_bytes_per_second": "8MiB"})
    source, target, third = cluster.nodes
    set_policy(third, "large", {"ha-mode": "nodes", "ha-params": [name_of(source)]})
    connection, channel = opened(source)
    channel.queue_declare("large", durable=True, arguments={"x-max-priority": 2})
    sent = [(at % 3, b"%08d" % at * 25_000) for at in range(200)]
    for priority, body in sent:
        channel.basic_publish("", "large", body, pika.BasicProperties(delivery_mode=2, priority=priority))
    connection.close()
    set_policy(third, "large", {"ha-mode": "nodes", "ha-params": [name_of(target)]})
    until(lambda: listed(third, "replica_move")["large"] not in ("waiting", "copying: 0 %"), "the copy has begun")
    for victim in victims:
        cluster.nodes[victim].kill()
    cluster.start()
    ctl(third, "sync_queue", "large")
    assert members(third) == {"large": {name_of(target)}}
    target.kill()
    target.start()
    with connect(target) as connection:
        assert bodies(connection.channel(), "large", len(sent)) == [body for _, body in sorted(sent, key=lambda message: -message[0])]


def test_no_queue_moves_to_a_node_that_is_safe_to_stop(cluster_of):
    first, second, third = cluster_of({**SETTINGS, "cluster.catch_up_bytes_per_second": "64KiB"}).nodes
    connection, channel = opened(first)
    for queue, count in (("small", 1), ("large", 100)):
        channel.queue_declare(queue, durable=True)
        for _ in range(count):
            channel.basic_publish("", queue, bytes(100_000), PERSISTENT)
    connection.close()
    ctl(second, "drain")
    set_policy(first, "small", {"ha-mode": "nodes", "ha-params": [name_of(second)]})
    until(lambda: "not available" in (listed(first, "replica_move")["small"] or "") or sizes(first)["small"] == 1, "the first attempt has ended")
    assert sizes(first)["small"] == 3
    ctl(second, "revive")
    await_sizes(first, {"small": 1, "large": 3})

    set_policy(first, "large", {"ha-mode": "nodes", "ha-params": [name_of(third)]})
    until(lambda: "queues are moving" in ctl(third, "check_if_node_is_quorum_critical", code=None), "the target's node is critical")


@contextmanager
def repeating(action):
    """Calls `action` again and again on another thread."""
    is_done = threading.Event()

    def repeat():
        while not is_done.is_set():
            action()

    with ThreadPoolExecutor() as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            is_done.set()
        running.result()


def on_node(node):
    return {"ha-mode": "nodes", "ha-params": [name_of(node)]}


def test_set_replicas_undoes_a_change_of_members(cluster_of):
    cluster = cluster_of(SETTINGS)
    first = cluster.nodes[0]
    fill(first, ["orders"])
    assert "fewer replicas:\nqueue 'orders'" in set_policy(first, "orders", ONE)
    await_sizes(first, {"orders": 1})
    other = next(name for name in map(name_of, cluster.nodes) if name not in members(first)["orders"])
    for command, count in (("add_member", 1), ("delete_member", 3)):
        ctl(first, "set_replicas", "orders", str(count))
        ctl(first, command, "orders", other)
        await_sizes(first, {"orders": 2})
        assert rows(first, "set_replicas", "orders", str(count))[0]["size"] == count
    assert_kept(first, ["orders"])


def test_rebalance_separates_busy_queues(cluster_of):
    first = cluster_of({**SETTINGS, "cluster.queue_groups": 2}).nodes[0]
    set_policy(first, "queue", on_node(first))
    queues = fill(first, numbered(6), {"x-max-length": 1})
    set_policy(first, "queue", ALL)
    await_sizes(first, dict.fromkeys(queues, 3))
    connection, channel = opened(first)
    for queue in queues[-2:]:
        channel.queue_bind(queue, "amq.fanout")
    with repeating(lambda: channel.basic_publish("amq.fanout", "", b"")):
        plan = rows(first, "rebalance", "all", "--move-queues", "--dry-run")
    (busy,) = [move for move in plan if move["name"] in queues[-2:]]
    assert busy["messages_per_second"] > 0
    connection.close()


def test_backups_succeed_while_queues_move(cluster_of, tmp_path):
    first, second, _ = cluster_of(SETTINGS).nodes
    queues = fill(first, numbered(4))

    def back_up():
        run(second, "backup", tmp_path / "backup")
        assert [len(messages) for messages in parse((tmp_path / "backup").read_bytes())[1].values()] == [1] * len(queues)

    with repeating(back_up):
        for count in ("1", "3", "all") * 2:
            for queue in queues:
                ctl(first, "set_replicas", queue, count)


def test_a_federated_queue_gets_each_message_once_while_it_moves(cluster_of):
    nodes = cluster_of(SETTINGS).nodes
    first, federated = nodes[0], {"federation-upstream": "far"}
    ctl(first, "set_parameter", "federation-upstream", "far", json.dumps({"uri": "amqp://", "queue": "far"}))
    set_policy(first, "near", {**federated, **on_node(first)})
    connection = connect(first)
    channel, sent, received = connection.channel(), [], []
    for queue in ("far", "near"):
        channel.queue_declare(queue, durable=True)
    channel.basic_consume("near", lambda *delivery: received.append(delivery[-1]), auto_ack=True)

    def exchange():
        while len(sent) < len(received) + 200:
            sent.append(b"%08d" % len(sent))
            channel.basic_publish("", "far", sent[-1], PERSISTENT)
        connection.process_data_events(0.01)

    def await_flow():
        expected = len(sent) + 200
        until(lambda: len(received) > expected, "the link moves messages")

    with repeating(exchange):
        for node in [*nodes[1:], *nodes]:
            await_flow()
            set_policy(first, "near", {**federated, **on_node(node)})
            ctl(first, "sync_queue", "near")
        await_flow()
        starts = nodes[-1].log_path.read_text().count("federation link started")
        fill(first, ["neighbour"])
        set_policy(first, "neighbour", on_node(nodes[-1]))
        ctl(first, "sync_queue", "neighbour")
        await_flow()
    until(lambda: connection.process_data_events(0.05) or set(received) == set(sent), "all messages arrive")
    assert len(received) == len(sent)
    assert nodes[-1].log_path.read_text().count("federation link started") == starts
    connection.close()


def test_a_forced_recovery_keeps_the_copy_that_its_metadata_do_not_name(cluster_of):
    cluster = cluster_of({**SETTINGS, "cluster.catch_up_bytes_per_second": "4MiB"})
    source, target, third = cluster.nodes
    set_policy(third, "large", on_node(source))
    connection, channel = opened(source)
    channel.queue_declare("large", durable=True)
    sent = [b"%08d" % at * 25_000 for at in range(200)]
    for body in sent:
        channel.basic_publish("", "large", body, PERSISTENT)
    connection.close()
    set_policy(third, "large", on_node(target))
    until(lambda: listed(third, "replica_move")["large"] not in ("waiting", "copying: 0 %"), "the copy has begun")
    third.kill()
    source.kill()
    go_on_alone(target)
    until(lambda: "found moving queues" in target.log_path.read_text(), "the node finds the copy")
    ctl(target, "await_startup")
    with connect(target) as connection:
        assert bodies(connection.channel(), "large", 50) == sent[:50]
