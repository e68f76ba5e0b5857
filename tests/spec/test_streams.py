"""Streams (RabbitMQ extension): every consumer reads all messages, from where it wants, and takes none out."""

import time

import pytest

from support import refused, wait_until

STREAM = {"x-queue-type": "stream"}


@pytest.fixture
def stream(ch, names):
    """A stream of the messages 0 to 4, each safe before the next one comes (RabbitMQ delivers what came together together)."""
    name = ch.declare(names.queue(), durable=True, arguments=STREAM).queue
    ch.confirm()
    for number in range(5):
        ch.put(name, b"%d" % number)
    return name


def read(channel, stream, offset=None, prefetch=100):
    """Begins to consume; without an offset, with what comes next."""
    channel.qos(prefetch)
    channel.consume(stream, arguments={} if offset is None else {"x-stream-offset": offset})
    return channel


def got(channel, count):
    """The bodies and offsets of the next messages."""
    deliveries = channel.deliveries(count)
    assert not any(message.redelivered for message in deliveries)
    return [(int(message.body), message.headers["x-stream-offset"]) for message in deliveries]


def numbers(first, end):
    return [(number, number) for number in range(first, end)]


def all_of(name):
    return f"queue '{name}' in vhost '/'"


# -- reading -------------------------------------------------------------------------------------


def test_every_consumer_gets_everything(ch, connect, stream):
    readers = [read(connect().channel(), stream, "first") for _ in range(3)]
    for reader in readers:
        assert got(reader, 5) == numbers(0, 5)
        reader.ack(0, multiple=True)
    ch.put(stream, b"5")
    for reader in readers:
        assert got(reader, 1) == numbers(5, 6)
    # What was acknowledged is there still.
    assert got(read(connect().channel(), stream, "first"), 6) == numbers(0, 6)


@pytest.mark.parametrize(
    "offset, first",
    [
        (None, 5),
        ("next", 5),
        ("first", 0),
        ("last", 4),
        (0, 0),
        (3, 3),
        (("l", 2), 2),
        (5, 5),
        ("1h", 0),
        (("T", 0), 0),
    ],
)
def test_where_a_consumer_begins(ch, other, stream, offset, first):
    read(other, stream, offset)
    assert got(other, 5 - first) == numbers(first, 5)
    ch.put(stream, b"5")
    assert got(other, 1) == numbers(5, 6)


def test_a_time_to_begin_with(ch, other, stream):
    # A time has whole seconds, and nodes of a cluster know each other's clocks to half of one.
    time.sleep(1.6)
    now = int(time.time())
    ch.put(stream, b"5")
    assert got(read(other, stream, ("T", now)), 1) == numbers(5, 6)


def test_the_offset_is_a_long(other, stream):
    read(other, stream, 4)
    message = other.expect("basic.deliver")
    assert message.typed_headers["x-stream-offset"] == ("l", 4)


def test_headers_and_properties_are_kept(ch, other, stream):
    ch.put(stream, b"5", headers={"a": "b"}, correlation_id="c", content_type="text/plain")
    message = read(other, stream, "last").expect("basic.deliver")
    assert (message.headers["a"], message.headers["x-stream-offset"]) == ("b", 5)
    assert message.properties["correlation_id"] == "c"
    assert message.properties["content_type"] == "text/plain"


def test_acknowledgements_make_room(other, stream):
    read(other, stream, "first", prefetch=2)
    tags = [message.delivery_tag for message in other.deliveries(2)]
    other.nothing()
    other.ack(tags[0])
    assert got(other, 1) == numbers(2, 3)
    other.nothing()
    other.ack(0, multiple=True)
    assert got(other, 2) == numbers(3, 5)


def test_what_a_consumer_held_does_not_come_again_to_others(connect, stream):
    first, second = connect(), connect().channel()
    read(first.channel(), stream, "first").deliveries(5)
    read(second, stream, "next")
    first.close()
    second.nothing()


def test_a_consumer_that_is_cancelled_gets_nothing_more(ch, other, stream):
    read(other, stream, "last")
    tag = other.expect("basic.deliver").consumer_tag
    other.call("basic.cancel", consumer_tag=tag)
    ch.put(stream, b"5")
    other.nothing()


def test_consumers_are_told_that_a_stream_is_gone(ch, other, stream):
    read(other, stream)
    ch.delete(stream)
    other.expect("basic.cancel")


def test_a_fanout_over_a_stream(ch, connect, names):
    """As oslo.messaging has it: one stream, to which every agent listens."""
    exchange, name = names.exchange(), names.queue()
    ch.exchange(exchange, "fanout", durable=True, auto_delete=True)
    agents = [connect().channel() for _ in range(3)]
    for agent in agents:
        agent.declare(name, durable=True, arguments={**STREAM, "x-max-age": "1800s"})
        agent.bind(name, exchange, "topic")
        read(agent, name, "last", prefetch=1)
    ch.confirm()
    for number in range(3):
        ch.publish(exchange, "", b"%d" % number, delivery_mode=2)
        ch.expect("basic.ack")
    for agent in agents:
        for number in range(3):
            (message,) = agent.deliveries(1)
            assert int(message.body) == number
            agent.ack(message.delivery_tag)


@pytest.mark.leveret_only
def test_what_is_too_much_goes(ch, other, names):
    """RabbitMQ removes whole segments, and never the last one."""
    name = names.queue()
    # A message counts with its body, its routing key, its empty properties and a fixed overhead.
    ch.declare(name, durable=True, arguments={**STREAM, "x-max-length-bytes": 3 * (1 + len(name) + 2 + 64)})
    ch.confirm()
    ch.put(name, *(b"%d" % number for number in range(9)))
    assert got(read(other, name, "first"), 3) == numbers(6, 9)


@pytest.mark.leveret_only
def test_what_is_too_old_goes(ch, names):
    arguments = {**STREAM, "x-max-age": "1s"}
    name = ch.declare(names.queue(), durable=True, arguments=arguments).queue
    ch.confirm()
    ch.put(name, b"0", b"1")
    wait_until(lambda: ch.declare(name, passive=True).message_count == 0, "an empty stream")


# -- what is refused -----------------------------------------------------------------------------


def test_without_a_prefetch_count(other, stream):
    text = f"PRECONDITION_FAILED - consumer prefetch count is not set for '{all_of(stream)}'"
    with refused(406, text, "basic.consume"):
        other.consume(stream)


def test_without_acknowledgements(other, stream):
    other.qos(10)
    text = f"NOT_IMPLEMENTED - automatic acknowledgement not supported by stream queues {all_of(stream)}"
    with refused(540, text, "basic.consume", scope="connection"):
        other.consume(stream, no_ack=True)


def test_under_a_window_of_the_channel(other, stream):
    other.qos(10)
    other.qos(10, True)
    text = f"NOT_IMPLEMENTED - {all_of(stream)} does not support global qos"
    with refused(540, text, "basic.consume", scope="connection"):
        other.consume(stream)


def test_get(other, stream):
    text = f"NOT_IMPLEMENTED - basic.get not supported by stream queues {all_of(stream)}"
    with refused(540, text, "basic.get", scope="connection"):
        other.get(stream)


def test_purge(other, stream):
    text = f"NOT_IMPLEMENTED - queue.purge not supported by stream queues {all_of(stream)}"
    with refused(540, text, "queue.purge", scope="connection"):
        other.call("queue.purge", queue=stream)


@pytest.mark.parametrize("requeue", [True, False])
@pytest.mark.parametrize("method", ["nack", "reject"])
@pytest.mark.since_rabbitmq_4
def test_giving_back_counts_as_an_ack(other, stream, method, requeue):
    other.qos(1)
    other.consume(stream, arguments={"x-stream-offset": "first"})
    for offset in range(2):
        delivery = other.expect("basic.deliver")
        assert delivery.headers["x-stream-offset"] == offset
        getattr(other, method)(delivery.delivery_tag, requeue=requeue)


@pytest.mark.since_rabbitmq_4
@pytest.mark.parametrize(
    "arguments, expected",
    [
        ({"x-stream-filter": "a"}, b"aa"),
        ({"x-stream-filter": ["a", "c"]}, b"caca"),
        ({"x-stream-filter": "a", "x-stream-match-unfiltered": True}, b"-a-a"),
    ],
)
def test_filter(ch, other, names, arguments, expected):
    name = ch.declare(names.queue(), durable=True, arguments=STREAM).queue
    ch.confirm()
    for value in "b-cab-ca":
        ch.put(name, value.encode(), headers={} if value == "-" else {"x-stream-filter-value": value})
    other.qos(1)
    other.consume(name, arguments={"x-stream-offset": "first", **arguments})
    for letter in expected:
        delivery = other.expect("basic.deliver")
        assert delivery.body[0] == letter
        other.ack(delivery.delivery_tag)


@pytest.mark.parametrize(
    "fields, why",
    [
        ({"durable": False}, "non-durable"),
        ({"durable": True, "exclusive": True}, "exclusive-owner"),
        ({"durable": True, "auto_delete": True}, "auto-delete"),
    ],
)
def test_properties_of_other_queues(ch, names, fields, why):
    name = names.queue()
    text = f"PRECONDITION_FAILED - invalid property '{why}' for {all_of(name)}"
    with refused(406, text, "queue.declare"):
        ch.declare(name, arguments=STREAM, **fields)


def test_arguments_of_other_queues(ch, names):
    name = names.queue()
    text = f"PRECONDITION_FAILED - invalid arg 'x-expires' for {all_of(name)} of queue type rabbit_stream_queue"
    with refused(406, text, "queue.declare"):
        ch.declare(name, durable=True, arguments={**STREAM, "x-expires": 1800000})


def test_arguments_of_other_consumers(other, stream):
    other.qos(10)
    text = f"PRECONDITION_FAILED - invalid arg 'x-priority' for {all_of(stream)} of queue type rabbit_stream_queue"
    with refused(406, text, "basic.consume"):
        other.consume(stream, arguments={"x-priority": 1})
