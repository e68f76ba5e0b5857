"""Disk use follows the live messages: a shared message counts once, and an idle node gives space back."""

import contextlib
import os
import shutil
import subprocess

import pika
import pytest
from harness import management
from harness.cluster import ctl, equal_mirrors, status
from test_filled_disk import move_to
from test_nodes import PERSISTENT, bodies, connect, until

pytestmark = pytest.mark.leveret_only

MIB = 1024 * 1024


def size(node, *folders):
    """Bytes of the files in these folders of the data directory."""
    total = 0
    for folder in folders:
        for file in (node.data_dir / folder).iterdir():
            with contextlib.suppress(FileNotFoundError):
                total += file.stat().st_size
    return total


def until_at_most(nodes, limit, what):
    def sizes():
        return [size(node, "journal", "paging") for node in nodes]

    until(lambda: max(sizes()) <= limit, what, describe=sizes)


def fanout(channel, count):
    """Declares queues that are bound to amq.fanout, and the queue `busy`."""
    names = [f"gone{number}" for number in range(count)]
    for queue in names:
        channel.queue_declare(queue, durable=True)
        channel.queue_bind(queue, "amq.fanout")
    channel.queue_declare("busy", durable=True, arguments={"x-max-length": 1})
    return names


def publish(channel, count, busy):
    """Publishes `count` shared messages, each followed by `busy` times its size to `busy`."""
    sent = [b"%d" % number + b"." * 10_000 for number in range(count)]
    for body in sent:
        channel.basic_publish("amq.fanout", "", body, PERSISTENT)
        channel.basic_publish("", "busy", body * busy, PERSISTENT)
    channel.queue_purge("busy")
    return sent


def metrics(managed):
    lines = managed.metrics.send("GET", "/metrics").body.decode().splitlines()
    pairs = (line.split() for line in lines if line.startswith("leveret_journal_"))
    return {name.removeprefix("leveret_journal_"): float(value) for name, value in pairs}


@pytest.fixture
def managed(launch):
    started = management.start(launch, **{"journal.segment_size_bytes": MIB, "journal.checkpoint_interval_ms": 200})
    with started.server:
        yield started


def test_unread_fanout_keeps_twice_its_size_at_most_without_further_traffic(managed):
    channel = connect(managed.server).channel()
    names = fanout(channel, 40)
    sent = publish(channel, 40, 50)
    # A standalone node has four queue groups, and each group has a copy.
    groups = 4

    def is_bounded():
        found = metrics(managed)
        return found["disk_bytes"] <= 2 * found["live_bytes"] + MIB and found["live_bytes"] <= groups * 420_000

    until(is_bounded, "the journal shrinks", describe=lambda: metrics(managed))
    found = metrics(managed)
    assert 0 < found["relocated_bytes_total"] <= found["written_bytes_total"] / 2
    assert bodies(channel, names[0], len(sent)) == sent


def test_disk_alarm_ends_by_itself_when_only_a_fanout_is_left(launch, tmp_path):
    """The limit is set so that the alarm is on while the journal has more than 16 MiB."""
    disk = tmp_path / "disk"
    with mounted(disk):
        settings = {
            "journal.segment_size_bytes": MIB,
            "disk_free_limit.absolute": 48 * MIB,
            "memory_monitor_interval": 50,
        }
        with launch("small", data_dir=disk / "data", **settings) as server:
            server.start()
            connection = connect(server)
            blocked = []
            connection.add_on_connection_blocked_callback(lambda *_: blocked.append(True))
            channel = connection.channel()
            channel.confirm_delivery()
            names = fanout(channel, 100)
            sent = publish(channel, 40, 200)
            connection.process_data_events()
            assert blocked
            until(lambda: shutil.disk_usage(disk).free > 48 * MIB, "the disk has space")
            assert bodies(channel, names[-1], len(sent)) == sent


@pytest.mark.parametrize("kept_bytes", [30_000, 100_000])
@pytest.mark.parametrize("is_durable", [True, False], ids=["journal", "pager"])
def test_deleting_the_smaller_of_two_backlogs_ends_the_disk_alarm(launch, tmp_path, kept_bytes, is_durable):
    """Every segment stays more than half live: three fifths of it, or five sixths."""
    settings = {"journal.segment_size_bytes": MIB, "disk_free_limit.absolute": 44 * MIB, "memory_monitor_interval": 50, "leveret.memory_budget": 0}
    with mounted(tmp_path / "disk"), (node := management.start(launch, data_dir=tmp_path / "disk" / "data", **settings)).server:
        channel = connect(node.server).channel()
        channel.confirm_delivery()
        ctl(node.server, "set_disk_free_limit", "1")
        for queue in "kept", "deleted":
            channel.queue_declare(queue, durable=is_durable)
        sent = []
        while shutil.disk_usage(tmp_path / "disk").free > 42 * MIB:
            sent.append(b"%d" % len(sent) + bytes(kept_bytes // 4))
            channel.basic_publish("", "kept", sent[-1], PERSISTENT)
            channel.basic_publish("", "deleted", bytes(5000), PERSISTENT)
        if not is_durable:
            # Messages that reached the pager later would take the space that the deletion frees.
            node.api.eventually("/queues", lambda queues: sum(queue.get("messages_paged_out", 0) for queue in queues) == 2 * len(sent))
        ctl(node.server, "set_disk_free_limit", str(shutil.disk_usage(tmp_path / "disk").free + MIB))
        node.api.eventually("/nodes", lambda nodes: nodes[0]["disk_free_alarm"])
        channel.queue_delete("deleted")
        node.api.eventually("/nodes", lambda nodes: not nodes[0]["disk_free_alarm"])
        assert bodies(channel, "kept", len(sent)) == sent


def test_deleting_the_smaller_of_two_backlogs_ends_the_disk_alarm_of_a_replica(cluster_of, tmp_path):
    """Only the third node has a small disk. Its segments stay three fifths live."""
    nodes = cluster_of({"journal.segment_size_bytes": MIB, "disk_free_limit.absolute": MIB, "memory_monitor_interval": 50}).nodes
    disk, full = tmp_path / "disk", nodes[2]
    with mounted(disk):
        full.kill()
        move_to(full, disk / "data")
        full.start()
        channel = connect(nodes[0]).channel()
        channel.confirm_delivery()
        for queue in "kept", "deleted":
            channel.queue_declare(queue, durable=True)
        sent = []
        while shutil.disk_usage(disk).free > 42 * MIB:
            sent.append(b"%d" % len(sent) + bytes(60_000))
            channel.basic_publish("", "kept", sent[-1], PERSISTENT)
            channel.basic_publish("", "deleted", bytes(40_000), PERSISTENT)
        assert equal_mirrors(nodes)
        ctl(full, "set_disk_free_limit", str(shutil.disk_usage(disk).free + 3 * MIB))
        until(lambda: status(full)["alarms"], "the alarm")
        channel.queue_delete("deleted")
        until(lambda: not status(full)["alarms"], "the alarm ends")
        assert equal_mirrors(nodes)
        assert bodies(channel, "kept", len(sent)) == sent


def test_compaction_just_above_the_disk_limit_raises_no_alarm(launch, tmp_path):
    """Five sixths of every segment stay live, and a further segment would raise the alarm."""
    settings = {"journal.segment_size_bytes": MIB, "journal.checkpoint_interval_ms": 200, "disk_free_limit.absolute": MIB, "memory_monitor_interval": 50}
    with mounted(tmp_path / "disk"), (node := management.start(launch, data_dir=tmp_path / "disk" / "data", **settings)).server:
        channel = connect(node.server).channel()
        channel.confirm_delivery()
        for queue in "kept", "deleted":
            channel.queue_declare(queue, durable=True)
        # The messages end in the middle of a segment.
        for _ in range(190):
            channel.basic_publish("", "kept", bytes(25_000), PERSISTENT)
            channel.basic_publish("", "deleted", bytes(5000), PERSISTENT)
        until(lambda: metrics(node)["live_bytes"] > 4.5 * MIB, "a round has seen the backlogs", describe=lambda: metrics(node))
        ctl(node.server, "set_disk_free_limit", str(shutil.disk_usage(tmp_path / "disk").free - MIB // 8))
        channel.queue_delete("deleted")
        until(lambda: metrics(node)["live_bytes"] < 4.5 * MIB, "a round has seen the deletion", describe=lambda: metrics(node))
        assert metrics(node)["relocated_bytes_total"] == 0
        assert "publishers are blocked" not in node.server.log_path.read_text()


def test_limit_of_a_stream_bounds_the_disk(managed):
    """The messages have no bodies. The bound is the formula of the page on sizing."""
    channel = connect(managed.server).channel()
    channel.queue_declare("meters", durable=True, arguments={"x-queue-type": "stream", "x-max-length-bytes": MIB})
    for _ in range(1000):
        channel.basic_publish("", "meters", b"", pika.BasicProperties(headers={"context": "x" * 10_000}))
    assert 100 <= channel.queue_declare("meters", passive=True).method.message_count <= MIB // 10_000
    until(lambda: metrics(managed)["disk_bytes"] <= 2 * MIB + 2 * MIB, "the journal shrinks", describe=lambda: metrics(managed))


@contextlib.contextmanager
def mounted(folder):
    """A tmpfs of 64 MiB."""
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=64m", "leveret-test", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a small disk needs root")
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


@pytest.mark.parametrize("count", (1, 3))
def test_disk_returns_to_its_starting_size_after_everything_is_deleted(launch, cluster_of, request, count):
    settings = {"journal.segment_size_bytes": 16 * MIB, "journal.checkpoint_interval_ms": 3000}
    if count == 1:
        nodes = [launch("alone", **settings, **{"leveret.memory_budget": 0})]
        request.addfinalizer(nodes[0].close)
        nodes[0].start()
    else:
        nodes = cluster_of(settings).nodes
    start = max(size(node, "journal", "paging") for node in nodes)
    channel = connect(nodes[0]).channel()
    for queue, durable in (("durable", True), ("transient", False)):
        channel.queue_declare(queue, durable=durable)
        for _ in range(500):
            channel.basic_publish("", queue, b"." * 100_000, PERSISTENT)
    channel.queue_declare("durable", passive=True)
    assert size(nodes[0], "journal", "paging") > 80 * MIB
    for queue in ("durable", "transient"):
        channel.queue_delete(queue)
    until_at_most(nodes, start, "the nodes are as small as new ones")
    channel.queue_declare("later", durable=True)
    channel.confirm_delivery()
    sent = [b"%d" % number + b"." * MIB for number in range(12)]
    for body in sent:
        channel.basic_publish("", "later", body, PERSISTENT)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()
    assert bodies(connect(nodes[-1]).channel(), "later", len(sent)) == sent


def test_node_that_returns_gets_a_fanout_at_its_size(cluster_of):
    settings = {"journal.segment_size_bytes": MIB, "journal.checkpoint_interval_ms": 300, "cluster.log_keep_bytes": 0}
    cluster = cluster_of({**settings, "cluster.queue_groups": 2})
    first, _, late = cluster.nodes
    channel = connect(first).channel()
    names = fanout(channel, 60)
    late.stop()
    channel.confirm_delivery()
    sent = publish(channel, 60, 20)
    # Two groups have a copy of 0.6 MB. A copy for each queue would have 36 MB.
    until(lambda: not (first.data_dir / "journal" / "0000000001.journal").exists(), "the log is purged")
    late.start()
    equal_mirrors(cluster.nodes)
    assert "snapshot received" in late.log_path.read_text()
    assert size(late, "journal") <= 20 * MIB
    until_at_most(cluster.nodes, 6 * MIB, "all journals are small")
    late.restart()
    assert bodies(connect(late).channel(), names[0], len(sent)) == sent
