"""The work for one message has a budget. A costly message holds up no other client, and is not lost."""

import signal
import struct
from contextlib import ExitStack, contextmanager

import pytest
from harness.amqp10 import Client
from harness.federation import until
from harness.management import DEADLINE_S
from harness.mqtt_wire import SUBACK, MqttWire, Will, text
from harness.protocols import start_with_protocols
from methods import encode, encode_properties
from proton import Described, Message, symbol
from proton.reactor import Filter
from proton.utils import LinkDetached
from wire import HEADER, METHOD, Broker, Refused, Wire, frame

pytestmark = pytest.mark.leveret_only
LONG = {"text": "a" * 100_000}


def like(pattern):
    return f"""{{'like',{{'ident',<<"text">>}},<<"{pattern}">>,'no_escape'}}"""


def selector(term):
    return {"rjms_erlang_selector": f"{term}."}


def costly_selector(patterns=10):
    """It is true, and tries its patterns at each position of `LONG`."""
    term = "'true'"
    for _ in range(patterns):
        term = f"{{'or',{like('%a_b%')},{term}}}"
    return selector(term)


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch, {"leveret.worker_threads": 1})).server:
        yield node


@contextmanager
def channel_of(node, user="guest"):
    wire = Wire.opened(Broker.parse(node.server.url())._replace(user=user))
    with wire.sock:
        yield wire.channel()


@pytest.fixture
def channel(node, name):
    """Has the queue `name`, and the JMS exchange `name`."""
    with channel_of(node) as opened:
        opened.declare(name, durable=True)
        opened.exchange(name, "x-jms-topic")
        yield opened


@pytest.mark.parametrize("mode", ["confirm.select", "tx.select"])
def test_publish_over_budget_is_refused_and_reaches_no_queue(channel, name, mode):
    channel.bind(name, name, arguments=selector("'true'"))
    channel.bind(name, name, arguments=costly_selector())
    publisher = channel.wire.channel()
    publisher.call(mode)
    publisher.publish(name, "", b"costly", headers=LONG)
    with pytest.raises(Refused, match="PRECONDITION_FAILED - routing the message takes too much work"):
        publisher.call("basic.qos")
    channel.publish(name, "", b"cheap", headers={"text": "a"})
    assert channel.bodies(name) == [b"cheap"]


@pytest.mark.parametrize(("count", "size"), [(1, 40_000), (200, 160)], ids=["one long route", "many in one read"])
def test_other_clients_declare_and_publish_while_messages_are_routed(node, channel, name, count, size):
    # Only the last selector matches. The broker gets all of these messages in one read.
    for number in range(100):
        channel.bind(name, name, arguments=selector(like(f"%a_b{number}%")))
    channel.bind(name, name, arguments=selector(like("a%")))
    publish = frame(METHOD, 1, encode("basic.publish", {"exchange": name}))
    publish += frame(HEADER, 1, struct.pack(">HHQ", 60, 0, 0) + encode_properties({"headers": {"text": "a" * size}}))
    with ExitStack() as stack:
        others = [stack.enter_context(channel_of(node)) for _ in range(4)]
        # The broker finds all requests at once, so the speed of the clients cannot change their order.
        node.server.signal(signal.SIGSTOP)
        try:
            for number, other in enumerate(others):
                # Some clients are on each side, because the broker may serve the sockets in any order.
                if number == len(others) // 2:
                    channel.wire.send_raw(publish * count + frame(METHOD, 1, encode("basic.qos", {})))
                other.send("queue.declare", queue=f"{name}-{number}")
                other.publish("", name, b"other")
        finally:
            node.server.signal(signal.SIGCONT)
        channel.expect("basic.qos-ok", timeout=DEADLINE_S)
        for other in others:
            other.expect("queue.declare-ok")
            other.call("basic.qos")
    bodies = channel.bodies(name)
    assert sorted(bodies) == [b""] * count + [b"other"] * len(others)
    assert bodies[-1] == b"", "another client waited until all costly messages were routed"


@pytest.mark.parametrize("way", ["expired", "due"])
def test_letter_over_budget_stays_in_its_source_until_it_can_be_routed(node, channel, name, way):
    source = f"{name}-source"
    channel.bind(name, name, arguments=costly_selector())
    if way == "expired":
        channel.declare(source, arguments={"x-message-ttl": 1, "x-dead-letter-exchange": name})
        channel.publish("", source, b"kept", headers=LONG)
    else:
        channel.exchange(source, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
        channel.call("exchange.bind", source=source, destination=name)
        channel.publish(source, "", b"kept", headers={**LONG, "x-delay": 1})

    def is_logged():
        return any(source in line and "routing them takes too much work" in line for line in node.server.log().splitlines())

    until(is_logged, "the log names the cause")
    channel.bind(name, name, arguments=selector("'true'"))
    channel.call("queue.unbind", queue=name, exchange=name, arguments=costly_selector())
    assert until(lambda: channel.get(name), "the letter arrives").body == b"kept"


@pytest.mark.parametrize("way", ["history", "will", "event"])
def test_own_message_over_budget_reaches_all_queues(launch, name, way):
    with (node := start_with_protocols(launch, {"leveret.event_exchange": "true"})).server, channel_of(node) as channel:
        channel.declare(name)
        channel.exchange(name, "x-jms-topic")
        # An event has only short headers.
        term = costly_selector(600 if way == "event" else 20)["rjms_erlang_selector"]
        channel.bind(name, name, arguments={"rjms_erlang_selector": term.replace("text", "description") if way == "event" else term})
        if way == "history":
            channel.exchange("history", "x-recent-history")
            channel.publish("history", "", b"history", headers=LONG)
            channel.call("exchange.bind", source="history", destination=name)
        elif way == "will":
            channel.call("exchange.bind", source="amq.topic", destination=name, routing_key="gone")
            will = Will("gone", body=b"will", properties=b"\x26" + text("text") + text("a" * 60_000))
            MqttWire(node.server, name, will=will).socket.close()
        else:
            channel.call("exchange.bind", source="amq.rabbitmq.event", destination=name, routing_key="vhost.created")
            node.api.put("/vhosts/described", {"description": "a" * 2000})
        assert until(lambda: channel.get(name), "the message arrives").body == (b"" if way == "event" else way.encode())
        assert "takes too much work" in node.server.log()


def test_topic_permissions_apply_to_the_keys_of_every_slice(node, channel, name):
    user = name[-8:]
    node.api.put(f"/users/{user}", {"password": "guest", "tags": ""})
    node.api.put(f"/permissions/%2F/{user}", {"configure": ".*", "write": ".*", "read": ".*"})
    node.api.put(f"/topic-permissions/%2F/{user}", {"exchange": "amq.topic", "write": "^ok", "read": ""})
    channel.bind(name, "amq.topic", "ok-last")
    keys = [f"ok{number}" for number in range(2000)]
    with channel_of(node, user) as publisher:
        publisher.publish("amq.topic", "ok", b"allowed", headers={"CC": [*keys, "ok-last"]})
        publisher.publish("amq.topic", "ok-last", b"refused", headers={"CC": [*keys, "secret"]})
        with pytest.raises(Refused, match="ACCESS_REFUSED"):
            publisher.call("basic.qos")
    assert channel.bodies(name) == [b"allowed"]


def test_stream_filter_skips_no_message_for_its_size(node):
    def read(sql):
        given = {"rabbitmq:stream-offset-spec": "first", "amqp:sql-filter": sql}
        options = Filter({symbol(key): Described(symbol(key), value) for key, value in given.items()})
        return client.receiver(stream, options=options)

    with Client(node.server) as client:
        stream = client.queue(queue_type="stream")
        client.fill(stream, *[Message(number, properties={"text": value}) for number, value in enumerate(["a" * 100_000 + "b", "aab"])])
        for sql in "text LIKE '%ab%'", "text LIKE '%a_b%'":
            assert [message.body for message in client.drain(read(sql))] == [0, 1]
        # The connection yields after each of these, and must continue although it has written nothing.
        client.fill(stream, *[Message(2, properties={"text": "a" * 30_000})] * 20, Message(3, properties={"text": "aac"}))
        assert [message.body for message in client.drain(read("text LIKE '%a_c%'"))] == [3]
        receiver = read(" AND ".join(["text LIKE '%a_b%'"] * 10))
        receiver.link.flow(10)
        with pytest.raises(LinkDetached, match="too much work for the message at offset 0"):
            client.wait(lambda: receiver.fetcher.has_message)


def test_mqtt_deliveries_continue_after_the_connection_yields_for_its_filters(node, name):
    """The client's own messages are tested against all filters, and then dropped without a write."""
    no_local = b"\4"
    with (client := MqttWire(node.server, name)).socket, (other := MqttWire(node.server, f"{name}-other")).socket:
        filters = [f"{name}/+/{number}" for number in range(1000)]
        client.send(0x82, b"\0\1" + client.listed() + b"".join(text(topic) + no_local for topic in filters))
        client.expect(SUBACK)
        for _ in range(150):
            client.start(f"{name}/{'a' * 100}/7", b"own", qos=0)
        client.publish(f"{name}/a/7", b"own")
        other.publish(f"{name}/{'a' * 100}/7", b"other")
        assert client.receive().body == b"other"
