"""Damaged records, segments and checkpoints are repaired from the other nodes, and an older copy of a node does not vote."""

import shutil
import struct
import subprocess

import pika
import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, status, wait_for_voters, wipe
from harness.marks import has_mark
from harness.options import kind
from harness.servers import StartFailed
from test_nodes import PERSISTENT, connect, until
from test_power import cut_power, wait_for_members

QUEUE = "orders"
RECOVERING = "it does not vote until it has caught up"
RECOVERED = "has caught up in all groups"
REPAIRING = "repairing it from the other nodes"
SHORT_LOG = {"cluster.log_keep_bytes": "0", "journal.segment_size_bytes": "1MiB", "journal.checkpoint_interval_ms": "200"}


@pytest.fixture
def start(pytestconfig, tmp_path):
    """Starts three nodes with one queue group of each class and the given settings."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = []

    def start(count=3, **settings):
        settings = {"cluster.queue_groups": "1", "journal.checkpoint_interval_ms": "3600000", **settings}
        made.append(Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", count, **settings))
        return made[0].start()

    yield start
    for cluster in made:
        print(cluster.report(30))
        cluster.close()


def body(number):
    return (b"<message %08d>" % number).ljust(1000, b".")


def publish(node, numbers):
    """Publishes in transactions, so that all messages are committed on return."""
    with connect(node) as connection:
        channel = connection.channel()
        channel.queue_declare(QUEUE, durable=True)
        channel.tx_select()
        for number in numbers:
            channel.basic_publish("", QUEUE, body(number), PERSISTENT)
            if number % 50 == 49:
                channel.tx_commit()
        channel.tx_commit()


def assert_consumes(node, count, lost=()):
    """The queue delivers exactly the messages 0 to `count` that are not `lost`, in order."""
    with connect(node) as connection:
        channel = connection.channel()
        channel.basic_qos(prefetch_count=1000)
        deliveries = channel.consume(QUEUE, inactivity_timeout=60)
        for number in (number for number in range(count) if number not in lost):
            method, _, got = next(deliveries)
            # A new leader delivers again the unacknowledged messages that it cannot read.
            while method.redelivered and got < body(number):
                channel.basic_ack(method.delivery_tag, multiple=True)
                method, _, got = next(deliveries)
            assert got == body(number)
            if number % 100 == 99 or number == count - 1:
                channel.basic_ack(method.delivery_tag, multiple=True)
        assert channel.queue_declare(QUEUE, passive=True).method.message_count == 0


def find(node, number):
    """The segment and the offset of a message's body."""
    for path in sorted((node.data_dir / "journal").glob("*.journal")):
        offset = path.read_bytes().find(body(number))
        if offset >= 0:
            return path, offset
    raise AssertionError(f"message {number} is not in the journal")


def records(node, group, record_kind):
    """The segment and the offset of each record of one kind in a group."""
    found = []
    for path in sorted((node.data_dir / "journal").glob("*.journal")):
        data, offset = path.read_bytes(), 4096
        while any(header := data[offset : offset + 40]):
            length, *key = struct.unpack_from("<IB3xI", header, 8)
            if key == [record_kind, group]:
                found.append((path, offset))
            offset += 40 + length + -length % 8
    return found


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def flip_byte(node, number):
    path, offset = find(node, number)
    overwrite(path, offset + 100, b"!")


def zero_block(node, number):
    path, offset = find(node, number)
    overwrite(path, max(4096, offset - 65536) // 4096 * 4096, bytes(65536))


def remove_segment(node, number):
    find(node, number)[0].unlink()


def wait_for_log(node, text):
    until(lambda: text in node.log(), text)


def check_damage_on_each_node(cluster, count, when, damage):
    publish(cluster.nodes[0], range(count))
    equal_mirrors(cluster.nodes)
    if when == "killed":
        cluster.kill()
    elif when != "running":
        assert [node.stop() for node in cluster.nodes] == [0, 0, 0]
    if when == "restarted":
        # No node has a message in memory any more.
        cluster.start()
    for at, node in enumerate(cluster.nodes):
        damage(node, count * (at + 1) // 4)
    cluster.start()
    assert_consumes(cluster.nodes[1], count)
    equal_mirrors(cluster.nodes)
    assert cluster.look() is None


def test_byte_flipped_on_each_killed_node_loses_nothing(start):
    cluster = start()
    check_damage_on_each_node(cluster, 600, "killed", flip_byte)
    for node in cluster.nodes:
        assert REPAIRING in node.log() and RECOVERING not in node.log()


@pytest.mark.parametrize("when", ["running", "restarted", "stopped", "killed"])
@pytest.mark.parametrize("log_keep_bytes", ["0", "128MiB"])
def test_30000_messages_survive_a_flipped_byte_on_each_node(start, when, log_keep_bytes):
    check_damage_on_each_node(start(**{"cluster.log_keep_bytes": log_keep_bytes}), 30_000, when, flip_byte)


@pytest.mark.parametrize("when", ["restarted", "stopped", "killed"])
@pytest.mark.parametrize("damage", [zero_block, remove_segment])
def test_each_node_loses_a_different_part_of_its_journal(start, when, damage):
    check_damage_on_each_node(start(**{"journal.segment_size_bytes": "1MiB"}), 6000, when, damage)


def test_each_node_loses_a_different_checkpoint(start):
    cluster = start()
    publish(cluster.nodes[0], range(600))
    assert [node.stop() for node in cluster.nodes] == [0, 0, 0]
    for node, group in zip(cluster.nodes, [0, 256, 512], strict=True):
        overwrite(node.data_dir / "checkpoints" / f"group-{group}.checkpoint", 85, b"\xff")
    cluster.start()
    for node in cluster.nodes:
        wait_for_log(node, RECOVERED)
    equal_mirrors(cluster.nodes)
    cluster.nodes[0].kill()
    assert_consumes(cluster.nodes[1], 600)


def test_leader_fetches_a_damaged_entry_that_a_follower_needs(start):
    cluster = start()
    one, two, three = cluster.nodes
    publish(one, range(100))
    assert three.stop() == 0
    publish(one, range(100, 600))
    equal_mirrors(cluster.nodes)
    flip_byte(one, 200)
    flip_byte(two, 400)
    three.start()
    equal_mirrors(cluster.nodes)
    assert find(three, 200) and find(three, 400)
    assert_consumes(three, 600)


def test_node_waits_for_the_only_good_copy(start):
    cluster = start()
    one, two, three = cluster.nodes
    publish(one, range(100))
    assert three.stop() == 0
    publish(one, range(100, 600))
    cluster.kill()
    flip_byte(one, 300)
    three.start(wait=False)
    one.start(wait=False)
    wait_for_log(one, "no reachable node has the damaged log entries")
    two.start()
    three.wait_serving()
    assert_consumes(three, 600)


@pytest.mark.parametrize("damage", ["body", "sectors", "watermark"])
def test_damage_in_the_last_write_does_not_outvote_the_good_copy(start, damage):
    cluster = start(**{"journal.segment_size_bytes": "1MiB"})
    one, two, three = cluster.nodes
    publish(one, range(50))
    assert three.stop() == 0
    publish(one, range(50, 90))
    cluster.kill()
    # No later record remains that could prove the damaged one durable.
    path, offset = find(one, 50 if damage == "sectors" else 89)
    offset += -1024 if damage == "sectors" else 100
    overwrite(path, offset, bytes(path.stat().st_size - offset))
    if damage == "watermark":
        (one.data_dir / "journal" / "watermark").write_bytes(bytes(1024))
    three.start(wait=False)
    one.start(wait=False)
    until(lambda: RECOVERING in one.log() or "no reachable node has the damaged log entries" in one.log(), "the node waits")
    two.start()
    three.wait_serving()
    assert_consumes(three, 90)
    one.wait_serving()
    equal_mirrors(cluster.nodes)
    assert cluster.look() is None


def test_older_copy_does_not_count_for_a_majority(start, tmp_path):
    cluster = start()
    one, two, three = cluster.nodes
    publish(one, range(100))
    assert one.stop() == 0
    shutil.copytree(one.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    one.start()
    until(lambda: has_mark(three.data_dir, one.data_dir), "node 3 remembers the second boot")
    three.kill()
    publish(one, range(100, 200))
    cluster.kill()
    wipe(one)
    shutil.copytree(tmp_path / "copy", one.data_dir, dirs_exist_ok=True)

    # Only node 2 has the last hundred messages.
    one.start(wait=False)
    three.start(wait=False)
    wait_for_log(one, RECOVERING)
    wait_for_log(three, "waiting for a majority of the cluster")
    with pytest.raises(pika.exceptions.AMQPConnectionError):
        pika.BlockingConnection(pika.URLParameters(three.url()))
    two.start()
    wait_for_log(one, RECOVERED)
    one.wait_serving()
    two.kill()
    assert_consumes(one, 200)
    assert RECOVERING not in two.log() + three.log()


def test_copy_from_before_a_power_cut_rejoins_the_non_durable_groups(start, tmp_path):
    cluster = start()
    one, _, three = cluster.nodes
    assert three.stop() == 0
    shutil.copytree(three.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    three.start()
    cut_power(three, "another boot")
    three.start()
    wait_for_members(one, 0, (0, 0, 1))
    three.kill()
    wipe(three)
    shutil.copytree(tmp_path / "copy", three.data_dir, dirs_exist_ok=True)
    three.start()
    wait_for_members(one, 0, (0, 0, 2))
    equal_mirrors(cluster.nodes)


def restart(nodes):
    """Afterwards the nodes have applied their logs, and have no message in memory."""
    equal_mirrors(nodes)
    assert all(node.stop() == 0 for node in nodes)
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()
    equal_mirrors(nodes)


def test_scrub_repairs_messages_and_checkpoints_on_every_node(start):
    cluster = start()
    publish(cluster.nodes[0], range(1500))
    restart(cluster.nodes)
    for at, node in enumerate(cluster.nodes):
        flip_byte(node, 1200 + 100 * at)
    for node in cluster.nodes:
        checkpoint = node.data_dir / "checkpoints" / "group-256.checkpoint"
        checkpoint.write_bytes(b"damaged")
        assert ".journal" in ctl(node, "scrub")
        assert "50 messages of group 256 from" in node.log()
        until(lambda path=checkpoint: path.read_bytes() != b"damaged", "the checkpoint is written again")
    ctl(cluster.nodes[0], "check_damage")
    equal_mirrors(cluster.nodes)
    # Each node has good copies of its own now.
    assert [node.stop() for node in cluster.nodes] == [0, 0, 0]
    flip_byte(cluster.nodes[0], 1300)
    flip_byte(cluster.nodes[2], 1300)
    assert_consumes(cluster.start().nodes[0], 1500)


@pytest.mark.parametrize("header", ["record", "segment"])
def test_node_restarts_without_a_second_repair_after_a_scrub(start, header):
    cluster = start()
    one, two, three = cluster.nodes
    publish(one, range(600))
    equal_mirrors(cluster.nodes)
    # A damaged header may hide a vote, so a node that replayed it would need both of its peers.
    path, offset = records(one, 256, record_kind=1)[-3]
    overwrite(path, offset if header == "record" else 0, b"damaged")
    assert ".journal" in ctl(one, "scrub")
    ctl(one, "check_damage")
    one.kill()
    three.kill()
    one.start()
    assert REPAIRING not in one.log()
    # Node 2 has closed its listeners if it lacked a majority for two seconds.
    two.wait_serving()
    assert_consumes(two, 600)


def has_purged(node):
    return next(group["log_first"] for group in status(node)["groups"] if group["group"] == 256) > 55


def test_snapshot_continues_after_its_sender_has_repaired_a_message(start):
    cluster = start(**SHORT_LOG)
    one, two, three = cluster.nodes
    assert three.stop() == 0
    publish(one, range(3000))
    until(lambda: has_purged(one) and has_purged(two), "the logs are purged")
    restart([one, two])
    flip_byte(one, 2000)
    flip_byte(two, 2500)
    three.start()
    equal_mirrors(cluster.nodes)
    assert find(three, 2000) and find(three, 2500)
    assert "from a replica" in one.log() + two.log()
    assert_consumes(three, 3000)


def test_relocation_repairs_a_message_and_frees_its_segment(start):
    cluster = start(**SHORT_LOG)
    with connect(cluster.nodes[0]) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for queue in (QUEUE, "bulk"):
            channel.queue_declare(queue, durable=True)
        for number in range(150):
            channel.basic_publish("", QUEUE, body(number), PERSISTENT)
            channel.basic_publish("", "bulk", bytes(100_000), PERSISTENT)
    restart(cluster.nodes)
    segments = [find(node, 20 + at)[0] for at, node in enumerate(cluster.nodes)]
    for at, node in enumerate(cluster.nodes):
        flip_byte(node, 20 + at)
    with connect(cluster.nodes[0]) as connection:
        connection.channel().queue_delete("bulk")
    until(lambda: not any(path.exists() for path in segments), "the sparse segments are removed")
    assert all("repaired damaged data" in node.log() for node in cluster.nodes)
    assert_consumes(cluster.nodes[0], 150)


def await_loss(node, text):
    until(lambda: text in ctl(node, "check_damage", code=None), text, describe=lambda: ctl(node, "check_damage", code=None))


@pytest.mark.parametrize("third", ["damaged", "lagging"])
def test_message_without_a_good_copy_is_set_aside(start, third):
    cluster = start()
    one, _, three = cluster.nodes
    publish(one, range(100))
    if third == "lagging":
        assert three.stop() == 0
    publish(one, range(100, 2000))
    running = [node for node in cluster.nodes if node.process]
    restart(running)
    for node in running:
        flip_byte(node, 1510)
    cluster.start()
    assert_consumes(one, 2000, lost=range(1500, 1550))
    await_loss(one, "queue 'orders' in vhost '/' lost 50 messages, numbers 1501-1550")
    assert equal_mirrors(cluster.nodes) == 3


def test_message_without_a_good_copy_does_not_block_the_snapshot_that_a_majority_needs(start):
    cluster = start(**SHORT_LOG)
    one, two, three = cluster.nodes
    publish(one, range(100))
    three.kill()
    publish(one, range(100, 3000))
    until(lambda: has_purged(one) and has_purged(two), "the logs are purged")
    restart([one, two])
    two.kill()
    flip_byte(one, 1510)
    three.start(wait=False)
    wait_for_log(one, "cannot read a message that a follower needs")
    # The second node returns without its replica, so only the first and the third can vote.
    (two.data_dir / "checkpoints" / "group-256.checkpoint").write_bytes(b"damaged")
    two.start()
    one.wait_serving()
    assert_consumes(one, 3000, lost=range(1500, 1550))
    await_loss(one, "queue 'orders' in vhost '/' lost 50 messages, numbers 1501-1550")
    assert equal_mirrors(cluster.nodes) == 3


@pytest.mark.parametrize("copy", ["good", "damaged"])
def test_follower_that_needs_a_snapshot_answers_from_its_unapplied_entries(start, copy):
    cluster = start()
    one, two, three = cluster.nodes
    publish(one, range(100))
    equal_mirrors(cluster.nodes)
    # The third node has no checkpoint of these messages, and cannot learn that they are committed.
    three.kill()
    for node in one, two:
        assert node.stop() == 0
        node.settings.update(SHORT_LOG)
        node.start(wait=False)
    two.wait_serving()
    one.wait_serving()
    publish(one, range(100, 3000))
    until(lambda: has_purged(one) and has_purged(two), "the logs are purged")
    assert one.stop() == 0 and two.stop() == 0
    three.start(wait=False)
    wait_for_log(three, "waiting for a majority of the cluster")
    for node in (one, two) if copy == "good" else (one, two, three):
        flip_byte(node, 60)
    one.start(wait=False)
    two.start()
    if copy == "good":
        assert_consumes(two, 3000)
    else:
        assert_consumes(two, 3000, lost=range(50, 100))
        await_loss(two, "queue 'orders' in vhost '/' lost 50 messages, numbers 51-100")
    three.wait_serving()
    assert equal_mirrors(cluster.nodes) == 3


def test_follower_gets_a_snapshot_if_no_running_node_can_read_an_entry(start):
    cluster = start()
    one, two, three = cluster.nodes
    assert three.stop() == 0
    publish(one, range(600))
    assert_consumes(one, 600)
    restart([one, two])
    two.kill()
    flip_byte(one, 300)
    three.start()
    publish(three, range(100))
    assert_consumes(three, 100)


def check(node, *flags, code):
    done = subprocess.run([node.binary, "check", *flags, node.data_dir], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == code, done
    return done.stdout


@pytest.mark.parametrize("count", [1, 3])
def test_entry_that_no_node_has_is_given_up_only_when_an_operator_says_so(start, count):
    cluster = start(count=count)
    one = cluster.nodes[0]
    publish(one, range(600))
    equal_mirrors(cluster.nodes)
    cluster.kill()
    for node in cluster.nodes:
        flip_byte(node, 310)
    if count > 1:
        # The other nodes have this one, so it is not lost.
        flip_byte(one, 110)
        for node in cluster.nodes:
            node.start(wait=False)
    else:
        with pytest.raises(StartFailed):
            one.start()
    wait_for_log(one, "leveret check DIR")
    cluster.kill()
    said = check(one, "--repair", code=65)
    assert "queue 'orders' in vhost '/' may have lost messages" in said and "301-350" in said and "Nothing was changed" in said
    for node in cluster.nodes:
        check(node, "--repair", "--yes", code=0)
    cluster.start()
    assert_consumes(one, 600, lost=range(300, 350))
    await_loss(one, "queue 'orders' in vhost '/' may have lost messages, numbers 301-350:")
    assert equal_mirrors(cluster.nodes) == 3
    assert not list(one.data_dir.glob("damage/give-up"))


def test_cluster_of_one_is_repaired_although_the_damage_leaves_no_gap(start):
    cluster = start(count=1)
    one = cluster.nodes[0]
    publish(one, range(51))
    # A later record of another group proves that the queue group's last entry was durable.
    with connect(one) as connection:
        connection.channel().exchange_declare("later", durable=True)
    cluster.kill()
    path, end = find(one, 50)
    begin = find(one, 49)[1] + len(body(49))
    # Records are aligned to 8 bytes. This erases the last entry from its header to its body.
    begin += -begin % 8
    overwrite(path, begin + 16, bytes(end - begin))
    with pytest.raises(StartFailed):
        one.start()
    assert "only member" in check(one, "--repair", "--yes", code=0)
    cluster.start()
    assert_consumes(one, 50)
    await_loss(one, "in the damaged records")


def test_only_copy_is_repaired_although_the_damage_hides_the_end_of_a_term(start):
    cluster = start(count=1)
    one = cluster.nodes[0]
    publish(one, range(51))
    with connect(one) as connection:
        connection.channel().exchange_declare("later", durable=True)
    cluster.kill()
    cluster.start()
    publish(one, range(51, 100))
    cluster.kill()
    path, end = find(one, 50)
    begin = find(one, 49)[1] + len(body(49))
    begin += -begin % 8
    overwrite(path, begin + 16, bytes(end - begin))
    check(one, "--repair", "--yes", code=0)
    cluster.start()
    assert_consumes(one, 100, lost={50})
    await_loss(one, QUEUE)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("record", ["first entry", "last vote"])
def test_only_replica_is_repaired_after_damage_to_a_header_without_messages(start, count, record):
    """With two nodes, the intact one has no majority until the repair is done."""
    cluster = start(count=count, **{"cluster.default_replicas": "1"})
    publish(cluster.nodes[0], range(50))
    cluster.kill()
    cluster.start()
    publish(cluster.nodes[0], range(50, 100))
    cluster.kill()
    holder = next(node for node in cluster.nodes if (node.data_dir / "checkpoints" / "group-288.checkpoint").exists())
    entry, vote = 1, 2
    place = records(holder, 288, entry)[0] if record == "first entry" else records(holder, 288, vote)[-1]
    overwrite(*place, b"damaged!")
    check(holder, "--repair", "--yes", code=0)
    cluster.start()
    assert_consumes(holder, 100)


@pytest.mark.parametrize("part", ["header", "payload"])
def test_cluster_that_shrank_to_one_is_repaired_after_damage_to_its_last_membership(start, part):
    cluster = start(count=2)
    one, two = cluster.nodes
    publish(one, range(50))
    ctl(one, "forget_cluster_node", name_of(two))
    two.wait()
    wait_for_voters(one, 1)
    until(lambda: b"node2" not in (one.data_dir / "cluster" / "members").read_bytes(), "the address is removed")
    publish(one, range(50, 100))
    one.kill()
    entry, membership, header_bytes = 1, 3, 40
    path, offset = next((path, at) for path, at in reversed(records(one, 256, entry)) if path.read_bytes()[at + header_bytes] == membership)
    overwrite(path, offset + (header_bytes if part == "payload" else 0), b"damaged!")
    check(one, "--repair", "--yes", code=0)
    one.start()
    wait_for_voters(one, 1)
    assert_consumes(one, 100)


@pytest.mark.parametrize("group", ["base", "placed"])
@pytest.mark.parametrize("found", ["running", "at the start"])
def test_node_cuts_a_damaged_entry_that_its_peer_never_received(start, tmp_path, group, found):
    cluster = start(count=2, **({"cluster.default_replicas": "3"} if group == "placed" else {}))
    one, two = cluster.nodes
    publish(one, range(50))
    cluster.kill()
    progress = one.data_dir / "cluster" / "progress"
    marks = progress.read_bytes()
    shutil.copytree(two.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock", "boot"))
    cluster.start()
    publish(one, range(1000, 1050))
    cluster.kill()
    # Node 2 goes back, and node 1 forgets how far it had come, so the last entries look uncommitted.
    shutil.copy(two.data_dir / "cluster" / "boot", tmp_path / "copy" / "cluster")
    wipe(two)
    shutil.copytree(tmp_path / "copy", two.data_dir)
    progress.write_bytes(marks)

    if found == "running":
        one.start(wait=False)
        wait_for_log(one, "waiting for a majority of the cluster")
    flip_byte(one, 1010)
    two.start(wait=False)
    if found == "running":
        until(lambda: one.look() is not None, "node 1 exits")
        assert one.wait() != 0 and "never received it" in one.log()
    one.start()
    two.wait_serving()
    publish(two, range(50, 100))
    assert_consumes(one, 100)
    assert equal_mirrors(cluster.nodes) == (4 if group == "placed" else 3)


@pytest.mark.parametrize("replicas", [1, 2])
def test_damaged_non_durable_log_does_not_keep_a_node_down_after_a_power_cut(start, replicas):
    """Simulation seed 1132159. No peer has the damaged entry, but the node discards that log anyway."""
    cluster = start(count=2, **{"cluster.default_replicas": str(replicas)})
    one, two = cluster.nodes
    with connect(one) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("replies")
        channel.basic_publish("", "replies", body(1000))
    equal_mirrors(cluster.nodes)
    # These syncs prove that the entry was on the disk, so its damage is not a torn write.
    publish(one, range(100))
    equal_mirrors(cluster.nodes)
    for node in cluster.nodes:
        cut_power(node, "rebooted")
    holders = [node for node in cluster.nodes if any(body(1000) in path.read_bytes() for path in node.data_dir.glob("journal/*.journal"))]
    assert len(holders) == replicas
    for node in holders:
        flip_byte(node, 1000)

    cluster.start()
    assert all(REPAIRING in node.log() for node in holders)
    assert_consumes(two, 100)
    with connect(one) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("replies")
        channel.basic_publish("", "replies", body(1001))
        assert channel.basic_get("replies", auto_ack=True)[2] == body(1001)
    equal_mirrors(cluster.nodes)


def test_older_copy_does_not_let_its_peer_cut_confirmed_entries(start, tmp_path):
    cluster = start(count=2)
    one, two = cluster.nodes
    publish(one, range(50))
    cluster.kill()
    shutil.copytree(two.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock"))
    cluster.start()
    publish(one, range(50, 200))
    until(lambda: has_mark(one.data_dir, two.data_dir), "node 1 remembers how far node 2 has come")
    cluster.kill()
    wipe(two)
    shutil.copytree(tmp_path / "copy", two.data_dir)
    flip_byte(one, 60)

    two.start(wait=False)
    one.start(wait=False)
    wait_for_log(one, "no reachable node has the damaged log entries")
    one.kill()
    check(one, "--repair", "--yes", code=0)
    one.start()
    two.wait_serving()
    assert_consumes(one, 200, lost=range(50, 100))
