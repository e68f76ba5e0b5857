"""Bounds that hold however many consumers, targets and bindings there are."""

import json
import socket
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import pytest
from harness.cluster import ctl, name_of, rows
from harness.federation import until
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

ONE_GROUP = {"cluster.queue_groups": 1, "cluster.silence_ms": 5000}


def channel_of(node):
    channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.confirm()
    return channel


def fanout(node, folder, width, keys=1):
    names = [f"q{number}" for number in range(width)]
    binding = {"vhost": "/", "source": "amq.fanout", "destination_type": "queue", "arguments": {}}
    definitions = {
        "queues": [{"vhost": "/", "name": name, "durable": True, "auto_delete": False, "arguments": {}} for name in names],
        "bindings": [{**binding, "destination": name, "routing_key": str(key)} for name in names for key in range(keys)],
    }
    (folder / "definitions.json").write_text(json.dumps(definitions))
    ctl(node, "import_definitions", str(folder / "definitions.json"))
    return names


def send(channel, exchange, key, count, padding=0):
    for number in range(count):
        channel.publish(exchange, key, b"%d " % number + bytes(padding), delivery_mode=2)
    while count:
        count -= channel.settled()


def number_of(message):
    return int(message.body.partition(b" ")[0])


def length(channel, queue):
    return channel.call("queue.declare", queue=queue, passive=True).message_count


def test_consumers_of_a_stalled_connection_share_their_credit(cluster_of, tmp_path):
    nodes = cluster_of(ONE_GROUP).nodes
    names, count, size = fanout(nodes[0], tmp_path, 200), 4, 60_000
    leader_name = until(lambda: rows(nodes[0], "list_queues", "leader")[0]["leader"], "a leader")
    leader, node, _ = sorted(nodes, key=lambda node: name_of(node) != leader_name)
    stalled, other = channel_of(node), channel_of(node)
    for name in names:
        stalled.consume(name, tag=name)
    send(other, "amq.fanout", "", count, size)

    def delivered_bytes():
        return size * sum(count - length(other, name) for name in names)

    # Of 48 MB. The kernel's buffers take most of what is delivered.
    assert delivered_bytes() < 24e6
    other.declare("unrelated", durable=True)
    send(other, "", "unrelated", 20, size)
    other.consume("unrelated")
    assert len(other.deliveries(20)) == 20
    ctl(leader, "drain")
    assert delivered_bytes() < 24e6
    # Consumers that end must not take credit with them.
    for name in names[:20]:
        other.delete(name)
    received = defaultdict(list)
    while any(len(received[name]) < count for name in names[20:]):
        message = stalled.next(timeout=60)
        if message.name == "basic.deliver":
            received[message.consumer_tag].append(number_of(message))
    assert all(received[name] == list(range(count)) for name in names[20:])


@pytest.mark.parametrize(("nodes", "workers"), [(1, 1), (1, 4), (3, 4)])
def test_dead_letters_into_a_fanout_let_other_dead_letters_pass(launch, cluster_of, tmp_path, request, nodes, workers):
    settings = {"leveret.worker_threads": workers}
    if nodes == 1:
        node = launch("node", **settings).start()
        request.addfinalizer(node.close)
    else:
        node = cluster_of(ONE_GROUP | settings).nodes[0]
    names, count = fanout(node, tmp_path, 200), 400
    channel = channel_of(node)
    channel.declare("wide", durable=True, arguments={"x-dead-letter-exchange": "amq.fanout"})
    channel.declare("narrow", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": names[0]})
    send(channel, "", "wide", count)
    send(channel, "", "narrow", 1, padding=1)
    channel.consume("wide")
    channel.deliveries(count)
    channel.get("narrow", no_ack=False)
    # Both rejections arrive in one read.
    channel.wire.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
    channel.nack(count, multiple=True, requeue=False)
    channel.reject(count + 1, requeue=False)
    channel.wire.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)

    reader = channel_of(node)
    reader.consume(names[0], no_ack=True)
    bodies = []
    while b"0 \0" not in bodies or len(bodies) < 50:
        bodies.append(reader.deliveries(1, timeout=60)[0].body)
    # The letters that still wait must survive their source.
    channel_of(node).delete("wide")
    bodies += [message.body for message in reader.deliveries(count + 1 - len(bodies), timeout=60)]
    assert bodies[-1] != b"0 \0"
    bodies.remove(b"0 \0")
    assert bodies == [b"%d " % number for number in range(count)]
    until(lambda: all(length(reader, name) == count for name in names[1:]), "every target has every letter")


def test_dead_letters_that_wait_for_a_fanout_survive_their_leader(cluster_of, tmp_path):
    nodes = cluster_of(ONE_GROUP).nodes
    names, count = fanout(nodes[0], tmp_path, 200), 200
    leader_name = until(lambda: rows(nodes[0], "list_queues", "leader")[0]["leader"], "a leader")
    leader, node, _ = sorted(nodes, key=lambda node: name_of(node) != leader_name)
    channel = channel_of(node)
    channel.declare("wide", durable=True, arguments={"x-dead-letter-exchange": "amq.fanout", "x-message-ttl": 1})
    send(channel, "", "wide", count)
    channel.consume(names[-1], no_ack=True)
    seen = {number_of(channel.deliveries(1, timeout=60)[0])}
    leader.kill()
    while len(seen) < count:
        seen.add(number_of(channel.deliveries(1, timeout=60)[0]))


@pytest.mark.parametrize("source", ["kept", "deleted"])
@pytest.mark.parametrize("nodes", [1, 3])
def test_dead_letters_that_wait_for_a_fanout_arrive_unflagged_after_a_clean_stop(launch, cluster_of, tmp_path, request, nodes, source):
    # Half of the letters wait in the pacer. The others wait in their source, unless it is deleted.
    count = 400
    settings = {"leveret.dead_letters.targets": 1, "leveret.dead_letters.queue_messages": count // 2 if source == "kept" else count}
    if nodes == 1:
        node = launch("node", **settings).start()
        request.addfinalizer(node.close)
    else:
        members = cluster_of(ONE_GROUP | settings).nodes
        node = members[0]
    names = fanout(node, tmp_path, 200)
    if nodes > 1:
        leader_name = until(lambda: rows(node, "list_queues", "leader")[0]["leader"], "a leader")
        node = next(member for member in members if name_of(member) == leader_name)
    channel = channel_of(node)
    channel.declare("wide", durable=True, arguments={"x-dead-letter-exchange": "amq.fanout"})
    send(channel, "", "wide", count)
    channel.consume("wide")
    channel.deliveries(count)
    channel.nack(count, multiple=True, requeue=False)
    until(lambda: length(channel, names[0]), "the first dead letter")
    if source == "deleted":
        channel.delete("wide")
    channel.wire.close()
    node.stop()
    node.start()
    reader = channel_of(node)
    assert source == "deleted" or length(reader, "wide") == 0
    reader.consume(names[-1], no_ack=True)
    letters = reader.deliveries(count, timeout=30)
    assert [number_of(letter) for letter in letters] == list(range(count))
    assert [number_of(letter) for letter in letters if letter.redelivered] == []


def test_refused_publishes_reach_a_fanout(launch, tmp_path):
    with launch("node").start() as node:
        names, count = fanout(node, tmp_path, 200), 200
        channel = channel_of(node)
        channel.declare("full", arguments={"x-dead-letter-exchange": "amq.fanout", "x-max-length": 0, "x-overflow": "reject-publish-dlx"})
        for _ in range(count):
            channel.publish("", "full", b"refused")
        while channel.next(timeout=60).delivery_tag < count:
            pass
        until(lambda: length(channel, names[-1]) == count, "all dead letters")


def test_acks_beside_a_large_message_settle_each_message_once(cluster_of):
    nodes, count = cluster_of(ONE_GROUP).nodes, 300
    setup = channel_of(nodes[0])
    for name in "small", "large":
        setup.declare(name, durable=True)
    send(setup, "", "small", count)
    leader_name = until(lambda: rows(nodes[0], "list_queues", "leader")[0]["leader"], "a leader")
    node = next(node for node in nodes if name_of(node) != leader_name)
    consumer, publisher, receiver = (channel_of(node) for _ in range(3))
    receiver.consume("large", no_ack=True)
    consumer.qos(1)
    consumer.consume("small")
    publisher.publish("", "large", bytes(12 << 20), delivery_mode=2)
    for number in range(count):
        (message,) = consumer.deliveries(1, timeout=60)
        assert number_of(message) == number
        consumer.ack(message.delivery_tag)
    assert receiver.deliveries(1, timeout=60)[0].body == bytes(12 << 20)
    until(lambda: [row["messages"] for row in rows(node, "list_queues", "messages")] == [0, 0], "the queues are empty")


def test_fanout_is_stored_as_often_with_many_workers_as_with_one(launch, tmp_path):
    def copies(workers):
        with launch(f"node{workers}", **{"leveret.worker_threads": workers}).start() as node:
            fanout(node, tmp_path, 100)
            channel = channel_of(node)
            channel.publish("amq.fanout", "", b"the body of the fanout", delivery_mode=2)
            channel.settled()
            node.kill()
            return sum(file.read_bytes().count(b"the body of the fanout") for file in node.data_dir.glob("journal/*.journal"))

    assert copies(1) == copies(32) == 4


def test_groups_that_expire_in_parallel_keep_each_queue_in_order(launch):
    with launch("node", **{"leveret.worker_threads": 8}).start() as node:
        channel, names, count = channel_of(node), [f"q{number}" for number in range(2)], 4200
        for name in names:
            channel.declare(f"{name}.dead")
            channel.declare(name, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead"})
            channel.bind(name, "amq.fanout", "")
        # The first message never expires. Once it is taken, more messages are due than one slice moves.
        channel.publish("amq.fanout", "", b"first")
        for number in range(count):
            channel.publish("amq.fanout", "", b"%d " % number, expiration="1")
        confirmed = 0
        while confirmed <= count:
            confirmed += channel.settled()
        for name in names:
            assert channel.get(name, no_ack=True).body == b"first"
        for name in names:
            reader = channel_of(node)
            reader.consume(f"{name}.dead", no_ack=True)
            assert [number_of(message) for message in reader.deliveries(count, timeout=60)] == list(range(count))


def test_links_get_a_thread_for_every_two_workers(launch):
    with launch("node", **{"leveret.worker_threads": 16}).start() as node:

        def link_threads():
            names = []
            for thread in Path(f"/proc/{node.process.pid}/task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    names.append((thread / "comm").read_text())
            return names.count("shovels\n")

        # Up to four threads for blocking calls have the same name.
        until(lambda: link_threads() >= 8, "eight threads for links")


def test_small_changes_do_not_rewrite_large_metadata(launch, tmp_path):
    """With 20,000 bindings, a checkpoint is due every seventh interval."""
    with launch("node", **{"journal.checkpoint_interval_ms": 300}).start() as node:
        fanout(node, tmp_path, 200, keys=100)
        channel, written, names = channel_of(node), set(), []
        file = node.data_dir / "checkpoints/group-0.checkpoint"

        def declare():
            names.append(f"new{len(names)}")
            channel.declare(names[-1], durable=True)
            if file.exists() and file.stat().st_size > 1e6:
                written.add(file.stat().st_mtime)
            return len(written) == 3

        until(declare, "three checkpoints")
        _, second, third = sorted(written)
        assert third - second > 2
        channel.declare("last", durable=True)
        node.kill()
        node.start()
        assert {*names, "last"} <= {row["name"] for row in rows(node, "list_queues", "name")}


def test_cached_routes_follow_changes_behind_other_exchanges(launch):
    with launch("node").start() as node:
        channel = channel_of(node)
        channel.exchange("front", arguments={"alternate-exchange": "spare"})
        for name in "spare", "outer", "inner", "plain":
            channel.exchange(name)
        channel.call("exchange.bind", source="outer", destination="inner", routing_key="q")
        for entry, last in ("front", "spare"), ("outer", "inner"), ("plain", "plain"), ("", None):
            for _ in range(2):
                send(channel, entry, "q", 1)
                channel.declare("q")
                if last:
                    send(channel, entry, "q", 1)
                    channel.bind("q", last, "q")
                send(channel, entry, "q", 1)
                assert length(channel, "q") == 1, entry
                channel.delete("q")
