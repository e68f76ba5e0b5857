"""A restore merges with what clients have declared and published before it."""

import pika
import pytest
from harness.cluster import ctl, rows
from test_backup import (  # noqa: F401
    BOTH_SIZES,
    STREAM,
    connect,
    depth,
    drain,
    fill_backlog,
    interrupted,
    nodes_of,
    numbered,
    publish,
    run,
    take,
)

pytestmark = pytest.mark.leveret_only

OLD, NEW = [b"old-1", b"old-2", b"old-3"], [b"new-1", b"new-2"]
DELAYED = {"exchange_type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "fanout"}}


@pytest.fixture(scope="module")
def source(launch, tmp_path_factory):
    """A node, and its backup."""
    file = tmp_path_factory.mktemp("merged") / "backup"
    with launch("source").start() as node:
        with connect(node) as connection:
            channel = connection.channel()
            channel.exchange_declare("events", "topic", durable=True)
            channel.exchange_declare("later", **DELAYED)
            for queue in ("same", "other", "declared", "missing", "auto-delete", "exclusive", "stream", "declared-stream"):
                channel.queue_declare(queue, durable=True, arguments=STREAM if "stream" in queue else None)
                publish(channel, queue, OLD)
            channel.queue_declare("emptied-stream", durable=True, arguments=STREAM)
            channel.queue_bind("same", "events", "old")
            channel.queue_bind("same", "later")
            channel.basic_publish("later", "", b"delayed", pika.BasicProperties(headers={"x-delay": 3_600_000}))
            channel.tx_commit()
        run(node, "backup", file)
        yield node, file


def read_stream(connection, name):
    count = depth(connection.channel(), name)
    return [body for _, _, body in take(connection.channel(), name, count, **{"x-stream-offset": "first"})]


@BOTH_SIZES
def test_restore_keeps_what_clients_have_declared_and_published(nodes_of, source, size):  # noqa: F811
    target, file = nodes_of(size), source[1]
    client = connect(target[-1])
    channel = client.channel()
    channel.exchange_declare("events", "topic", durable=False)
    channel.exchange_declare("later", **DELAYED)
    channel.queue_declare("declared", durable=True)
    channel.queue_declare("declared-stream", durable=True, arguments=STREAM)
    channel.queue_declare("exclusive", exclusive=True)
    declares = {
        "same": {"durable": True},
        "other": {"arguments": {"x-max-priority": 3}},
        "own": {},
        "auto-delete": {"auto_delete": True},
        "stream": {"durable": True, "arguments": STREAM},
        "emptied-stream": {"durable": True, "arguments": STREAM},
    }
    for queue, options in declares.items():
        channel.queue_declare(queue, **options)
        publish(channel, queue, NEW)
    channel.queue_bind("same", "events", "new")
    assert channel.basic_get("same")[2] == NEW[0]
    channel.basic_consume("auto-delete", lambda *_: None)

    said = run(target[0], "restore", file)
    assert "'durable' for queue 'other'" in said and "'durable' for exchange 'events'" in said and "'same'" not in said
    assert "already been restored" in run(target[-1], "restore", file, code=69)
    with connect(target[0]) as connection:
        channel = connection.channel()
        for queue, options in declares.items():
            channel.queue_declare(queue, **options)
        for key in ("old", "new"):
            channel.basic_publish("events", key, key.encode())
        found = {queue: drain(channel, queue) for queue in ("same", "other", "own", "auto-delete", "declared", "missing", "exclusive")}
        found |= {stream: read_stream(connection, stream) for stream in ("stream", "declared-stream", "emptied-stream")}
    assert found == {
        "same": [*NEW, *OLD, b"old", b"new"],
        **dict.fromkeys(("other", "auto-delete", "stream"), NEW + OLD),
        **dict.fromkeys(("own", "emptied-stream"), NEW),
        **dict.fromkeys(("declared", "missing", "exclusive", "declared-stream"), OLD),
    }
    assert [row["messages"] for row in rows(target[0], "list_queues", "name", "messages") if "later" in row["name"]] == [1]


def test_restore_that_would_drop_or_repeat_messages_changes_nothing(node, source):
    file = source[1]
    assert "still has queues that are in this backup" in run(source[0], "restore", file, code=69)
    with connect(node) as connection:
        channel = connection.channel()
        channel.queue_declare("same", durable=True, arguments={"x-max-length": 4})
        publish(channel, "same", NEW)
        channel.exchange_declare("later", "fanout")
        assert "existing exchange differs" in run(node, "restore", file, code=69)
        channel.exchange_delete("later")
        assert 'length limits:\n  queue "same"' in run(node, "restore", file, code=69)
        assert rows(node, "list_queues", "name", "messages") == [{"name": "same", "messages": 2}]
        channel.queue_declare("still-connected")
    run(node, "restore", "--allow-drops", file)
    # A virtual host that was deleted by mistake is restored from a backup of the same broker.
    run(node, "backup", file.with_name("own"))
    ctl(node, "delete_vhost", "/")
    ctl(node, "add_vhost", "/")
    ctl(node, "set_permissions", "guest", ".*", ".*", ".*")
    with connect(node) as connection:
        connection.channel().queue_declare("missing", durable=True)
    run(node, "restore", file.with_name("own"))
    with connect(node) as connection:
        assert drain(connection.channel(), "missing") == OLD


@BOTH_SIZES
def test_interrupted_merge_gives_each_message_once(nodes_of, size, tmp_path):  # noqa: F811
    (origin,), target = nodes_of(1), nodes_of(size)
    bodies = fill_backlog(origin, "merged", "missing")
    run(origin, "backup", tmp_path / "backup")
    own = numbered(500)
    with connect(target[0]) as connection:
        channel = connection.channel()
        channel.queue_declare("merged", durable=True)
        publish(channel, "merged", own, delivery_mode=2)
    for number, (step, count) in enumerate(((b'\\"Begin\\"', 2), (b'\\"Write\\"', 1), (b'\\"Write\\"', 3))):
        victim = target[number % size]
        with interrupted(victim, ["restore", tmp_path / "backup"], step, count):
            pass
        victim.kill()
        victim.start()
    run(target[-1], "restore", tmp_path / "backup")
    with connect(target[-1]) as connection:
        assert drain(connection.channel(), "merged") == own + bodies
        assert drain(connection.channel(), "missing") == bodies
