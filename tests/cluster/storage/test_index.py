"""A backlog that is interleaved over many queues: its index is small, is written once, and survives kills.

`LEVERET_TEST_BACKLOG` sets the number of messages of the standalone test. Each takes about 180 bytes of disk.
"""

import os
import struct
import subprocess
import time
from pathlib import Path

import methods
import pytest
from harness.benchmark import report_figure
from harness.cluster import ctl, equal_mirrors
from test_backup import run
from test_membership import go_on_alone
from test_nodes import until
from wire import BODY, HEADER, METHOD, Broker, Wire, frame

SETTINGS = {
    "total_memory_available_override_value": "512MiB",
    "leveret.memory_budget": "16MiB",
    "journal.checkpoint_interval_ms": 500,
}
SLOW_S = 120


def connect(node):
    return Wire.opened(Broker.parse(node.url())).channel()


def encode(channel, queue, body):
    header = struct.pack(">HHQ", 60, 0, len(body)) + methods.encode_properties({"delivery_mode": 2})
    publish = methods.encode("basic.publish", {"exchange": "", "routing_key": queue})
    return b"".join(frame(kind, channel.number, part) for kind, part in [(METHOD, publish), (HEADER, header), (BODY, body)])


def fill(node, queues, turns, size):
    """Publishes to all queues in turn. Each body starts with the number of its turn."""
    channel = connect(node)
    for queue in [*queues, "trickle"]:
        channel.declare(queue, durable=True)
    channel.confirm()
    turn = b"".join(encode(channel, queue, b"########".ljust(size, b".")) for queue in queues)
    confirmed = 0
    for number in range(turns + 1):
        if number < turns:
            channel.wire.sock.settimeout(SLOW_S)
            channel.wire.send_raw(turn.replace(b"########", b"%08d" % number))
        while confirmed < (turns if number == turns else number - 20) * len(queues):
            confirmed = channel.expect("basic.ack", timeout=SLOW_S).delivery_tag
    return channel


def files(node, pattern):
    found = {}
    for entry in (node.data_dir / "checkpoints").glob(pattern):
        try:
            found[entry.name] = entry.stat()
        except FileNotFoundError:
            continue
    return found


def size(node, pattern):
    return sum(stat.st_size for stat in files(node, pattern).values())


def trickle(channel, node, rounds):
    """Publishes small messages until the node has completed so many checkpoint rounds."""
    seen = set()

    def has_rounds():
        channel.publish("", "trickle", b"x", delivery_mode=2)
        channel.expect("basic.ack", timeout=SLOW_S)
        seen.add(files(node, "group-0.checkpoint")["group-0.checkpoint"].st_mtime_ns)
        return len(seen) > rounds

    until(lambda: files(node, "group-0.checkpoint"), "a checkpoint", SLOW_S)
    until(has_rounds, "checkpoint rounds", SLOW_S)


def status_kib(node, key):
    lines = Path(f"/proc/{node.pid()}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(key))


def check_backlog(node, queues, turns):
    """All queues have their length, and the first one has its messages in order."""
    channel = connect(node)
    assert {channel.declare(queue, passive=True).message_count for queue in queues} == {turns}
    channel.consume(queues[0], no_ack=True)
    assert [int(message.body[:8]) for message in channel.deliveries(turns, SLOW_S)] == list(range(turns))


@pytest.mark.timeout(3600)
def test_interleaved_backlog_is_checkpointed_once_and_survives_a_kill(launch):
    queues = [f"q{number}" for number in range(1000)]
    turns = int(os.environ.get("LEVERET_TEST_BACKLOG", "300000")) // len(queues)
    messages = turns * len(queues)
    with launch("index", **SETTINGS).start() as node:
        channel = fill(node, queues, turns, 100)
        trickle(channel, node, 3)
        before = set(files(node, "index-*"))
        trickle(channel, node, 3)
        assert before and set(files(node, "index-*")) <= before
        stored, rewritten = size(node, "*.checkpoint"), size(node, "group-[1-9]*.checkpoint")
        anonymous, peak = status_kib(node, "RssAnon:"), status_kib(node, "VmHWM:")
        node.kill()
        started = time.monotonic()
        node.start()
        restart_s = time.monotonic() - started
        print(
            f"{messages} messages: checkpoints {stored / messages:.1f} B each, {rewritten >> 10} KiB for each round; "
            f"anonymous memory {anonymous >> 10} MiB, peak resident {peak >> 10} MiB; restart {restart_s:.1f} s"
        )
        assert stored < 8 * messages and rewritten < 1 << 20 and peak < 512 << 10
        report_figure("restart", restart_s, 10)
        check_backlog(node, queues, turns)


@pytest.mark.timeout(600)
def test_index_files_of_a_cluster_serve_a_restart_and_are_replaced_by_a_snapshot(cluster_of):
    cluster = cluster_of({**SETTINGS, "cluster.queue_groups": 1, "cluster.log_keep_bytes": 0, "journal.segment_size_bytes": 4 << 20})
    first, second, late = cluster.nodes
    queues, turns = [f"q{number}" for number in range(400)], 500
    late.kill()
    channel = fill(first, queues, turns, 200)
    trickle(channel, first, 3)
    late.start()
    # A snapshot's large records make long runs, so the late node's index fits into its checkpoint.
    for node in (first, second):
        until(lambda node=node: files(node, "index-*"), "index files", SLOW_S)
    until(lambda: "snapshot received" in late.log(), "a snapshot for the late node", SLOW_S)
    cluster.kill()
    for name in files(first, "index-*"):
        (first.data_dir / "checkpoints" / name).unlink()
    cluster.start()
    until(lambda: "snapshot received" in first.log(), "a snapshot for the node without index files", SLOW_S)
    check_backlog(second, queues, turns)


def fill_index_files(nodes):
    """Gives the nodes a backlog whose index is in files. Returns the queues and their length."""
    queues, turns = [f"q{number}" for number in range(400)], 500
    channel = fill(nodes[0], queues, turns, 200)
    trickle(channel, nodes[0], 3)
    for node in nodes:
        until(lambda node=node: files(node, "index-*"), "index files", SLOW_S)
    return queues, turns


def check(node, *flags, code):
    words = [node.binary, "check", *flags, node.data_dir]
    done = subprocess.run(words, capture_output=True, text=True, timeout=SLOW_S, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.mark.timeout(600)
def test_index_files_are_backed_up_and_reset(launch, tmp_path):
    with launch("index", **SETTINGS).start() as node:
        queues, turns = fill_index_files([node])
        node.restart()
        run(node, "backup", tmp_path / "backup")
        for verb in ("stop_app", "reset", "start_app"):
            ctl(node, verb)
        node.wait_serving()
        assert not files(node, "index-*") and not list((node.data_dir / "journal").glob("*.locator"))
        run(node, "restore", tmp_path / "backup")
        check_backlog(node, queues, turns)


@pytest.mark.timeout(600)
def test_check_finds_a_missing_index_file_and_its_repair_keeps_the_messages(launch):
    with launch("index", **SETTINGS).start() as node:
        queues, turns = fill_index_files([node])
        node.stop()
        assert "No damage" in check(node, code=0)
        name = max(files(node, "index-*"))
        (node.data_dir / "checkpoints" / name).unlink()
        assert name in check(node, code=65)
        assert "Repaired" in check(node, "--repair", "--yes", code=0)
        node.start()
        check_backlog(node, queues, turns)


@pytest.mark.timeout(600)
def test_last_member_of_a_cluster_goes_on_with_its_index_files(cluster_of):
    cluster = cluster_of({**SETTINGS, "cluster.queue_groups": 2})
    first = cluster.nodes[0]
    queues, turns = fill_index_files(cluster.nodes)
    equal_mirrors(cluster.nodes)
    cluster.kill()
    assert "No damage" in check(first, code=0)
    first.start(wait=False)
    go_on_alone(first)
    first.wait_serving()
    first.restart()
    check_backlog(first, queues, turns)
