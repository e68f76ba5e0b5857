"""Deduplication on a standalone node: the three ways, what operators see, and a kill."""

import json

import pytest
from harness.cluster import ctl, rows
from harness.management import start
from support import count, refused, wait_count, wait_until
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

TYPE = "x-message-deduplication"
HOUR_MS = 3_600_000


@pytest.fixture
def own(launch):
    managed = start(launch, "deduplication")
    yield managed
    managed.server.close()


def confirming(server):
    channel = Wire.opened(Broker.parse(server.url())).channel()
    channel.confirm()
    return channel


def is_acked(channel, exchange, queue, key=None, headers=None, **properties):
    """Publishes a persistent message whose body is its key."""
    if key is not None:
        properties["headers"] = {"x-deduplication-header": key, **(headers or {})}
    body = str(properties.get("message_id", key)).encode()
    channel.publish(exchange, queue, body, mandatory=True, delivery_mode=2, **properties)
    return channel.expect("basic.ack", "basic.nack").name == "basic.ack"


def test_duplicates_are_dropped_counted_and_known_after_a_kill(own):
    server, api, channel = own.server, own.api, confirming(own.server)
    text = "PRECONDITION_FAILED - Missing or invalid argument, 'x-cache-size' must be an integer greater than 0"
    with refused(406, text, "exchange.declare"):
        channel.wire.channel().exchange("cache", TYPE)
    channel.exchange("cache", TYPE, durable=True, arguments={"x-cache-size": 2})
    channel.declare("unique", durable=True, arguments={TYPE: True})
    channel.declare("window", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "window"})
    channel.declare("cached", durable=True)
    channel.bind("cached", "cache")

    # The policy applies to a route that the connection has cached.
    assert is_acked(channel, "", "window", message_id="early")
    policy = {"pattern": "^window$", "definition": {"deduplication-window": HOUR_MS}}
    assert api.put("/policies/%2F/once", policy).status == 201
    assert all(is_acked(channel, "", "window", message_id=name) for name in ("a", "b", "a", "", ""))
    transaction = channel.wire.channel()
    transaction.call("tx.select")
    for name in ("b", "c", "c"):
        transaction.publish("", "window", name.encode(), delivery_mode=2, message_id=name)
    transaction.call("tx.commit")
    assert channel.bodies("window") == [b"early", b"a", b"b", b"", b"", b"c"]
    # A dead letter keeps its id, and is no duplicate.
    assert is_acked(channel, "", "window", message_id="retried")
    channel.reject(channel.get("window", no_ack=False).delivery_tag, requeue=False)
    wait_count(channel, "window", 1)

    assert [is_acked(channel, "", "unique", key) for key in ("a", 7, "a", ("l", 7), None, None)] == [1, 1, 0, 0, 1, 1]
    held = channel.get("unique", no_ack=False)
    assert not is_acked(channel, "", "unique", "a")
    channel.ack(held.delivery_tag)
    assert is_acked(channel, "", "unique", "a")

    assert all(is_acked(channel, "cache", "", key) for key in ("a", "b", "a", "c", "a"))
    assert channel.bodies("cached") == [b"a", b"b", b"c", b"a"]

    listed = rows(server, "list_deduplication")
    assert listed == [
        {"queue": "cached", "by": "exchange", "exchange": "cache", "keys": 2, "duplicates": 1, "evicted": 2},
        {"queue": "unique", "by": "queue", "exchange": None, "keys": 2, "duplicates": 3, "evicted": 0},
        {"queue": "window", "by": "message-id", "exchange": None, "keys": 4, "duplicates": 3, "evicted": 0},
    ]
    exchange = api.get("/exchanges/%2F/cache").json
    assert (exchange["type"], exchange["deduplication"]) == (TYPE, listed[:1])
    assert api.get("/queues/%2F/window").json["deduplication"] == listed[2:]
    assert [it["type"] for it in api.get("/definitions").json["exchanges"]] == [TYPE]
    metrics = own.metrics.send("GET", "/metrics").body.decode().splitlines()
    for line in ("keys 8", "duplicates_total 7", "evicted_total 2"):
        assert f"leveret_deduplication_{line}" in metrics

    # The first start replays the journal, and the second reads a checkpoint.
    for end in (server.kill, server.stop):
        assert is_acked(channel, "", "window", message_id="a")
        end()
        channel = confirming(server.start())
        assert is_acked(channel, "cache", "", "c") and not is_acked(channel, "", "unique", 7)
        assert is_acked(channel, "", "window", message_id="c")
        assert [count(channel, queue) for queue in ("cached", "unique", "window")] == [0, 4, 1]


def test_persistent_resend_of_a_transient_message_is_stored(own):
    channel = confirming(own.server)
    channel.declare("window", durable=True)
    assert own.api.put("/policies/%2F/once", {"pattern": "^window$", "definition": {"deduplication-window": HOUR_MS}}).status == 201
    for mode in 1, 1, 2, 2, 1:
        channel.put("window", b"%d" % mode, message_id="id", delivery_mode=mode)
    assert count(channel, "window") == 2
    own.server.kill()
    channel = confirming(own.server.start())
    assert is_acked(channel, "", "window", message_id="id")
    assert channel.bodies("window") == [b"2"]


def test_keys_expire_and_leave_with_their_exchange(own):
    server, channel = own.server, confirming(own.server)

    def keys():
        return {it["by"]: it["keys"] for it in rows(server, "list_deduplication")}

    def declare():
        channel.exchange("cache", TYPE, arguments={"x-cache-size": 100, "x-cache-ttl": HOUR_MS})
        channel.bind("queue", "cache")

    ctl(server, "set_policy", "once", "^queue$", json.dumps({"deduplication-window": 1}))
    channel.declare("queue", durable=True)
    declare()
    assert is_acked(channel, "cache", "", "short", {"x-cache-ttl": 1}, message_id="short")
    assert is_acked(channel, "cache", "", "long")
    wait_until(lambda: keys() == {"exchange": 1, "message-id": 0}, "the keys have expired")
    assert is_acked(channel, "cache", "", "short") and is_acked(channel, "cache", "", "long")
    assert channel.bodies("queue") == [b"short", b"long", b"short"]

    channel.call("exchange.delete", exchange="cache")
    wait_until(lambda: b"\nleveret_deduplication_keys 0\n" in own.metrics.send("GET", "/metrics").body, "the keys are gone")
    declare()
    assert is_acked(channel, "cache", "", "long")
    assert channel.bodies("queue") == [b"long"]


def test_delayed_messages_are_checked_before_and_after_their_delay(own):
    channel = confirming(own.server)
    ctl(own.server, "set_policy", "once", "^queue$", json.dumps({"deduplication-window": HOUR_MS}))
    channel.declare("queue", durable=True)
    channel.exchange("cache", TYPE, arguments={"x-cache-size": 100})
    channel.exchange("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    channel.call("exchange.bind", source="cache", destination="later")
    channel.bind("queue", "later")
    for key, message_id in (("a", "1"), ("a", "2"), ("b", "1"), ("c", "3")):
        assert is_acked(channel, "cache", "", key, {"x-delay": 1}, message_id=message_id)
    wait_count(channel, "amq.delayed.later", 0)
    wait_until(lambda: count(channel, "queue") >= 2, "the messages are due")
    assert sorted(channel.bodies("queue")) == [b"1", b"3"]


def test_due_duplicate_is_dropped_and_reaches_other_queues_once(own):
    channel = confirming(own.server)
    channel.exchange("later", "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    for queue, arguments in ("unique", {"x-message-deduplication": True}), ("plain", {}):
        channel.declare(queue, durable=True, arguments=arguments)
        channel.bind(queue, "later")
    for key in "aab":
        assert is_acked(channel, "later", "", key, {"x-delay": 1})
    wait_until(lambda: "amq.delayed.later\t0" in ctl(own.server, "list_queues", "name", "messages"), "no message is stuck")
    assert (count(channel, "unique"), count(channel, "plain")) == (2, 3)


def test_dead_letter_that_is_moved_back_is_enqueued_once(own):
    channel = confirming(own.server)
    ctl(own.server, "set_policy", "once", "^work$", json.dumps({"deduplication-window": HOUR_MS}))
    channel.declare("work", durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    channel.declare("dead", durable=True)
    assert is_acked(channel, "", "work", message_id="job")
    for _ in range(2):
        channel.reject(channel.get("work", no_ack=False).delivery_tag, requeue=False)
        wait_count(channel, "dead", 1)
        letter = channel.get("dead")
        for _ in range(2):
            channel.publish_raw(letter.raw_properties, letter.body, routing_key="work")
            channel.expect("basic.ack")
        assert count(channel, "work") == 1


def test_at_least_once_dead_letter_passes_a_smaller_drop_head_queue_that_deduplicates(own):
    channel = confirming(own.server)
    at_least_once = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
    channel.declare("last", durable=True)
    for name, target, arguments in [("small", "last", {TYPE: True, "x-max-length-bytes": 2}), ("work", "small", at_least_once)]:
        channel.declare(name, durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": target, **arguments})
    assert is_acked(channel, "", "work", key="too large")
    channel.reject(channel.get("work", no_ack=False).delivery_tag, requeue=False)
    wait_count(channel, "last", 1)
