"""Delayed exchanges and delayed retry, on one node and on three."""

import json
import time

import pytest
from harness.cluster import ctl, name_of, rows
from harness.management import Api
from harness.servers import free_port
from test_backup import BOTH_SIZES, nodes_of, run  # noqa: F401
from test_nodes import until
from wire import Broker, Refused, Wire

pytestmark = pytest.mark.leveret_only

HOUR_MS = 3_600_000
WAITING = "amq.delayed.later"


def now_ms():
    return int(time.time() * 1000)


def channel_of(node):
    channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.confirm()
    return channel


def declare(channel, **arguments):
    """Declares the delayed exchange `later`, and binds the queue `due` to it."""
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "topic", **arguments})
    channel.declare("due", durable=True)
    channel.bind("due", "later", "job.*")


def delay(channel, delays_ms, padding=0, **properties):
    """Publishes a message for each delay, and waits for the confirms. A body has its number and its earliest time."""
    for number, delay_ms in enumerate(delays_ms):
        body = b"%d %d " % (number, now_ms() + delay_ms) + bytes(padding)
        channel.publish("later", "job.a", body, headers={"x-delay": ("l", delay_ms)}, **properties)
    confirmed = 0
    while confirmed < len(delays_ms):
        confirmed += channel.settled()


def receive(channel, count):
    """Consumes until `count` different messages have come. None may be early, or repeated without the flag."""
    channel.consume("due", no_ack=True)
    numbers = {}
    while len(numbers) < count:
        (message,) = channel.deliveries(1, timeout=60)
        number, earliest_ms = map(int, message.body.split()[:2])
        assert now_ms() >= earliest_ms, f"message {number} is early"
        assert number not in numbers or message.redelivered
        numbers.setdefault(number, message)
    return numbers


def cell(node, verb, name, column):
    return next(row[column] for row in rows(node, verb, "name", column) if row["name"] == name)


def leader_of(nodes, queue):
    until(lambda: cell(nodes[0], "list_queues", queue, "leader"), f"{queue} has no leader")
    leader = cell(nodes[0], "list_queues", queue, "leader")
    return next(node for node in nodes if name_of(node) == leader)


def retry_arguments(kind, min_ms):
    return {"x-delayed-retry-type": kind, "x-delayed-retry-min": min_ms}


def test_messages_wait_are_shown_and_survive_a_kill(launch):
    port, metrics_port = free_port(), free_port()
    listeners = {"management.tcp.ip": "127.0.0.1", "management.tcp.port": port, "prometheus.tcp.ip": "127.0.0.1", "prometheus.tcp.port": metrics_port}
    with launch("node", **listeners).start() as node:
        api, channel, start_ms = Api(port), channel_of(node), now_ms()
        declare(channel)
        # RabbitMQ's plugin would route the first at once, because it exceeds 32 bits.
        delay(channel, [60 * 24 * HOUR_MS, 150, 1], expiration="600000", priority=3)
        received = receive(channel, 2)
        assert (received[1].exchange, received[1].routing_key, received[1].redelivered) == ("later", "job.a", False)
        assert received[1].properties == {"headers": {"x-delay": -150}, "expiration": "600000", "priority": 3}
        channel = channel_of(node)
        channel.declare("work", durable=True, arguments=retry_arguments("failed", HOUR_MS))
        channel.put("work", b"job", delivery_mode=2)
        channel.nack(channel.get("work", no_ack=False).delivery_tag)
        channel.reject(channel.get("work", no_ack=False).delivery_tag)
        assert channel.get("work") is None
        # The confirm shows that the reject is on disk.
        channel.put("due", b"", delivery_mode=2)

        node.kill()
        node.start()
        channel = channel_of(node)
        assert channel.get("work") is None
        api.eventually("/queues/%2F/work", lambda queue: queue["messages_delayed"] == 1)
        work = api.get("/queues/%2F/work").json
        assert (work["messages"], work["messages_ready"]) == (1, 0)
        assert start_ms + HOUR_MS <= work["next_delayed_at"] == work["last_delayed_at"] <= now_ms() + HOUR_MS + 2000
        assert work["delayed_retry"] == f"failed (min: {HOUR_MS}ms, max: {HOUR_MS}ms)"
        exchange = api.get("/exchanges/%2F/later").json
        assert (exchange["type"], exchange["messages_delayed"]) == ("x-delayed-message", 1)
        assert cell(node, "list_exchanges", "later", "messages_delayed") == 1
        metrics = Api(metrics_port).send("GET", "/metrics").body.decode().splitlines()
        assert 'leveret_exchange_messages_delayed{vhost="/",exchange="later"} 1' in metrics
        assert 'leveret_queue_messages_delayed{vhost="/",queue="work"} 1' in metrics
        (waiting,) = api.get(f"/queues/%2F/{WAITING}/peek").json
        assert waiting["due_at"] >= int(waiting["payload"].split()[1])
        assert WAITING not in json.dumps(api.get("/definitions").json)
        for forbidden in (lambda it: it.get(WAITING), lambda it: it.delete(WAITING)):
            with pytest.raises(Refused, match="403"):
                forbidden(channel_of(node))
        with pytest.raises(Refused, match="not empty"):
            channel_of(node).delete("work", if_empty=True)
        assert [channel.call("queue.purge", queue=queue).message_count for queue in (WAITING, "work")] == [1, 1]


@BOTH_SIZES
def test_message_is_routed_when_it_is_due(nodes_of, size):  # noqa: F811
    channel = channel_of(nodes_of(size)[-1])
    declare(channel)
    for queue in ("hidden", "at-once", "bound-late"):
        channel.declare(queue)
    channel.bind("hidden", "later", "secret")
    channel.bind("at-once", "amq.fanout")
    channel.call("exchange.bind", destination="later", source="amq.fanout")
    channel.publish("amq.fanout", "job.a", b"one", mandatory=True, headers={"x-delay": "5000", "BCC": ["secret"]})
    channel.settled()
    assert (channel.bodies("at-once"), channel.bodies("due")) == ([b"one"], [])
    channel.bind("bound-late", "later", "#")
    for queue in ("due", "hidden", "bound-late"):
        tag = channel.consume(queue, no_ack=True)
        assert channel.deliveries(1, timeout=60)[0].headers == {"x-delay": -5000}
        channel.call("basic.cancel", consumer_tag=tag)

    # A dead letter and a transaction's message wait too.
    channel.declare("expiring", arguments={"x-message-ttl": 0, "x-dead-letter-exchange": "later"})
    channel.put("expiring", b"dead", headers={"x-delay": HOUR_MS})
    transaction = channel.wire.channel()
    transaction.call("tx.select")
    for end in ("tx.rollback", "tx.commit"):
        transaction.publish("amq.fanout", "job.a", b"two", headers={"x-delay": HOUR_MS})
        transaction.call(end)
    until(lambda: channel.declare(WAITING, passive=True).message_count == 2, "two messages do not wait")
    assert channel.bodies("at-once") == [b"two"]
    channel.call("exchange.delete", exchange="later")
    with pytest.raises(Refused, match="404"):
        channel.declare(WAITING, passive=True)


@BOTH_SIZES
def test_masstransit_topology(nodes_of, size):  # noqa: F811
    """MassTransit puts `NAME_delay` in front of an endpoint's exchange, with the same type and flags."""
    nodes = nodes_of(size)
    for flags in ({"durable": True}, {"auto_delete": True}):
        channel, name = channel_of(nodes[-1]), f"Orders:{min(flags)}"
        channel.exchange(name, "fanout", **flags)
        channel.declare(name, **flags)
        channel.bind(name, name)
        for _ in range(2):
            channel.exchange(f"{name}_delay", "x-delayed-message", arguments={"x-delayed-type": "fanout"}, **flags)
            channel.call("exchange.bind", destination=name, source=f"{name}_delay")
        tag = channel.consume(name, no_ack=True)
        publisher, headers = channel_of(nodes[0]), {"MT-Redelivery-Count": 1}
        # A redelivery replaces the negated header, and a forwarded message keeps it.
        for delay_ms, seen_ms in ((200, -200), (300, -300), (-HOUR_MS, -HOUR_MS)):
            headers["x-delay"], start_ms = ("l", delay_ms), now_ms()
            publisher.publish(f"{name}_delay", "", b"order", mandatory=True, delivery_mode=2, message_id="1", headers=headers)
            publisher.settled()
            (message,) = channel.deliveries(1, timeout=60)
            assert now_ms() - start_ms >= delay_ms
            assert (message.exchange, message.headers) == (f"{name}_delay", {"MT-Redelivery-Count": 1, "x-delay": seen_ms})
        publisher.publish(f"{name}_delay", "", b"left", headers={"x-delay": HOUR_MS})
        publisher.settled()
        channel.call("basic.cancel", consumer_tag=tag)
    # The temporary endpoint's queue takes both exchanges with it, once no message waits.
    channel.call("queue.purge", queue="amq.delayed.Orders:auto_delete_delay")
    left = ["Orders:durable", "amq.delayed.Orders:durable_delay"]
    until(lambda: sorted(row["name"] for row in rows(nodes[0], "list_queues", "name")) == left, "a temporary queue is left")


@BOTH_SIZES
def test_messages_that_fall_due_while_all_nodes_are_down_are_routed(nodes_of, size):  # noqa: F811
    nodes = nodes_of(size)
    channel = channel_of(nodes[0])
    declare(channel)
    delay(channel, range(2000, 2200), delivery_mode=2)
    due_ms = now_ms() + 2200
    for node in nodes:
        node.kill()
    until(lambda: now_ms() > due_ms, "the clock stands still")
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()
    assert sorted(receive(channel_of(nodes[-1]), 200)) == list(range(200))


@BOTH_SIZES
def test_messages_of_a_non_durable_exchange_survive_restarts(nodes_of, size):  # noqa: F811
    """No client declares anything again. The route has a further exchange and its alternate exchange."""
    nodes = nodes_of(size)
    channel = channel_of(nodes[0])
    for name in ("later", "empty"):
        channel.exchange(name, "x-delayed-message", arguments={"x-delayed-type": "topic"})
    channel.exchange("between", "direct", arguments={"alternate-exchange": "rest"})
    for name in ("rest", "unrelated"):
        channel.exchange(name, "fanout")
    channel.call("exchange.bind", destination="between", source="later", routing_key="job.*")
    channel.declare("due", durable=True)
    channel.bind("due", "rest")
    delay(channel, [HOUR_MS], delivery_mode=2)
    for how in ("stop", "kill"):
        delay(channel, [700] * 20, delivery_mode=2)
        for node in nodes:
            getattr(node, how)()
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_serving()
        until(lambda: cell(nodes[0], "list_exchanges", "later", "messages_delayed") == 1, "messages still wait")
        channel = channel_of(nodes[-1])
        assert {int(body.split()[0]) for body in channel.bodies("due")} == set(range(20))
    if size == 1:

        def own():
            return {row["name"] for row in rows(nodes[0], "list_exchanges", "name") if row["name"][:4] not in ("", "amq.")}

        until(lambda: own() == {"later", "between", "rest"}, "an exchange without waiting messages is left")
        channel.call("queue.purge", queue=WAITING)
        until(lambda: "later" not in own(), "the exchange outlasts its messages")


@BOTH_SIZES
def test_reject_in_a_transaction_waits_only_after_the_commit(nodes_of, size):  # noqa: F811
    node = nodes_of(size)[-1]
    channel = channel_of(node)
    channel.declare("work", arguments=retry_arguments("failed", HOUR_MS))
    channel.put("work", b"committed", b"rolled back")
    transaction = channel.wire.channel()
    transaction.call("tx.select")
    for end in ("tx.commit", "tx.rollback"):
        tag = transaction.get("work", no_ack=False).delivery_tag
        transaction.reject(tag)
        transaction.call(end)
    transaction.nack(tag)
    transaction.call("tx.commit")
    assert channel.bodies("work") == [b"rolled back"]
    assert cell(node, "list_queues", "work", "messages_delayed") == 1


def test_delay_queue_counts_for_the_queue_limit(launch):
    with launch("node", cluster_queue_limit=2).start() as node:
        for _ in range(2):
            declare(channel_of(node))
        with pytest.raises(Refused, match="queue limit"):
            channel_of(node).exchange("other", "x-delayed-message", arguments={"x-delayed-type": "fanout"})


@pytest.mark.parametrize("replicas", ({}, {"x-quorum-initial-group-size": 3}), ids=("base", "placed"))
def test_no_message_is_lost_or_early_when_leaders_are_killed(cluster_of, replicas):
    # Without a memory budget, most messages are enqueued again before they are due.
    cluster = cluster_of({"leveret.memory_budget": "0"})
    channel = channel_of(cluster.nodes[0])
    declare(channel, **replicas)
    count = 3000
    delay(channel, [6000 + number * 7919 % 12_000 for number in range(count)], padding=2000)
    for _ in range(2):
        victim = leader_of(cluster.nodes, WAITING)
        before = cell(victim, "list_queues", "due", "messages")
        until(lambda: cell(victim, "list_queues", "due", "messages") not in ("", before) or before == count, "none is due")  # noqa: B023
        victim.kill()
        cluster.start()
    assert sorted(receive(channel_of(cluster.nodes[1]), count)) == list(range(count))
    until(lambda: cell(cluster.nodes[2], "list_exchanges", "later", "messages_delayed") == 0, "messages still wait")


def test_node_outside_the_placed_group_serves_a_delayed_exchange(cluster_of):
    nodes = cluster_of({}).nodes
    declare(channel_of(nodes[0]), **{"x-quorum-initial-group-size": 1})
    (holder,) = cell(nodes[0], "list_queues", WAITING, "members")
    channel = channel_of(next(node for node in nodes if name_of(node) != holder))
    delay(channel, [300, 100, HOUR_MS])
    assert sorted(receive(channel, 2)) == [0, 1]


def test_retry_waits_across_a_failover(cluster):
    nodes, min_ms = cluster.nodes, 15_000
    policy = {"delayed-retry-type": "failed", "delayed-retry-min": min_ms}
    channel = channel_of(nodes[0])
    channel.declare("work", durable=True, arguments={"x-queue-type": "quorum"})
    ctl(nodes[0], "set_policy", "retry", "^work$", json.dumps(policy))
    leader = leader_of(nodes, "work")
    other = next(node for node in nodes if node is not leader)
    channel = channel_of(other)
    channel.put("work", b"rejected", b"lost its channel", b"nacked", delivery_mode=2)
    start_ms = now_ms()
    channel.reject(channel.get("work", no_ack=False).delivery_tag)
    closing = channel.wire.channel()
    closing.get("work", no_ack=False)
    closing.close()
    channel.nack(channel.get("work", no_ack=False).delivery_tag)
    channel.put("work", b"last", delivery_mode=2)
    assert channel.bodies("work") == [b"nacked", b"last"]
    assert cell(other, "list_queues", "work", "messages_delayed") == 2
    channel.put("work", b"committed", delivery_mode=2)
    leader.kill()
    channel.consume("work", no_ack=True)
    assert channel.deliveries(1, timeout=60)[0].body == b"committed"
    retried = channel.deliveries(2, timeout=60)
    assert now_ms() - start_ms >= min_ms
    assert {(it.body, it.headers["x-delivery-count"]) for it in retried} == {(b"rejected", 1), (b"lost its channel", 1)}
    cluster.start()


@BOTH_SIZES
def test_restored_messages_keep_their_due_times(nodes_of, launch, tmp_path, size):  # noqa: F811
    source = nodes_of(size)[0]
    channel = channel_of(source)
    declare(channel)
    delay(channel, [8000, HOUR_MS, 6000])

    def due_at(node):
        return json.loads(ctl(node, "peek", WAITING, str(cell(node, "list_queues", WAITING, "messages")), "--formatter", "json"))["message"]["due_at"]

    run(source, "backup", tmp_path / "backup")
    with launch("target").start() as target:
        run(target, "restore", tmp_path / "backup")
        assert sorted(receive(channel_of(target), 2)) == [0, 2]
        assert cell(target, "list_exchanges", "later", "messages_delayed") == 1
        assert due_at(target) == due_at(source)


@BOTH_SIZES
def test_overdue_messages_of_a_backup_reach_their_queues(nodes_of, launch, tmp_path, size):  # noqa: F811
    """The restore must release the targets, which have other leaders, before the delay queue."""
    queues = [f"copy-{number}" for number in range(16)]
    with launch("source").start() as source:
        channel = channel_of(source)
        declare(channel)
        for queue in queues:
            channel.declare(queue, durable=True)
            channel.bind(queue, "later", "#")
        delay(channel, [3000] * 50, delivery_mode=2)
        due_ms = now_ms() + 3000
        run(source, "backup", tmp_path / "backup")
    target = nodes_of(size)[0]
    until(lambda: now_ms() > due_ms, "the clock stands still")
    run(target, "restore", tmp_path / "backup")
    channel = channel_of(target)

    def counts():
        return [channel.declare(queue, passive=True).message_count for queue in queues]

    until(lambda: min(counts()) >= 50, "a queue lacks messages")
