"""A node starts from data that are older than its cluster's memberships: a restored copy, or the disk of a node that was away."""

import contextlib
import itertools
import os
import shlex
import shutil
import signal
import struct
import subprocess
import time
from pathlib import Path

import pika
import pytest
from harness.clock import HostClock
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, runs, wait_for_voters, wipe
from harness.federation import until
from harness.manual import adapted, shell_block
from harness.marks import has_mark
from harness.options import kind
from harness.paths import ROOT
from harness.servers import Leveret, free_port, serves

SETTINGS = {"cluster.queue_groups": "1", "journal.segment_size_bytes": "1MiB"}
QUEUE = "orders"
FIRST_PLACED_GROUPS = (288, 544)
RECOVERED = "has caught up in all groups"
SETS_ASIDE = "to the folder set-aside, and restarts to rejoin"
REFUSES_PEER = "not following a peer until"


@pytest.fixture
def make(pytestconfig, tmp_path):
    """Makes a cluster of so many listed nodes, without starting it."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = []

    def make(count):
        made.append(Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", count, **SETTINGS))
        return made[0]

    yield make
    for cluster in made:
        print(cluster.report(30))
        cluster.close()


@contextlib.contextmanager
def connect(node):
    """A connection that is not closed after a failure, because that would wait for a stalled queue."""
    connection = pika.BlockingConnection(pika.URLParameters(node.url() + "?heartbeat=0"))
    yield connection
    connection.close()


def declare(node, arguments=None, durable=True):
    with connect(node) as connection:
        connection.channel().queue_declare(QUEUE, durable=durable, arguments=arguments)


def replicas(count):
    return {"x-queue-type": "quorum", "x-quorum-initial-group-size": count}


def publish(node, *bodies):
    with connect(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for body in bodies:
            channel.basic_publish("", QUEUE, body, pika.BasicProperties(delivery_mode=2), mandatory=True)


def waiting(node):
    """The bodies in the queue, which keeps them."""
    with connect(node) as connection:
        channel = connection.channel()
        return list(iter(lambda: channel.basic_get(QUEUE)[2], None))


def take_copy(node):
    node.signal(signal.SIGSTOP)
    os.waitid(os.P_PID, node.process.pid, os.WSTOPPED | os.WNOWAIT)
    shutil.copytree(node.data_dir, f"{node.data_dir}.copy", ignore=shutil.ignore_patterns("*.sock"))
    node.signal(signal.SIGCONT)


def put_back(node):
    node.kill()
    wipe(node)
    shutil.copytree(f"{node.data_dir}.copy", node.data_dir)


def await_log(node, text):
    until(lambda: text in node.log(), f"{name_of(node)} logs {text!r}")


def restart_witnessed(node, peers):
    """Restarts a node until its peers have saved a mark of the new boot, which no earlier copy knows."""
    node.restart()
    until(lambda: all(has_mark(peer.data_dir, node.data_dir) for peer in peers), "the peers have a mark")


def holder_and_others(cluster):
    def holds(node):
        return any((node.data_dir / "checkpoints" / f"group-{group}.checkpoint").exists() for group in FIRST_PLACED_GROUPS)

    holder = next(filter(holds, cluster.nodes))
    return holder, [node for node in cluster.nodes if node is not holder]


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def compiled(source, folder):
    """Builds a library to preload from a C file beside this one."""
    library = folder / f"{source}.so"
    subprocess.run(["cc", "-shared", "-fPIC", Path(__file__).parents[1] / source, "-o", library], check=True)
    return library


def signal_all(nodes, number):
    for node in nodes:
        node.signal(number)


def grow_after_a_copy(make, origin, count):
    """One node with a message is copied, grows to `count` nodes, and gets a second message."""
    cluster = make(1)
    first = cluster.nodes[0]
    if origin == "standalone":
        first.settings = {key: value for key, value in first.settings.items() if key not in cluster.founders()}
        start_standalone(first)
    cluster.start()
    declare(first)
    publish(first, b"before")
    take_copy(first)
    if origin == "standalone":
        ctl(start_standalone(cluster.add(alone=True)), "join_cluster", f"{name_of(first)}:{cluster.ports[0]}")
    while len(cluster.nodes) < count:
        cluster.add().start()
    for node in cluster.nodes:
        node.wait_serving()
        wait_for_voters(node, count)
    publish(first, b"between")
    return cluster


def start_standalone(node):
    """The first start is made without the cookie, which saves the wait for a cluster's notice."""
    cookie = node.settings.pop("cluster.cookie_file")
    node.start().stop()
    node.settings["cluster.cookie_file"] = cookie
    return node.start()


def set_aside_bodies(cluster, node):
    """Starts the folder that a node has set aside, as the manual says, and reads the queue."""
    [folder] = (node.data_dir / "set-aside").iterdir()
    assert str(folder) in ctl(node, "check_damage", code=69)
    with Leveret(node.binary, folder) as old:
        names = {"/var/lib/leveret/set-aside/NUMBER": folder, "leveret@node1": name_of(node), "/etc/leveret/cookie": cluster.cookie}
        ports = {"25673": free_port(), "15673": free_port(), "5673": old.port}
        block = adapted(shell_block(ROOT / "docs/operate/disk-images.md", "set-aside"), names | ports)
        old.command = lambda: [node.binary, *shlex.split(block.replace("\\\n", ""))[1:]]
        bodies = waiting(old.start())
    shutil.rmtree(folder.parent)
    return bodies


@pytest.mark.parametrize("change", ["grown", "moved"])
def test_former_only_voter_does_not_elect_itself(make, change):
    cluster = make(3).start()
    declare(cluster.nodes[0], replicas(1))
    publish(cluster.nodes[0], b"before")
    holder, others = holder_and_others(cluster)
    take_copy(holder)
    for words in [("shrink", name_of(holder))] if change == "moved" else [("add_member", QUEUE, name_of(node)) for node in others]:
        ctl(holder, *words)
    publish(holder, b"between")
    put_back(holder)
    signal_all(others, signal.SIGSTOP)
    # Each start without peers could raise the term of the copy.
    for _ in range(3):
        holder.kill()
        await_log(holder.start(wait=False), "waiting for the others")
        time.sleep(0.7)
    signal_all(others, signal.SIGCONT)
    for node in cluster.nodes:
        node.wait_serving()
        publish(node, b"after")
    assert waiting(holder) == [b"before", b"between"] + [b"after"] * 3
    assert equal_mirrors(cluster.nodes) == 4
    assert all(runs(node) and "committed entries" not in node.log() for node in cluster.nodes)


@pytest.mark.parametrize("durable", [True, False], ids=["durable", "transient"])
def test_sessions_continue_when_the_only_replica_goes_back(make, durable):
    cluster = make(3).start()
    ctl(cluster.nodes[0], "set_policy", "one", QUEUE, '{"ha-mode": "exactly", "ha-params": 1}')
    declare(cluster.nodes[0], durable=durable)
    publish(cluster.nodes[0], b"before")
    holder, others = holder_and_others(cluster)
    take_copy(holder)
    # The second round puts back a copy from before the generation that the first one began.
    for _ in range(2):
        restart_witnessed(holder, others)
        publish(others[0], b"lost")
        with connect(others[0]) as connection:
            channel = connection.channel()
            while (held := channel.basic_get(QUEUE))[2] != b"lost":
                pass
            put_back(holder)
            holder.start()
            await_log(holder, "the only replica of a group is an older copy")
            for node in cluster.nodes:
                publish(node, b"after")
            # This acknowledgement must not settle a new message with the same number.
            channel.basic_ack(held[0].delivery_tag)
        assert waiting(others[0]) == [b"before"] + [b"after"] * 3
        await_log(holder, RECOVERED)
    assert "its only replica is an older copy" in ctl(others[0], "check_damage", code=69)


def test_copy_has_caught_up_only_when_its_disk_records_that(make):
    cluster = make(3).start()
    restored, *others = cluster.nodes
    declare(restored)
    take_copy(restored)
    restart_witnessed(restored, others)
    put_back(restored)
    # A folder in the place of the temporary file makes each write of the record fail.
    obstacle = restored.data_dir / "cluster" / "progress-new"
    obstacle.unlink(missing_ok=True)
    obstacle.mkdir()
    publish(restored.start(), b"before")
    assert f"{name_of(restored)}: behind" in ctl(restored, "check_mirrors", "--timeout", "3", code=75)
    assert f"wait until {name_of(restored)} has caught up" in ctl(others[0], "check_if_node_is_quorum_critical", code=69)
    assert RECOVERED not in restored.log()
    obstacle.rmdir()
    equal_mirrors(cluster.nodes)
    restored.kill()
    others[0].kill()
    publish(restored.start(), b"after")
    assert waiting(restored) == [b"before", b"after"]


def test_sessions_continue_with_a_copy_that_no_peer_recognises(make):
    cluster = make(3).start()
    declare(cluster.nodes[0], replicas(1))
    publish(cluster.nodes[0], b"before")
    holder, others = holder_and_others(cluster)
    take_copy(holder)
    for _ in range(2):
        holder.restart()
        publish(others[0], b"lost")
    put_back(holder)
    # A node does not check the marks of boots before the first that it remembers.
    path = holder.data_dir / "cluster" / "progress"
    progress = b"\x01" + path.read_bytes()[1:10] + struct.pack("<HQQH", 1, int(time.time() * 1000), 0, 0)
    path.write_bytes(progress + struct.pack("<I", crc32c(progress)))
    holder.start()
    publish(others[0], b"after")
    assert waiting(others[0]) == [b"before", b"after"] and "older copy" not in holder.log()


def test_stream_on_an_only_replica_that_went_back_reuses_no_offset(make):
    cluster = make(3).start()
    declare(cluster.nodes[0], {"x-queue-type": "stream", "x-initial-cluster-size": 1})
    publish(cluster.nodes[0], b"before")
    holder, others = holder_and_others(cluster)
    take_copy(holder)
    restart_witnessed(holder, others)
    publish(holder, b"lost")

    def reader(connection):
        channel = connection.channel()
        channel.basic_qos(prefetch_count=10)
        return (body for _, _, body in channel.consume(QUEUE, arguments={"x-stream-offset": "first"}, inactivity_timeout=60))

    with connect(others[0]) as connection:
        early = reader(connection)
        assert [next(early), next(early)] == [b"before", b"lost"]
        put_back(holder)
        publish(holder.start(), b"after")
        late = reader(connection)
        assert [next(early), next(late), next(late)] == [b"after", b"before", b"after"]


def test_copy_from_before_a_shrink_continues_as_the_only_replica(make):
    cluster = make(3).start()
    declare(cluster.nodes[0], replicas(1))
    publish(cluster.nodes[0], b"before")
    holder, others = holder_and_others(cluster)
    ctl(holder, "add_member", QUEUE, name_of(others[0]))
    take_copy(holder)
    ctl(holder, "delete_member", QUEUE, name_of(others[0]))
    put_back(holder)
    holder.start()
    await_log(holder, "the only replica of a group is an older copy")
    publish(others[1], b"after")
    assert waiting(others[0]) == [b"before", b"after"]


@pytest.mark.parametrize(("origin", "count"), [("listed", 3), ("standalone", 2)])
def test_copy_from_before_growth_rejoins_and_keeps_what_it_confirmed_alone(make, origin, count):
    cluster = grow_after_a_copy(make, origin, count)
    first, *others = cluster.nodes
    cluster.kill()
    put_back(first)
    publish(first.start(), b"alone")
    for node in others:
        node.start(wait=False)
    await_log(first, RECOVERED)
    for node in cluster.nodes:
        node.wait_serving()
    publish(first, b"after")
    assert set_aside_bodies(cluster, first) == [b"before", b"alone"]
    assert waiting(first) == [b"before", b"between", b"after"]
    assert equal_mirrors(cluster.nodes) == 3


@pytest.mark.parametrize("origin", ["listed", "standalone"])
def test_copy_from_before_growth_serves_no_client_while_its_cluster_runs(make, origin):
    cluster = grow_after_a_copy(make, origin, 3)
    first = cluster.nodes[0]
    put_back(first)
    publish(first.start(), b"after")
    assert waiting(cluster.nodes[1]) == [b"before", b"between", b"after"]


def test_damaged_only_voter_listens_for_its_cluster_before_it_elects_itself(make):
    """Damage may have removed the other voters from its log."""
    cluster = make(1)
    cluster.start()
    node = cluster.nodes[0]
    node.stop()
    (node.data_dir / "cluster" / "progress").write_bytes(b"damaged")
    node.settings |= {"log.default.level": "debug", "log.console.level": "debug"}
    node.start()
    log = node.log().rpartition("starting Leveret")[2]
    assert log.index("this node may lack data") < log.index("new candidate")


def test_lone_copy_of_a_forgotten_node_stops_if_its_list_names_a_member(make):
    cluster = grow_after_a_copy(make, "listed", 2)
    first, second = cluster.nodes
    ctl(second, "forget_cluster_node", name_of(first))
    first.wait()
    put_back(first)
    port = second.settings["cluster.listen"].split(":")[1]
    first.settings["cluster_formation.classic_config.nodes.2"] = f"{name_of(second)}:{port}"
    assert first.start(wait=False).wait() != 0
    assert "was removed from the cluster" in first.log() and "listening for AMQP" not in first.log()


def test_copy_of_a_forgotten_node_does_not_disturb_the_only_member(make):
    cluster = grow_after_a_copy(make, "listed", 2)
    first, second = cluster.nodes
    take_copy(second)
    ctl(first, "forget_cluster_node", name_of(second))
    second.wait()
    put_back(second)
    first.kill()
    second.start(wait=False)
    first.start()
    assert second.wait() != 0
    assert waiting(first) == [b"before", b"between"] and SETS_ASIDE not in first.log()


def test_member_returns_although_it_had_not_saved_the_new_addresses(make):
    first = grow_after_a_copy(make, "listed", 3).nodes[0]
    first.kill()
    shutil.copy(f"{first.data_dir}.copy/cluster/members", first.data_dir / "cluster" / "members")
    first.start()
    first.wait_serving()
    assert waiting(first) == [b"before", b"between"]


def test_member_returns_after_all_its_peers_were_replaced(make):
    cluster = make(3).start()
    away, *old = cluster.nodes
    declare(away)
    publish(away, b"before")
    away.stop()
    for count in 4, 5:
        new = cluster.add().start()
        wait_for_voters(new, count)
    for node in old:
        ctl(new, "forget_cluster_node", name_of(node))
        node.wait()
    publish(new, b"between")
    # Its list names only the removed nodes.
    away.start()
    assert waiting(away) == [b"before", b"between"]
    assert equal_mirrors(cluster.nodes) == 3 and SETS_ASIDE not in away.log()


def restore_two_after_growth(make, count):
    """A cluster of `count` nodes grows to five and is killed. Two nodes get their copies from before. Returns it, the two and the others."""
    cluster = make(count).start()
    pair = cluster.nodes[:2]
    declare(pair[0])
    publish(pair[0], b"before")
    equal_mirrors(cluster.nodes)
    for node in pair:
        take_copy(node)
    while len(cluster.nodes) < 5:
        cluster.add().start()
    for node in cluster.nodes:
        wait_for_voters(node, 5)
    publish(pair[0], b"between")
    equal_mirrors(cluster.nodes)
    for node in pair:
        restart_witnessed(node, cluster.nodes[2:])
    cluster.kill()
    for node in pair:
        put_back(node)
    return cluster, pair, cluster.nodes[2:]


def fork(pair, prefix=()):
    """The two copies confirm a message by themselves."""
    pair[0].start(prefix=prefix, wait=False)
    pair[1].start()
    pair[0].wait_serving()
    publish(pair[0], b"alone")


def check_both_rejoin(cluster, pair):
    cluster.start()
    for node in pair:
        await_log(node, RECOVERED)
        node.wait_serving()
    assert waiting(pair[0]) == [b"before", b"between"]
    for node in pair:
        assert set_aside_bodies(cluster, node) == [b"before", b"alone"]
    assert equal_mirrors(cluster.nodes) == 3


def test_two_copies_that_were_a_majority_rejoin_the_grown_cluster(make):
    cluster, pair, _ = restore_two_after_growth(make, 2)
    fork(pair)
    check_both_rejoin(cluster, pair)


@pytest.mark.parametrize("other", ["running", "restarted"])
def test_rejoining_node_does_not_follow_the_other_copy(make, other, tmp_path):
    cluster, pair, intact = restore_two_after_growth(make, 2)
    first, second = pair
    order = first.data_dir / "cluster" / "rejoin"
    fork(pair, ["env", f"LD_PRELOAD={compiled('kill_at.c', tmp_path)}", f"KILL_AFTER_FILE={order}", "KILL_AT=1"])
    if other == "restarted":
        second.kill()
    else:
        second.signal(signal.SIGSTOP)
    for node in intact:
        node.start(wait=False)
    assert first.wait(60) == -signal.SIGKILL
    for node in intact:
        node.kill()
    if other == "restarted":
        second.start(wait=False)
    else:
        second.signal(signal.SIGCONT)
    # The second start no longer has the order.
    for _ in range(2):
        first.kill()
        first.start(wait=False)
        until(lambda: REFUSES_PEER in first.log() or serves(first.port), "the empty node has met the copy")
        assert not serves(first.port)
    check_both_rejoin(cluster, pair)


def test_restarted_member_makes_the_copies_of_its_old_peers_rejoin(make):
    cluster, pair, intact = restore_two_after_growth(make, 3)
    fork(pair)
    intact[0].start(wait=False)
    for node in pair:
        await_log(node, SETS_ASIDE)
    check_both_rejoin(cluster, pair)


def test_copy_rejoins_after_an_election_of_which_it_has_applied_nothing(make):
    cluster, pair, intact = restore_two_after_growth(make, 3)
    first = pair[0]
    progress = (first.data_dir / "cluster" / "progress").read_bytes()
    fork(pair)
    for node in pair:
        node.kill()
    # Without the applied boot, only the term in the log shows the fork.
    (first.data_dir / "cluster" / "progress").write_bytes(progress)
    for node in (first, *intact):
        node.start(wait=False)
    await_log(first, SETS_ASIDE)
    check_both_rejoin(cluster, pair)


@pytest.mark.parametrize("lead_s", [0, 1.0, 1.15, 1.3, 1.45, 1.6])
def test_two_copies_meet_the_grown_cluster_during_their_first_elections(make, monkeypatch, lead_s):
    monkeypatch.setitem(SETTINGS, "cluster.queue_groups", "8")
    monkeypatch.setitem(SETTINGS, "leveret.worker_threads", "8")
    cluster, pair, _ = restore_two_after_growth(make, 3)
    for node in pair:
        node.start(wait=False)
    time.sleep(lead_s)
    cluster.start()
    for node in pair:
        await_log(node, RECOVERED)
        node.wait_serving()
    assert equal_mirrors(cluster.nodes) == 17
    assert waiting(pair[0]) == [b"before", b"between"]


def test_majority_of_copies_catches_up_from_an_intact_node(make):
    cluster = make(3).start()
    *pair, intact = cluster.nodes
    declare(intact)
    for node in pair:
        take_copy(node)
        restart_witnessed(node, [intact])
    publish(intact, b"between")
    equal_mirrors(cluster.nodes)
    for node in pair:
        put_back(node)
    cluster.start()
    assert waiting(pair[0]) == [b"between"]
    assert equal_mirrors(cluster.nodes) == 3


def test_intact_node_keeps_its_data_beside_a_majority_of_copies(make):
    cluster = make(3).start()
    *pair, intact = cluster.nodes
    declare(intact)
    for node in pair:
        take_copy(node)
    ctl(intact, "add_vhost", "later")
    publish(intact, b"between")
    equal_mirrors(cluster.nodes)
    intact.signal(signal.SIGSTOP)
    for node in pair:
        put_back(node)
    for node in pair:
        node.start(wait=False)
    pair[0].wait_serving()
    publish(pair[0], b"alone")
    intact.signal(signal.SIGCONT)
    await_log(intact, "the other nodes have continued from older copies")
    until(lambda: not serves(intact.port), "the node refuses clients")
    ctl(pair[0], "add_vhost", "other")
    until(lambda: "Error" not in ctl(intact, "force_standalone_boot", code=None), "the node continues alone")
    intact.wait_serving()
    assert waiting(intact) == [b"between"]


def stop_with_boot_of_tomorrow(node):
    node.stop()
    tomorrow = struct.pack("<Q", int(time.time() + 86400) * 1000)
    (node.data_dir / "cluster" / "boot").write_bytes(tomorrow + struct.pack("<I", crc32c(tomorrow)))


def test_copy_does_not_repeat_a_boot_number_while_its_clock_is_behind(make):
    cluster = make(3).start()
    node = cluster.nodes[2]
    stop_with_boot_of_tomorrow(node)
    declare(node.start())
    take_copy(node)
    node.stop()
    publish(node.start(), b"between")
    put_back(node)
    publish(node.start(), b"after")
    assert waiting(cluster.nodes[0]) == [b"between", b"after"]


def test_copy_starts_although_its_clock_is_behind_its_last_boot(make):
    cluster = make(3).start()
    node = cluster.nodes[2]
    take_copy(node)
    stop_with_boot_of_tomorrow(node)
    put_back(node.start())
    declare(node.start())
    publish(node, b"after")
    assert "restarting with a later boot number" in node.log()


def test_standalone_copy_rejoins_although_the_node_has_a_list_by_now(make):
    cluster = grow_after_a_copy(make, "standalone", 2)
    first, second = cluster.nodes
    put_back(first)
    port = second.settings["cluster.listen"].split(":")[1]
    first.settings |= {**cluster.founders(), "cluster_formation.classic_config.nodes.2": f"{name_of(second)}:{port}"}
    assert waiting(first.start()) == [b"before", b"between"]
    assert set_aside_bodies(cluster, first) == [b"before"]


def test_messages_that_are_set_aside_keep_their_age(make):
    cluster = make(1)
    first = cluster.nodes[0]
    # Queue time stays two hours behind the host's clock after this start.
    clock = HostClock(first)
    clock.set(-2)
    declare(first.start(prefix=clock.prefix), {"x-message-ttl": 3_600_000})
    publish(first, b"before")
    first.restart()
    take_copy(first)
    second = cluster.add().start()
    # The new node has the cluster's time before it serves, so it keeps that time without the first node.
    assert "corrected the time by which messages expire" in second.log().partition("listening for AMQP")[0]
    wait_for_voters(second, 2)
    put_back(first)
    await_log(first.start(), RECOVERED)
    first.wait_serving()
    assert waiting(first) == set_aside_bodies(cluster, first) == [b"before"]


@pytest.mark.timeout(600)
@pytest.mark.parametrize("origin", ["listed", "standalone"])
def test_rejoin_continues_after_a_kill_before_each_change_of_a_file_name(make, origin, tmp_path):
    cluster = grow_after_a_copy(make, origin, 2)
    first = cluster.nodes[0]
    library = compiled("kill_at.c", tmp_path)
    for step in itertools.count(1):
        put_back(first)
        order = first.data_dir / "cluster" / "rejoin"
        first.start(prefix=["env", f"LD_PRELOAD={library}", f"KILL_AFTER_FILE={order}", f"KILL_AT={step}"], wait=False)
        assert first.wait(60) == -signal.SIGKILL
        is_done = not order.exists()
        await_log(first.start(), RECOVERED)
        first.wait_serving()
        assert waiting(first) == [b"before", b"between"], step
        assert set_aside_bodies(cluster, first) == [b"before"], step
        if is_done:
            break
    print(f"measured: {step} kills")
    assert step > 10


def test_learner_with_a_longer_log_continues_for_a_restored_only_voter(make, tmp_path):
    cluster = make(3).start()
    declare(cluster.nodes[0], replicas(1))
    publish(cluster.nodes[0], b"before")
    holder, (learner, third) = holder_and_others(cluster)
    take_copy(holder)
    restart_witnessed(holder, [learner, third])
    slow = tmp_path / "slow"
    learner.stop()
    learner.start(prefix=["env", f"LD_PRELOAD={compiled('slow.c', tmp_path)}", f"SLOW_DISK={slow}", "SYNC_MS=2000"])
    slow.touch()
    with subprocess.Popen([holder.binary, "ctl", "--data-dir", holder.data_dir, "add_member", QUEUE, name_of(learner)]):
        # The learner starts from a snapshot, and is not promoted while it has yet to acknowledge 512 entries.
        await_log(learner, "receiving the messages of a snapshot")
        publish(holder, b"between", *[b"filler"] * 600)
        journal = learner.data_dir / "journal"
        until(lambda: any(b"between" in file.read_bytes() for file in journal.glob("*.journal")), "the learner has the message")
        put_back(holder)
    slow.unlink()
    await_log(holder.start(), RECOVERED)
    publish(third, b"after")
    assert [body for body in waiting(third) if body != b"filler"] == [b"before", b"between", b"after"]
    assert "its only replica is an older copy" in ctl(third, "check_damage", code=69)


def test_copy_of_an_empty_learner_continues_as_the_only_replica(make, tmp_path):
    cluster = make(3).start()
    declare(cluster.nodes[0], replicas(1))
    holder, (learner, third) = holder_and_others(cluster)
    slow = tmp_path / "slow"
    learner.stop()
    learner.start(prefix=["env", f"LD_PRELOAD={compiled('slow.c', tmp_path)}", f"SLOW_DISK={slow}", "SYNC_MS=500"])
    slow.touch()
    with subprocess.Popen([holder.binary, "ctl", "--data-dir", holder.data_dir, "add_member", QUEUE, name_of(learner)]):
        until((learner.data_dir / "checkpoints" / f"group-{FIRST_PLACED_GROUPS[0]}.checkpoint").exists, "the learner has a replica")
        take_copy(learner)
        slow.unlink()
    ctl(third, "delete_member", QUEUE, name_of(holder))
    restart_witnessed(learner, [holder, third])
    put_back(learner)
    await_log(learner.start(), "the only replica of a group is an older copy")
    publish(third, b"after")
    assert waiting(holder) == [b"after"]
