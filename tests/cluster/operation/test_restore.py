"""A restore keeps the state of its queues, brings back single queues, and starts no link by surprise."""

import json
import os
import pty
import subprocess
from pathlib import Path

import pika
import pytest
from harness import management
from harness.cluster import ctl, rows
from harness.manual import shell_blocks
from harness.paths import ROOT
from harness.protocols import start_with_protocols
from harness.stream_brokers import stream_client
from test_backup import (
    BOTH_SIZES,
    FIXTURE,
    HOUR_MS,
    STREAM,
    connect,
    depth,
    drain,
    fill_backlog,
    interrupted,
    nodes_of,  # noqa: F401
    numbered,
    publish,
    run,
    take,
    words_of,
)
from test_nodes import DEADLINE_S, until

pytestmark = pytest.mark.leveret_only

QUORUM = {"x-queue-type": "quorum"}
OWING = {
    **QUORUM,
    "x-overflow": "reject-publish",
    "x-dead-letter-strategy": "at-least-once",
    "x-dead-letter-exchange": "",
    "x-dead-letter-routing-key": "failed",
}
# More messages than a queue keeps in memory.
BACKLOG = 18_000


def output(node, *words):
    return subprocess.run(words_of(node, *words), capture_output=True, text=True, timeout=150, check=True).stdout


def states(node, queue):
    found = map(json.loads, output(node, "messages", "search", queue, "--json").splitlines())
    return [(message["payload"], message["state"]) for message in found]


def confirming(connection):
    channel = connection.channel()
    channel.confirm_delivery()
    return channel


def put(channel, queue, *bodies, exchange=""):
    for body in bodies:
        properties = pika.BasicProperties(delivery_mode=2, message_id=body, headers={"x-deduplication-header": body})
        channel.basic_publish(exchange, queue, body, properties)


def fill_states(node):
    ctl(node, "set_policy", "once", "^window$", json.dumps({"deduplication-window": HOUR_MS}))
    with connect(node) as connection:
        channel = confirming(connection)
        retry = {"x-delayed-retry-type": "all", "x-delayed-retry-min": HOUR_MS}
        queues = {"owing": OWING, "counted": QUORUM, "retrying": retry, "paused": {}, "unused": {}, "window": {}, "routed": {}}
        queues["rated"] = {"x-delivery-rate": "0.0001"}
        for queue, arguments in queues.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
        channel.exchange_declare("once", "x-message-deduplication", durable=True, arguments={"x-cache-size": 9})
        channel.queue_bind("routed", "once")
        for queue in queues.keys() - {"unused"}:
            put(channel, queue, "a", exchange="once" * (queue == "routed"))
        for queue in ("owing", "counted", "counted", "retrying"):
            channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=queue != "owing")
        for queue in ("window", "routed", "rated"):
            channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
        until(lambda: states(node, "owing") == [("a", "stuck")], "the dead letter is stuck")
        # Each confirm also commits the queue's state.
        for queue in queues.keys() - {"unused"}:
            put(channel, queue, "b")
    for queue in ("paused", "unused"):
        run(node, "messages", "pause", queue)


def assert_states(node):
    until(lambda: states(node, "owing") == [("a", "stuck"), ("b", "ready")], "the dead letter is stuck again")
    assert states(node, "retrying") == [("a", "retrying"), ("b", "ready")]
    assert sorted(row["name"] for row in rows(node, "list_queues", "name", "paused") if row["paused"]) == ["paused", "unused"]
    with connect(node) as connection:
        channel = confirming(connection)
        assert [properties.headers.get("x-delivery-count", 0) for _, properties, _ in take(channel, "counted", 2)] == [2, 0]
        put(channel, "window", "a", "b", "c")
        put(channel, "routed", "a", "c", exchange="once")
        assert drain(channel, "window") == drain(channel, "routed") == [b"b", b"c"]
        for queue in ("paused", "rated"):
            assert depth(channel, queue) > 0 and channel.basic_get(queue)[0] is None, queue
        channel.queue_declare("failed", durable=True)
        ((_, properties, body),) = take(channel, "failed", 1)
        assert (body, properties.headers["x-death"][0]["reason"]) == (b"a", "rejected")


@BOTH_SIZES
def test_queues_keep_their_state_through_each_kind_of_restore(nodes_of, size, tmp_path):  # noqa: F811
    nodes, (other,), file = nodes_of(size), nodes_of(1), tmp_path / "backup"
    fill_states(nodes[0])
    run(nodes[-1], "backup", file)
    listed = [line.split("\t") for line in output(other, "restore", "--list", file).splitlines()]
    assert ["/", "owing", "2", "2", "1", "false"] in listed and ["/", "unused", "0", "0", "0", "true"] in listed
    run(other, "restore", file)
    other.kill()
    assert_states(other.start())

    for at, (_, queue, *_) in enumerate(listed[1:]):
        ctl(nodes[0], "delete_queue", queue)
        run(nodes[at % size], "restore", "--queue", queue, file)
    assert_states(nodes[0])

    ctl(nodes[0], "delete_vhost", "/")
    run(nodes[0], "restore", file)
    assert_states(nodes[-1])


def test_delivery_counts_of_a_backlog_are_restored(node, tmp_path):
    with connect(node) as connection:
        channel = connection.channel()
        channel.queue_declare("backlog", durable=True, arguments=QUORUM)
        publish(channel, "backlog", numbered(BACKLOG))
        holder = connection.channel()
        deliveries = holder.consume("backlog")
        tag = [next(deliveries) for _ in range(BACKLOG)][-1][0].delivery_tag
        holder.cancel()
        holder.basic_nack(tag, multiple=True)
        until(lambda: holder.basic_get("backlog", auto_ack=True)[0], "the messages are requeued")
        run(node, "backup", tmp_path / "backup")
        run(node, "restore", "--queue", "backlog", "--as", "copy", tmp_path / "backup")
        assert {properties.headers["x-delivery-count"] for _, properties, _ in take(holder, "copy", BACKLOG - 1)} == {1}


def test_one_queue_is_restored_and_nothing_else(node, tmp_path):
    file = tmp_path / "backup"

    def restore(*words, code=0):
        return run(node, "restore", "--queue", *words, file, code=code)

    with connect(node) as connection:
        channel = confirming(connection)
        channel.exchange_declare("gone", "fanout")
        for queue, arguments in {"lost": {}, "other": {}, "owing": OWING}.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            put(channel, queue, "a", "b")
        channel.basic_reject(channel.basic_get("owing")[0].delivery_tag, requeue=False)
        for exchange in ("amq.fanout", "gone"):
            channel.queue_bind("lost", exchange)
        run(node, "backup", file)
        channel.exchange_delete("gone")
        channel.queue_delete("other")
        channel.queue_declare("short", arguments={"x-max-length": 1})
        channel.queue_declare("private", exclusive=True)

        assert "is not empty: it has 2 messages" in restore("lost", code=69)
        assert 'has no queue "none"' in restore("none", code=65)
        for target, complaint in (("short", "length limit"), ("private", "belongs to a connection"), ("amq.x", "reserved"), ("x" * 256, "255")):
            assert complaint in restore("lost", "--as", target, code=69)
        channel.queue_delete("lost")
        assert 'not bound to exchange "gone"' in restore("lost")
        restore("lost", "--as", "copy")
        put(channel, "", "live", exchange="amq.fanout")
        restore("lost", "--append")
        assert (drain(channel, "lost"), drain(channel, "copy")) == ([b"a", b"b", b"live", b"a", b"b"], [b"a", b"b"])
        restore("owing", "--as", "copy")
        assert states(node, "copy") == [("a", "ready"), ("b", "ready")], "the target has no dead-letter exchange"
        assert {row["name"] for row in rows(node, "list_queues", "name")} == {"lost", "copy", "owing", "short", "private"}

        for words in ((), ("--append",)):
            run(node, "restore", "--queue", "events", *words, FIXTURE)
        read = take(channel, "events", 2, **{"x-stream-offset": "first"})
        first, appended = (properties.headers["x-stream-offset"] for _, properties, _ in read)
        assert first == 41 < appended

    ctl(node, "add_vhost", "second")
    ctl(node, "set_permissions", "-p", "second", "guest", ".*", ".*", ".*")
    with connect(node, "second") as connection:
        connection.channel().queue_declare("lost", durable=True, arguments=STREAM)
    run(node, "backup", file)
    ctl(node, "delete_vhost", "second")
    assert "Choose one with --vhost" in restore("lost", code=65)
    assert "add_vhost" in restore("lost", "--vhost", "second", code=69)


@BOTH_SIZES
def test_interrupted_append_gives_each_message_once_beside_clients(nodes_of, size, tmp_path):  # noqa: F811
    nodes, words = nodes_of(size), ["restore", "--queue", "jobs", "--append", tmp_path / "backup"]
    bodies = fill_backlog(nodes[0], "jobs")
    run(nodes[0], "backup", tmp_path / "backup")
    with connect(nodes[0]) as connection, interrupted(nodes[-1], words, b'\\"Write\\"', 1):
        channel = confirming(connection)
        before = drain(channel, "jobs")
        put(channel, "jobs", "live")
    assert len(bodies) < len(before) < 2 * len(bodies)
    nodes[-1].kill()
    assert "Resuming" in run(nodes[-1].start(), *words, "--resume")
    with connect(nodes[-1]) as connection:
        live, *after = drain(connection.channel(), "jobs")
    assert live == b"live" and before + after == bodies * 2


def test_interrupted_restore_skips_consumed_messages_but_no_purged_ones(node, tmp_path):
    words = ["restore", "--queue", "jobs", tmp_path / "backup"]
    bodies = fill_backlog(node, "jobs")
    with connect(node) as connection:
        channel = confirming(connection)
        channel.queue_bind("jobs", "amq.fanout")
        run(node, "backup", tmp_path / "backup")
        channel.queue_delete("jobs")
        with interrupted(node, words, b'\\"Write\\"', 1):
            assert channel.queue_purge("jobs").method.message_count > 0
        assert "--start-over" in run(node, *words, code=69)
        with interrupted(node, [*words, "--start-over"], b'\\"Write\\"', 1):
            before = drain(channel, "jobs")
        assert depth(channel, "jobs") == 0
        assert "Resuming" in run(node, *words)
        put(channel, "", "live", exchange="amq.fanout")
        assert before + drain(channel, "jobs") == [*bodies, b"live"]


@pytest.mark.parametrize("is_declared", [False, True])
def test_restored_offset_skips_no_message_that_a_client_publishes_meanwhile(launch, tmp_path, is_declared):
    words = ["restore", "--queue", "orders", tmp_path / "backup"]
    with (node := start_with_protocols(launch)).server, stream_client(node.server) as client:
        client.create("orders")
        client.declare_publisher("orders")
        client.publish(*[bytes(100_000)] * 8)
        for _ in range(4):
            client.publish(bytes(900_000))
        client.store_offset("orders", "billing", 11)
        assert client.stored_offset("orders", "billing") == 11
        run(node.server, "backup", tmp_path / "backup")
        node.api.delete("/queues/%2F/orders")
        if is_declared:
            client.create("orders")
        with interrupted(node.server, words, b'\\"Write\\"', 1):
            client.declare_publisher("orders", publisher=1)
            client.publish(b"live", publisher=1)
        assert 'Consumer "billing" does not keep' in run(node.server, *words)
        assert node.api.get("/stream/%2F/orders/tracking").json["offsets"] == {}
        client.subscribe("orders")
        assert [body for _, body in client.receive(13)].index(b"live") <= 11


def test_stream_with_offsets_is_restored_into_a_classic_queue_beside_a_publisher(launch, tmp_path):
    words = ["restore", "--queue", "orders", "--as", "jobs", tmp_path / "backup"]
    with (node := start_with_protocols(launch)).server, stream_client(node.server) as client, connect(node.server) as connection:
        client.create("orders")
        client.declare_publisher("orders")
        for _ in range(4):
            client.publish(bytes(900_000))
        client.store_offset("orders", "billing", 3)
        assert client.stored_offset("orders", "billing") == 3
        run(node.server, "backup", tmp_path / "backup")
        channel = confirming(connection)
        channel.queue_declare("jobs", durable=True)
        with interrupted(node.server, words, b'\\"Write\\"', 1):
            put(channel, "jobs", "live")
        run(node.server, *words)
        assert depth(channel, "jobs") == 5


def test_new_target_drops_nothing_and_a_copy_sends_no_dead_letters(node, tmp_path):
    file = tmp_path / "backup"
    with connect(node) as connection:
        channel = confirming(connection)
        for queue, arguments in {"short": {"x-max-length": 1}, "owing": OWING}.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            put(channel, queue, "a")
            held = channel.basic_get(queue)[0].delivery_tag
            put(channel, queue, "b")
        channel.basic_reject(held, requeue=False)
        until(lambda: ("a", "stuck") in states(node, "owing"), "the dead letter is stuck")
        run(node, "backup", file)
        for queue in ("short", "owing"):
            ctl(node, "delete_queue", queue)
        assert "length limit" in run(node, "restore", "--queue", "short", file, code=69)
        assert rows(node, "list_queues", "name") == []
        channel.queue_declare("failed", durable=True)
        ctl(node, "set_policy", "dead", "^governed$", json.dumps({"dead-letter-exchange": "", "dead-letter-routing-key": "failed"}))
        for source, copy in (("short", "long"), ("owing", "copy"), ("owing", "governed")):
            run(node, "restore", "--queue", source, "--as", copy, file)
            assert states(node, copy) == [("a", "ready"), ("b", "ready")]
            delivery, properties, _ = channel.basic_get(copy)
            deaths = [(death["queue"], death["reason"]) for death in (properties.headers or {}).get("x-death", [])]
            assert deaths == ([("owing", "rejected")] if source == "owing" else [])
            channel.basic_reject(delivery.delivery_tag, requeue=False)
            assert (drain(channel, copy), depth(channel, "failed")) == ([b"b"], 0)


def test_restore_drops_nothing_until_it_is_told_to(node, tmp_path):
    ctl(node, "set_policy", "short", "^governed$", '{"max-length": 1}')
    with connect(node) as connection:
        channel = confirming(connection)
        for queue, arguments in {"short": {"x-max-length-bytes": 1}, "governed": {}, "enough": {"x-max-length": 2}}.items():
            channel.queue_declare(queue, durable=True, arguments=arguments)
            put(channel, queue, "a")
            assert channel.basic_get(queue)[0]
            put(channel, queue, "b")
        run(node, "backup", tmp_path / "backup")
    ctl(node, "delete_vhost", "/")
    refusal = run(node, "restore", tmp_path / "backup", code=69)
    assert [f'"{queue}"' in refusal for queue in ("short", "governed", "enough")] == [True, True, False]
    assert rows(node, "list_vhosts") == []
    run(node, "restore", tmp_path / "backup", "--allow-drops")
    until(lambda: states(node, "short") == [("b", "ready")], "the queue is within its limit")
    with connect(node) as connection:
        connection.channel().queue_declare("stream", durable=True, arguments={**STREAM, "x-max-length-bytes": 1})
    words = ["restore", "--queue", "enough", "--as", "stream", tmp_path / "backup"]
    assert "length limit" in run(node, *words, code=69)
    run(node, *words, "--allow-drops")


@BOTH_SIZES
def test_consumer_with_an_offset_from_after_the_backup_skips_no_new_message(nodes_of, size, tmp_path):  # noqa: F811
    nodes, file = nodes_of(size), tmp_path / "backup"

    def add(stream, bodies):
        with connect(nodes[-1]) as connection:
            channel = confirming(connection)
            channel.queue_declare(stream, durable=True, arguments=STREAM)
            put(channel, stream, *bodies)

    def read(stream, count, start):
        with connect(nodes[-1]) as connection:
            taken = take(connection.channel(), stream, count, **{"x-stream-offset": start})
        return [(properties.headers["x-stream-offset"], body.decode()) for _, properties, body in taken]

    add("events", "ab")
    add("empty", "")
    for words in ((), ("--queue", "events")):
        run(nodes[0], "backup", file)
        streams = words[1:] or ("events", "empty")
        for stream in streams:
            add(stream, "L")
        resume_at = {stream: read(stream, 1, "last")[0][0] + 1 for stream in streams}
        ctl(nodes[0], *(("delete_queue", "events") if words else ("delete_vhost", "/")))
        run(nodes[0], "restore", *words, file)
        # The backup of a restored stream without new messages can be restored too.
        run(nodes[0], "backup", file)
        ctl(nodes[0], "delete_vhost", "/")
        run(nodes[0], "restore", file)
        for each in nodes:
            each.stop()
            each.start()
        for stream in streams:
            add(stream, "xyz")
            assert [body for _, body in read(stream, 1, resume_at[stream])] == ["x"]
        assert read("events", 2, "first") == [(0, "a"), (1, "b")]


def test_restored_stream_keeps_its_gap_through_a_move(nodes_of, tmp_path):  # noqa: F811
    node = nodes_of(3)[0]
    with connect(node) as connection:
        channel = confirming(connection)
        channel.queue_declare("events", durable=True, arguments=STREAM)
        put(channel, "events", "a", "b")
        run(node, "backup", tmp_path / "backup")
        channel.queue_delete("events")
        run(node, "restore", "--queue", "events", tmp_path / "backup")
        ctl(node, "set_replicas", "events", "1")
        put(channel, "events", "c")
        ctl(node, "set_replicas", "events", "3")
        put(channel, "events", "d")
        a, b, c, d = (properties.headers["x-stream-offset"] for _, properties, _ in take(channel, "events", 4, **{"x-stream-offset": "first"}))
        assert (a, b) == (0, 1) and 2**32 < c < d


def on_terminal(node, answer, *words):
    ours, theirs = pty.openpty()
    with open(ours, "wb", buffering=0) as keyboard, open(theirs, "rb") as terminal:
        keyboard.write(answer)
        return subprocess.run(words_of(node, *words), stdin=terminal, capture_output=True, text=True, timeout=DEADLINE_S, check=False)


def test_links_start_only_if_the_operator_wants_it(nodes_of, tmp_path):  # noqa: F811
    (node,), (partner,), file = nodes_of(1), nodes_of(1), tmp_path / "backup"

    def paused():
        return [ctl(node, command).count("restore --paused") for command in ("shovel_status", "federation_status")]

    def await_consumers(count):
        until(lambda: len(rows(partner, "list_consumers")) == count, f"the partner has {count} consumers")

    def wipe():
        ctl(node, "delete_vhost", "/")
        await_consumers(0)

    for each in (node, partner):
        with connect(each) as connection:
            connection.channel().exchange_declare("events", "fanout", durable=True)
    uri = partner.url("%2F", "guest:guest")
    ctl(node, "set_parameter", "shovel", "pull", json.dumps({"src-uri": uri, "src-queue": "out", "dest-uri": "amqp://", "dest-queue": "in"}))
    ctl(node, "set_parameter", "federation-upstream", "far", json.dumps({"uri": uri, "resource-cleanup-mode": "never"}))
    ctl(node, "set_policy", "federate", "^events$", '{"federation-upstream": "far"}')
    await_consumers(2)
    run(node, "backup", file)
    wipe()

    declined = on_terminal(node, b"no\n", "restore", "--quiet", file)
    assert declined.returncode == 69 and 'shovel "pull"' in declined.stderr and 'federation upstream "far"' in declined.stderr
    assert rows(node, "list_vhosts") == []

    assert on_terminal(node, b"", "restore", "--paused", file).returncode == 0
    node.stop()
    run(node.start(), "backup", tmp_path / "paused")
    until(lambda: paused() == [1, 1], "the links show their pause")
    wipe()
    assert "stay paused" in run(node, "restore", tmp_path / "paused")
    until(lambda: paused() == [1, 1], "the second backup has kept the pauses")
    assert rows(partner, "list_consumers") == []
    assert "is paused" in ctl(node, "resume_links", "none", code=69)
    assert rows(node, "resume_links", "pull") == [{"vhost": "/", "component": "shovel", "name": "pull"}]
    await_consumers(1)
    assert [row["name"] for row in rows(node, "resume_links", "--global")] == ["far"]
    await_consumers(2)

    wipe()
    script = subprocess.run(words_of(node, "restore", "--quiet", file), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=DEADLINE_S, check=True)
    assert "stay paused" in script.stderr and "--yes" in script.stderr
    until(lambda: paused() == [1, 1], "a script has started no link")
    for answer, words in ((b"yes\n", ()), (b"", ("--yes",))):
        wipe()
        assert "will start" in on_terminal(node, answer, "restore", *words, file).stderr
        await_consumers(2)


def test_administrator_cannot_set_the_brokers_own_parameters(launch):
    managed = management.start(launch)
    with managed.server as node:
        for name in ("internal_restore", "internal_default_cluster_name", "internal_task job", 'internal_shovel ["/","s"]'):
            assert "reserved" in ctl(node, "set_global_parameter", name, '"a"', code=69)
        answer = managed.api.put("/global-parameters/internal_restore", {"value": {}})
        assert answer.status == 400 and "reserved" in answer.json["reason"]


def test_commands_of_the_manual_for_one_queue(node, tmp_path):
    (tmp_path / "leveret").symlink_to(Path(node.binary).resolve())
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "LEVERET_DATA_DIR": str(node.data_dir)}
    with connect(node) as connection:
        channel = confirming(connection)
        channel.queue_declare("invoices", durable=True)
        put(channel, "invoices", "invoice-4711", "invoice-4712")
        run(node, "backup", tmp_path / "monday.backup")
        channel.queue_purge("invoices")
        for block in shell_blocks(ROOT / "docs/operate/restore-queue.md"):
            subprocess.run(["bash", "-euc", block], cwd=tmp_path, env=environment, timeout=150, check=True)
        assert (depth(channel, "invoices"), drain(channel, "invoices-monday")) == (3, [b"invoice-4712"])
