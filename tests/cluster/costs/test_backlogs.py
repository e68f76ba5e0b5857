"""Operations on a backlog, on one node and on three: they cost about what they handle, and connection threads do not read the disk."""

import os
import random
import struct
from pathlib import Path

import methods
import pytest
from harness.cluster import ctl, name_of, rows
from harness.switches import missing_tool
from test_nodes import until
from wire import BODY, HEADER, METHOD, Broker, Wire, frame

pytestmark = pytest.mark.leveret_only

SLOW_S = 120


@pytest.fixture
def start(launch, cluster_of):
    """Starts one node or three, and returns them."""
    alone = []

    def nodes(count, **settings):
        if count > 1:
            return cluster_of(settings).nodes
        alone.append(launch("backlog", **settings).start())
        return alone

    yield nodes
    for node in alone:
        node.close()


def channel_to(node):
    return Wire.opened(Broker.parse(node.url())).channel()


def message(queue, body, priority=0):
    """The frames of a persistent message on channel 1."""
    publish = methods.encode("basic.publish", {"exchange": "", "routing_key": queue})
    header = struct.pack(">HHQ", 60, 0, len(body)) + methods.encode_properties({"delivery_mode": 2, "priority": priority})
    return frame(METHOD, 1, publish) + frame(HEADER, 1, header) + frame(BODY, 1, body)


def fill(node, batches):
    """Publishes lists of messages, and waits for the confirms of each list."""
    channel, sent = channel_to(node), 0
    channel.confirm()
    for batch in batches:
        channel.wire.send_raw(b"".join(batch))
        sent += len(batch)
        while channel.expect("basic.ack", timeout=SLOW_S).delivery_tag < sent:
            pass
    channel.wire.close()


def count(channel, queue):
    return channel.declare(queue, passive=True).message_count


def cpu_seconds(nodes):
    fields = (Path(f"/proc/{node.pid()}/stat").read_text().rpartition(")")[2].split() for node in nodes)
    return sum(int(field[11]) + int(field[12]) for field in fields) / os.sysconf("SC_CLK_TCK")


def disk_reads(nodes, thread=None):
    """The bytes that the nodes, or their threads of one name, have read from the disk."""
    total = 0
    for node in nodes:
        process = Path(f"/proc/{node.pid()}")
        for task in (process / "task").iterdir() if thread else [process]:
            try:
                if thread is None or (task / "comm").read_text().strip() == thread:
                    total += int((task / "io").read_text().split("read_bytes:")[1].split()[0])
            except (FileNotFoundError, ProcessLookupError):
                continue  # A spare thread has ended.
    return total


def evict_journals(nodes):
    """Removes the journals and their locator files from the page cache."""
    for node in nodes:
        for path in [*node.data_dir.rglob("*.journal"), *node.data_dir.rglob("*.locator")]:
            with open(path, "rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def located_bytes(node):
    """The bytes of the journal that locator files cover."""
    names = (path.stem.split("-") for path in (node.data_dir / "journal").glob("*.locator"))
    return sum(int(end) - int(start) for _, start, end, _ in names)


def check_cold_backlog(nodes, each, **restart):
    queues, size = [f"q{number}" for number in range(200)], 1000
    channel = channel_to(nodes[0])
    for queue in queues:
        channel.declare(queue, durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    channel.declare("dead", durable=True)
    channel.wire.close()
    bodies = [b"%d" % at + bytes(size) for at in range(each)]
    fill(nodes[0], ([message(queue, body) for queue in queues] for body in bodies))
    for node in nodes:
        node.terminate()
    for node in nodes:
        node.wait()
    for node in nodes:
        node.start(wait=False, **restart)
    for node in nodes:
        node.wait_serving()
    channel = channel_to(nodes[0])
    until(lambda: count(channel, "q7") == each, "the backlog is not back")

    stored = len(queues) * each * size
    # The last stretch of 16 MiB has no locator file.
    is_located = stored > 64 << 20
    if is_located:
        until(lambda: min(map(located_bytes, nodes)) > stored - (17 << 20), "locator files", SLOW_S)

    def queue_reads():
        return disk_reads(nodes) - sum(disk_reads(nodes, thread) for thread in ("locator", "maintenance", "scrub"))

    evict_journals(nodes)
    before, by_readers = queue_reads(), disk_reads(nodes, "reader")
    channel.consume("q7", no_ack=True)
    assert [delivery.body for delivery in channel.deliveries(each, SLOW_S)] == bodies
    read, by_readers = queue_reads() - before, disk_reads(nodes, "reader") - by_readers
    print(f"{stored} bytes stored, {each * size} delivered, {read} read, {by_readers} of them by the reader threads")
    # A record has the messages of one group, and a node has at least four groups.
    assert read < stored / 2
    # A message takes a page or two, and the last two stretches may be walked.
    assert not is_located or read < each * 8192 + (36 << 20) / 3
    # The kernel charges a page to the thread whose probe has started to load it.
    assert by_readers >= read / 2 or is_located

    evict_journals(nodes)
    assert channel.bodies("q8") == bodies
    evict_journals(nodes)
    ctl(nodes[0], "set_policy", "short", "^q9$", '{"max-length": 1}')
    until(lambda: count(channel, "dead") == each - 1, "the overflow is not dead-lettered")
    assert channel.bodies("dead") == bodies[:-1]


def test_cold_queue_reads_only_its_own_records(start):
    check_cold_backlog(start(1), 60)


def test_cold_reads_stay_off_the_workers_on_overlayfs(start, tmp_path):
    if os.geteuid() != 0:
        missing_tool("mounting an overlayfs needs root")
    nodes, lower, work = start(1), tmp_path / "lower", tmp_path / "work"
    lower.mkdir()
    work.mkdir()
    # Only the node sees the mount. The test sees the same files as its upper layer.
    script = 'mount -t overlay -o "upperdir=$0,lowerdir=$1,workdir=$2" overlay "$0" && shift 2 && exec "$@"'
    folders = map(str, (nodes[0].data_dir / "journal", lower, work))
    check_cold_backlog(nodes, 60, prefix=["unshare", "--mount", "sh", "-c", script, *folders])


@pytest.mark.parametrize("size", [1, 3])
def test_large_cold_backlog(start, size):
    check_cold_backlog(start(size), 2000)


@pytest.mark.parametrize("size", [1, 3])
def test_length_limit_on_a_priority_backlog_costs_about_as_much_as_on_a_plain_one(start, size):
    nodes, dice, cost = start(size), random.Random(1), {}
    channel = channel_to(nodes[0])
    for queue, arguments in (("plain", {}), ("priority", {"x-max-priority": 10})):
        channel.declare(queue, durable=True, arguments=arguments)
        fill(nodes[0], [[message(queue, b"m" * 100, dice.randrange(10)) for _ in range(5000)]] * 60)
        before = cpu_seconds(nodes)
        ctl(nodes[0], "set_policy", queue, f"^{queue}$", '{"max-length": 1000}')
        until(lambda queue=queue: count(channel, queue) == 1000, "the queue is not cut", SLOW_S)
        cost[queue] = cpu_seconds(nodes) - before
    print(f"CPU seconds: {cost}")
    assert cost["priority"] < 10 * cost["plain"] + 1


@pytest.mark.parametrize("size", [1, 3])
def test_large_unacked_set_is_requeued_in_order_and_acknowledged_at_once(start, size):
    node, total = start(size)[0], 70_000
    channel = channel_to(node)
    channel.declare("q", durable=True)
    bodies = [b"%d" % at for at in range(total)]
    fill(node, ([message("q", body) for body in bodies[at : at + 5000]] for at in range(0, total, 5000)))
    first = channel_to(node)
    first.consume("q")
    first.deliveries(total, SLOW_S)
    first.close()
    until(lambda: count(channel, "q") == total, "the messages are not requeued")
    second = channel_to(node)
    second.consume("q")
    deliveries = second.deliveries(total, SLOW_S)
    assert [delivery.body for delivery in deliveries] == bodies
    second.ack(deliveries[-2].delivery_tag, multiple=True)
    second.close()
    until(lambda: count(channel, "q") == 1, "the last message is not requeued")
    assert channel.bodies("q") == bodies[-1:]


@pytest.mark.parametrize("size", [1, 3])
def test_transaction_with_very_many_settles_survives_a_kill(start, size):
    nodes, total = start(size), 40_000
    channel = channel_to(nodes[0])
    for queue in ("q", "out"):
        channel.declare(queue, durable=True)
    fill(nodes[0], ([message("q", b"%d" % at) for at in range(first, first + 5000)] for first in range(0, total, 5000)))
    channel.consume("q")
    channel.deliveries(total, SLOW_S)
    channel.call("tx.select")
    channel.reject(total, requeue=False)
    channel.ack(total - 2, multiple=True)
    channel.publish("", "out", b"result", delivery_mode=2)
    channel.send("tx.commit")
    channel.expect("tx.commit-ok", timeout=SLOW_S)
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()
    channel = channel_to(nodes[0])
    assert (channel.bodies("q"), channel.bodies("out")) == ([b"%d" % (total - 2)], [b"result"])


def test_reattach_of_cold_unacked_messages_reads_on_the_reader_threads(start):
    nodes, total = start(3, **{"cluster.queue_groups": 1}), 20_000
    channel_to(nodes[0]).declare("q", durable=True)
    fill(nodes[0], [[message("q", bytes(2000))] * 2000] * (total // 2000))
    [queue] = rows(nodes[0], "list_queues", "leader")
    leader = next(node for node in nodes if name_of(node) == queue["leader"])
    others = [node for node in nodes if node is not leader]
    holder = channel_to(others[0])
    holder.consume("q")
    holder.deliveries(total, SLOW_S)
    evict_journals(others)
    before = {thread: disk_reads(others, thread) for thread in ("leveret", "reader")}
    leader.kill()
    fill(others[0], [[message("q", b"next")]])
    assert holder.deliveries(1, SLOW_S)[0].body == b"next"
    by_workers, by_readers = (disk_reads(others, thread) - read for thread, read in before.items())
    # A read that refuses to wait still starts the I/O, and the kernel charges those bytes to the worker.
    assert by_readers > 1 << 20 or by_workers < 1 << 20, (by_workers, by_readers)
    holder.ack(total + 1, multiple=True)
    until(lambda: rows(others[1], "list_queues", "messages") == [{"messages": 0}], "the acks count", SLOW_S)
    leader.start()
