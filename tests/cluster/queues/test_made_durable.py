"""A durable declare of oslo.messaging makes a non-durable queue or exchange durable, with its messages."""

import uuid

import pika
import pytest
from harness.bridge import until
from harness.cluster import ctl, rows
from test_durability import connect, declare, durabilities
from test_power import cut_power

pytestmark = pytest.mark.leveret_only

PERSISTENT = pika.BasicProperties(delivery_mode=2)


def connect_as_oslo(node):
    parameters = pika.URLParameters(node.url())
    parameters.client_properties = {"connection_name": f"nova-compute:4711:{uuid.uuid4()}"}
    return pika.BlockingConnection(parameters)


def send(channel, exchange, bodies):
    channel.tx_select()
    for body in bodies:
        channel.basic_publish(exchange, "key", body, PERSISTENT)
    channel.tx_commit()


def receive(node, queue):
    with connect(node) as connection:
        channel = connection.channel()
        count = channel.queue_declare(queue, durable=True).method.message_count
        deliveries = channel.consume(queue, auto_ack=True, inactivity_timeout=30)
        return [next(deliveries)[2] for _ in range(count)]


def change_under_a_consumer(old_node, new_node, name, bodies):
    """Fills a non-durable queue, and declares it as durable while a client holds two messages. Returns the messages that remain."""
    old = connect_as_oslo(old_node)
    publisher, consumer = old.channel(), old.channel()
    declare(publisher, name, durable=False)
    send(publisher, name, bodies)
    consumer.basic_qos(prefetch_count=2)
    deliveries = consumer.consume(name, inactivity_timeout=30)
    held = [next(deliveries)[0], next(deliveries)[0]]
    with connect(new_node) as other:
        for method in ("queue_declare", "exchange_declare"):
            arguments = (name,) if method == "queue_declare" else (name, "topic")
            with pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent arg 'durable'"):
                getattr(other.channel(), method)(*arguments, durable=True)
    with connect_as_oslo(new_node) as new:
        channel = new.channel()
        channel.exchange_declare(name, "topic", durable=True)
        channel.queue_declare(name, durable=True, arguments={"x-queue-type": "quorum"})
    until(lambda: [found.get(name) for found in durabilities(new_node)] == [True, True])
    # The old service keeps its consumer and its deliveries, and its own declares change nothing.
    consumer.basic_ack(held[1].delivery_tag)
    assert next(deliveries)[2] == bodies[2]
    declare(publisher, name, durable=False)
    send(publisher, name, [b"later"])
    with connect(new_node) as other, pytest.raises(pika.exceptions.ChannelClosedByBroker, match="inequivalent arg 'durable'"):
        other.channel().queue_declare(name, durable=False)
    return old, [bodies[0], *bodies[2:], b"later"]


@pytest.mark.parametrize("budget", ("0", "1GiB"), ids=("paged", "in-memory"))
def test_standalone_queue_keeps_its_messages_through_a_crash(launch, name, budget):
    with launch("made-durable", **{"leveret.memory_budget": budget}).start() as node:
        bodies = [b"%05d" % number + bytes(500) for number in range(3000)]
        _old, expected = change_under_a_consumer(node, node, name, bodies)
        ctl(node, "check_message_accounts")
        node.kill()
        node.start()
        with connect(node) as connection:
            send(connection.channel(), name, [b"bound"])
        assert receive(node, name) == [*expected, b"bound"]


def test_queues_of_a_cluster_keep_their_replicas_and_their_messages_through_a_power_cut(cluster):
    first, second, third = cluster.nodes
    ctl(first, "set_policy", "placed", "^placed$", '{"ha-mode":"exactly","ha-params":1}')
    bodies = [b"%d" % number for number in range(200)]
    changed = {name: change_under_a_consumer(first, second, name, bodies) for name in ("everywhere", "placed")}
    listed = rows(third, "list_queues", "name", "members", "replica_move")
    assert {row["name"]: (len(row["members"]), row["replica_move"] or None) for row in listed} == {"everywhere": (3, None), "placed": (1, None)}
    for at, node in enumerate(cluster.nodes):
        cut_power(node, f"second start {at}")
    cluster.start()
    for name, (_, expected) in changed.items():
        assert receive(third, name) == expected
