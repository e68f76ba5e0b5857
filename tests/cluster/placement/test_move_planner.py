"""The planner of queue moves. The simulation checks its reservations on small disks."""

import json

import pika
import pytest
from harness.cluster import ctl, name_of, rows
from harness.management import Three
from test_backup import run
from test_nodes import PERSISTENT, bodies, connect, until
from test_placement import assert_kept, fill, listed, members, numbered
from test_power import opened
from test_queue_moves import ALL, ONE, await_sizes, on_node, set_policy

pytestmark = pytest.mark.leveret_only

THREE = {"ha-mode": "exactly", "ha-params": 3}
MIB = 1 << 20


@pytest.fixture(scope="module")
def shared(pytestconfig, tmp_path_factory):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("planner"))
    for node in cluster.nodes:
        node.settings.update({"cluster.queue_groups": 1, "cluster.move_interval": "0", "journal.segment_size_bytes": "4MiB"})
    try:
        yield cluster.start()
    finally:
        cluster.close()


@pytest.fixture
def cluster(shared):
    yield shared
    for node in shared.nodes:
        ctl(node, "set_disk_free_limit", "1MB")
    recreate_vhost(shared.nodes[0])


def recreate_vhost(node):
    ctl(node, "delete_vhost", "/")
    ctl(node, "add_vhost", "/")
    ctl(node, "set_permissions", "guest", ".*", ".*", ".*")


def samples(cluster, name):
    """The values of a metric on all nodes."""
    lines = [line for api in cluster.metrics for line in api.send("GET", "/metrics").body.decode().splitlines()]
    return [float(line.split()[-1]) for line in lines if line.startswith((f"{name} ", f"{name}{{"))]


def written_by(cluster, action):
    """The most bytes that a node writes to its journal during `action`."""
    before = samples(cluster, "leveret_journal_written_bytes_total")
    action()
    return max(now - earlier for now, earlier in zip(samples(cluster, "leveret_journal_written_bytes_total"), before, strict=True))


def await_moves(node):
    until(lambda: not any(listed(node, "replica_move").values()), "the queues have moved", describe=lambda: listed(node, "replica_move"))


def fill_fanout(node, queues, messages, size):
    """Each queue misses a different number of the first messages."""
    connection, channel = opened(node)
    sent = [b"%08d" % number * (size // 8) for number in range(messages)]
    for at, body in enumerate(sent):
        if at < len(queues):
            channel.queue_declare(queues[at], durable=True)
            channel.queue_bind(queues[at], "amq.fanout")
        channel.basic_publish("amq.fanout", "", body, PERSISTENT)
    connection.close()
    return sent


def test_shared_messages_stay_shared_in_a_move_a_rebalance_a_backup_and_a_restore(cluster, tmp_path):
    first, queues = cluster.nodes[0], numbered(12)
    # Each queue is larger than one round of a copy.
    sent = fill_fanout(first, queues, 36, MIB // 2)
    backlog = 18 * MIB
    preview = cluster.apis[1].put("/policies/%2F/queue?dry_run=true", {"pattern": "^queue", "definition": THREE}).json
    assert all(backlog <= node["bytes_needed"] < 1.1 * backlog for node in preview["nodes"]), preview["nodes"]
    assert written_by(cluster, lambda: (set_policy(first, "queue", THREE), await_moves(first))) < 1.2 * backlog
    assert rows(first, "rebalance", "all", "--move-queues", "--dry-run") == []

    run(first, "backup", tmp_path / "backup", "--vhost", "/")
    assert (tmp_path / "backup").stat().st_size < 1.1 * backlog
    ctl(first, "delete_vhost", "/")
    relocated = max(samples(cluster, "leveret_journal_relocated_bytes_total"))
    written = written_by(cluster, lambda: run(first, "restore", tmp_path / "backup", "--yes"))
    assert written - (max(samples(cluster, "leveret_journal_relocated_bytes_total")) - relocated) < 1.2 * backlog
    with connect(first) as connection:
        assert bodies(connection.channel(), queues[-1], 25) == sent[11:]


def test_moves_avoid_a_full_node_and_one_that_needs_it_delays_no_other(cluster):
    first, _, full = cluster.nodes
    queues = fill(first, ["named", *numbered(6)])
    ctl(full, "set_disk_free_limit", str(1 << 60))
    set_policy(first, "named", on_node(full))
    until(lambda: "has no room" in listed(first, "replica_move")["named"], "the queue waits")
    for queue in numbered(6):
        ctl(first, "set_replicas", queue, "1")
    assert [name_of(full) in members(first)[queue] for queue in numbered(6)] == [False] * 6
    assert "a move of queues did not finish" not in "".join(node.log_path.read_text() for node in cluster.nodes)

    text = ctl(first, "set_policy", "--dry-run", "queue", "^queue-0", json.dumps(ALL), code=1)
    assert f"It waits for disk space on {name_of(full)}" in text
    ctl(full, "set_disk_free_limit", "1MB")
    await_moves(first)
    assert members(first)["named"] == {name_of(full)}
    assert_kept(first, queues)


def test_dry_run_lists_the_moves_and_counts_headers(cluster):
    first, second, _ = cluster.nodes
    connection, channel = opened(first)
    channel.queue_declare("readings", durable=True)
    for _ in range(20):
        channel.basic_publish("", "readings", b"", pika.BasicProperties(delivery_mode=2, headers={"h": "x" * 50_000}))
    connection.close()
    names = [name_of(node) for node in cluster.nodes]
    for api in cluster.apis:
        preview = api.put("/policies/%2F/one?dry_run=true", {"pattern": "^readings$", "definition": on_node(second)}).json
        [move] = preview["moves"]
        assert (move["queue"], sorted(move["from"]), move["to"], move["waits_for"]) == ("readings", sorted(names), [names[1]], None)
        assert 1_000_000 < move["bytes"] < 1_010_000
        assert {node["name"]: node["bytes_needed"] for node in preview["nodes"]} == {names[0]: 0, names[1]: move["bytes"], names[2]: 0}
        assert all(node["bytes_available"] > move["bytes"] for node in preview["nodes"])
    ctl(first, "add_user", "maker", "secret")
    ctl(first, "set_user_tags", "maker", "policymaker")
    ctl(first, "set_permissions", "maker", ".*", ".*", ".*")
    preview = cluster.apis[0].user("maker").put("/policies/%2F/one?dry_run=true", {"pattern": "^readings$", "definition": on_node(second)}).json
    assert [set(node) for node in preview["nodes"]] == [{"name", "bytes_needed"}] * 3
    assert rows(first, "list_policies") == [] and listed(first, "replica_move") == {"readings": ""}

    set_policy(first, "readings", on_node(second))
    await_moves(first)
    [move] = json.loads(ctl(first, "-n", names[2], "clear_policy", "readings", "--dry-run", "--formatter", "json"))["moves"]
    assert (move["from"], sorted(move["to"])) == ([names[1]], sorted(names))
    assert members(first) == {"readings": {names[1]}}


def test_checks_name_a_restored_queue_that_lacks_replicas_and_its_empty_group_raises_nothing(cluster, tmp_path):
    first = cluster.nodes[0]
    set_policy(first, "orders", ONE)
    fill(first, ["orders"])
    until(lambda: min(samples(cluster, "leveret_group_spare_members")) == 0, "the alert is raised")
    run(first, "backup", tmp_path / "backup")
    ctl(first, "delete_queue", "orders")
    until(lambda: min(samples(cluster, "leveret_group_spare_members")) == 1, "the alert has ended")

    set_policy(first, "orders", ALL)
    run(first, "restore", tmp_path / "backup", "--queue", "orders")
    assert "apply_replica_policies" in ctl(first, "sync_queue", "orders", code=69)
    assert "apply_replica_policies to move them:\nqueue 'orders'" in ctl(first, "check_mirrors", code=69)
    ctl(first, "apply_replica_policies")
    await_sizes(first, {"orders": 3})
    ctl(first, "sync_queue", "orders")
    ctl(first, "check_mirrors")


def test_new_replica_receives_no_removed_messages(cluster):
    first, second, _ = cluster.nodes
    set_policy(first, "jobs", on_node(first))
    connection, channel = opened(first)
    channel.queue_declare("jobs", durable=True)
    for _ in range(20):
        channel.basic_publish("", "jobs", bytes(50_000), PERSISTENT)
    channel.queue_purge("jobs")
    connection.close()
    assert written_by(cluster, lambda: ctl(first, "add_member", "jobs", name_of(second))) < 500_000
    assert members(first)["jobs"] == {name_of(first), name_of(second)}
