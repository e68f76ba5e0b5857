"""The messages that a shovel cannot route obey the TTL and the length limit of their queue."""

import json
from contextlib import closing

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from pika.exceptions import NackError
from test_backup import BOTH_SIZES, nodes_of  # noqa: F401
from test_delays import channel_of
from test_nodes import connect

# ruff: noqa: F811
pytestmark = pytest.mark.leveret_only


def start(node, name, prefetch=1000, **arguments):
    """Shovels the queue NAME into an exchange that routes only `order`, to NAME.out. Dead letters go to NAME.dead."""
    channel = channel_of(node)
    arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    channel.declare(name, durable=True, arguments={"x-dead-letter-exchange": "", "x-dead-letter-routing-key": f"{name}.dead", **arguments})
    for end in ("out", "dead"):
        channel.declare(f"{name}.{end}", durable=True)
    channel.exchange(f"{name}.in", "fanout")
    channel.exchange(f"{name}.filter", "direct")
    channel.bind(name, f"{name}.in")
    channel.bind(f"{name}.out", f"{name}.filter", "order")
    source = f"amqp://guest:guest@{node.host}:{node.port}" if name == "remote" else "amqp://"
    shovel = {"src-uri": source, "src-queue": name, "src-prefetch-count": prefetch, "dest-uri": "amqp://", "dest-exchange": f"{name}.filter"}
    ctl(node, "set_parameter", "shovel", name, json.dumps(shovel))
    until(lambda: channel.declare(name, passive=True).consumer_count, "the shovel consumes")
    return channel


def publish(channel, name, keys, **of_pings):
    for number, key in enumerate(keys):
        channel.publish(f"{name}.in", key, b"%d" % number, delivery_mode=2, **(of_pings if key == "ping" else {}))
    confirmed = 0
    while confirmed < len(keys):
        confirmed += channel.settled()


def await_counts(node, name, expected):
    """Waits for the messages of the source, of its destination and of its dead letters."""

    def counts():
        listed = {row["name"]: row["messages"] for row in rows(node, "list_queues", "name", "messages")}
        return [listed[name + end] for end in ("", ".out", ".dead")]

    until(lambda: counts() == expected, f"the queues of {name} have {expected} messages")


@BOTH_SIZES
def test_unroutable_messages_expire_and_overflow(nodes_of, size):
    node = nodes_of(size)[-1]
    cases = {
        "ttl": ({"message_ttl": 1500}, {}, 0),
        "expiration": ({}, {"expiration": "1500"}, 0),
        "remote": ({"max_length": 30}, {}, 30),
        "bytes": ({"max_length_bytes": 90}, {}, 30),
        # A give-back is no failed delivery, and waits for no retry.
        "kept": ({"queue_type": "quorum", "delivery_limit": 0, "delayed_retry_type": "all", "delayed_retry_min": 3_600_000}, {}, 100),
        "counted": ({"queue_type": "quorum", "delivery_limit": 0}, {}, 100),
    }
    for name, (arguments, properties, _) in reversed(cases.items()):
        publish(start(node, name, **arguments), name, ["ping", "order"] * 100, **properties)
    channel = channel_of(node)
    for name, (_, _, left) in cases.items():
        await_counts(node, name, [left, 100, 100 - left])
    for name in cases:
        channel.bind(f"{name}.dead", f"{name}.filter", "ping")
    for name in cases:
        await_counts(node, name, [0, 100, 100])
        assert sorted(map(int, channel.bodies(f"{name}.dead"))) == list(range(0, 200, 2))


@BOTH_SIZES
def test_unroutable_messages_make_their_queue_refuse_publishes(nodes_of, size):
    node = nodes_of(size)[-1]
    start(node, "full", prefetch=10, max_length=30, overflow="reject-publish")
    with closing(connect(node)) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        accepted = 0
        with pytest.raises(NackError):
            while accepted < 200:
                # The shovel has taken every earlier message, so only those that it holds fill the queue.
                until(lambda: channel.queue_declare("full", passive=True).method.message_count == 0, "the shovel takes the message")
                channel.basic_publish("full.in", "ping", b"")
                accepted += 1
        assert 30 <= accepted <= 50
        channel.queue_bind("full.out", "full.filter", "ping")
    await_counts(node, "full", [0, accepted, 0])
