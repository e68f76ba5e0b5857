"""The firehose: what amq.rabbitmq.trace says of messages that are published and delivered, header by header."""

import pytest

from rabbitmq_4 import by_version, either
from support import own_vhost, refused, wait_until

EXCHANGE = "amq.rabbitmq.trace"


@pytest.fixture
def vhost(admin, broker):
    """A virtual host of the test's own: its firehose says nothing of other tests."""
    yield from own_vhost(admin, broker, "firehose")


@pytest.fixture
def traced(admin, vhost):
    admin.trace(vhost.vhost, True)
    return vhost


@pytest.fixture
def hose(connect, traced):
    """Hears what the firehose says, on a connection of its own: a queue bound to everything, and another to hear what is left out."""
    ch = connect(to=traced).channel()
    queue = ch.declare().queue
    ch.bind(queue, EXCHANGE, "#")

    def next_one():
        return wait_until(lambda: ch.get(queue), "a message of the firehose")

    next_one.is_empty = lambda: ch.get(queue) is None
    return next_one


def place(wire, broker, channel=1):
    # Its own node's port: of several nodes it need not be the first's.
    (_, port), (_, its_port) = wire.sock.getsockname()[:2], wire.sock.getpeername()[:2]
    return {
        "vhost": ("S", broker.vhost),
        "connection": ("S", f"127.0.0.1:{port} -> 127.0.0.1:{its_port}"),
        "channel": ("I", channel),
        "user": ("S", broker.user),
    }


def check(message, key, headers):
    """The whole of a message of the firehose; the node's name is told, whichever it is. Answers its headers' names in their order."""
    assert (message.routing_key, message.exchange) == (key, EXCHANGE)
    there = message.typed_headers
    order = list(there)
    letter, node = there.pop("node")
    assert letter == "S" and "@" in node
    assert there == headers
    assert set(message.properties) == {"headers"}
    return order


PUBLISHED = ["exchange_name", "routing_keys", "properties", "node", "vhost", "connection", "channel", "user", "routed_queues"]
DELIVERED = ["exchange_name", "routing_keys", "properties", "node", "redelivered", "vhost", "connection", "channel", "user"]


def strings(*items):
    return "A", [("S", item) for item in items]


def test_a_message_is_told_of_when_published_and_when_delivered(connect, traced, hose):
    wire = connect(to=traced)
    ch = wire.channel()
    queue = ch.declare(exclusive=True).queue
    properties = {
        "content_type": "text/plain",
        "content_encoding": "x",
        "headers": {"a": 1, "b": {"c": "d"}},
        "delivery_mode": 2,
        "priority": 3,
        "correlation_id": "corr",
        "reply_to": "somewhere",
        "expiration": "60000",
        "message_id": "mid",
        "timestamp": 1234567890,
        "type": "kind",
        "user_id": traced.user,
        "app_id": "app",
        "cluster_id": "cluster",
    }
    ch.publish("", queue, b"body", **properties)
    told = {
        "exchange_name": ("S", ""),
        "routing_keys": strings(queue),
        "properties": (
            "F",
            {
                "content_type": ("S", "text/plain"),
                "content_encoding": ("S", "x"),
                "headers": ("F", {"a": ("I", 1), "b": ("F", {"c": ("S", "d")})}),
                "delivery_mode": ("I", 2),
                "priority": ("I", 3),
                "correlation_id": ("S", "corr"),
                "reply_to": ("S", "somewhere"),
                "expiration": ("S", "60000"),
                "message_id": ("S", "mid"),
                "timestamp": ("I", 1234567890),
                "type": ("S", "kind"),
                "user_id": ("S", traced.user),
                "app_id": ("S", "app"),
                "cluster_id": ("S", "cluster"),
            },
        ),
        **place(wire, traced),
    }
    message = hose()
    assert message.body == b"body"
    order = check(message, "publish.", {**told, "routed_queues": strings(queue)})
    assert order == either(PUBLISHED, sorted(PUBLISHED))
    order = list(message.typed_headers["properties"][1])
    assert order[0] == "cluster_id" and order[-1] == "content_type"
    # By basic.get, and again to a consumer.
    got = ch.get(queue, no_ack=False)
    message = hose()
    assert message.body == b"body"
    order = check(message, f"deliver.{queue}", {**told, "redelivered": ("I", 0)})
    assert order == either(DELIVERED, sorted(DELIVERED))
    ch.nack(got.delivery_tag)
    ch.consume(queue)
    ch.deliveries(1)
    check(hose(), f"deliver.{queue}", {**told, "redelivered": ("I", 1)})
    assert hose.is_empty()


def test_a_message_that_nobody_takes_is_told_of(connect, traced, hose):
    wire = connect(to=traced)
    ch = wire.channel(7)
    ch.publish("amq.topic", "a.b", b"")
    told = {"properties": ("F", {}), **place(wire, traced, 7)}
    check(
        hose(),
        "publish.amq.topic",
        {"exchange_name": ("S", "amq.topic"), "routing_keys": strings("a.b"), "routed_queues": ("A", []), **told},
    )
    # The default exchange routes to a name, whether there is such a queue or not.
    ch.publish("", "no-such-queue", b"")
    check(
        hose(),
        "publish.",
        {
            "exchange_name": ("S", ""),
            "routing_keys": strings("no-such-queue"),
            "routed_queues": strings("no-such-queue"),
            **told,
        },
    )


def test_all_keys_and_queues_are_told(connect, traced, hose):
    wire = connect(to=traced)
    ch = wire.channel()
    one, two = (ch.declare(exclusive=True).queue for _ in range(2))
    for queue, key in ((one, "k"), (two, "copy")):
        ch.bind(queue, "amq.direct", key)
    ch.publish("amq.direct", "k", b"", headers={"CC": ["copy"], "BCC": ["blind"]})
    message = hose()
    routed = message.typed_headers["routed_queues"]
    assert sorted(routed[1]) == sorted([("S", one), ("S", two)])
    keys = message.typed_headers["routing_keys"]
    assert keys == strings("k", "copy", "blind")
    headers = message.typed_headers["properties"][1]["headers"]
    assert headers == ("F", {"CC": strings("copy")})
    ch.get(one)
    assert hose().typed_headers["routing_keys"] == keys


def test_a_transaction_is_told_of_at_once(connect, traced, hose):
    ch = connect(to=traced).channel()
    queue = ch.declare(exclusive=True).queue
    ch.call("tx.select")
    ch.publish("", queue, b"x")
    assert hose().routing_key == "publish."
    ch.call("tx.rollback")
    assert hose.is_empty()


def test_a_direct_reply_is_told_of_as_a_publish(connect, traced, hose):
    ch = connect(to=traced).channel()
    ch.consume("amq.rabbitmq.reply-to", no_ack=True)
    queue = ch.declare(exclusive=True).queue
    ch.publish("", queue, b"q", reply_to="amq.rabbitmq.reply-to")
    asked = hose().typed_headers
    address = asked["properties"][1]["reply_to"][1]
    assert address.startswith("amq.rabbitmq.reply-to.")
    other = connect(to=traced).channel()
    other.publish("", address, b"answer")
    ch.deliveries(1)
    told = hose().typed_headers
    assert told["routing_keys"] == strings(address)
    assert told["routed_queues"] == by_version(("A", []), strings(address))
    assert hose.is_empty() == by_version(True, False)


def test_the_firehose_says_nothing_of_itself(connect, traced, hose):
    ch = connect(to=traced).channel()
    ch.publish("amq.topic", "a", b"mine")
    # Getting it is a delivery in the same virtual host.
    assert hose().body == b"mine"
    ch.publish("amq.topic", "a", b"again")
    assert hose().body == b"again"
    assert hose.is_empty()
    with refused(
        403,
        f"ACCESS_REFUSED - cannot publish to internal exchange '{EXCHANGE}' in vhost '{traced.vhost}'",
        "basic.publish",
    ):
        ch.publish(EXCHANGE, "publish.x", b"mine")
        ch.next()


def test_it_can_be_turned_off(connect, admin, traced, hose):
    ch = connect(to=traced).channel()
    queue = ch.declare(exclusive=True).queue
    ch.publish("", queue, b"x")
    hose()
    admin.trace(traced.vhost, False)
    # An open channel hears of it.
    wait_until(lambda: said_nothing(ch, queue, hose), "the end of the firehose")


def said_nothing(ch, queue, hose):
    ch.publish("", queue, b"x")
    ch.get(queue)
    if hose.is_empty():
        return True
    while not hose.is_empty():
        pass
    return False


def test_other_virtual_hosts_are_not_told_of(connect, broker, traced, hose):
    ch = connect(to=broker).channel()
    queue = ch.declare(exclusive=True).queue
    ch.publish("", queue, b"x")
    ch.get(queue)
    assert hose.is_empty()
