"""Groups with their own members: a node outside a group stores nothing of it, and serves its queues."""

import json

import pytest
from harness.cluster import balance_leaders, ctl, equal_mirrors, name_of, status
from harness.servers import serves
from test_membership import go_on_alone
from test_nodes import PERSISTENT, bodies, connect, until
from test_power import cut_power, opened
from test_repair import await_loss, check, find, flip_byte, overwrite, wait_for_log
from test_repair import body as numbered

# Two base groups keep five unoptimised nodes cheap.
FEW_GROUPS = {"cluster.queue_groups": 1}
DURABLE, TRANSIENT = 288, 544


@pytest.fixture
def five(cluster_of):
    made = cluster_of({"count": 5, **FEW_GROUPS})
    ctl(made.nodes[0], "set_policy", "three", "^queue-", json.dumps({"ha-mode": "exactly", "ha-params": 2}))
    return made


def quorum(size):
    return {"x-queue-type": "quorum", "x-quorum-initial-group-size": size}


def checkpoint(node, group):
    return node.data_dir / "checkpoints" / f"group-{group}.checkpoint"


def split(cluster, group, replicas=3):
    """The nodes that store a group, and the others."""

    def holders():
        return [node for node in cluster.nodes if checkpoint(node, group).exists()]

    until(lambda: len(holders()) == replicas, f"group {group} has {replicas} replicas", describe=holders)
    inside = holders()
    return inside, [node for node in cluster.nodes if node not in inside]


def group_status(node, group):
    return next((seen for seen in status(node)["groups"] if seen["group"] == group), None)


def leader_of(holders, group):
    until(lambda: group_status(holders[0], group)["leader"], "the group has a leader")
    leader = group_status(holders[0], group)["leader"]
    return next(node for node in holders if name_of(node) == leader)


def stores(node, marker):
    return any(marker in segment.read_bytes() for segment in (node.data_dir / "journal").glob("*.journal"))


def forget_both(through, lost):
    """Forgets two nodes that are down, and that a group needs. Returns what the second command says."""
    until(lambda: len(status(through)["running_nodes"]) == 3, "both nodes are down")
    until(lambda: serves(through.port), "the node accepts clients")
    assert f"cannot change without {name_of(lost[1])}." in ctl(through, "forget_cluster_node", name_of(lost[0]), "--force", code=69)
    said = ctl(through, "forget_cluster_node", name_of(lost[1]), "--force")
    # The second command waits only for its own node. The first removal goes on by itself.
    until(lambda: len(status(through)["membership"]) == 3, "both nodes are removed")
    return said


def test_nodes_outside_a_group_serve_its_queue_across_a_failover_and_a_restart(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True)
    connection.close()
    holders, (first, second) = split(five, DURABLE)
    _, publisher = opened(first)
    _, taker = opened(second)
    sent = [b"placed message %d" % n for n in range(20)]
    for body in sent[:10]:
        publisher.basic_publish("", name, body, PERSISTENT, mandatory=True)
    held, _, body = taker.basic_get(name)
    assert body == sent[0]

    leader_of(holders, DURABLE).kill()
    taker.basic_ack(held.delivery_tag)
    for body in sent[10:]:
        publisher.basic_publish("", name, body, PERSISTENT, mandatory=True)
    assert bodies(taker, name, 4) == sent[1:5]
    # The confirm also covers the acknowledgements before it.
    taker.basic_publish("", name, b"last", PERSISTENT, mandatory=True)
    assert [stores(node, sent[0]) for node in five.nodes] == [node in holders for node in five.nodes]

    five.kill()
    five.start()
    assert bodies(connect(first).channel(), name, 16) == [*sent[5:], b"last"]
    assert split(five, DURABLE)[0] == holders


def test_transactions_dead_letters_and_streams_span_groups(five, name):
    channel = connect(five.nodes[4]).channel()
    source, target, stream = (f"{name}-{part}" for part in ("source", "target", "stream"))
    dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target}
    channel.queue_declare(source, durable=True, arguments=dead_letters)
    channel.queue_declare(target, durable=True, arguments=quorum(1))
    channel.queue_declare(stream, durable=True, arguments={"x-queue-type": "stream", "x-initial-cluster-size": 3})
    split(five, DURABLE + 1, replicas=1)
    outsider = split(five, DURABLE + 2)[1][0]
    channel.tx_select()
    for queue in (source, target, stream):
        channel.basic_publish("", queue, queue.encode(), PERSISTENT)
    channel.tx_commit()

    channel = connect(outsider).channel()
    channel.basic_reject(channel.basic_get(source)[0].delivery_tag, requeue=False)
    assert bodies(channel, target, 2) == [target.encode(), source.encode()]
    channel.basic_qos(prefetch_count=1)
    _, _, body = next(channel.consume(stream, arguments={"x-stream-offset": "first"}, inactivity_timeout=60))
    assert body == stream.encode()


def test_other_groups_go_on_while_one_has_no_majority(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True)
    channel.basic_publish("", name, b"waits", PERSISTENT, mandatory=True)
    connection.close()
    holders, (outsider, _) = split(five, DURABLE)
    for node in holders[:2]:
        node.kill()
    until(lambda: len(status(outsider)["running_nodes"]) == 3, "the nodes are down")
    _, channel = opened(outsider)
    channel.queue_declare(f"{name}-new", durable=True)
    channel.basic_publish("", f"{name}-new", b"goes on", PERSISTENT, mandatory=True)
    assert bodies(channel, f"{name}-new", 1) == [b"goes on"]
    five.start()
    assert bodies(channel, name, 1) == [b"waits"]


def test_group_continues_from_its_last_replica_when_the_others_are_forgotten(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True)
    connection.close()
    (survivor, *lost), (outsider, _) = split(five, DURABLE)
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"kept", PERSISTENT, mandatory=True)
    until(lambda: stores(survivor, b"kept"), "the survivor has the message")
    # The survivor misses a batch that the outsider's session knows to be committed.
    survivor.stop()
    channel.basic_publish("", name, b"lost", PERSISTENT, mandatory=True)
    for node in lost:
        node.kill()
    survivor.start()
    assert f"continues from the replica on {name_of(survivor)}" in forget_both(outsider, lost)
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"new", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 2) == [b"kept", b"new"]
    survivor.restart()
    channel.basic_publish("", name, b"again", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 1) == [b"again"]


def test_forgotten_node_that_returns_during_its_removal_hands_its_replica_over(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True)
    channel.basic_publish("", name, b"kept", PERSISTENT, mandatory=True)
    connection.close()
    (survivor, forgotten, other), (outsider, _) = split(five, DURABLE)
    forgotten.kill()
    other.kill()
    until(lambda: len(status(outsider)["running_nodes"]) == 3, "both nodes are down")
    until(lambda: serves(outsider.port), "the node accepts clients")
    ctl(outsider, "forget_cluster_node", name_of(forgotten), "--force", code=69)
    # The group now needs the vote of the forgotten node, which votes only with current metadata.
    survivor.restart()
    forgotten.start(wait=False)
    until(lambda: len(status(outsider)["membership"]) == 4, "the removal is complete")
    _, channel = opened(outsider)
    assert bodies(channel, name, 1) == [b"kept"]


def test_group_with_a_forgotten_majority_continues_from_its_longest_log(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True, arguments=quorum(4))
    connection.close()
    (stale, current, *lost), (outsider,) = split(five, DURABLE, replicas=4)
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"first", PERSISTENT, mandatory=True)
    stale.stop()
    channel.basic_publish("", name, b"second", PERSISTENT, mandatory=True)
    # After this no member leads, so the stale one stays behind.
    five.kill()
    for node in (stale, current, outsider):
        node.start(wait=False)
    outsider.wait_serving()
    assert f"continues from the replica on {name_of(current)}" in forget_both(outsider, lost)
    assert bodies(connect(outsider).channel(), name, 2) == [b"first", b"second"]


def test_missing_only_replica_is_reported_as_lost_and_its_queue_works_again(cluster_of, name):
    cluster = cluster_of(FEW_GROUPS)
    connection, channel = opened(cluster.nodes[0])
    channel.queue_declare(name, durable=True, arguments=quorum(1))
    connection.close()
    (holder,), (outsider, _) = split(cluster, DURABLE, replicas=1)
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"lost", PERSISTENT, mandatory=True)
    holder.stop()
    checkpoint(holder, DURABLE).unlink()
    holder.start()
    channel.basic_publish("", name, b"new", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 1) == [b"new"]
    assert f"all messages of group {DURABLE}" in ctl(outsider, "check_damage", code=69)


def test_only_replica_without_its_log_is_reported_as_lost_and_its_queue_works_again(cluster_of, name):
    cluster = cluster_of({**FEW_GROUPS, "journal.checkpoint_interval_ms": 3_600_000})
    connection, channel = opened(cluster.nodes[0])
    channel.queue_declare(name, durable=True, arguments=quorum(1))
    channel.basic_publish("", name, b"lost", PERSISTENT, mandatory=True)
    connection.close()
    (holder,), (outsider, _) = split(cluster, DURABLE, replicas=1)
    holder.kill()
    segment = min(checkpoint(holder, DURABLE).parents[1].glob("journal/*.journal"))
    overwrite(segment, 4096, bytes(512 << 10))
    holder.start()
    await_loss(outsider, f"messages of group {DURABLE}")
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"new", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 1) == [b"new"]


def lose_last_entry(cluster_of, name):
    """Kills the only holder of two messages, and damages the second. Returns it and the other nodes."""
    cluster = cluster_of({**FEW_GROUPS, "journal.checkpoint_interval_ms": 3_600_000})
    # A damaged header hides its group, so any group whose term changes across it needs a peer for the repair.
    # The leaders therefore move first, and every node gets an entry of each new term.
    balance_leaders(cluster.nodes)
    equal_mirrors(cluster.nodes)
    connection, channel = opened(cluster.nodes[0])
    channel.queue_declare(name, durable=True, arguments=quorum(1))
    (holder,), outsiders = split(cluster, DURABLE, replicas=1)
    for number in range(2):
        channel.basic_publish("", name, numbered(number), PERSISTENT, mandatory=True)
    # The journal continues after the damage, so the peers cannot tell that it has lost anything.
    channel.exchange_declare(name, durable=True)
    connection.close()
    until(lambda: name in ctl(holder, "list_exchanges"), "the holder has a later record")
    holder.kill()
    segment, offset = find(holder, 1)
    content, group = segment.read_bytes(), DURABLE.to_bytes(4, "little")
    # The last two bytes before a record's group are zero.
    headers = [at for at in range(0, len(content), 8) if content[at + 14 : at + 20] == bytes(2) + group]
    for header in headers[sum(at < offset for at in headers) - 1 :]:
        overwrite(segment, header, b"damage")
    return holder, outsiders


def assert_first_message_is_kept(outsider, name):
    await_loss(outsider, f"messages of group {DURABLE}")
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"new", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 2) == [numbered(0), b"new"]


def test_only_replica_without_its_last_entry_reports_the_loss(cluster_of, name):
    holder, outsiders = lose_last_entry(cluster_of, name)
    holder.start()
    assert_first_message_is_kept(outsiders[0], name)


def test_heir_deletes_only_the_auto_delete_queues_that_have_had_a_consumer(cluster_of, name):
    cluster = cluster_of({"count": 5, **FEW_GROUPS})
    policy = {"ha-mode": "nodes", "ha-params": [name_of(node) for node in cluster.nodes[:3]]}
    ctl(cluster.nodes[0], "set_policy", "three", "^queue-", json.dumps(policy))
    _, channel = opened(cluster.nodes[0])
    used = f"{name}-used"
    for queue in (name, used):
        channel.queue_declare(queue, durable=True, auto_delete=True)
    channel.basic_consume(used, lambda *_: None)
    # The confirm also covers the record of the consumer.
    for queue in (name, used):
        channel.basic_publish("", queue, b"kept", PERSISTENT, mandatory=True)
    equal_mirrors(cluster.nodes)
    # The consumer's node goes last, so the old group cannot act on its loss.
    lost, heir = cluster.nodes[1::-1], cluster.nodes[2]
    for node in lost:
        node.kill()
    forget_both(heir, lost)
    until(lambda: used not in ctl(heir, "list_queues", "name"), "the used queue is deleted")
    assert bodies(opened(heir)[1], name, 1) == [b"kept"]


def test_heir_that_cannot_write_its_checkpoint_keeps_its_replica(cluster_of, name):
    holder, outsiders = lose_last_entry(cluster_of, name)
    # Without a majority, the holder repairs its store but does not inherit the group yet.
    for node in outsiders:
        node.kill()
    holder.start(wait=False)
    wait_for_log(holder, "repaired damaged data")
    obstacle = checkpoint(holder, DURABLE).with_suffix(".checkpoint-new")
    obstacle.mkdir()
    for node in outsiders:
        node.start(wait=False)
    wait_for_log(holder, "cannot continue from this replica")
    assert holder.wait() != 0
    assert checkpoint(holder, DURABLE).exists()
    obstacle.rmdir()
    holder.start()
    outsiders[0].wait_serving()
    assert_first_message_is_kept(outsiders[0], name)


@pytest.mark.parametrize("damaged", ["entry", "checkpoint"])
def test_damaged_only_replica_is_given_up_only_when_an_operator_says_so(cluster_of, name, damaged):
    cluster = cluster_of({**FEW_GROUPS, "journal.checkpoint_interval_ms": 3_600_000})
    connection, channel = opened(cluster.nodes[0])
    channel.queue_declare(name, durable=True, arguments=quorum(1))
    for number in range(10):
        channel.basic_publish("", name, numbered(number), PERSISTENT, mandatory=True)
    connection.close()
    (holder,), (outsider, _) = split(cluster, DURABLE, replicas=1)
    holder.kill()
    if damaged == "entry":
        flip_byte(holder, 3)
    else:
        overwrite(checkpoint(holder, DURABLE), 40, b"damage")
    holder.start(wait=False)
    wait_for_log(holder, "leveret check DIR")
    holder.kill()
    check(holder, "--repair", "--yes", code=0)
    holder.start()
    _, channel = opened(outsider)
    channel.basic_publish("", name, b"new", PERSISTENT, mandatory=True)
    kept = [numbered(number) for number in range(10) if number != 3 and damaged == "entry"]
    assert bodies(channel, name, len(kept) + 1) == [*kept, b"new"]
    await_loss(outsider, "numbers 4" if damaged == "entry" else f"all messages of group {DURABLE}")


def test_non_durable_group_survives_one_power_cut_and_is_recreated_after_two(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name)
    connection.close()
    holders, (outsider, _) = split(five, TRANSIENT)
    _, channel = opened(outsider)
    for body in (b"kept", b"lost"):
        channel.basic_publish("", name, body, mandatory=True)
    cut_power(holders[0], "second boot")
    five.start()

    def voting_epochs():
        return sorted(member["epoch"] for member in group_status(holders[1], TRANSIENT)["members"] if member["voter"])

    until(lambda: voting_epochs() == [0, 0, 1], "the rebooted node votes again", describe=voting_epochs)
    assert bodies(channel, name, 1) == [b"kept"]

    for node in holders[1:]:
        cut_power(node, "second boot")
    five.start()
    channel.basic_publish("", name, b"new", mandatory=True)
    assert bodies(channel, name, 1) == [b"new"]
    assert group_status(holders[0], TRANSIENT)["generation"] == 1


def test_replica_whose_checkpoint_is_lost_recovers_before_it_votes(five, name):
    connection, channel = opened(five.nodes[0])
    channel.queue_declare(name, durable=True)
    channel.basic_publish("", name, b"kept", PERSISTENT, mandatory=True)
    connection.close()
    (damaged, other, _), (outsider, _) = split(five, DURABLE)
    damaged.stop()
    checkpoint(damaged, DURABLE).unlink()
    damaged.start()
    until(lambda: "votes again" in damaged.log_path.read_text(), "the node has recovered")
    other.kill()
    assert bodies(connect(outsider).channel(), name, 1) == [b"kept"]


def test_forced_standalone_node_keeps_its_groups_and_recreates_the_others(cluster_of, name):
    cluster = cluster_of(FEW_GROUPS)
    connection, channel = opened(cluster.nodes[0])
    sizes = {f"{name}-three": 3, f"{name}-one": 1}
    for queue, size in sizes.items():
        channel.queue_declare(queue, durable=True, arguments=quorum(size))
        channel.basic_publish("", queue, b"before", PERSISTENT, mandatory=True)
    connection.close()
    survivor = split(cluster, DURABLE + 1, replicas=1)[1][0]
    assert equal_mirrors(cluster.nodes)
    for node in cluster.nodes:
        if node is not survivor:
            node.kill()
    go_on_alone(survivor)
    survivor.wait_serving()
    _, channel = opened(survivor)
    for queue in sizes:
        channel.basic_publish("", queue, b"after", PERSISTENT, mandatory=True)
    assert bodies(channel, f"{name}-three", 2) == [b"before", b"after"]
    assert bodies(channel, f"{name}-one", 1) == [b"after"]
    until(lambda: len(status(survivor)["membership"]) == 1, "the other nodes are removed")


def test_metadata_group_keeps_five_voters_and_learners_serve(cluster_of, name):
    cluster = cluster_of({"count": 6, **FEW_GROUPS})
    first = cluster.nodes[0]

    def votes():
        return {member["id"]: member["voter"] for member in group_status(first, 0)["members"]}

    def wait_for(expected):
        until(lambda: votes() == expected, f"the votes are {expected}", describe=votes)

    five_voters = dict.fromkeys(range(1, 6), True)
    wait_for({**five_voters, 6: False})
    joiner = cluster.add().start()
    wait_for({**five_voters, 6: False, 7: False})
    _, channel = opened(joiner)
    channel.queue_declare(name, durable=True)
    channel.basic_publish("", name, b"through a learner", PERSISTENT, mandatory=True)

    cluster.nodes[1].kill()
    ctl(first, "forget_cluster_node", name_of(cluster.nodes[1]))
    wait_for({1: True, 3: True, 4: True, 5: True, 6: True, 7: False})
    assert bodies(channel, name, 1) == [b"through a learner"]


def test_placed_groups_go_on_while_the_base_groups_have_no_majority(cluster_of, name):
    cluster = cluster_of({"count": 7, **FEW_GROUPS})
    first = cluster.nodes[0]
    connection, channel = opened(first)
    channel.queue_declare(name, durable=True, arguments=quorum(3))
    channel.queue_declare("everywhere", durable=True)
    channel.basic_publish("", "everywhere", b"waits", PERSISTENT, mandatory=True)
    connection.close()
    assert split(cluster, DURABLE)[0] == cluster.nodes[:3]
    until(lambda: sum(member["voter"] for member in group_status(first, 0)["members"]) == 5, "five nodes vote")
    for node in cluster.nodes[3:]:
        node.kill()
    until(lambda: [group["group"] for group in status(first)["waiting_groups"]] == [256], "the base group waits")
    first.restart()
    _, channel = opened(first)
    channel.basic_publish("", name, b"goes on", PERSISTENT, mandatory=True)
    assert bodies(channel, name, 1) == [b"goes on"]
    cluster.start()
    assert bodies(channel, "everywhere", 1) == [b"waits"]
