"""Direct reply-to: the pseudo-queue amq.rabbitmq.reply-to (RabbitMQ extension)."""

import struct

import pytest

import methods
from support import refused, wait_until
from wire import HEADER, METHOD, frame

PSEUDO = "amq.rabbitmq.reply-to"


@pytest.fixture
def client(wire):
    """A channel that consumes replies."""
    channel = wire.channel()
    channel.consume(PSEUDO, "replies", no_ack=True)
    return channel


def request(client, server, queue):
    """Sends a request from the client; returns the reply address the server sees."""
    client.publish("", queue, b"request", reply_to=PSEUDO)
    message = wait_until(lambda: server.get(queue), "the request")
    return message.properties["reply_to"]


def test_request_and_reply(client, other, queue):
    address = request(client, other, queue)
    assert address.startswith(PSEUDO + ".")
    other.publish("", address, b"reply", correlation_id="1")
    reply = client.expect("basic.deliver")
    assert reply.fields == {
        "consumer_tag": "replies",
        "delivery_tag": 1,
        "redelivered": False,
        "exchange": "",
        "routing_key": address,
    }
    assert (reply.body, reply.properties) == (b"reply", {"correlation_id": "1"})


@pytest.mark.parametrize("header", ["CC", "BCC"])
def test_reply_also_goes_to_the_queues_of_its_other_keys(client, other, queue, header):
    address = request(client, other, queue)
    other.confirm()
    other.publish("", address, b"reply", mandatory=True, headers={header: [queue, address]})
    other.expect("basic.ack")
    assert client.expect("basic.deliver").body == b"reply"
    assert other.bodies(queue) == [b"reply"]
    client.nothing()


@pytest.mark.parametrize("header", ["CC", "BCC"])
def test_other_keys_may_be_reply_addresses(client, other, wire, queue, header):
    second = wire.channel()
    second.consume(PSEUDO, "replies", no_ack=True)
    addresses = [request(caller, other, queue) for caller in (client, second)]
    other.publish("", queue, b"reply", headers={header: addresses})
    for caller in client, second:
        reply = caller.expect("basic.deliver")
        assert (reply.body, reply.routing_key) == (b"reply", queue)
        assert "BCC" not in reply.headers
    assert wait_until(lambda: other.get(queue), "the queue's copy").body == b"reply"


@pytest.mark.leveret_only
def test_mandatory_message_is_returned_only_if_no_reply_address_takes_it(client, other, queue):
    headers = {"BCC": [request(client, other, queue)]}
    other.confirm()
    other.publish("", "nowhere", b"taken", mandatory=True, headers=headers)
    other.expect("basic.ack")
    assert client.expect("basic.deliver").body == b"taken"
    client.call("basic.cancel", consumer_tag="replies")
    other.publish("", "nowhere", b"late", mandatory=True, headers=headers)
    assert other.expect("basic.return").properties == {"headers": {}}
    other.expect("basic.ack")
    with refused(406, "PRECONDITION_FAILED - a message may have at most 100 direct reply-to addresses", "basic.publish"):
        other.publish("", queue, b"", headers={"CC": [f"{PSEUDO}.{number}" for number in range(101)]})
        other.expect("basic.ack")


def test_dead_letter_goes_to_a_reply_address(client, other, queue, names):
    arguments = {"x-message-ttl": 0, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": request(client, other, queue)}
    other.publish("", other.declare(names.queue(), arguments=arguments).queue, b"expired")
    assert client.expect("basic.deliver").body == b"expired"


def test_many_replies_to_one_address(client, other, queue):
    address = request(client, other, queue)
    for number in range(5):
        other.publish("", address, b"%d" % number)
    assert [d.body for d in client.deliveries(5)] == [b"%d" % number for number in range(5)]


def test_a_reply_does_not_go_to_the_next_consumer(client, wire, other, queue):
    """The one that it is for is cancelled while it is on its way."""
    address = request(client, other, queue)
    server = wire.channel()
    server.send("basic.publish", routing_key=address)
    cancel = methods.encode("basic.cancel", {"consumer_tag": "replies"})
    consume = {"queue": PSEUDO, "consumer_tag": "next", "no_ack": True}
    wire.send_raw(
        frame(HEADER, server.number, struct.pack(">HHQH", 60, 0, 0, 0))
        + frame(METHOD, client.number, cancel)
        + frame(METHOD, client.number, methods.encode("basic.consume", consume))
    )
    tags = []
    while (event := client.next()).name != "basic.consume-ok":
        tags += [event.consumer_tag] if event.name == "basic.deliver" else []
    assert set(tags) <= {"replies"}
    client.nothing()


def test_replies_use_no_delivery_tag_up(client, other, queue, names):
    """Every reply has the tag that the channel gives next."""
    address = request(client, other, queue)
    for body in (b"1", b"2"):
        other.publish("", address, body)
    assert [d.delivery_tag for d in client.deliveries(2)] == [1, 1]
    plain = client.declare(names.queue()).queue
    client.consume(plain, "plain")
    other.publish("", plain, b"3")
    assert client.expect("basic.deliver").delivery_tag == 1
    other.publish("", address, b"4")
    assert client.expect("basic.deliver").delivery_tag == 2
    client.ack(1)
    other.publish("", plain, b"5")
    assert client.expect("basic.deliver").delivery_tag == 2


def test_mandatory_reply_to_a_live_client(client, other, queue):
    """It arrives. (RabbitMQ returns it as NO_ROUTE as well, since no queue took it.)"""
    address = request(client, other, queue)
    other.confirm()
    other.publish("", address, b"reply", mandatory=True)
    while other.next().name != "basic.ack":
        pass
    assert client.expect("basic.deliver").body == b"reply"


def test_reply_to_a_client_that_is_gone(client, other, queue):
    address = request(client, other, queue)
    client.close()
    other.publish("", address, b"reply", mandatory=True)
    assert other.expect("basic.return").reply_code == 312


def test_reply_after_cancel(client, other, queue):
    address = request(client, other, queue)
    client.call("basic.cancel", consumer_tag="replies")
    other.publish("", address, b"late")
    other.call("basic.qos")
    client.nothing()


def test_address_can_be_asked_for(client, other, queue):
    """A declare of the address says whether its client is there, and declares nothing."""
    address = request(client, other, queue)
    reply = other.declare(address)
    assert (reply.queue, reply.message_count, reply.consumer_count) == (address, 0, 1)
    other.declare(address, passive=True)
    client.close()
    with refused(404, f"NOT_FOUND - no queue '{address}' in vhost '/'", "queue.declare"):
        other.declare(address)


def test_pseudo_queue_can_be_declared(ch):
    for passive in (False, True):
        reply = ch.declare(PSEUDO, passive=passive)
        assert (reply.queue, reply.message_count, reply.consumer_count) == (PSEUDO, 0, 1)


def test_made_up_address(other):
    name = PSEUDO + ".spec"
    with refused(404, f"NOT_FOUND - no queue '{name}' in vhost '/'", "queue.declare"):
        other.declare(name, passive=True)


def test_consuming_with_acknowledgement(ch):
    text = "PRECONDITION_FAILED - reply consumer cannot acknowledge"
    with refused(406, text, "basic.consume"):
        ch.consume(PSEUDO)


def test_consuming_twice(client):
    text = "PRECONDITION_FAILED - reply consumer already set"
    with refused(406, text, "basic.consume"):
        client.consume(PSEUDO, no_ack=True)


def test_consuming_again_after_cancel(client, other, queue):
    client.call("basic.cancel", consumer_tag="replies")
    client.consume(PSEUDO, "again", no_ack=True)
    other.publish("", request(client, other, queue), b"x")
    assert client.expect("basic.deliver").consumer_tag == "again"


def test_requesting_without_consuming(ch, queue):
    ch.publish("", queue, b"request", reply_to=PSEUDO)
    text = "PRECONDITION_FAILED - fast reply consumer does not exist"
    with refused(406, text, "basic.publish"):
        ch.next()


def test_consumer_and_request_must_share_a_channel(wire, client, queue):
    second = wire.channel()
    second.publish("", queue, b"request", reply_to=PSEUDO)
    text = "PRECONDITION_FAILED - fast reply consumer does not exist"
    with refused(406, text, "basic.publish"):
        second.next()


def test_other_reply_addresses_are_left_alone(ch, queue):
    ch.publish("", queue, b"request", reply_to="my.own.queue")
    ch.call("basic.qos")
    assert ch.get(queue).properties == {"reply_to": "my.own.queue"}


def test_server_named_consumer(wire):
    assert wire.channel().consume(PSEUDO, no_ack=True).startswith("amq.ctag-")


def test_tag_in_use(ch, queue):
    ch.consume(queue, "tag")
    text = "NOT_ALLOWED - attempt to reuse consumer tag 'tag'"
    with refused(530, text, "basic.consume", "connection"):
        ch.consume(PSEUDO, "tag", no_ack=True)


@pytest.mark.parametrize("method", ["basic.get", "queue.purge"])
def test_not_a_real_queue(ch, method):
    with refused(404, f"NOT_FOUND - no queue '{PSEUDO}' in vhost '/'", method):
        ch.call(method, queue=PSEUDO)


def test_rpc_with_pika(pika_connection, names):
    """The same through an ordinary client."""
    channel = pika_connection.channel()
    name = names.queue()
    channel.queue_declare(name)
    replies = []
    channel.basic_consume(PSEUDO, lambda *delivery: replies.append(delivery[3]), auto_ack=True)
    server = pika_connection.channel()
    server.basic_consume(
        name,
        lambda ch, method, properties, body: ch.basic_publish(
            "", properties.reply_to, body.upper()
        ),
        auto_ack=True,
    )
    import pika

    channel.basic_publish("", name, b"hello", pika.BasicProperties(reply_to=PSEUDO))
    wait_until(lambda: pika_connection.process_data_events(0) or replies, "the reply")
    assert replies == [b"HELLO"]
