"""The dry run of a policy names the nodes and the disk space that the real change then gives."""

import json
import random
from contextlib import closing

import pytest
from harness.cluster import Cluster, ctl, name_of
from test_nodes import PERSISTENT, until
from test_placement import listed, members
from test_power import opened

pytestmark = pytest.mark.leveret_only

QUEUES = {f"q{number}": 20_000 * (number + 1) for number in range(12)}
MISSPELLED = "nod1@127.0.0.1"


def start(pytestconfig, tmp_path, count):
    """A cluster with `QUEUES`, of which every fourth is not durable."""
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, count, **{"cluster.queue_groups": 4, "cluster.move_interval": "0"})
    connection, channel = opened(cluster.start().nodes[0])
    for number, (queue, size) in enumerate(QUEUES.items()):
        channel.queue_declare(queue, durable=number % 4 != 3)
        channel.basic_publish("", queue, bytes(size), PERSISTENT)
    connection.close()
    return cluster


def preview_and_apply(asked, node, *command):
    """Returns the preview, once the real change has moved the queues as it says."""
    before = members(node)
    preview = json.loads(ctl(asked, *command, "--dry-run", "--formatter", "json"))
    moves = {move["queue"]: move for move in preview["moves"]}
    assert {queue: set(move["from"]) for queue, move in moves.items()} == {queue: before[queue] for queue in moves}
    ctl(node, *command)
    until(lambda: not any(listed(node, "replica_move").values()), "the queues have moved", describe=lambda: listed(node, "replica_move"))
    until(lambda: "Replicas are still moving" not in ctl(node, "rebalance", "all", "--queue-pattern", "^$"), "the replicas are balanced")
    after = members(node)
    assert after == before | {queue: set(move["to"]) for queue, move in moves.items()}, command
    for previewed in preview["nodes"]:
        name = previewed["name"]
        # A queue that changes its group is copied also to the nodes that have it already.
        least = sum(size for queue, size in QUEUES.items() if name in after[queue] - before[queue])
        most = sum(QUEUES[queue] for queue in moves if name in after[queue])
        assert least <= previewed["bytes_needed"] <= 1.05 * most, (command, previewed)
    return preview


def test_queues_of_many_groups_move_to_the_previewed_nodes(pytestconfig, tmp_path):
    with closing(start(pytestconfig, tmp_path, 3)) as cluster:
        first, second, _ = cluster.nodes
        preview = preview_and_apply(second, first, "set_policy", "one", "^q", '{"ha-mode": "exactly", "ha-params": 1}')
        assert (len(preview["moves"]), preview["unknown_nodes"]) == (len(QUEUES), [])
        placed = members(first)
        for node in preview["nodes"]:
            stored = sum(size for queue, size in QUEUES.items() if node["name"] in placed[queue])
            assert 0 < stored <= node["bytes_needed"] <= 1.05 * stored

        command = "set_policy", "one", "^q", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(second), MISSPELLED]})
        assert f"ha-params names '{MISSPELLED}', which is not a node of this cluster" in ctl(first, *command, "--dry-run")
        assert preview_and_apply(first, second, *command)["unknown_nodes"] == [MISSPELLED]


@pytest.mark.parametrize(("count", "seed"), [(3, 1), (5, 2), (5, 3)])
def test_random_policies_have_the_previewed_outcome(pytestconfig, tmp_path, count, seed):
    chance, policies, moved = random.Random(seed), set(), 0
    with closing(start(pytestconfig, tmp_path, count)) as cluster:
        names = [*map(name_of, cluster.nodes), MISSPELLED]
        for _ in range(8):
            name = chance.choice("abc")
            if name in policies and chance.random() < 0.3:
                policies.remove(name)
                command = "clear_policy", name
            else:
                policies.add(name)
                definitions = [
                    {"ha-mode": "all"},
                    {"ha-mode": "exactly", "ha-params": 1},
                    {"ha-mode": "exactly", "ha-params": chance.randint(2, count)},
                    {"ha-mode": "nodes", "ha-params": chance.sample(names, chance.randint(1, 3))},
                ]
                pattern = f"^({'|'.join(chance.sample(list(QUEUES), chance.randint(6, 12)))})$"
                command = "set_policy", "--priority", str(ord(name)), name, pattern, json.dumps(chance.choice(definitions))
            moved += len(preview_and_apply(chance.choice(cluster.nodes), chance.choice(cluster.nodes), *command)["moves"])
    assert moved > len(QUEUES)


def test_move_of_a_queue_without_a_leader_waits_and_has_no_size(pytestconfig, tmp_path):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, 3, **{"cluster.queue_groups": 2})) as cluster:
        first, second, _ = cluster.start().nodes
        ctl(first, "set_policy", "one", "^q", json.dumps({"ha-mode": "nodes", "ha-params": [name_of(second)]}))
        opened(first)[1].queue_declare("q", durable=True)
        second.kill()
        [move] = json.loads(ctl(first, "set_policy", "one", "^q", '{"ha-mode": "all"}', "--dry-run", "--formatter", "json", code=1))["moves"]
        assert move["bytes"] is None and name_of(second) in move["waits_for"]
