"""`leveret backup` and `leveret restore`, on one node and on three."""

import base64
import collections
import contextlib
import json
import os
import socket
import struct
import subprocess
import tempfile
import threading
from pathlib import Path

import pika
import pytest
from harness import management
from harness.cluster import ctl, name_of, rows
from harness.manual import shell_blocks
from harness.paths import ROOT
from test_nodes import DEADLINE_S, PERSISTENT, until

pytestmark = pytest.mark.leveret_only

KIB = 1024
HOUR_MS = 3_600_000
NO_TTL = 2**64 - 1
FIXTURE = ROOT / "broker/operate/backup/fixtures/version-1.backup"
STREAM = {"x-queue-type": "stream"}
# The journal is checkpointed and reclaimed often, and transient messages go to the pager early.
RECLAIMING = {
    "journal.segment_size_bytes": "1MiB",
    "journal.checkpoint_interval_ms": "100",
    "cluster.log_keep_bytes": "0",
    "leveret.memory_budget": "0",
}
BOTH_SIZES = pytest.mark.parametrize("size", (1, 3), ids=("standalone", "cluster"))

Saved = collections.namedtuple("Saved", "position time_ms content redelivered ttl_ms")


@pytest.fixture
def nodes_of(launch, cluster_of):
    """Starts a standalone node or a cluster of three, and returns its nodes."""
    with contextlib.ExitStack() as stack:
        yield lambda size, **settings: (
            [stack.enter_context(launch("node", **settings)).start()] if size == 1 else cluster_of(settings).nodes
        )


def connect(node, vhost="%2F", user="guest:guest"):
    return pika.BlockingConnection(pika.URLParameters(node.url(vhost, user) + "?heartbeat=0"))


def words_of(node, *words):
    where = [] if {"--socket", "--uri", "--node"} & set(words) else ["--data-dir", node.data_dir]
    return [str(word) for word in (node.binary, *words, *where)]


def run(node, *words, code=0, stdin=None):
    """Runs `leveret WORDS` against a node, and returns its standard error."""
    done = subprocess.run(words_of(node, *words), input=stdin, capture_output=True, timeout=150, check=False)
    assert done.returncode == code, done.stderr.decode()
    return done.stderr.decode()


def parse(data):
    """Reads a backup as FORMAT.md describes it. Returns its definitions and the messages of each queue."""
    definitions, names, queues, at = [], [], {}, 12
    while at < len(data):
        kind, length = struct.unpack_from("<BI", data, at)
        payload, at = data[at + 9 : at + 9 + length], at + 13 + length
        if kind == 2:
            definitions.append(json.loads(payload)["command"])
            # A queue's group has another number on other nodes.
            definitions[-1].get("DeclareQueue", {}).pop("placement", None)
        elif kind == 3:
            names.append(json.loads(payload)["name"])
        elif kind == 4:
            time_ms, count = struct.unpack_from("<QH", payload)
            places = list(struct.iter_unpack("<IBQQ", payload[16 : 16 + 21 * count]))
            states = sum(flags & 2 != 0 for _, flags, _, _ in places)
            content = payload[10:16] + payload[16 + 21 * count + 22 * states :]
            for number, flags, position, ttl_ms in places:
                queues.setdefault(names[number], []).append(Saved(position, time_ms, content, flags & 1 == 1, ttl_ms))
    assert kind == 5
    return definitions, queues


def saved(node, *words):
    return parse(subprocess.run(words_of(node, "backup", "-", *words), capture_output=True, timeout=150, check=True).stdout)


def depth(channel, queue):
    return channel.queue_declare(queue, passive=True).method.message_count


def take(channel, queue, count, **arguments):
    """Consumes and acknowledges `count` messages, and returns (method, properties, body) of each."""
    channel.basic_qos(prefetch_count=500)
    taken = []
    for delivery in channel.consume(queue, arguments=arguments, inactivity_timeout=DEADLINE_S):
        assert delivery[0], f"{queue} has only {len(taken)} of {count} messages"
        channel.basic_ack(delivery[0].delivery_tag)
        taken.append(delivery)
        if len(taken) == count:
            break
    channel.cancel()
    return taken


def drain(channel, queue):
    return [body for _, _, body in take(channel, queue, depth(channel, queue))]


def numbered(count, size=0):
    return [b"%05d" % number + bytes(size) for number in range(count)]


def publish(channel, queue, bodies, **properties):
    """Publishes persistent and transient messages alternately, and waits until they are all there."""
    channel.tx_select()
    for number, body in enumerate(bodies):
        channel.basic_publish("", queue, body, pika.BasicProperties(**{"delivery_mode": 1 + number % 2, **properties}))
    channel.tx_commit()


PROPERTIES = {"content_type": "text/plain", "headers": {"n": 7, "nested": {"a": [1, "b"]}}, "message_id": "id", "timestamp": 5}


def fill(node):
    """Creates one of everything. Returns the open connection, which has unacknowledged messages."""
    ctl(node, "add_vhost", "orders")
    ctl(node, "add_user", "ann", "secret")
    ctl(node, "set_permissions", "-p", "orders", "ann", ".*", ".*", ".*")
    ctl(node, "set_policy", "hour", "^by-policy$", json.dumps({"message-ttl": HOUR_MS}))
    with connect(node, "orders", "ann:secret") as connection:
        connection.channel().queue_declare("order", durable=True)
        publish(connection.channel(), "order", [b"one"])
    # The classic queue has to keep its type, and the limit must not stop the restore.
    ctl(node, "update_vhost_metadata", "orders", "--default-queue-type", "quorum")
    ctl(node, "set_vhost_limits", "-p", "orders", '{"max-queues": 0}')

    connection = connect(node)
    channel, holder = connection.channel(), connection.channel()
    for queue, arguments in {
        "mixed": {},
        "priority": {"x-max-priority": 5},
        "full": {"x-max-length": 3, "x-overflow": "reject-publish"},
        "by-policy": {},
        # Each message has a body of 5 bytes, a routing key of 6, properties of 3 and the fixed 64.
        "events": {**STREAM, "x-max-length-bytes": 10 * 78},
        # Only a body of one byte fits.
        "emptied": {**STREAM, "x-max-length-bytes": 75},
    }.items():
        channel.queue_declare(queue, durable=True, arguments=arguments)
    publish(channel, "mixed", numbered(20), **PROPERTIES)
    for number in range(8):
        tag = holder.basic_get("mixed")[0].delivery_tag
        if number % 2:
            holder.basic_ack(tag)
    for body, priority in ((b"low", 1), (b"high", 5), (b"none", None), (b"top", 9)):
        publish(channel, "priority", [body], priority=priority)
    publish(channel, "full", [b"1", b"2"])
    assert all(holder.basic_get("full")[0] for _ in range(2))
    publish(channel, "full", [b"3", b"4", b"5"])
    publish(channel, "by-policy", [b"queue's"])
    publish(channel, "by-policy", [b"own"], expiration=str(HOUR_MS // 2))
    publish(channel, "events", numbered(30))
    publish(channel, "emptied", numbered(7))
    until(lambda: (depth(channel, "events"), depth(channel, "emptied")) == (10, 0), "retention")
    channel.queue_declare("exclusive", exclusive=True)
    channel.queue_bind("exclusive", "amq.fanout")
    channel.exchange_declare("fan", "fanout", arguments={"typed": 2**40})
    channel.queue_bind(channel.queue_declare("").method.queue, "amq.direct", "schlüssel")
    for number in range(40):
        channel.queue_declare(f"fan-{number}")
        channel.queue_bind(f"fan-{number}", "fan")
    channel.basic_publish("fan", "key", b"x" * 20 * KIB, PERSISTENT)
    channel.tx_commit()
    return connection


def contents(queues):
    return {name: sorted(message.content for message in queue) for name, queue in queues.items()}


def assert_round_trip(source, target, file):
    with fill(source[0]) as connection:
        assert "Backing up" in run(source[-1], "backup", file)
        assert depth(connection.channel(), "mixed") == 12
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.stat().st_size < 40 * 20 * KIB / 2, "queues share a message in the file too"
    definitions, before = parse(file.read_bytes())
    assert "exclusive" not in json.dumps(definitions).replace("exclusive_owner", "")
    own, of_queue = sorted(message.ttl_ms for message in before["by-policy"])
    assert 0 < own < HOUR_MS // 2 < of_queue < HOUR_MS
    assert {message.ttl_ms for message in before["mixed"]} == {NO_TTL}

    assert "Restored 78 messages in 48 queues of 2 virtual hosts" in run(target[0], "restore", file)
    again, after = saved(target[-1])
    if len(source) != len(target):
        # A standalone node has no replica counts.
        for fields in (fields for command in again + definitions for fields in command.values()):
            fields["arguments"] = [pair for pair in fields.get("arguments", []) if pair[0] != "x-internal-given"]
    assert again == definitions
    assert after["events"] == before["events"]
    assert contents(after) == contents(before)
    for old, new in zip(before["by-policy"], after["by-policy"], strict=True):
        assert new.time_ms > old.time_ms + 1 and 0 < new.ttl_ms <= old.ttl_ms

    with connect(target[-1]) as connection:
        channel = connection.channel()
        mixed = take(channel, "mixed", 16)
        numbers = [0, 2, 4, 6, *range(8, 20)]
        assert [int(body) for _, _, body in mixed] == numbers
        assert [properties for _, properties, _ in mixed] == [
            pika.BasicProperties(delivery_mode=1 + number % 2, **PROPERTIES) for number in numbers
        ]
        # A replica knows only approximately how far its leader has delivered.
        flags = [method.redelivered for method, _, _ in mixed]
        assert flags[:4] == [True] * 4 and (len(source) > 1 or not any(flags[4:]))
        assert drain(channel, "priority") == [b"high", b"top", b"low", b"none"]
        assert drain(channel, "full") == [b"1", b"2", b"3", b"4", b"5"]
        publish(channel, "events", [b"later"])
        publish(channel, "emptied", [b"!"])
        until(lambda: depth(channel, "events") == 10, "retention")
        for stream, offsets in (("events", list(range(21, 30))), ("emptied", [])):
            read = take(connection.channel(), stream, len(offsets) + 1, **{"x-stream-offset": "first"})
            *restored, new = (properties.headers["x-stream-offset"] for _, properties, _ in read)
            assert restored == offsets and new > 2**32
    with connect(target[0], "orders", "ann:secret") as connection:
        assert drain(connection.channel(), "order") == [b"one"]
    assert "is not empty" in run(target[0], "restore", file, code=69)


def test_restored_node_has_everything(nodes_of, tmp_path):
    assert_round_trip(nodes_of(1), nodes_of(1), tmp_path / "backup")


@pytest.mark.parametrize(("source", "target"), ((1, 3), (3, 1)))
def test_backup_moves_between_one_node_and_three(nodes_of, tmp_path, source, target):
    assert_round_trip(nodes_of(source), nodes_of(target), tmp_path / "backup")


def test_damaged_file_is_refused_with_the_place_before_anything_changes(node, tmp_path):
    whole, file = FIXTURE.read_bytes(), tmp_path / "backup"
    last_message = whole.index(b"amq.fanout") - 16 - 2 * 21 - 9
    for data, complaint in (
        (whole[:-1], f"truncated: it ends after {len(whole) - 1} bytes"),
        (whole.replace(b"hello", b"jello"), f"damaged in the record at byte {last_message}"),
        (b"\x1f\x8b" + whole, "not a Leveret backup"),
    ):
        file.write_bytes(data)
        assert complaint in run(node, "restore", "--verify", file, code=65)
        assert complaint in run(node, "restore", file, code=65)
        assert complaint in run(node, "restore", "-", stdin=data, code=65)
    assert 'no virtual host "other"' in run(node, "restore", "--vhost", "other", FIXTURE, code=65)
    assert "intact: 2 messages" in run(node, "restore", "--verify", FIXTURE)
    assert rows(node, "list_queues") == rows(node, "list_operator_policies") == []
    run(node, "restore", FIXTURE)
    assert rows(node, "list_users") == [], "the backup has no guest"
    assert {name: [message.position for message in queue] for name, queue in saved(node)[1].items()} == {"jobs": [0], "events": [41]}


def test_commands_of_the_manual(nodes_of, tmp_path):
    (source,) = nodes_of(1)
    ctl(source, "add_vhost", "orders")
    ctl(source, "set_permissions", "-p", "orders", "guest", ".*", ".*", ".*")
    with connect(source, "orders") as connection:
        connection.channel().queue_declare("order", durable=True)
        publish(connection.channel(), "order", [b"one"])
    (tmp_path / "leveret").symlink_to(Path(source.binary).resolve())
    restores = 0
    for block in shell_blocks(ROOT / "docs/operate/backup.md"):
        is_restore = "leveret restore" in block and "--verify" not in block
        (node,) = nodes_of(1) if is_restore else (source,)
        environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "LEVERET_DATA_DIR": str(node.data_dir)}
        subprocess.run(["bash", "-euo", "pipefail", "-c", block], cwd=tmp_path, env=environment, timeout=150, check=True)
        if is_restore:
            restores += 1
            with connect(node, "orders") as connection:
                assert drain(connection.channel(), "order") == [b"one"]
    assert restores == 3 and (tmp_path / "leveret.tar.gz").exists()


def test_one_virtual_host_is_restored_beside_others(nodes_of, tmp_path):
    (source,), (target,) = nodes_of(1), nodes_of(1)
    with fill(source):
        run(source, "backup", tmp_path / "all")
        run(source, "backup", "--vhost", "orders", tmp_path / "orders")
    assert "not found" in run(source, "backup", "--vhost", "none", tmp_path / "none", code=69)
    assert list(parse((tmp_path / "orders").read_bytes())[1]) == ["order"]
    with connect(target) as connection:
        connection.channel().queue_declare("in-use")
    for password, words in (("secret", [tmp_path / "orders"]), ("changed", ["--vhost", "orders", tmp_path / "all"])):
        run(target, "restore", *words)
        with connect(target, "orders", f"ann:{password}") as connection:
            assert drain(connection.channel(), "order") == [b"one"]
        assert rows(target, "list_queues", "name") == [{"name": "in-use"}]
        ctl(target, "change_password", "ann", "changed")
        ctl(target, "delete_vhost", "orders")


@contextlib.contextmanager
def paused_backup(node, *words):
    """Starts a backup whose output nobody reads. Yields its process and a function that reads it to its end."""
    with subprocess.Popen(words_of(node, "backup", "-", "--full-speed", *words), stdout=subprocess.PIPE) as process:
        try:
            first = process.stdout.read(1)

            def finish():
                data = first + process.stdout.read()
                assert process.wait() == 0
                return parse(data)[1]

            yield process, finish
        finally:
            process.kill()


def segments(node):
    return len(list((node.data_dir / "journal").glob("*.journal")))


def fill_backlog(node, *queues):
    bodies = numbered(400, 10 * KIB)
    with connect(node) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_declare(queue, durable=queue != "transient")
            publish(channel, queue, bodies)
    return bodies


def purge_and_checkpoint(node, *queues):
    """Purges queues, and waits until further rounds of reclaim have begun."""
    with connect(node) as connection:
        channel = connection.channel()
        for queue in queues:
            channel.queue_purge(queue)
        channel.queue_declare("churn", durable=True)
        seen = set()

        def has_checkpointed():
            publish(channel, "churn", numbered(2, 300 * KIB))
            channel.queue_purge("churn")
            with contextlib.suppress(FileNotFoundError):
                seen.add((node.data_dir / "checkpoints/group-0.checkpoint").stat().st_mtime_ns)
            channel.queue_delete(channel.queue_declare("").method.queue)
            return len(seen) > 4

        until(has_checkpointed, "checkpoints")


def has_bodies(queue, bodies):
    return len(queue) == len(bodies) and all(message.content.endswith(body) for message, body in zip(queue, bodies, strict=True))


@BOTH_SIZES
def test_backup_is_a_snapshot_while_queues_change_and_segments_are_reclaimed(nodes_of, size):
    node = nodes_of(size, **RECLAIMING)[0]
    bodies = fill_backlog(node, "durable", "transient")
    with paused_backup(node) as (_, finish):
        purge_and_checkpoint(node, "durable", "transient")
        queues = finish()
    assert set(queues) == {"durable", "transient"}
    assert has_bodies(queues["durable"], bodies) and has_bodies(queues["transient"], bodies)


def test_node_releases_the_journal_when_the_command_dies(nodes_of):
    (node,) = nodes_of(1, **RECLAIMING)
    with connect(node) as connection:
        connection.channel().queue_declare("durable", durable=True)
        for _ in range(12):
            publish(connection.channel(), "durable", numbered(1, 900 * KIB), delivery_mode=2)
    with paused_backup(node, "--lease", 8) as (process, _):
        purge_and_checkpoint(node, "durable")
        assert segments(node) >= 12
        process.kill()
    until(lambda: segments(node) < 6, "segments are removed")


@BOTH_SIZES
def test_dead_letters_in_motion_are_never_missed(nodes_of, size):
    nodes = nodes_of(size)
    bodies, ring = numbered(50), [f"ring-{number}" for number in range(8)]
    is_over, moves = threading.Event(), []

    def reject(channel, method, *_):
        moves.append(method.delivery_tag)
        channel.basic_reject(method.delivery_tag, requeue=False)

    def circulate():
        with connect(nodes[0]) as connection:
            for queue in ring:
                connection.channel().basic_consume(queue, reject)
            while not is_over.is_set():
                connection.process_data_events(0.05)

    with connect(nodes[0]) as connection:
        channel = connection.channel()
        for queue, target in zip(ring, ring[1:] + ring[:1], strict=True):
            channel.queue_declare(queue, durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target})
        publish(channel, ring[0], bodies)
    thread = threading.Thread(target=circulate)
    thread.start()
    try:
        until(lambda: len(moves) > 2 * len(bodies), "messages circulate")
        for number in range(15):
            found = [message.content[-5:] for queue in saved(nodes[number % size])[1].values() for message in queue]
            assert sorted(found if size == 1 else set(found)) == bodies
    finally:
        is_over.set()
        thread.join()


@BOTH_SIZES
def test_shovelled_messages_are_never_missed(nodes_of, size, tmp_path):
    """The idle queues make a capture last longer than one move."""
    node, bodies = nodes_of(size)[0], numbered(50)
    names = ["ping", *(f"idle-{number}" for number in range(3000 if size == 1 else 30)), "pong"]
    (tmp_path / "queues").write_text(json.dumps({"queues": [{"vhost": "/", "name": name, "durable": False} for name in names]}))
    ctl(node, "import_definitions", str(tmp_path / "queues"))
    with connect(node) as connection:
        publish(connection.channel(), "ping", bodies)
    for source, target in (("ping", "pong"), ("pong", "ping")):
        shovel = {"src-uri": "amqp://", "src-queue": source, "dest-uri": "amqp://", "dest-queue": target, "src-prefetch-count": 10}
        ctl(node, "set_parameter", "shovel", source, json.dumps(shovel))
    until(lambda: "pong" in saved(node)[1], "messages circulate")
    for _ in range(10):
        assert sorted({message.content[-5:] for queue in saved(node)[1].values() for message in queue}) == bodies


def test_backup_survives_the_loss_of_another_node(cluster):
    """The node that is killed leads the queue. The second backup goes over the inter-node port."""
    bodies = fill_backlog(cluster.nodes[0], "durable")
    (row,) = rows(cluster.nodes[0], "list_queues", "leader")
    leader = next(node for node in cluster.nodes if name_of(node) in row["leader"])
    node = next(node for node in cluster.nodes if node is not leader)
    with paused_backup(node) as (_, finish):
        leader.kill()
        assert has_bodies(finish()["durable"], bodies)
    address = f"{name_of(node)}:{cluster.ports[cluster.nodes.index(node)]}"
    assert has_bodies(saved(node, "--node", address, "--erlang-cookie", cluster.cookie.read_text())[1]["durable"], bodies)


@contextlib.contextmanager
def interrupted(node, words, marker, count):
    """Runs a command through a relay that withholds the reply to the `count`th request with `marker`. Yields the waiting process."""
    with tempfile.TemporaryDirectory() as folder, socket.socket(socket.AF_UNIX) as relay:
        relay.bind(f"{folder}/relay")
        relay.listen()
        relay.settimeout(DEADLINE_S)
        with subprocess.Popen(words_of(node, *words, "--socket", f"{folder}/relay")) as process:
            try:
                while count:
                    client, _ = relay.accept()
                    request = client.makefile("rb").readline()
                    with socket.socket(socket.AF_UNIX) as upstream, contextlib.chdir(node.data_dir):
                        upstream.connect("ctl.sock")
                        upstream.sendall(request)
                        reply = upstream.makefile("rb").readline()
                    count -= marker in request
                    if count:
                        client.sendall(reply)
                    client.close()
                relay.close()
                yield process
            finally:
                process.kill()


def test_failed_backup_keeps_the_previous_file(node, tmp_path):
    fill_backlog(node, "durable")
    (tmp_path / "backup").write_bytes(b"previous")
    with interrupted(node, ["backup", tmp_path / "backup"], b"Read", 2) as process:
        assert process.wait(DEADLINE_S) != 0
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"backup": b"previous"}
    assert "cannot write" in run(node, "backup", tmp_path / "missing/backup", code=73)


@BOTH_SIZES
def test_resumed_restore_gives_each_message_once(nodes_of, size, tmp_path):
    (source,), target = nodes_of(1), nodes_of(size)
    bodies = fill_backlog(source, "durable", "transient")
    with connect(source) as connection:
        channel = connection.channel()
        channel.queue_declare("stream", durable=True, arguments=STREAM)
        publish(channel, "stream", bodies)
        channel.queue_declare("moved", durable=True)
        # At the backup these messages are overdue, but unacknowledged.
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "moved"}
        channel.queue_declare("overdue", durable=True, arguments={"x-message-ttl": 0, "x-expires": HOUR_MS, **dead_letters})
        held = []
        connection.channel().basic_consume("overdue", lambda *delivery: held.append(delivery))
        publish(channel, "overdue", numbered(3))
        until(lambda: connection.process_data_events(0.01) or len(held) == 3, "deliveries")
        shovel = {"src-uri": "amqp://", "src-queue": "moved", "dest-uri": "amqp://", "dest-queue": "shovelled"}
        ctl(source, "set_parameter", "shovel", "move", json.dumps(shovel))
        run(source, "backup", tmp_path / "backup")

    def restored():
        return sum(row["messages"] or 0 for row in rows(target[0], "list_queues", "messages"))

    for number in range(3):
        # The command never learns that its last batch has arrived.
        with interrupted(target[number % size], ["restore", tmp_path / "backup"], b'\\"Write\\"', 2 if number == 1 else 1):
            pass
        assert 0 < restored() < 1203
        with pytest.raises(pika.exceptions.ProbableAccessDeniedError, match="being restored"):
            connect(target[0])
        assert "being restored" in run(target[0], "backup", tmp_path / "other", code=69)
        assert "another restore is unfinished" in run(target[0], "restore", FIXTURE, code=69)
        victim = target[number % size]
        victim.kill()
        victim.start()
    if size > 1:
        target[0].kill()
    run(target[-1], "restore", "--yes", tmp_path / "backup")
    with connect(target[-1]) as connection:
        channel = connection.channel()
        assert drain(channel, "durable") == drain(channel, "transient") == bodies
        assert depth(channel, "stream") == len(bodies)
        read = take(connection.channel(), "stream", len(bodies), **{"x-stream-offset": "first"})
        assert [(properties.headers["x-stream-offset"], body) for _, properties, body in read] == list(enumerate(bodies))
        channel.queue_declare("shovelled", durable=True)
        assert [body for _, _, body in take(channel, "shovelled", 3)] == numbered(3)
    assert rows(target[-1], "list_operator_policies") == []


def send_step(node, verb, step, data=b""):
    """Sends one step of the fixture's restore, and returns the reply."""
    options = {"step": json.dumps({"Restore": [{"backup": "example", "vhost": None}, step]}), "data": base64.b64encode(data).decode()}
    with socket.socket(socket.AF_UNIX) as client, contextlib.chdir(node.data_dir):
        client.connect("ctl.sock")
        client.sendall(json.dumps({"v": 1, "verb": verb, "args": [], "options": options}).encode() + b"\n")
        return client.makefile().readline()


@BOTH_SIZES
def test_stream_takes_nothing_behind_refused_messages(nodes_of, size):
    """A resume skips as many messages as the stream has, so it could never fill a gap."""
    node, events = nodes_of(size)[0], [["/", "events"]]
    with interrupted(node, ["restore", FIXTURE], b'\\"Write\\"', 1):
        pass
    payloads = [struct.pack("<QHBBIIBQQH", 0, 1, 0, 0, 2, 0, 0, offset, NO_TTL, 0) for offset in (41, 50)]
    batch = b"".join(struct.pack("<I", len(payload)) + payload for payload in payloads)
    assert "refused messages" in send_step(node, "restore_write", {"Write": {"token": None, "queues": events}}, batch)
    assert '"counts":[1]' in send_step(node, "restore_write", {"Count": events})


@BOTH_SIZES
def test_hold_closes_connections_and_is_not_exported(nodes_of, size, tmp_path):
    nodes = nodes_of(size)
    connection = connect(nodes[-1])
    with interrupted(nodes[0], ["restore", FIXTURE], b'\\"Write\\"', 1):
        pass
    with pytest.raises(pika.exceptions.ConnectionClosedByBroker, match=r"320.*being restored"):
        until(lambda: connection.process_data_events(0.05), "the connection is closed")
    ctl(nodes[0], "export_definitions", str(tmp_path / "definitions"))
    assert json.loads((tmp_path / "definitions").read_text())["parameters"] == []


@BOTH_SIZES
def test_messages_that_expire_during_a_restore_reach_their_dead_letter_queues(nodes_of, launch, tmp_path, size):
    sources, targets, count = [f"source-{n}" for n in range(16)], [f"dead-{n}" for n in range(16)], 10
    with launch("source").start() as source, connect(source) as connection:
        channel, delivered = connection.channel(), []
        for queue in targets:
            channel.queue_declare(queue, durable=True)
            channel.queue_bind(queue, "amq.fanout")
        for queue in sources:
            channel.queue_declare(queue, durable=True, arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "amq.fanout"})
            # Unacknowledged messages do not expire, so the backup has them with no time left.
            channel.basic_consume(queue, lambda *delivery: delivered.append(delivery))
            for _ in range(count):
                channel.basic_publish("", queue, b"m", PERSISTENT)
        until(lambda: connection.process_data_events(0.05) or len(delivered) == len(sources) * count, "deliveries are missing")
        run(source, "backup", tmp_path / "backup")
    target = nodes_of(size)[0]
    run(target, "restore", tmp_path / "backup")
    with connect(target) as connection:
        channel = connection.channel()

        def counts(queues):
            return {channel.queue_declare(queue, passive=True).method.message_count for queue in queues}

        until(lambda: counts(targets) == {len(delivered)}, "a dead-letter queue lacks messages")
        assert counts(sources) == {0}


def test_step_is_refused_under_another_verb(node):
    assert "do not understand" in send_step(node, "backup_read", {"Begin": {"body_bytes_max": 0, "vhosts": [], "is_compared": False}})


def uri(managed, user):
    return "--uri", f"http://{user}@127.0.0.1:{managed.api.port}"


def test_large_message_goes_over_http_for_administrators_only(launch, tmp_path):
    """The message is larger than an HTTP request, and the backup changes the password that the restore uses."""
    source, target = (management.start(launch, max_message_size=32 * KIB * KIB) for _ in range(2))
    with source.server, target.server, launch("small", max_message_size=KIB * KIB).start() as small:
        body = os.urandom(21 * KIB * KIB)
        with source.connect() as connection:
            connection.channel().queue_declare("large", durable=True)
            publish(connection.channel(), "large", [b"before", body, b"after"])
        ctl(source.server, "change_password", "guest", "new")
        for node in (source.server, target.server):
            ctl(node, "add_user", "watcher", "secret")
            ctl(node, "set_user_tags", "watcher", "monitoring")
        file = tmp_path / "backup"
        assert "Not administrator" in run(small, "backup", file, *uri(source, "watcher:secret"), code=69)
        run(small, "backup", file, *uri(source, "guest:new"))
        assert "Not administrator" in run(small, "restore", FIXTURE, *uri(target, "watcher:secret"), code=69)
        assert "Raise max_message_size" in run(small, "restore", file, code=69)
        run(small, "restore", file, *uri(target, "guest:guest"))
        with connect(target.server, user="guest:new") as connection:
            assert drain(connection.channel(), "large") == [b"before", body, b"after"]
