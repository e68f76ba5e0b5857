"""AMQP 0-9-1: replies, errors, headers, and the messages that arrive."""

from functools import partial

import pytest
from harness.federation import until
from wire import Refused, Wire

from judge import queue_scenario, topology_scenario
from judge.amqp091 import Client

TYPES = {kind: {"x-queue-type": kind} for kind in ("classic", "quorum", "stream")}
REPLIES = "amq.rabbitmq.reply-to"


@pytest.mark.seeds(gate=3, long=90)
def test_random_operations_on_one_queue(both, seed):
    queue_scenario.Scenario(both, seed).run(120)


@pytest.mark.seeds(gate=1, long=60)
def test_random_topology_and_routing(both, seed):
    topology_scenario.Scenario(both, seed).run(200)


def test_sloppy_methods(both):
    clients = both.each(Client)
    for name, fields in [
        *((name, {}) for name in ("basic.ack", "basic.reject", "basic.recover", "basic.get", "channel.flow", "channel.open")),
        *((name, {}) for name in ("tx.select", "tx.commit", "tx.rollback", "confirm.select", "access.request", "queue.purge")),
        ("basic.ack", {"multiple": True}),
        ("basic.nack", {"delivery_tag": 9, "multiple": True}),
        ("basic.cancel", {"consumer_tag": "unknown"}),
        ("basic.qos", {"prefetch_size": 1}),
        ("basic.consume", {"queue": REPLIES}),
        ("channel.flow", {"active": True}),
        ("exchange.declare", {"exchange": "x", "type": "direct", "arguments": {"alternate-exchange": 1}}),
        ("queue.declare", {"queue": "line\nbreak", "durable": True}),
        ("queue.declare", {"queue": "q", "arguments": {"x-message-ttl": None}}),
        ("queue.declare", {"queue": "q", "arguments": {"x-dead-letter-routing-key": "key"}}),
        *(("queue.declare", {"queue": f"q{it}", "durable": True, "arguments": {"x-queue-type": it}}) for it in ("undefined", "", "Quorum", None)),
        ("queue.declare", {"queue": "q", "durable": True}),
        ("queue.declare", {"queue": "near", "durable": True, "arguments": {"x-queue-leader-locator": "min-masters"}}),
        ("queue.declare", {"queue": "text", "durable": True, "arguments": {**TYPES["quorum"], "x-delivery-limit": "5"}}),
    ]:
        clients.same(f"{name} {fields}", partial(Client.call, name=name, **fields))
    for options in [{"immediate": True}, {"delivery_mode": 9}, {"expiration": "9" * 13}, {"reply_to": REPLIES}, {"headers": {"CC": "q"}}]:
        clients.same(f"publish {options}", partial(Client.publish, exchange="", key="q", **options))
    clients.same("drain", lambda client: client.drain("q"))


@pytest.mark.parametrize("kind", TYPES)
def test_operations_of_each_queue_type(both, kind):
    clients = both.each(lambda side: Client(side, 1))
    clients.same("declare", lambda client: client.declare("q", TYPES[kind]))
    steps = [("basic.get", {}), ("queue.purge", {}), ("basic.consume", {})]
    steps += [("queue.declare", {"durable": True, "arguments": it}) for name, it in TYPES.items() if "stream" in (kind, name)]
    steps += [("queue.declare", {"durable": True})] * (kind != "quorum")
    for name, fields in steps:
        clients.same(f"{name} {fields}", lambda client, name=name, fields=fields: client.call(name, queue="q", **fields).get("text"))
    for fields in [{"no_ack": True}, {"no_local": True}, {"arguments": {"x-priority": "1"}}, {"arguments": {"x-stream-offset": "first"}}]:
        clients.same("qos", lambda client: client.call("basic.qos", prefetch_count=1))
        clients.same(f"consume {fields}", partial(Client.call, name="basic.consume", queue="q", **fields))
    watchers = both.each(lambda side: Client(side, 2))
    watchers.same("qos", lambda client: client.call("basic.qos", prefetch_count=1))
    watchers.same("consume", lambda client: client.call("basic.consume", queue="q", consumer_tag="t"))
    clients.same("delete", lambda client: client.call("queue.delete", queue="q"))
    watchers.same("cancel", Client.receive)


@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.shows("amqp091.first-delivery-of-a-dead-letter"))])
def test_headers_of_dead_letters(both, kind):
    """Each message dies in `first`, which gives it a new key, and in `second`, which keeps that key."""
    excuses = {"amqp091.first-delivery-of-a-dead-letter": ["/0/redelivered", "/0/headers/x-delivery-count"]}
    clients = both.each(Client)
    for queue, arguments in [
        ("first", {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "second"}),
        ("second", {"x-dead-letter-exchange": "amq.direct"}),
        ("last", {}),
    ]:
        clients.same(f"declare {queue}", partial(Client.declare, queue=queue, arguments={**TYPES[kind], **arguments}))
    clients.same("bind", lambda client: client.call("queue.bind", queue="last", exchange="amq.direct", routing_key="second"))
    for queue in "first", "second", "last":
        clients.same(f"consume {queue}", partial(Client.call, name="basic.consume", queue=queue))
    for options in [{}, {"expiration": "600000"}, {"headers": {"CC": ["copy"], "a": 1}}, {"headers": {"x-death": "text"}}]:
        clients.same(f"publish {options}", partial(Client.publish, exchange="", key="first", **options))
        for _ in range(3):
            (delivery,) = clients.same("receive", Client.receive, excuses if kind == "quorum" else None)
            clients.same("reject", partial(Client.call, name="basic.reject", delivery_tag=delivery["delivery_tag"]))


@pytest.mark.parametrize("offset", ["first", "next", 1, -1, "1D", ("T", 1)])
def test_start_of_a_stream_consumer(both, offset):
    def read(client):
        client.declare("s", TYPES["stream"])
        for body in b"012":
            client.publish("", "s", bytes([body]), headers={"a": 1}, delivery_mode=2, priority=3, type="t", timestamp=5)
        client.call("basic.qos", prefetch_count=9)
        if "code" in (reply := client.call("basic.consume", queue="s", arguments={"x-stream-offset": offset})):
            return reply
        client.publish("", "s", b"end", delivery_mode=2)
        found = client.receive()
        while found[-1]["body"] != b"end":
            found += client.receive()
        return found

    both.each(Client).same(f"read from {offset}", read)


def test_direct_replies_and_their_firehose(both):
    def call(side):
        assert side.api.put(f"/vhosts/{side.vhost}", {"tracing": True}).status < 300
        caller, server, watcher = Client(side, 0), Client(side, 1, confirms=False), Client(side, 2)
        server.declare("q")
        caller.call("basic.consume", queue=REPLIES, no_ack=True, consumer_tag="r")
        caller.publish("", "q", reply_to=REPLIES)
        address = server.get("q")["reply_to"]
        watcher.declare("trace")
        watcher.call("queue.bind", queue="trace", exchange="amq.rabbitmq.trace", routing_key="#")
        watcher.call("basic.consume", queue="trace", no_ack=True)
        for _ in range(2):
            server.publish("", address, b"reply")
        tags, keys = [it["delivery_tag"] for it in caller.receive(2)], []
        while len(keys) < 4:
            keys += [it["routing_key"].replace(address, "ADDRESS") for it in watcher.receive() if it["body"] == b"reply"]
        return tags, sorted(keys)

    both.same("two replies", call)


def test_texts_of_missing_permissions_and_a_deleted_virtual_host(both):
    clients = both.each(Client)
    clients.same("declare", lambda client: client.declare("q"))

    def restrict(side, pattern):
        side.api.put(f"/topic-permissions/{side.vhost}/guest", {"exchange": "amq.topic", "write": "^$", "read": "^$"})
        side.api.put(f"/permissions/{side.vhost}/guest", dict.fromkeys(("configure", "write", "read"), pattern))

    both.each(partial(restrict, pattern="^amq"))
    clients.each(Client.reconnect)
    clients.same("declare", lambda client: client.declare("other"))
    clients.same("get", lambda client: client.get("q"))
    clients.same("bind", lambda client: client.call("queue.bind", queue="q", exchange="amq.direct"))
    clients.same("publish", lambda client: client.publish("amq.topic", "key"))

    def close_text(side):
        wire = Wire.opened(side.amqp())
        # RabbitMQ closes only the connections that it lists.
        name = f":{wire.sock.getsockname()[1]} "
        side.api.eventually(f"/vhosts/{side.vhost}/connections", lambda found: any(name in it["name"] for it in found))
        side.api.delete(f"/vhosts/{side.vhost}")
        with pytest.raises(Refused) as refusal:
            wire.next(0)
        return refusal.value.text

    both.same("delete the virtual host", close_text)


def test_publish_with_two_faults_names_the_same_one(both):
    both.each(Client).same("publish", lambda client: client.publish("", "q", expiration="-1", user_id="other"))


def test_republished_dead_letter_is_routed_by_its_cc_keys(both):
    def expire(client):
        client.declare("first", {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.direct"})
        client.declare("second", {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"})
        client.declare("last")
        for queue, exchange, key in (("second", "amq.direct", "first"), ("last", "amq.topic", "copy")):
            client.call("queue.bind", queue=queue, exchange=exchange, routing_key=key)
        client.call("basic.consume", queue="last", consumer_tag="c", no_ack=True)
        death = {"queue": "first", "reason": "expired", "count": ("l", 1), "time": ("T", 1), "exchange": "", "routing-keys": ["earlier"]}
        client.publish("", "first", b"job", headers={"x-death": [death], "CC": ["copy"]})
        return [it["body"] for it in client.receive()]

    assert both.each(Client).same("expire twice", expire) == [b"job"]


def test_passive_declares_keep_only_a_classic_queue_from_expiring(both):
    clients = both.each(Client)

    def polled(client):
        for kind in "classic", "quorum":
            client.declare(kind, {"x-queue-type": kind, "x-expires": 1500})
        until(lambda: [client.declare(kind, passive=True).get("code") for kind in ("classic", "quorum")][1], "the quorum queue expires")
        return client.declare("classic", passive=True)

    assert "code" not in clients.same("polls", polled)


def test_unknown_exchange_type_closes_only_the_channel(both):
    reply = both.each(Client).same("declare", lambda client: client.call("exchange.declare", exchange="x", type="x-no-such"))
    assert (reply["name"], reply["code"]) == ("channel.close", 406)
