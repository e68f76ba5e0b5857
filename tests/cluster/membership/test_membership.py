"""Nodes that join, leave, lose their disk and are replaced, while queues work."""

import itertools
import re
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, status, wait_for_voters, wipe
from harness.options import kind, passed
from harness.servers import StartFailed
from test_nodes import DEADLINE_S, MIRRORED, PERSISTENT, bodies, connect, refuses, until

# Colours of the log.
ANSI = re.compile(r"\x1b\[[0-9;]*m")


class Load(threading.Thread):
    """Publishes to queues through one node and takes half of what it publishes, until it is stopped."""

    def __init__(self, node, queues):
        super().__init__(daemon=True)
        self.node, self.queues = node, queues
        self.confirmed, self.taken = {queue: [] for queue in queues}, {queue: [] for queue in queues}
        self.stopping, self.failure, self.rounds = threading.Event(), None, 0

    def run(self):
        try:
            connection = connect(self.node)
            channel = connection.channel()
            channel.confirm_delivery()
            for at, queue in enumerate(self.queues):
                channel.queue_declare(queue, durable=at % 2 == 0, arguments=MIRRORED)
            number = 0
            while not self.stopping.is_set():
                for queue in self.queues:
                    body = b"%d " % number + b"x" * 200
                    channel.basic_publish("", queue, body, PERSISTENT, mandatory=True)
                    self.confirmed[queue].append(body)
                    number += 1
                    if number % 2 == 0:
                        method, _, body = channel.basic_get(queue)
                        if method:
                            channel.basic_ack(method.delivery_tag)
                            self.taken[queue].append(body)
                self.rounds += 1
            connection.close()
        except BaseException as error:
            self.failure = error

    def at_work(self, rounds=5):
        """Waits until it has done some more."""
        wanted = self.rounds + rounds
        until(lambda: self.rounds >= wanted or self.failure, "the load stands still")
        assert self.failure is None, self.failure

    def stop(self):
        self.stopping.set()
        self.join(DEADLINE_S)
        assert self.failure is None and not self.is_alive(), self.failure

    def check(self, node):
        """Everything that was confirmed and not taken is there, once and in order."""
        connection = connect(node)
        channel = connection.channel()
        for queue in self.queues:
            taken = self.taken[queue]
            left = self.confirmed[queue][len(taken) :]
            assert taken == self.confirmed[queue][: len(taken)]
            assert list(self.rest(channel, queue, len(left))) == left
        connection.close()

    def rest(self, channel, queue, count):
        """Takes what waits: `count` messages, and whatever is behind them. An acknowledgement has no answer, so the last one may have gone
        with the node that it was said to, and its message comes again, marked; those before it were followed by confirms."""
        last = self.taken[queue][-1:]
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            method, _, body = channel.basic_get(queue)
            if method is None:
                if count <= 0:
                    return
                time.sleep(0.02)
                continue
            channel.basic_ack(method.delivery_tag)
            if method.redelivered and body in last:
                last = []
                continue
            count -= 1
            yield body


@pytest.fixture
def load(cluster, name):
    made = Load(cluster.nodes[0], [f"{name}-{at}" for at in range(16)])
    made.start()
    made.at_work()
    yield made
    made.stopping.set()
    made.join(DEADLINE_S)


def test_a_fourth_and_a_fifth_node_join_under_load(cluster, load):
    for count in (4, 5):
        cluster.add()
        cluster.start()
        ctl(cluster.nodes[0], "await_online_nodes", str(count), "--timeout", "60")
        seen = wait_for_voters(cluster.nodes[-1], count)
        assert sorted(seen["running_nodes"]) == sorted(map(name_of, cluster.nodes))
        # The metadata say so once all groups have it.
        members = {name_of(node): "member" for node in cluster.nodes}
        until(lambda members=members: status(cluster.nodes[-1])["membership"] == members, "a node still joins")
        load.at_work()
    load.stop()
    # The two that joined and one more are the majority now, and have everything.
    for node in cluster.nodes[:2]:
        node.kill()
    load.check(cluster.nodes[4])
    # Whoever joined finds the others again after a full stop.
    cluster.kill()
    cluster.start()
    wait_for_voters(cluster.nodes[3], 5)


def test_check_mirrors_passes_only_when_a_replaced_node_votes(cluster_of, name):
    cluster = cluster_of({"cluster.queue_groups": "1", "cluster.log_keep_bytes": "0", "cluster.catch_up_bytes_per_second": "1MiB"})
    one, two, replaced = cluster.nodes
    channel = connect(one).channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    for _ in range(40):
        channel.basic_publish("", name, bytes(100_000), PERSISTENT)
    replaced.kill()
    wipe(replaced)
    ctl(one, "forget_cluster_node", name_of(replaced))
    ctl(replaced.start(), "check_mirrors")
    two.kill()
    assert status(replaced)["membership"][name_of(replaced)] == "member"
    channel.basic_publish("", name, b"confirmed by the replaced node", PERSISTENT)
    assert channel.queue_declare(name, passive=True).method.message_count == 41


def test_a_cluster_keeps_the_number_of_groups_that_it_was_founded_with(cluster_of, name):
    """Whatever a node that joins is told, or one that starts again."""
    cluster = cluster_of({"cluster.queue_groups": "2"})
    channel = connect(cluster.nodes[0]).channel()
    channel.confirm_delivery()
    queues = [f"{name}-{at}" for at in range(16)]
    for at, queue in enumerate(queues):
        channel.queue_declare(queue, durable=at % 2 == 0, arguments=MIRRORED)
        channel.basic_publish("", queue, b"kept", PERSISTENT, mandatory=True)
    cluster.nodes[0].kill()
    for node in (cluster.nodes[0], cluster.add()):
        node.settings["cluster.queue_groups"] = "5"
    cluster.start()
    for node in cluster.nodes:
        assert [group["group"] for group in wait_for_voters(node, 4)["groups"]] == [0, 256, 257, 512, 513]
    channel = connect(cluster.nodes[3]).channel()
    assert [channel.basic_get(queue)[2] for queue in queues] == [b"kept"] * len(queues)


def test_what_clients_of_a_removed_node_held_returns(cluster, name):
    """It is removed while it runs and its clients hold what leaders on the other nodes have given them."""
    one, _, three = cluster.nodes
    channel = connect(three).channel()
    channel.confirm_delivery()
    # Of all groups, so that each node leads some.
    queues = [f"{name}-{at}" for at in range(16)]
    for at, queue in enumerate(queues):
        channel.queue_declare(queue, durable=at % 2 == 0, arguments=MIRRORED)
        channel.basic_publish("", queue, b"held", PERSISTENT, mandatory=True)
        assert channel.basic_get(queue)[2] == b"held"
    ctl(one, "forget_cluster_node", name_of(three))
    channel = connect(one).channel()
    for queue in queues:
        got = []

        def comes(queue=queue, got=got):
            method, _, body = channel.basic_get(queue, auto_ack=True)
            if method:
                got.append((body, method.redelivered))
            return bool(got)

        until(comes, f"what a client of the removed node held does not return to {queue}")
        assert got == [(b"held", True)]


def test_a_node_that_was_forgotten_is_told_and_its_disk_never_comes_back(cluster, load):
    one, _, three = cluster.nodes
    text = ctl(one, "forget_cluster_node", name_of(one), code=69)
    assert "cannot remove itself" in text
    assert "no member" in ctl(one, "forget_cluster_node", "rabbit@nowhere", code=69)
    assert "majority" in ctl(one, "forget_cluster_node", name_of(three), "--offline", code=69)
    # While it runs: it stops by itself, and says why.
    ctl(one, "forget_cluster_node", name_of(three))
    assert name_of(three) not in status(one)["disk_nodes"]
    until(lambda: three.look() is not None, "the node that was removed runs on")
    assert "was removed from the cluster" in three.log()
    assert three.wait() == 0
    wait_for_voters(one, 2)
    load.at_work()
    # With the same data it is told again; with none it is a new node of the old name.
    three.start(wait=False)
    until(lambda: three.look() is not None, "the node that was removed runs again")
    assert "was removed from the cluster" in three.log()
    assert three.wait() != 0
    wipe(three)
    three.start()
    seen = wait_for_voters(one, 3)
    ids = {member["node"]: member["id"] for member in seen["groups"][0]["members"]}
    assert ids[name_of(three)] == 4
    load.at_work()
    load.stop()
    load.check(three)


def test_nothing_is_removed_without_a_majority(cluster):
    one, two, three = cluster.nodes
    two.kill()
    three.kill()

    def refusal():
        return ctl(one, "forget_cluster_node", name_of(three), code=None)

    until(lambda: "hears no majority" in refusal(), "the minority removes a node, or does not say why not")
    text = refusal()
    assert "1 of 3 nodes" in text and name_of(two) in text and name_of(three) in text
    assert "hears no majority" in ctl(one, "cluster_status")
    began = time.monotonic()
    assert "the cluster has no majority" in ctl(one, "add_user", "late", "secret", code=None)
    report_figure("time until the refusal", time.monotonic() - began, 10)
    two.start(wait=False)
    two.wait_serving()
    one.wait_serving()
    # Two of three: the third may go. Then the second may not: nobody would be left but the first.
    ctl(one, "forget_cluster_node", name_of(three))
    wait_for_voters(one, 2)
    two.kill()
    time_limit = time.monotonic() + DEADLINE_S
    while "hears no majority" not in ctl(one, "forget_cluster_node", name_of(two), code=69):
        assert time.monotonic() < time_limit


def test_nobody_joins_and_nobody_is_drained_without_a_majority(cluster):
    """A node that is refused goes on as it was, and serves its clients."""
    one, two, three = cluster.nodes
    four = cluster.add(alone=True).start()
    client, sent_away = connect(four), connect(one)
    two.kill()
    three.kill()
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker):
        until(lambda: sent_away.process_data_events(time_limit=0.2), "the minority keeps its clients")
    member = f"{name_of(one)}:{cluster.ports[0]}"
    for node, words in ((four, ["join_cluster", member]), (one, ["drain"])):
        assert "hears no majority" in ctl(node, *words, code=69)
    client.channel()
    client.close()
    two.start()
    one.wait_serving()
    ctl(four, "join_cluster", member)
    until(lambda: name_of(four) in status(one)["running_nodes"], "the node does not join")
    three.start()
    wait_for_voters(one, 4)


def test_a_wiped_disk_is_refused_until_the_node_is_forgotten(cluster, load):
    one, two, three = cluster.nodes
    three.kill()
    wipe(three)
    three.start(wait=False)
    until(lambda: "forget_cluster_node" in three.log(), "the wiped node does not say what to do")
    assert f"{name_of(three)} is a member already, with another disk" in three.log()
    assert name_of(three) not in status(one)["running_nodes"]
    assert refuses(three)
    ctl(three, "ping")
    assert "does not serve yet" in ctl(three, "list_queues", code=69)
    assert f"forget_cluster_node {name_of(three)}" in ctl(three, "cluster_status", code=69)
    ctl(two, "forget_cluster_node", name_of(three))
    three.wait_serving()
    wait_for_voters(one, 3)
    load.at_work()
    load.stop()
    load.check(three)


def test_a_member_without_its_identity_is_no_new_node(cluster):
    """It was let in when the old one was forgotten, could not start with that one's logs, and nobody else came or went before it was forgotten too."""
    three = cluster.nodes[2]
    three.kill()
    shutil.rmtree(three.data_dir / "cluster")
    for _ in range(2):
        with pytest.raises(StartFailed, match="the file `identity` is missing"):
            three.start()


def test_all_nodes_are_replaced_one_after_another_and_have_everything(cluster, load):
    for at, node in enumerate(cluster.nodes):
        if at == 0:
            # The load's own node: it goes on through another one.
            load.stop()
        helper = cluster.nodes[(at + 1) % 3]
        node.kill()
        wipe(node)
        ctl(helper, "forget_cluster_node", name_of(node))
        node.start()
        wait_for_voters(helper, 3)
    # Nothing of what was written first is on any of these disks but by what the groups sent each other.
    cluster.kill()
    cluster.start()
    load.check(cluster.nodes[0])


def test_a_node_with_an_older_copy_of_its_data_gets_what_it_lacks(cluster, load, tmp_path):
    """As when the snapshot of a virtual machine is put back."""
    one, two, three = cluster.nodes
    assert three.stop() == 0
    copy = tmp_path / "copy"
    shutil.copytree(three.data_dir, copy, ignore=shutil.ignore_patterns("*.sock"))
    three.start()
    load.at_work()
    connect(one).channel().queue_declare("later", durable=True, arguments=MIRRORED)
    equal_mirrors(cluster.nodes)
    three.kill()
    wipe(three)
    shutil.copytree(copy, three.data_dir, dirs_exist_ok=True)
    three.start()
    load.at_work()
    equal_mirrors(cluster.nodes)
    connect(two).channel().queue_declare("last", durable=True, arguments=MIRRORED)
    load.stop()
    load.check(three)


@pytest.fixture
def small_logs(pytestconfig, tmp_path, request):
    """Three nodes that keep no log behind a checkpoint, and send snapshots slowly."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = Cluster(
        pytestconfig.getoption("--binary"),
        tmp_path / "cluster",
        **{
            "cluster.log_keep_bytes": "0",
            "journal.checkpoint_interval_ms": "300",
            "cluster.catch_up_bytes_per_second": "1MiB",
        },
    )
    try:
        yield made.start()
        if passed(request):
            equal_mirrors(made.nodes)
    finally:
        for at, node in enumerate(made.nodes):
            print(f"--- node {at + 1}")
            print(node.log_path.read_text(errors="replace")[-3000:])
        made.close()


def fill(node, queue, numbers, size=4096):
    """Publishes messages of `size` bytes, confirmed."""
    connection = connect(node)
    channel = connection.channel()
    channel.confirm_delivery()
    channel.queue_declare(queue, durable=True, arguments=MIRRORED)
    made = [b"%d " % number + b"x" * size for number in numbers]
    for body in made:
        channel.basic_publish("", queue, body, PERSISTENT, mandatory=True)
    connection.close()
    return made


def received(node):
    """Snapshots with messages that a node received, in order: (messages in it, messages that came)."""
    log = ANSI.sub("", node.log_path.read_text(errors="replace"))
    found = re.findall(r"snapshot received group=(?:\d+) messages=(\d+) came=(\d+)", log)
    return [(int(messages), int(came)) for messages, came in found if messages != "0"]


def came_of(node, messages):
    """Of each whole snapshot of so many messages, how many came with its last transfer: what the node lacked, or less. A leadership that moves meanwhile
    breaks a transfer off too, and the next one goes on with what has come."""
    return [came for whole, came in received(node) if whole == messages]


def begun(node):
    """Transfers of messages to a node of which something came."""
    return node.log_path.read_text(errors="replace").count("receiving the messages of a snapshot")


def group_with(node, entries):
    """The group of durable queues with the most entries, at least so many."""
    found = max((g for g in status(node)["groups"] if g["kind"] == "durable"), key=lambda g: g["log_next"])
    assert found["log_next"] > entries
    return found


def check_alone(cluster, node, queue, wanted):
    """All others are away, so this node leads, and what it serves is from its own disk."""
    for other in cluster.nodes:
        if other is not node:
            ctl(other, "stop_app")
    until(lambda: {group["leader"] for group in status(node)["groups"]} == {name_of(node)}, "others lead, or nobody")
    connection = connect(node)
    assert bodies(connection.channel(), queue, len(wanted)) == wanted
    connection.close()


def no_log(node):
    """Whether a checkpoint of the node has all that is in a queue, and its log nothing: who lacks it gets a snapshot."""
    here = group_with(node, 0)
    return here["log_first"] == here["log_next"]


def test_a_transfer_goes_on_after_its_receiver_and_its_sender_were_killed(small_logs, name):
    cluster = small_logs
    sent = fill(cluster.nodes[0], name, range(1200))
    until(lambda: all(map(no_log, cluster.nodes)), "logs are kept")
    four = cluster.add()
    four.start(wait=False)
    until(lambda: begun(four) == 1, "no transfer begins")
    assert not received(four), "the transfer is over before it can be broken off"
    four.kill()
    four.start(wait=False)
    until(lambda: begun(four) == 2, "no transfer begins again")
    assert not received(four), "the transfer is over before it can be broken off"
    sender = next(node for node in cluster.nodes if name_of(node) == group_with(cluster.nodes[0], 0)["leader"])
    sender.kill()
    sender.start()
    four.wait_serving()
    wait_for_voters(four, 4)
    check_alone(cluster, four, name, sent)
    # What had come before the sender died did not come again.
    (messages, came) = received(four)[-1]
    assert messages == len(sent) and came < messages, received(four)


def test_a_queue_works_while_a_new_mirror_gets_its_messages(small_logs, name):
    """5 MB at 1 MiB/s: who waited for the end would notice."""
    cluster = small_logs
    sent = fill(cluster.nodes[0], name, range(1200))
    until(lambda: all(map(no_log, cluster.nodes)), "logs are kept")
    four = cluster.add()
    four.start(wait=False)
    until(lambda: begun(four), "no transfer begins")
    connection = connect(cluster.nodes[1])
    channel = connection.channel()
    channel.confirm_delivery()
    confirms = [time.monotonic()]
    while not received(four):
        sent.append(b"meanwhile %d" % len(sent))
        channel.basic_publish("", name, sent[-1], PERSISTENT, mandatory=True)
        confirms.append(time.monotonic())
        time.sleep(0.01)
    connection.close()
    slowest_s = max(later - earlier for earlier, later in itertools.pairwise(confirms))
    report_figure("longest confirm", slowest_s, (confirms[-1] - confirms[0]) / 2)
    four.wait_serving()
    wait_for_voters(four, 4)
    check_alone(cluster, four, name, sent)


def staged(node, size):
    """Bodies of `fill` in a node's journal."""
    return sum(path.read_bytes().count(b"x" * size) for path in (node.data_dir / "journal").glob("*.journal"))


def kept(node):
    """Messages that a node found again that a snapshot had brought before it was killed, by start."""
    log = ANSI.sub("", node.log_path.read_text(errors="replace"))
    return [int(count) for count in re.findall(r"interrupted snapshot group=(?:\d+) messages=(\d+)", log)]


def test_a_receiver_that_is_killed_gets_only_what_it_lacked(small_logs, name):
    """16 MB at 1 MiB/s, so that also a loaded machine comes in time to break it off."""
    cluster, size = small_logs, 65_536
    sent = fill(cluster.nodes[0], name, range(250), size)
    until(lambda: all(map(no_log, cluster.nodes)), "logs are kept")
    four = cluster.add()
    four.start(wait=False)
    # Two records of 16 are in the file, and a part of a third one: the kill may tear the last.
    until(lambda: staged(four, size) > 32, "no transfer comes on")
    assert not received(four), "the transfer is over before it can be broken off"
    four.kill()
    four.start(wait=False)
    until(lambda: received(four) or staged(four, size) >= 96, "no transfer comes on again")
    # What two lives got: the first one's is in a checkpoint of the second one by now, or behind it.
    again = not received(four)
    if again:
        four.kill()
        four.start(wait=False)
    four.wait_serving()
    wait_for_voters(four, 4)
    found = kept(four)
    assert len(found) == 1 + again and found[0] >= 32 and found == sorted(found), found
    assert came_of(four, len(sent))[0] <= len(sent) - found[-1]
    check_alone(cluster, four, name, sent)


def test_a_mirror_that_was_away_for_long_keeps_what_it_has(small_logs, name):
    cluster = small_logs
    three = cluster.nodes[2]
    sent = fill(cluster.nodes[0], name, range(300))

    def has_all():
        # What is in a checkpoint outlives a kill.
        return no_log(three) and group_with(three, 0)["log_next"] == group_with(cluster.nodes[0], 0)["log_next"]

    until(has_all, "a node stays behind")
    three.kill()
    missed = group_with(cluster.nodes[0], 0)
    sent += fill(cluster.nodes[1], name, range(300, 600))

    def purged(node):
        groups = {group["group"]: group for group in status(node)["groups"]}
        return groups[missed["group"]]["log_first"] > missed["log_next"]

    until(lambda: purged(cluster.nodes[0]) and purged(cluster.nodes[1]), "what was missed stays in the logs")
    three.start()
    until(lambda: came_of(three, 600), "no snapshot comes")
    assert came_of(three, 600)[0] <= 300
    check_alone(cluster, three, name, sent)


def test_nobody_is_drained_while_the_next_one_gets_what_it_missed(small_logs, name):
    """Nodes are restarted one after the other. Publishers would wait for the rest of a snapshot, 15 MB at 1 MiB/s: so that also a loaded machine asks
    in time."""
    one, two, three = small_logs.nodes
    fill(one, name, range(10))
    three.kill()
    fill(one, name, range(10, 1210), 12_288)
    until(lambda: no_log(one) and no_log(two), "logs are kept")
    three.start()
    until(lambda: "has caught up" in ctl(two, "check_if_node_is_quorum_critical", code=None), "two can be spared")
    # Refused while its operator still waits, and not done later.
    assert "has caught up" in ctl(two, "drain", "--timeout", "6", code=69)
    assert "safe to stop" in ctl(two, "drain")
    assert came_of(three, 1210)
    ctl(two, "revive")


def serves_on(node, name):
    """A node that has no other to ask serves for longer than what it was told last would last."""
    channel = connect(node).channel()
    channel.confirm_delivery()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)
    began, number = time.monotonic(), 0
    while time.monotonic() < began + 3:
        number += 1
        channel.basic_publish("", name, b"%d" % number, PERSISTENT, mandatory=True)
        assert channel.basic_get(name, auto_ack=True)[2] == b"%d" % number


def test_a_cluster_of_one_node_serves_on(cluster_of, name):
    node = cluster_of({"count": 1}).nodes[0]
    serves_on(node, name)
    # Kolla-Ansible does so before each restart, also with one controller.
    assert "safe to stop" in ctl(node, "drain")
    assert node.stop() == 0
    node.start()
    serves_on(node, f"{name}-again")


def test_a_cluster_that_shrinks_to_one_node_serves_on(cluster, name):
    one, two, three = cluster.nodes
    for gone in (three, two):
        ctl(one, "forget_cluster_node", name_of(gone))
        serves_on(one, f"{name}-{name_of(gone)}")


def test_nodes_that_are_drained_at_once_leave_a_majority(cluster):
    with ThreadPoolExecutor() as pool:
        answers = list(pool.map(lambda node: ctl(node, "drain", code=None), cluster.nodes))
    drained = ["safe to stop" in answer for answer in answers]
    assert sum(drained) == 1, answers
    assert all(done or "is drained too" in answer for done, answer in zip(drained, answers, strict=True)), answers


def test_start_app_overrides_a_stop_app_that_commits_late(cluster_of):
    nodes = cluster_of({"cluster.silence_ms": 2000}).nodes
    leader = next(group["leader"] for group in status(nodes[0])["groups"] if group["group"] == 0)
    node, *peers = sorted(nodes, key=lambda node: name_of(node) != leader)
    for peer in peers:
        peer.signal(signal.SIGSTOP)
    try:
        assert "the change may be made" in ctl(node, "stop_app", code=None)
        assert "majority" in ctl(node, "start_app", code=69)
    finally:
        for peer in peers:
            peer.signal(signal.SIGCONT)
    until(lambda: "Error" not in ctl(node, "start_app", code=None), "the majority is back")
    ctl(node, "add_vhost", "later")
    assert status(node)["maintenance_status"][leader] == "not under maintenance"
    node.wait_serving()


def test_a_drained_node_leads_nothing_and_is_safe_to_stop(cluster, load):
    one, two, three = cluster.nodes
    client = connect(three)
    assert "safe to stop" in ctl(three, "drain")
    assert f"{name_of(three)} is drained too" in ctl(two, "drain", code=69)
    seen = status(one)
    assert seen["maintenance_status"][name_of(three)] == "under maintenance"
    assert name_of(three) not in {group["leader"] for group in seen["groups"]}
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker) as closed:
        client.process_data_events(time_limit=DEADLINE_S)
    assert closed.value.reply_code == 320
    with pytest.raises(pika.exceptions.AMQPError):
        connect(three)
    load.at_work()
    ctl(three, "revive")
    three.wait_serving()
    ctl(three, "drain")
    assert three.stop() == 0
    load.at_work()
    # One of two that are left is needed for a majority.
    until(lambda: name_of(three) not in status(one)["running_nodes"], "the stopped node counts as running")
    assert name_of(three) in ctl(two, "drain", code=69)
    three.settings.update({"log.default.level": "debug", "log.console.level": "debug"})
    three.start()
    assert status(one)["maintenance_status"][name_of(three)] == "not under maintenance"

    def spread():
        leaders = [group["leader"] for group in status(one)["groups"] if group["kind"] != "metadata"]
        counts = [leaders.count(name_of(node)) for node in cluster.nodes]
        return max(counts) - min(counts) < 2

    until(spread, "leaderships do not spread over a node that came back")
    # One at a time: each of the others hands over one a second, so five take two seconds.
    taken = [datetime.fromisoformat(at) for at in re.findall(r"(\S+)Z +DEBUG leading group=[1-9]", ANSI.sub("", three.log()))]
    assert (taken[-1] - taken[0]).total_seconds() > 0.5, taken
    load.stop()
    load.check(three)


def test_who_stops_hands_nothing_to_a_drained_node(cluster):
    """That one would hand it on, and publishers would pause twice."""
    one, two, three = cluster.nodes
    ctl(one, "drain")

    def led():
        return {group["group"] for group in status(three)["groups"] if group["leader"] == name_of(two) and group["kind"] != "metadata"}

    def began():
        """Groups that the drained node leads when another one has stopped."""
        until(lambda: len(led()) > 5, "leaderships do not spread over the others")
        ctl(one, "set_log_level", "debug")
        before = len(one.log())
        assert two.stop() == 0
        ctl(one, "set_log_level", "info")
        found = set(re.findall(r"leading group=([1-9]\d*)", ANSI.sub("", one.log()[before:])))
        two.start()
        return found

    # Should one of them have had an election, anybody may have won. On a machine that stood still all have one, but not each time.
    assert any(len(began()) < 3 for _ in range(3))


def go_on_alone(node):
    """Tells the node to be a cluster of its own as soon as it takes that."""
    refusals = []

    def is_told():
        try:
            ctl(node, "force_standalone_boot")
        except AssertionError as refusal:
            refusals.append(refusal)
            return False
        return True

    until(is_told, "it goes on alone", describe=lambda: refusals[-1])


@pytest.mark.parametrize("power_cut", [False, True])
def test_one_node_is_left_and_goes_on_with_all_it_has(cluster, load, power_cut):
    """Two of three disks are lost for good, and perhaps the power of the third node's machine too."""
    one, two, three = cluster.nodes
    assert "hears a majority" in ctl(one, "force_standalone_boot", code=69)
    load.stop()
    # A majority may have confirmed without the first; it is not to be behind.
    assert equal_mirrors(cluster.nodes)
    cluster.kill()
    wipe(two)
    if power_cut:
        one.boot_id = "another"
    one.start(wait=False)
    until(lambda: "majority" in ctl(one, "list_queues", code=None), "the node does not say what it waits for")
    # Not before it has looked for the others for a while.
    go_on_alone(one)
    one.wait_serving()
    until(lambda: list(status(one)["membership"]) == [name_of(one)], "the others stay members")
    if power_cut:
        # What did not wait for the disk is gone with the power, but for the queues.
        for queue in load.queues[1::2]:
            load.taken[queue] = load.confirmed[queue] = []
    load.check(one)
    # One was not lost after all: it is a node of another cluster, which has no majority.
    three.start(wait=False)
    until(lambda: "another cluster" in three.log(), "a node of the old cluster is heard")
    assert "majority" in ctl(three, "list_queues", code=None)
    # Whoever tells all that are left to go on alone would have two clusters.
    assert f"{name_of(one)} has gone on" in ctl(three, "force_standalone_boot", code=69)
    three.kill()
    wipe(three)
    # Empty disks in the places of the lost ones, under their old names.
    cluster.start()
    wait_for_voters(one, 3)
    one.kill()
    connection = connect(two)
    channel = connection.channel()
    channel.confirm_delivery()
    channel.basic_publish("", load.queues[0], b"new", PERSISTENT, mandatory=True)
    assert connect(three).channel().basic_get(load.queues[0], auto_ack=True)[2] == b"new"


def test_one_node_is_left_that_was_to_be_removed(cluster, load):
    """It hears of that again only once it is alone."""
    one, two, _ = cluster.nodes
    load.stop()
    assert equal_mirrors(cluster.nodes)
    # Nobody goes while another one joins, and that one has ended.
    for _ in range(4):
        joining = cluster.add()
        joining.start(wait=False)
        until(lambda: name_of(joining) in status(two)["membership"], "nobody joins")
        joining.kill()
        if status(two)["membership"][name_of(joining)] == "joining":
            break
    else:
        pytest.fail("nodes join before they can be ended")
    removal = {"target": ctl, "args": (two, "forget_cluster_node", name_of(one)), "kwargs": {"code": None}}
    threading.Thread(**removal, daemon=True).start()
    until(lambda: status(two)["membership"][name_of(one)] == "leaving", "it is not removed")
    cluster.kill()
    one.start(wait=False)
    until(lambda: "majority" in ctl(one, "list_queues", code=None), "the node does not say what it waits for")
    go_on_alone(one)
    one.wait_serving()
    until(lambda: status(one)["membership"] == {name_of(one): "member"}, "it is not the only one, or no member")
    load.check(one)


def test_of_two_nodes_that_are_left_one_goes_on_alone(cluster_of):
    """Both are told to, again and again: also while the first one begins anew, and answers nobody."""
    nodes = cluster_of({"count": 4}).nodes
    for node in nodes[2:]:
        node.kill()
    told = []

    def tell(node):
        def is_done():
            try:
                ctl(node, "force_standalone_boot")
                told.append(node)
            except AssertionError:
                pass
            return told

        until(is_done, "nobody goes on alone")

    with ThreadPoolExecutor() as pool:
        list(pool.map(tell, nodes[:2]))
    assert len(told) == 1
    told[0].wait_serving()
    # The other one would not be compared before it has waited for a majority.
    next(node for node in nodes if node not in told).kill()


def test_a_node_alone_joins_when_it_is_told_to(cluster, load):
    one = cluster.nodes[0]
    member = f"{name_of(one)}:{cluster.ports[0]}"
    four = cluster.add(alone=True)
    four.start()
    connection = connect(four)
    connection.channel().queue_declare("own")
    assert "queues" in ctl(four, "join_cluster", member, code=69)
    connection.channel().queue_delete("own")
    connection.close()
    assert ctl(four, "join_cluster", "node9@127.0.0.1:1", code=69)
    ctl(four, "join_cluster", "--disc", member)
    until(lambda: name_of(four) in status(one)["running_nodes"], "the node does not join")
    four.wait_serving()
    wait_for_voters(one, 4)
    assert "already a member" in ctl(four, "join_cluster", name_of(one))
    load.at_work()
    load.stop()
    load.check(four)
    # It is one of the cluster from now on, without a word in its configuration.
    four.kill()
    four.start()
    until(lambda: name_of(four) in status(one)["running_nodes"], "the node is not of the cluster any more")


def test_what_a_client_makes_while_its_node_is_told_to_join_is_not_lost(cluster, name):
    one = cluster.nodes[0]
    four = cluster.add(alone=True)
    four.start()
    channel = connect(four).channel()
    channel.confirm_delivery()
    with ThreadPoolExecutor() as pool:
        # The node waits for its answer.
        one.signal(signal.SIGSTOP)
        try:
            joins = pool.submit(ctl, four, "join_cluster", f"{name_of(one)}:{cluster.ports[0]}", code=None)
            time.sleep(1)
            channel.queue_declare(name, durable=True)
            channel.basic_publish("", name, b"confirmed", PERSISTENT, mandatory=True)
        finally:
            one.signal(signal.SIGCONT)
        assert "this node has queues" in joins.result()
    four.wait_serving()
    assert connect(four).channel().basic_get(name, auto_ack=True)[2] == b"confirmed"


def test_a_founder_that_never_came_up_is_forgotten_and_replaced(cluster):
    one, two, three = cluster.nodes
    cluster.kill()
    for node in cluster.nodes:
        wipe(node)
        node.start(wait=False)
    # It has its place, and has not said that it is up.
    until(lambda: "member of the cluster; waiting" in three.log(), "it has no place")
    three.kill()
    one.wait_serving()
    two.wait_serving()
    assert name_of(three) in status(one)["membership"]
    wipe(three)
    three.start(wait=False)
    until(lambda: f"forget_cluster_node {name_of(three)}" in three.log(), "it does not say what to do")
    ctl(one, "forget_cluster_node", name_of(three))
    three.wait_serving()
    wait_for_voters(one, 3)


def test_a_founder_that_is_told_of_no_cluster_any_more_does_not_run_alone(cluster):
    one = cluster.nodes[0]
    one.stop()
    told = dict(one.settings)
    one.settings = {key: value for key, value in told.items() if not key.startswith("cluster_formation.")}
    with pytest.raises(StartFailed, match="no nodes are listed"):
        one.start()
    one.settings = told
    one.start()
    wait_for_voters(one, 3)


def test_a_node_alone_has_the_same_verbs(launch):
    node = launch("alone").start()
    seen = status(node)
    assert seen["disk_nodes"] == seen["running_nodes"] and len(seen["disk_nodes"]) == 1
    assert seen["groups"] == []
    ctl(node, "await_online_nodes", "1")
    assert "is standalone" in ctl(node, "forget_cluster_node", "rabbit@other", code=69)
    assert "1 of 2 nodes" in ctl(node, "await_online_nodes", "2", "--timeout", "1", code=70)
    with pytest.raises(pika.exceptions.AMQPError):
        pika.BlockingConnection(pika.URLParameters(node.url(user="nobody:nothing")))
    node.close()


def test_a_node_that_was_counted_as_down_and_has_it_from_a_snapshot_says_that_it_is_there(small_logs, name):
    """It hung for so long that the log has nothing any more of what it missed."""
    first, _, hung = small_logs.nodes
    connection = connect(first)
    channel = connection.channel()

    def running():
        # The log goes on, and so do its checkpoints.
        channel.queue_declare(name)
        channel.queue_delete(name)
        return name_of(hung) in status(first)["running_nodes"]

    hung.signal(signal.SIGSTOP)
    try:
        until(lambda: not running(), "it is not counted as down")
        after = time.monotonic() + 2
        until(lambda: not running() and time.monotonic() > after, "no checkpoints")
    finally:
        hung.signal(signal.SIGCONT)
    until(running, "it stays counted as down")
    connection.close()
