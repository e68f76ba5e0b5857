"""A disk that is full, and a disk whose sync fails: clear words, nothing confirmed lost, and it goes on afterwards."""

import json
import os
import re
import select
import shutil
import subprocess
import threading
import time

import pytest
from harness.cluster import ctl
from harness.options import address
from filled import body, content, fill
from harness.servers import have
from harness.protocols import enable
from harness.stream_brokers import stream_client
from harness.stream_wire import StreamError
from harness.switches import missing_tool
from wire import Disconnected, Refused, Silence, Wire

pytestmark = pytest.mark.leveret_only

SMALL = {"journal.segment_size_bytes": 1024 * 1024, "memory_monitor_interval": 50}
MIB = 1024 * 1024


@pytest.fixture
def small_disk(tmp_path):
    """A mounted tmpfs of 48 MiB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=48m", "leveret-test", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True).returncode != 0:
        pytest.skip("mounting a small disk needs root")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


def wait(condition, what, seconds=30):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"waited {seconds} s in vain: {what}"
        time.sleep(0.02)


def test_default_disk_limit_follows_the_segments_and_the_disk(launch, small_disk):
    def limit(name, **settings):
        with launch(name, **settings).start() as server:
            status = json.loads(ctl(server, "status", "--formatter", "json"))
            assert not status["alarms"]
            return status["disk_free_limit"]

    assert limit("small", data_dir=small_disk / "data", **SMALL) == 6 * MIB
    assert limit("large", **{"journal.segment_size_bytes": 8 * MIB}) == 64 * MIB
    assert limit("given", **{"disk_free_limit.absolute": "50MB"}) == 50_000_000


class Flood(threading.Thread):
    """Publishes persistent messages to one queue as fast as the broker takes them, and notes how it answers.

    Confirms of one channel for one queue come in order, so the highest tag says how many there are.
    """

    def __init__(self, server, queue, limit=1_000_000):
        super().__init__(daemon=True)
        self.wire = Wire.opened(address(server))
        self.channel = self.wire.channel()
        self.channel.confirm()
        self.queue = queue
        self.limit = limit
        self.sent = 0
        self.confirmed = 0
        self.refused = 0
        self.blocked = threading.Event()
        # Stays set: the disk may be full again before anybody looks.
        self.unblocked = threading.Event()
        self.stopping = threading.Event()
        self.over = None
        self.start()

    def run(self):
        try:
            while not self.stopping.is_set():
                while self.sent - self.confirmed - self.refused < 100 and self.sent < self.limit:
                    self.channel.publish("", self.queue, body(self.sent), delivery_mode=2)
                    self.sent += 1
                self.listen()
        except (OSError, Disconnected, Refused) as error:
            self.over = error

    def listen(self):
        try:
            channel = self.wire.pump(0.1)
        except Silence:
            return
        for event in self.wire.events.pop(channel, ()):
            if event.name == "basic.ack":
                self.confirmed = max(self.confirmed, event.delivery_tag)
            elif event.name == "basic.nack":
                self.refused += 1
            elif event.name == "connection.blocked":
                self.blocked.set()
            elif event.name == "connection.unblocked":
                self.unblocked.set()
            elif event.name.endswith(".close"):
                raise Refused(event.name.partition(".")[0], event)

    def finish(self):
        self.stopping.set()
        self.join(30)
        assert not self.is_alive()
        self.wire.sock.close()


def declare(server, queue):
    wire = Wire.opened(address(server))
    wire.channel().declare(queue, durable=True)
    wire.close()


def take(server, queue, least=0):
    """Consumes and acks `least` messages, or with 0 until the queue is empty; returns the bodies in order."""
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.qos(100)
    channel.consume(queue)
    got = []
    while not least or len(got) < least:
        try:
            event = channel.next(10.0 if least else 1.0)
        except Silence:
            assert not least, f"{len(got)} of {least} messages, then silence"
            break
        got.append(event.body)
        channel.ack(event.delivery_tag)
    # An orderly close gives back what is not acked, after the acks before it were taken.
    wire.close()
    return got


@pytest.mark.parametrize(
    "settings",
    [
        {**SMALL, "disk_free_limit.absolute": "16MiB"},
        # Above the limit, and too little for one more segment; found by the journal, not by looking now and then.
        {
            "disk_free_limit.absolute": "1MiB",
            "journal.segment_size_bytes": 8 * MIB,
            "memory_monitor_interval": 10000,
        },
        # What the journal keeps for reuse would be below the limit for ever.
        {"disk_free_limit.absolute": "20MiB", "journal.segment_size_bytes": 4 * MIB, "memory_monitor_interval": 50},
    ],
    ids=["below-the-limit", "no-room-for-a-segment", "spares"],
)
def test_full_disk_blocks_publishers_until_there_is_room(launch, small_disk, settings):
    """Blocked while there is room, consumers go on, room comes back, publishers go on: without a hand or a restart."""
    settings = {**settings, "journal.checkpoint_interval_ms": 200}
    server = launch("full", data_dir=small_disk / "data", **settings).start()
    declare(server, "q")
    flood = Flood(server, "q")
    wait(flood.blocked.is_set, "connection.blocked")
    assert shutil.disk_usage(small_disk).free > 4 * MIB, "blocked too late"
    stood = flood.confirmed
    got = take(server, "q", stood)
    wait(flood.unblocked.is_set, "connection.unblocked after the queue was emptied")
    # It fills the disk again in a moment, so consumers have to go on too.
    while flood.confirmed < stood + 1000:
        got += take(server, "q", 100)
    flood.finish()
    got += take(server, "q")
    confirmed = flood.confirmed
    assert flood.refused == 0
    assert got[:confirmed] == [body(number) for number in range(confirmed)]
    server.close()


def test_what_finds_no_room_is_refused_and_the_node_goes_on(launch, small_disk):
    """With the alarm turned off publishes meet the full disk: a clear line, a nack, and an ack again when there is room."""
    settings = {**SMALL, "disk_free_limit.absolute": 0}
    server = launch("nospace", data_dir=small_disk / "data", **settings).start()
    declare(server, "q")
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.confirm()
    confirmed = []

    def publish():
        """Whether it is confirmed."""
        text = b"%d " % len(confirmed)
        channel.publish("", "q", text.ljust(500_000, b"."), delivery_mode=2)
        is_taken = channel.expect("basic.ack", "basic.nack").name == "basic.ack"
        confirmed.extend([text] * is_taken)
        return is_taken

    wait(lambda: not publish(), "a refusal", 60)
    assert re.search(r"No space left|os error 28", server.log()), server.log()
    subprocess.run(["mount", "-o", "remount,size=256m", str(small_disk)], check=True)
    wait(publish, "an ack when there is room")
    wire.close()
    server.restart()
    assert [text.rstrip(b".") for text in content(server, "q")] == confirmed
    server.close()


def test_full_disk_takes_a_consumers_offset(launch, small_disk):
    enable(server := launch("offsets", data_dir=small_disk / "data", **SMALL, **{"disk_free_limit.absolute": 0}))
    server.start()
    with stream_client(server) as client:
        client.create("s")
        client.declare_publisher("s")
        for size in (500_000, 20_000, 1000, 1):
            with pytest.raises(StreamError):
                while True:
                    client.publish(bytes(size))
        client.store_offset("s", "r" * 200, 7)
        assert client.stored_offset("s", "r" * 200) == 7
    server.kill()
    server.start()
    with stream_client(server) as client:
        assert client.stored_offset("s", "r" * 200) == 7
    server.close()


def test_refusal_of_a_message_larger_than_the_disk_names_its_publisher(launch, small_disk):
    settings = {**SMALL, "disk_free_limit.absolute": 0, "max_message_size": 128 * MIB}
    server = launch("large", data_dir=small_disk / "data", **settings).start()
    declare(server, "q")
    channel = Wire.opened(address(server)).channel()
    channel.confirm()
    channel.publish("", "q", bytes(shutil.disk_usage(small_disk).total), delivery_mode=2)
    channel.expect("basic.nack")
    names = r'refused a publish because the disk is full.* connection="127.* user="guest" vhost="/" queue="q"'
    wait(lambda: re.search(names, server.log()), "the warning with all names")
    server.close()


def test_each_commit_waits_for_its_own_sync(launch, tmp_path):
    """Syncs are slowed down, so commits that did not wait would share them."""
    if not have("strace"):
        missing_tool("strace is not installed")
    server, trace, commits = launch("commit"), tmp_path / "trace", 20
    server.start(prefix=["strace", "-f", "-qq", "-o", str(trace), "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=20000"])
    declare(server, "q")
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.call("tx.select")
    before = trace.read_text().count("fdatasync(")
    for _ in range(commits):
        channel.publish("", "q", b"committed", delivery_mode=2)
        channel.call("tx.commit")
    assert trace.read_text().count("fdatasync(") - before >= commits
    wire.close()
    server.close()


def test_repeated_change_waits_for_the_sync_of_the_first(launch, tmp_path):
    """Two clients make the same change at once, so one of them finds it already made."""
    if not have("strace"):
        missing_tool("strace is not installed")
    server, trace = launch("repeat"), tmp_path / "trace"
    server.start(prefix=["strace", "-f", "-qq", "-o", str(trace), "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=100000"])
    channels = [Wire.opened(address(server)).channel() for _ in range(2)]
    changes = {
        "exchange.declare": {"exchange": "x", "type": "direct", "durable": True},
        "queue.declare": {"queue": "q", "durable": True},
        "queue.bind": {"queue": "q", "exchange": "x"},
        "queue.unbind": {"queue": "q", "exchange": "x"},
        "queue.delete": {"queue": "q"},
        "exchange.delete": {"exchange": "x"},
    }
    early = []
    for method, fields in changes.items():
        syncs = trace.read_text().count("= 0")
        for channel in channels:
            channel.send(method, **fields)
        select.select([channel.wire.sock for channel in channels], [], [], 60)
        if trace.read_text().count("= 0") == syncs:
            early.append(method)
        for channel in channels:
            channel.expect(f"{method}-ok")
    assert not early
    for channel in channels:
        channel.wire.close()
    server.close()


# Some syncs belong to the start (header blocks, checkpoints); later ones to the load.
@pytest.mark.parametrize("when", [1, 2, 5, 20, 60])
def test_failed_sync_ends_the_process_and_confirms_nothing_more(launch, tmp_path, when):
    """The n-th fdatasync or fsync returns EIO: no confirm for what it was to cover, a clear line, exit; a restart recovers."""
    if not have("strace"):
        missing_tool("strace is not installed")
    server = launch("sync")
    server.start()
    declare(server, "q")
    fill(server, "before", 50)
    server.stop()
    trace = tmp_path / "trace"
    strace = ["strace", "-f", "-qq", "-o", str(trace), "-e", "trace=fdatasync,fsync,sync_file_range"]
    inject = ["-e", f"inject=fdatasync:error=EIO:when={when}+"]
    server.start(prefix=[*strace, *inject], wait=False)
    confirmed = 0
    try:
        server.wait_serving()
    except Exception as failed:
        # The start itself syncs: then it is the start that fails.
        assert server.process is None, failed
        log = server.log()
        assert getattr(failed, "returncode", None) not in (None, 0), failed
    else:
        flood = Flood(server, "q")
        wait(lambda: flood.over is not None, "the connection to end", 60)
        flood.finish()
        confirmed = flood.confirmed
        assert server.wait() != 0
        log = server.log()
    assert "INJECTED" in trace.read_text()
    assert re.search(r"Input/output error|EIO|os error 5", log), log
    assert re.search(r"sync", log), log
    assert "panicked" not in log, log
    server.start()
    found = content(server, "q")
    assert found[:confirmed] == [body(number) for number in range(confirmed)]
    assert content(server, "before") == [body(number) for number in range(50)]
    server.close()


def test_failed_sync_of_the_next_segment_ends_the_process(launch, tmp_path):
    """An I/O error is not a full disk: the node exits instead of blocking its publishers for ever."""
    if not have("strace"):
        missing_tool("strace is not installed")
    server = launch("supply")
    # A segment is prepared under the name of a spare, numbered from 0.
    only_second = ["-P", str(server.data_dir / "journal" / "spare-1")]
    inject = ["-e", "trace=fdatasync,fsync", "-e", "inject=fdatasync,fsync:error=EIO"]
    server.start(prefix=["strace", "-f", "-qq", "-o", str(tmp_path / "trace"), *only_second, *inject])
    declare(server, "q")
    flood = Flood(server, "q")
    wait(lambda: flood.over is not None, "the connection to end", 60)
    flood.finish()
    assert server.wait() != 0
    assert "new segment" in server.log()
    server.start()
    assert content(server, "q")[: flood.confirmed] == [body(number) for number in range(flood.confirmed)]
    server.close()


def test_reading_while_full(launch, small_disk):
    """What is there can be read and acked while publishers are blocked, over a restart as well."""
    settings = {**SMALL, "disk_free_limit.absolute": "16MiB", "journal.checkpoint_interval_ms": 200}
    server = launch("reading", data_dir=small_disk / "data", **settings).start()
    declare(server, "q")
    flood = Flood(server, "q")
    wait(flood.blocked.is_set, "connection.blocked")
    confirmed = flood.confirmed
    flood.finish()
    server.kill()
    server.start()
    got = take(server, "q")
    assert got[:confirmed] == [body(number) for number in range(confirmed)]
    server.close()


def test_a_purge_makes_room_on_a_full_disk(launch, small_disk):
    """No segment dies of it: what is left of them moves, with the little room that there is, until publishers go on."""
    settings = {
        "disk_free_limit.absolute": "1MiB",
        "journal.segment_size_bytes": 4 * MIB,
        "journal.checkpoint_interval_ms": 200,
    }
    server = launch("purged", data_dir=small_disk / "data", **settings).start()
    queues = ["a", "b", "kept"]
    for queue in queues:
        declare(server, queue)
    floods = [Flood(server, queue) for queue in queues]
    for flood in floods:
        wait(flood.blocked.is_set, "connection.blocked")
    for flood in floods:
        flood.finish()
    wire = Wire.opened(address(server))
    for queue in ["a", "b"]:
        wire.channel().call("queue.purge", queue=queue)
    wire.close()
    declare(server, "after")
    flood = Flood(server, "after", limit=100)
    wait(lambda: flood.confirmed == 100 or server.process.poll() is not None, "publishers to go on")
    flood.finish()
    assert server.process.poll() is None, server.log()
    server.restart()
    confirmed = floods[-1].confirmed
    assert content(server, "kept")[:confirmed] == [body(number) for number in range(confirmed)]
    server.close()


def test_message_whose_ack_a_full_disk_has_dropped_returns_with_the_flag(launch, small_disk):
    """The acked messages have overtaken a backlog, which the delivery bounds spare the flag once there is room again."""
    settings = {**SMALL, "disk_free_limit.absolute": 0, "journal.checkpoint_interval_ms": 600_000}
    server, count = launch("dropped", data_dir=small_disk / "data", **settings).start(), 8000
    declare(server, "other")
    channel = Wire.opened(address(server)).channel()
    channel.declare("q", durable=True, arguments={"x-message-key": "correlation-id", "x-key-concurrency": 1})
    channel.call("tx.select")
    for number in range(count):
        channel.publish("", "q", b"%d" % number, delivery_mode=2, correlation_id=str(number % 2))
    channel.call("tx.commit")
    with open(small_disk / "filler", "wb", buffering=0) as file, pytest.raises(OSError):
        while True:
            file.write(bytes(4096))
    publisher = Wire.opened(address(server)).channel()
    publisher.confirm()

    def is_confirmed(size):
        publisher.publish("", "other", bytes(size), delivery_mode=2)
        return publisher.next(30).name == "basic.ack"

    while is_confirmed(20_000):
        pass
    consumer = Wire.opened(address(server)).channel()
    consumer.consume("q")
    acked = set()
    while len(acked) < count // 2 - 1:
        (delivery,) = consumer.deliveries(1)
        if int(delivery.body) % 2:
            consumer.ack(delivery.delivery_tag)
            acked.add(delivery.body)
    consumer.deliveries(1)
    # A checkpoint would store the dropped acks as soon as the disk has room.
    checkpoints = server.data_dir / "checkpoints"
    subprocess.run(["mount", "--bind", "-o", "ro", checkpoints, checkpoints], check=True)
    (small_disk / "filler").unlink()
    wait(lambda: is_confirmed(20_000), "room for a message")
    # A change of the queue makes it review its bounds, and the confirm follows their fsync.
    channel.publish("", "q", b"0", delivery_mode=2, correlation_id="0")
    channel.call("tx.commit")
    assert is_confirmed(1)
    server.kill()
    subprocess.run(["umount", checkpoints], check=True)
    server.start()
    channel = Wire.opened(address(server)).channel()
    left = channel.declare("q", passive=True).message_count
    assert left > count + 1 - len(acked), "some acks were dropped"
    channel.consume("q")
    for _ in range(left):
        (delivery,) = channel.deliveries(1)
        assert delivery.redelivered or delivery.body not in acked
        channel.ack(delivery.delivery_tag)
    server.close()


def test_a_stop_on_a_full_disk_does_not_forget_what_was_delivered(launch, small_disk):
    """The last checkpoint fails; what a client held comes again as redelivered."""
    settings = {**SMALL, "disk_free_limit.absolute": 0}
    server = launch("stopped", data_dir=small_disk / "data", **settings).start()
    declare(server, "q")
    fill(server, "q", 1)
    wire = Wire.opened(address(server))
    channel = wire.channel()
    channel.consume("q")
    channel.deliveries(1)
    filler = small_disk / "filler"
    with open(filler, "wb", buffering=0) as file, pytest.raises(OSError):
        while True:
            file.write(bytes(4096))
    server.stop()
    assert "cannot write a checkpoint at shutdown" in server.log()
    filler.unlink()
    server.start()
    wire = Wire.opened(address(server))
    assert wire.channel().get("q").redelivered
    wire.close()
    server.close()
