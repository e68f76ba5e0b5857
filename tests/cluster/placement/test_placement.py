"""Replica counts, zones, and the moves that new nodes, absent nodes and operators cause."""

import json
from collections import Counter

import pytest
from harness.cluster import ctl, name_of, rows, status
from harness.management import Api, q
from harness.servers import free_port
from test_backup import fill_backlog, has_bodies, paused_backup
from test_nodes import PERSISTENT, bodies, connect, until
from test_placed_groups import quorum
from test_power import opened

# Two base groups keep many unoptimised nodes cheap.
SETTINGS = {"cluster.queue_groups": 1, "cluster.move_interval": "0"}
THREE = {**SETTINGS, "cluster.default_replicas": 3}


def fill(node, queues, arguments=None):
    """Declares durable queues, and gives each its own name as a message."""
    connection, channel = opened(node)
    for queue in queues:
        channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.basic_publish("", queue, queue.encode(), PERSISTENT, mandatory=True)
    connection.close()
    return queues


def numbered(count):
    return [f"queue-{number}" for number in range(count)]


def assert_kept(node, queues):
    with connect(node) as connection:
        channel = connection.channel()
        assert [bodies(channel, queue, 1) for queue in queues] == [[queue.encode()] for queue in queues]


def listed(node, column):
    return {row["name"]: row[column] for row in rows(node, "list_queues", "name", column)}


def members(node):
    return {queue: set(names) for queue, names in listed(node, "members").items()}


def wait_for_loads(node, expected):
    """Waits until the nodes hold these numbers of queues, in descending order."""

    def loads():
        return sorted(Counter(name for names in members(node).values() for name in names).values(), reverse=True)

    until(lambda: loads() == expected, f"the nodes hold {expected} queues", describe=loads)


def stored_groups(node):
    numbers = (int(path.stem.removeprefix("group-")) for path in (node.data_dir / "checkpoints").glob("group-*.checkpoint"))
    return {number for number in numbers if 288 <= number < 512}


def test_queues_get_the_replicas_that_they_ask_for_and_a_replica_moves(cluster_of):
    cluster = cluster_of({"count": 4, **SETTINGS})
    first, last = cluster.nodes[0], name_of(cluster.nodes[3])
    policies = {"two": ("exactly", 2), "named": ("nodes", [last])}
    for queue, (mode, parameters) in policies.items():
        ctl(first, "set_policy", queue, f"^{queue}$", json.dumps({"ha-mode": mode, "ha-params": parameters}))
    fill(first, ["plain", *policies])
    fill(first, ["all"], {"x-ha-policy": "all"})
    fill(first, ["nine"], quorum(9))
    assert listed(first, "requested_replicas") == {"plain": "", "two": 2, "named": [last], "all": "all", "nine": 9}
    found = members(first)
    assert {queue: len(names) for queue, names in found.items()} == {"plain": 4, "two": 3, "named": 1, "all": 4, "nine": 4}
    assert found["named"] == {last}
    outsider = next(node for node in cluster.nodes if name_of(node) not in found["two"])
    assert {row["Node Name"] for row in rows(outsider, "quorum_status", "two")} == found["two"]
    ctl(first, "add_member", "named", name_of(first))
    ctl(first, "delete_member", "named", last)
    until(lambda: members(first)["named"] == {name_of(first)}, "the replica has moved")
    assert_kept(outsider, list(found))


def test_new_node_takes_its_share_and_a_forgotten_one_is_rebuilt_first(cluster_of):
    cluster = cluster_of(THREE)
    first = cluster.nodes[0]
    queues = fill(first, numbered(8))
    joiner = cluster.add().start()
    wait_for_loads(first, [6, 6, 6, 6])
    until(lambda: [len(stored_groups(node)) for node in cluster.nodes] == [6] * 4, "moved replicas are deleted")

    def leaders():
        return sorted(Counter(listed(first, "leader").values()).values())

    until(lambda: leaders() == [2, 2, 2, 2], "each node leads two groups", describe=leaders)
    cluster.nodes[1].kill()
    ctl(first, "forget_cluster_node", name_of(cluster.nodes[1]))
    staying = {name_of(node) for node in (first, cluster.nodes[2], joiner)}
    assert members(first) == dict.fromkeys(queues, staying)
    first.kill()
    assert_kept(joiner, queues)
    first.start()


def test_loss_of_a_zone_stops_no_queue(cluster_of):
    cluster = cluster_of(THREE)
    queues = fill(cluster.nodes[0], numbered(4))
    # The queues begin on three nodes in two zones.
    for node, zone in zip(cluster.nodes, "aab", strict=True):
        node.settings["cluster.zone"] = zone
        node.restart()
    for zone in "bc":
        node = cluster.add()
        node.settings["cluster.zone"] = zone
        node.start()
    last = cluster.nodes[4]
    wait_for_loads(last, [4, 2, 2, 2, 2])
    zones = {name_of(node): node.settings["cluster.zone"] for node in cluster.nodes}
    queues += fill(last, ["later"])
    assert all(sorted(zones[name] for name in names) == list("abc") for names in members(last).values())
    for node in cluster.nodes[:2]:
        node.kill()
    assert_kept(last, queues)
    cluster.start()


def test_absent_node_is_replaced_and_gets_its_share_back(cluster_of):
    cluster = cluster_of({"count": 4, **THREE, "cluster.replace_after": "1s"})
    first, absent = cluster.nodes[0], cluster.nodes[3]
    queues = fill(first, numbered(4))
    absent.kill()
    wait_for_loads(first, [4, 4, 4])
    absent.start()
    wait_for_loads(first, [3, 3, 3, 3])
    until(lambda: len(stored_groups(absent)) == 3, "the node has only its new replicas")
    assert_kept(absent, queues)


def test_members_are_added_and_deleted(cluster_of):
    port = free_port()
    cluster = cluster_of(THREE)
    first = cluster.nodes[0]
    fill(first, ["queue"])
    last = cluster.add()
    last.settings.update({"management.tcp.ip": "127.0.0.1", "management.tcp.port": port})
    last.start()
    one, two, three, four = map(name_of, cluster.nodes)
    assert "1 group with 1 queue" in ctl(first, "add_member", "queue", four)
    assert members(first) == {"queue": {one, two, three, four}}
    ctl(first, "delete_member", "queue", one)
    assert members(first) == {"queue": {two, three, four}}
    assert "Nothing to do" in ctl(first, "delete_member", "queue", one)
    assert "not a member" in ctl(first, "add_member", "queue", "nobody@nowhere", code=69)
    assert "--queue-pattern" in ctl(first, "grow", one, "all", "--queue-pattern", "(", code=65)
    assert "Nothing to do" in ctl(first, "grow", one, "all", "--queue-pattern", "^other")
    assert "Nothing to do" in ctl(first, "grow", one, "all", "--vhost-pattern", "^other")
    assert "Nothing to do" in ctl(first, "grow", one, "even")

    api, grow = Api(port), {"vhost_pattern": ".*", "queue_pattern": "^queue$", "strategy": "all"}
    path = f"/queues/quorum/replicas/on/{q(one)}/grow"
    assert api.post(path, {**grow, "queue_pattern": "("}).status == 400
    assert api.post(path, grow).status in (202, 204)
    api.eventually("/queues/%2F/queue", lambda queue: len(queue["members"]) == 4)
    fill(first, ["two"], quorum(2))
    api.eventually("/queues/%2F/two", lambda queue: (queue["requested_replicas"], len(queue["members"])) == (2, 3))
    last.kill()
    fill(first, ["later"], {"x-ha-policy": "nodes", "x-ha-policy-params": [one, two, three]})
    assert "continues in the background" in ctl(first, "add_member", "later", four, "--timeout", "5", code=75)
    last.start()
    until(lambda: four in members(first)["later"], "the node has its replica")
    assert_kept(first, ["queue"])


def test_shrunk_node_holds_nothing_until_it_is_grown(cluster_of):
    cluster = cluster_of({"count": 4, **THREE})
    first, last = cluster.nodes[0], cluster.nodes[3]
    queues = fill(first, numbered(4))
    assert "3 groups with 3 queues" in ctl(first, "shrink", name_of(last))
    queues += fill(last, [f"later-{number}" for number in range(12)])
    assert members(first) == dict.fromkeys(queues, set(map(name_of, cluster.nodes[:3])))
    until(lambda: not stored_groups(last), "the node has deleted its replicas")
    # The queue shares its group, and no node is left to take the replica.
    assert "2 queues share this group" in ctl(first, "delete_member", queues[0], name_of(first), code=69)
    ctl(first, "grow", name_of(last), "even")
    wait_for_loads(first, [12, 12, 12, 12])
    assert_kept(last, queues)


@pytest.mark.parametrize("is_running", (True, False), ids=("running", "down"))
def test_only_replica_of_a_forgotten_node_moves_or_is_given_up(cluster_of, is_running):
    cluster = cluster_of(SETTINGS)
    fill(cluster.nodes[0], ["single"], quorum(1))
    (holder,) = (node for node in cluster.nodes if name_of(node) in members(cluster.nodes[0])["single"])
    other = next(node for node in cluster.nodes if node is not holder)
    if is_running:
        holder.ask("forgotten")
    else:
        holder.kill()
        until(lambda: len(status(other)["running_nodes"]) == 2, "the node is down")
        assert "queue 'single' in vhost '/'" in ctl(other, "forget_cluster_node", name_of(holder), code=69)
        assert set(status(other)["membership"].values()) == {"member"}
    ctl(other, "forget_cluster_node", name_of(holder), *([] if is_running else ["--force"]))
    _, channel = opened(other)
    channel.basic_publish("", "single", b"after", PERSISTENT, mandatory=True)
    expected = [b"single", b"after"] if is_running else [b"after"]
    assert bodies(channel, "single", len(expected)) == expected
    assert ("their messages are lost" in other.log_path.read_text()) != is_running
    if not is_running:
        # The node that runs the command can fail before it learns the outcome.
        (third,) = (node for node in cluster.nodes if node not in (holder, other))
        until(lambda: "their messages are lost" in third.log_path.read_text(), "each node reports the loss")


def test_new_queue_with_one_replica_avoids_a_drained_node(cluster_of):
    first, _, drained = cluster_of(SETTINGS).nodes
    # The class has all its groups, and some are on the node.
    before = fill(first, numbered(8), quorum(1))
    assert {name_of(drained)} in members(first).values()
    ctl(drained, "drain")
    fill(first, [f"later-{queue}" for queue in before], quorum(1))
    assert {queue for queue, names in members(first).items() if name_of(drained) in names} <= set(before)


def test_node_that_is_reset_hands_its_replicas_over_first(cluster_of):
    cluster = cluster_of(THREE)
    queues = fill(cluster.nodes[0], ["three"]) + fill(cluster.nodes[0], ["single"], quorum(1))
    (holder,) = (node for node in cluster.nodes if name_of(node) in members(cluster.nodes[0])["single"])
    other = next(node for node in cluster.nodes if node is not holder)
    ctl(holder, "stop_app")
    ctl(holder, "reset")
    assert {queue: len(names) for queue, names in members(other).items()} == {"three": 2, "single": 1}
    ctl(holder, "start_app")
    until(lambda: len(members(other)["three"]) == 3, "the group has three replicas again")
    assert_kept(holder, queues)


def test_backup_outlasts_a_move_and_fails_when_its_holder_dies(cluster_of):
    cluster = cluster_of({**SETTINGS, "cluster.default_replicas": 1})
    source, target, outsider = cluster.nodes
    sent = fill_backlog(outsider, "durable")
    assert members(outsider) == {"durable": {name_of(source)}}
    with paused_backup(outsider) as (_, finish):
        ctl(outsider, "add_member", "durable", name_of(target))
        ctl(outsider, "delete_member", "durable", name_of(source))
        until(lambda: not stored_groups(source), "the replica is deleted")
        assert has_bodies(finish()["durable"], sent)
    with paused_backup(outsider) as (process, _):
        target.kill()
        process.stdout.read()
        assert process.wait() == 75
    target.start()
