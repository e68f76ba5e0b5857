"""RabbitMQ's stream protocol: codes, messages and stored state, also from and to AMQP 0-9-1."""

import itertools
from contextlib import closing
from functools import partial
from random import Random

import pytest
from harness.stream_wire import Key, StreamWire, data_section, sized
from wire import Wire

from judge import stream_cases, stream_scenario
from judge.amqp10_messages import message
from judge.amqp10_types import sections
from judge.compare import Both
from judge.stream_client import LAST, OK, Client, Closed, batch
from judge.test_amqp10_conversions import basic_properties

shows = pytest.mark.shows
stream_numbers = itertools.count()


@pytest.mark.seeds(gate=2, long=60)
def test_random_commands(both, seed):
    stream_scenario.Scenario(both, seed).run(120)


def connect(side, stream="s"):
    client = Client(side, 1, stream).opened()
    assert client.code(Key.CREATE, stream, {}) == OK
    return client


def outcome(case, stream, side):
    with closing(connect(side, stream)) as client:
        try:
            return case(client)
        except Closed as end:
            return str(end)


def on_new_stream(case):
    return partial(outcome, case, f"s{next(stream_numbers)}")


def compare(both, cases):
    """Runs all cases before it compares them, so that a failure shows every difference."""
    both.same("declare a queue", lambda side: side.api.put(f"/queues/{side.vhost}/classic", {"durable": True}).status)
    found = Both({}, {})
    for name, case in cases.items():
        both.note(name)
        found.rabbitmq[name], found.leveret[name] = both.each(on_new_stream(case))
    found.agreed()


def test_cases(both):
    compare(both, stream_cases.CASES)


def test_deletions_and_repeated_ids(both):
    compare(both, stream_cases.UNORDERED)


def test_refused_logins(both):
    compare(both, stream_cases.REFUSED_LOGINS)


def with_only(right, owner):
    side, user = owner.side, f"{owner.side.vhost}-{right}"
    side.api.put(f"/users/{user}", {"password": "guest", "tags": ""})
    try:
        side.api.put(f"/permissions/{side.vhost}/{user}", {name: ".*" if name == right else "^$" for name in ("configure", "write", "read")})
        with closing(Client(side, 1, owner.stream).opened(user)) as client:
            created = client.code(Key.CREATE, user, {}), client.code(Key.CREATE_SUPER_STREAM, user, [f"{user}-0"], ["0"], {})
            return created, stream_cases.uses_of(owner.stream, client)
    finally:
        side.api.delete(f"/users/{user}")


PERMISSIONS = {f"only {right}": partial(with_only, right) for right in ("configure", "write", "read")}


def test_permissions(both):
    compare(both, PERMISSIONS)


@pytest.mark.seeds(gate=1, long=20)
def test_messages_from_amqp091(both, seed):
    random = Random(seed)
    sent = [basic_properties(random) for _ in range(20)]

    def convert(client):
        with closing(Wire.opened(client.side.amqp())) as connection:
            channel = connection.channel()
            channel.confirm()
            for properties in sent:
                channel.publish("", "s", b"body", **properties)
                channel.expect("basic.ack")
        return [sections(data) for _, data in stream_cases.contents(client)[:-1]]

    assert len(both.each(connect).same(f"publish {sent}", convert)) == len(sent)


def read_through_amqp091(client, count):
    with closing(Wire.opened(client.side.amqp())) as connection:
        channel = connection.channel()
        channel.qos(count)
        channel.consume(client.stream, arguments={"x-stream-offset": "first"})
        return [channel.expect("basic.deliver") for _ in range(count)]


@pytest.mark.seeds(gate=1, long=20)
def test_messages_to_amqp091(both, seed):
    random = Random(seed)
    sent = [message(random, f"m{number}", is_converted=True) for number in range(20)]

    def convert(client):
        client.append(*sent)
        client.subscribe()
        assert client.read_through(sent[-1]) == list(enumerate(sent))
        found = read_through_amqp091(client, len(sent))
        return [{**got.properties, "headers": dict(got.typed_headers), "body": got.body, "route": (got.exchange, got.routing_key)} for got in found]

    both.each(connect).same(f"publish {sent!r:.3000}", convert)


@shows("stream.invalid-limit")
def test_invalid_limits(both):
    for arguments, theirs in (({"max-age": "10"}, OK), ({"max-length-bytes": "-1"}, OK), ({"max-length-bytes": "x"}, "disconnected")):
        create = on_new_stream(lambda client, arguments=arguments: client.code(Key.CREATE, f"{client.stream}-new", arguments))
        both.differs("stream.invalid-limit", create, rabbitmq=theirs, leveret=17)


def start_at_the_last_of_a_batch(client):
    client.declare()
    client.publish([(1, batch([b"a", b"b"]))])
    client.subscribe(0, LAST)
    return client.read_through(b"b")


def offset_after_a_stored_one(client):
    client.store("a", 0)
    return stream_cases.contents(client)


def compressed_batch_through_amqp091(client):
    client.declare()
    client.publish([(1, batch([data_section(b"compressed")], is_compressed=True)), (2, sized(data_section(b"plain")))])
    return read_through_amqp091(client, 1)[0].body


def wire_of(client):
    return StreamWire(client.side.node().stream_port).connect(vhost=client.side.vhost)


def trailer_length(client):
    with wire_of(client) as wire:
        wire.declare_publisher(client.stream, "test-reference")
        wire.publish(b"a")
        wire.subscribe(client.stream)
        return wire.expect(Key.DELIVER).number("41xI")


def advertises_the_dialled_address(client):
    with wire_of(client) as wire:
        return wire.metadata(client.stream)[client.stream] == (OK, wire.socket.getpeername(), [])


DIFFERENCES = [
    ("stream.whole-chunks", start_at_the_last_of_a_batch, [(0, b"a"), (1, b"b")], [(1, b"b")]),
    ("stream.offset-of-a-stored-offset", offset_after_a_stored_one, [(1, b"end")], [(0, b"end")]),
    ("stream.compressed-batch", compressed_batch_through_amqp091, b"plain", b"compressed"),
    ("stream.advertised-address", advertises_the_dialled_address, False, True),
    ("clients.rstream-trailer-length", trailer_length, 24, 0),
]


@pytest.mark.parametrize(("key", "case", "theirs", "ours"), [pytest.param(*row, id=row[0], marks=shows(row[0])) for row in DIFFERENCES])
def test_listed_difference(both, key, case, theirs, ours):
    both.differs(key, on_new_stream(case), rabbitmq=theirs, leveret=ours)
