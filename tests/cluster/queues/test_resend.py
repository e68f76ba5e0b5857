"""Deduplication in a cluster: publishers resend through another node, and each message is enqueued once."""

import collections
import itertools
import json
import subprocess
import threading
import time

import pytest
from harness import history
from harness.bodies import decode, encode
from harness.cluster import ctl, rows, wait_for_voters
from support import count
from test_grow import address, start, trio  # noqa: F401
from test_nodes import until
from wire import Broker, Disconnected, Refused, Silence, Wire

pytestmark = pytest.mark.leveret_only

TYPE = "x-message-deduplication"
HOUR_MS = 3_600_000
WINDOW = {"deduplication-window": HOUR_MS}
# A restarted node is behind the log, and gets a snapshot.
SETTINGS = {"cluster.queue_groups": 2, "journal.checkpoint_interval_ms": 200, "cluster.log_keep_bytes": 0}
# `consumed` is read during the kills, and the others afterwards.
DEDUPLICATING = ("window-consumed", "window-kept", "cached")
CONTROL = "control"
KILLS_MIN, KILLS_MAX, UNCONFIRMED_MAX, CONFIRMS_PER_KILL = 8, 60, 40, 300
DEADLINE_S = 120


def confirming(node):
    channel = Wire.opened(Broker.parse(node.url())).channel()
    channel.confirm()
    return channel


class Client(threading.Thread):
    """Runs `session` on one node after the other, until a session ends by itself."""

    def __init__(self, nodes, first, events):
        super().__init__(daemon=True)
        self.nodes = itertools.islice(itertools.cycle(nodes), first, None)
        self.events, self.stopping, self.failure = events, False, None
        self.start()

    def run(self):
        try:
            while not self.try_node(next(self.nodes)):
                time.sleep(0.02)
        except BaseException as error:
            self.failure = error

    def try_node(self, node):
        channel = None
        try:
            channel = confirming(node)
            self.session(channel)
            return True
        except (OSError, Disconnected, Silence):
            return False
        except Refused as refusal:
            assert refusal.code == 320, refusal
            return False
        finally:
            if channel:
                channel.wire.sock.close()

    def finish(self):
        self.stopping = True
        self.join(DEADLINE_S)
        assert not self.is_alive() and self.failure is None, self.failure


class Publisher(Client):
    def __init__(self, nodes, first, events):
        self.producer, self.numbers, self.attempts = f"publisher-{first}", itertools.count(), itertools.count()
        self.unconfirmed, self.confirmed, self.resent = [], 0, 0
        super().__init__(nodes, first, events)

    def send(self, channel, message):
        """The header `attempt` tells a second enqueue from a redelivery."""
        key = f"{message.producer}-{message.number}"
        headers = {"x-deduplication-header": key, "attempt": next(self.attempts)}
        channel.publish("all", "", encode(message, 50), delivery_mode=2, message_id=key, headers=headers)

    def session(self, channel):
        for message in self.unconfirmed:
            self.resent += 1
            self.send(channel, message)
        while self.unconfirmed or not self.stopping:
            while len(self.unconfirmed) < UNCONFIRMED_MAX and not self.stopping:
                self.unconfirmed.append(message := history.Message(self.producer, next(self.numbers)))
                self.events.append(history.Send(message, DEDUPLICATING))
                self.send(channel, message)
            for _ in range(channel.settled() if self.unconfirmed else 0):
                self.events.append(history.Confirm(self.unconfirmed.pop(0)))
                self.confirmed += 1


class Consumer(Client):
    sessions = itertools.count()

    def __init__(self, nodes, first, events, queue):
        self.queue, self.attempts = queue, collections.defaultdict(set)
        super().__init__(nodes, first, events)

    def duplicates(self):
        return sum(len(attempts) - 1 for attempts in list(self.attempts.values()))

    def session(self, channel):
        session = next(self.sessions)
        channel.qos(200)
        channel.consume(self.queue)
        while not self.stopping:
            try:
                delivery = channel.next(0.2)
            except Silence:
                continue
            message, is_intact = decode(delivery.body)
            self.events.append(history.Receive(message, self.queue, session, delivery.redelivered, is_intact))
            self.attempts[message].add(delivery.headers["attempt"])
            channel.ack(delivery.delivery_tag)


@pytest.mark.timeout(900)
@pytest.mark.parametrize("size", (3, 4), ids=("base groups", "placed groups"))
def test_resent_messages_are_enqueued_once_across_kills(cluster_of, size):
    cluster = cluster_of({"count": size, **SETTINGS})
    nodes, channel = cluster.nodes, confirming(cluster.nodes[0])
    replicas = {"ha-mode": "exactly", "ha-params": 3} if size > 3 else {"ha-mode": "all"}
    ctl(nodes[0], "set_policy", "others", ".", json.dumps(replicas), "--apply-to", "queues")
    ctl(nodes[0], "set_policy", "once", "^window-", json.dumps(WINDOW | replicas), "--priority", "1")
    channel.exchange("all", "fanout", durable=True)
    channel.exchange("cache", TYPE, durable=True, arguments={"x-cache-size": 1_000_000})
    channel.call("exchange.bind", source="all", destination="cache")
    for queue in (*DEDUPLICATING, CONTROL):
        channel.declare(queue, durable=True)
        channel.bind(queue, "cache" if queue == "cached" else "all")

    events = []
    publishers = [Publisher(nodes, first, events) for first in range(size)]
    consumers = [Consumer(nodes, 0, events, "window-consumed")]
    control = Consumer(nodes, 1, [], CONTROL)

    def await_confirms():
        goal = sum(it.confirmed for it in publishers) + CONFIRMS_PER_KILL
        until(lambda: sum(it.confirmed for it in publishers) >= goal, "publishes are confirmed", DEADLINE_S)

    # The queue without deduplication shows that messages did arrive twice.
    kills = 0
    while kills < KILLS_MIN or not control.duplicates():
        assert kills < KILLS_MAX, "no resend was a duplicate"
        await_confirms()
        if kills == KILLS_MIN // 2:
            cluster.kill()
        else:
            nodes[kills % size].kill()
            await_confirms()
        cluster.start()
        kills += 1
    for publisher in publishers:
        publisher.finish()

    sent = sum(it.confirmed for it in publishers)
    channel = confirming(nodes[0])
    assert [count(channel, queue) for queue in DEDUPLICATING[1:]] == [sent, sent]
    consumers += [Consumer(nodes, 0, events, queue) for queue in DEDUPLICATING[1:]]
    for consumer in (*consumers, control):
        until(lambda it=consumer: len(it.attempts) == sent and not count(channel, it.queue), "the queue is drained", DEADLINE_S)
        consumer.finish()
    report = history.check(events)
    print(f"{kills} kills, {sum(it.resent for it in publishers)} resends, {control.duplicates()} duplicates without deduplication")
    print(report.text())
    assert not report.faults() and report.counts["attempted"] == report.counts["confirmed"] == sent
    assert [consumer.duplicates() for consumer in consumers] == [0, 0, 0]
    assert [(it["queue"], it["keys"]) for it in rows(nodes[1], "list_deduplication")] == [(it, sent) for it in sorted(DEDUPLICATING)]


def publish_each_kind(channel):
    """Returns whether the queue that refuses duplicates took its message."""
    properties = {"delivery_mode": 2, "message_id": "id", "headers": {"x-deduplication-header": "key"}}
    for exchange, queue in (("cache", ""), ("", "window"), ("", "unique")):
        channel.publish(exchange, queue, b"body", **properties)
        confirm = channel.expect("basic.ack", "basic.nack")
    return confirm.name == "basic.ack"


def define_each_kind(node):
    ctl(node, "set_policy", "once", "^window$", json.dumps(WINDOW))
    channel = confirming(node)
    channel.exchange("cache", TYPE, durable=True, arguments={"x-cache-size": 10})
    for queue in ("cached", "window", "unique"):
        channel.declare(queue, durable=True, arguments={TYPE: queue == "unique"})
    channel.bind("cached", "cache")
    assert publish_each_kind(channel)


def check_each_kind(node):
    channel = confirming(node)
    assert not publish_each_kind(channel)
    assert [channel.bodies(queue) for queue in ("cached", "window", "unique")] == [[b"body"]] * 3
    assert publish_each_kind(channel)
    assert [count(channel, queue) for queue in ("cached", "window", "unique")] == [0, 0, 1]


def test_restore_rebuilds_the_keys_of_its_messages(node, cluster, tmp_path):
    define_each_kind(node)
    for verb, target in (("backup", node), ("restore", cluster.nodes[0])):
        subprocess.run([target.binary, verb, tmp_path / "file", "--data-dir", target.data_dir], check=True, timeout=DEADLINE_S)
    cluster.nodes[0].kill()
    check_each_kind(cluster.nodes[1])
    cluster.start()


def test_standalone_node_takes_its_keys_into_a_cluster(trio):  # noqa: F811
    one, two, three = trio.nodes
    start(*trio.nodes)
    define_each_kind(one)
    for joiner in (two, three):
        ctl(joiner, "join_cluster", address(trio))
    wait_for_voters(one, 3)
    for member in trio.nodes:
        member.wait_serving()
    one.kill()
    check_each_kind(two)


def test_large_message_for_several_groups_is_enqueued_once(cluster):
    ctl(cluster.nodes[0], "set_policy", "once", "^window-", json.dumps(WINDOW))
    channel, queues = confirming(cluster.nodes[0]), [f"window-{n}" for n in range(12)]
    for queue in queues:
        channel.declare(queue, durable=True)
        channel.bind(queue, "amq.fanout")
    for through in cluster.nodes[:2]:
        channel = confirming(through)
        channel.publish("amq.fanout", "", bytes(2 << 20), delivery_mode=2, message_id="large")
        channel.expect("basic.ack", timeout=DEADLINE_S)
    assert [count(channel, queue) for queue in queues] == [1] * len(queues)
