"""Shows each listed difference of AMQP 0-9-1. A case gets a client of either broker, and returns what that sees."""

from contextlib import suppress

import pytest
from codec import encode_table
from wire import Disconnected, Refused, Wire

from judge import brokers
from judge.amqp091 import Client
from judge.compare import Both

QUORUM, STREAM = {"x-queue-type": "quorum"}, {"x-queue-type": "stream"}
SINGLE = {**QUORUM, "x-single-active-consumer": True}
REPLIES = "amq.rabbitmq.reply-to"
CASES = []


def shows(name, rabbitmq, leveret):
    def add(case):
        key = f"amqp091.{name}"
        CASES.append(pytest.param(key, case, rabbitmq, leveret, id=case.__name__, marks=pytest.mark.shows(key)))
        return case

    return add


def fill(client, arguments, bodies="", queue="q"):
    assert "code" not in client.declare(queue, arguments)
    return [client.publish("", queue, body.encode(), delivery_mode=2)["name"] for body in bodies]


def consume(client, tag, prefetch, queue="q", **arguments):
    client.call("basic.qos", prefetch_count=prefetch)
    named = {key.replace("_", "-"): value for key, value in arguments.items()}
    return client.call("basic.consume", queue=queue, consumer_tag=tag, arguments=named)


def bodies(events):
    return "".join(it["body"].decode() for it in events if "body" in it)


def outcome(reply):
    return reply.get("code", "ok")


@shows("queue-deleted-before-the-commit", rabbitmq=(506, ""), leveret=("ok", "b"))
def commit_of_mandatory_messages(client):
    client.confirms = False
    client.open()
    client.call("tx.select")
    for queue in "ab":
        client.declare(queue)
        client.publish("", queue, queue.encode(), mandatory=True)
    client.call("queue.delete", queue="b")
    return outcome(client.call("tx.commit")), bodies(client.take())


@shows("no-ack-consumer-of-a-full-channel", rabbitmq=1, leveret=0)
def ready_beside_a_no_ack_consumer(client):
    client.call("basic.qos", prefetch_count=1, **{"global": True})
    fill(client, {}, "a", queue="held")
    client.call("basic.consume", queue="held")
    client.receive()
    fill(client, {})
    client.call("basic.consume", queue="q", no_ack=True)
    fill(client, {}, "b")
    return client.declare("q", passive=True)["message_count"]


def count(client, field):
    """A quorum queue of RabbitMQ that is busy for 250 ms is answered from its older, lower statistics."""
    return max(client.declare("q", passive=True)[field] for _ in range(5))


def await_ready(client, ready, queue="q"):
    while client.declare(queue, passive=True)["message_count"] != ready:
        pass


@shows("requeue-without-delivery-limit", rabbitmq="bca", leveret="abc")
def requeue_without_limit(client):
    fill(client, {**QUORUM, "x-delivery-limit": -1}, "abc")
    client.call("basic.reject", delivery_tag=client.get("q", no_ack=False)["delivery_tag"], requeue=True)
    await_ready(client, 3)
    return bodies(client.drain("q"))


@shows("order-of-joint-requeues", rabbitmq="ba", leveret="ab")
def two_exceed_the_delivery_limit(client):
    fill(client, {}, queue="dead")
    fill(client, {**QUORUM, "x-delivery-limit": 1, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}, "ab")
    consume(client, "c", 2)
    client.receive(2)
    for tag in 2, 1:
        client.call("basic.reject", delivery_tag=tag, requeue=True)
        client.receive()
    client.call("basic.nack", delivery_tag=4, multiple=True, requeue=True)
    await_ready(client, 2, "dead")
    return bodies(client.drain("dead"))


@shows("turns-of-equal-consumers", rabbitmq="abcbacbc", leveret="abcabcbc")
def consumer_returns_to_the_round(client):
    fill(client, QUORUM)
    for tag, prefetch in ("a", 1), ("b", 9), ("c", 9):
        consume(client, tag, prefetch)
    tags = ""
    for number in range(8):
        client.publish("", "q")
        (delivery,) = client.receive()
        tags += delivery["consumer_tag"]
        if number == 1:
            client.call("basic.ack", delivery_tag=1)
    return tags


@shows("requeue-into-full-queue", rabbitmq="b", leveret="a")
def requeue_into_full_queue(client):
    fill(client, {"x-max-length": 1})
    consume(client, "c", 1)
    fill(client, {"x-max-length": 1}, "ab")
    client.receive()
    client.call("basic.reject", delivery_tag=1, requeue=True)
    return bodies(client.receive())


@shows("quorum-queue-exceeds-its-limit", rabbitmq="basic.ack", leveret="basic.nack")
def publish_to_full_quorum_queue(client):
    return fill(client, {**QUORUM, "x-max-length": 1, "x-overflow": "reject-publish"}, "ab")[1]


@shows("get-with-single-active-consumer", rabbitmq=405, leveret="ok")
def get_with_single_active_consumer(client):
    fill(client, SINGLE)
    return outcome(client.get("q"))


@shows("successor-cancels", rabbitmq=1, leveret=0)
def successor_cancels(client):
    fill(client, SINGLE, "a")
    consume(client, "low", 9)
    client.receive()
    consume(client, "high", 9, x_priority=1)
    client.call("basic.cancel", consumer_tag="high")
    client.publish("", "q", b"b")
    return count(client, "message_count")


@shows("consumer-count", rabbitmq=1, leveret=0)
def consumer_count_after_a_get(client):
    fill(client, QUORUM, "a")
    client.get("q", no_ack=False)
    return count(client, "consumer_count")


@shows("consumer-count", rabbitmq=0, leveret=1)
def consumer_count_of_a_stream(client):
    fill(client, STREAM)
    consume(client, "reader", 1)
    return count(client, "consumer_count")


@shows("quorum-queue-has-every-operation", rabbitmq=[406, 406, 406, 406, 406, 540, 540], leveret=["ok"] * 7)
def operations_of_classic_queues(client):
    fill(client, QUORUM)
    replies = [client.declare(flag, QUORUM, **{flag: flag != "durable"}) for flag in ("durable", "exclusive", "auto_delete")]
    replies += [client.declare("", QUORUM), client.declare("q", {"x-queue-type": "classic"})]
    client.call("basic.qos", prefetch_count=1, **{"global": True})
    replies += [client.call("basic.consume", queue="q"), client.call("queue.delete", queue="q", if_empty=True)]
    return [outcome(reply) for reply in replies]


@shows("server-named-stream", rabbitmq=406, leveret="ok")
def server_named_stream(client):
    return outcome(client.declare("", STREAM))


@shows("cancel-on-failover", rabbitmq="ok", leveret=406)
def invalid_cancel_on_failover(client):
    fill(client, {})
    return outcome(consume(client, "c", 1, x_cancel_on_ha_failover="yes"))


@shows("header-order", rabbitmq=["a", "b"], leveret=["b", "a"])
def header_order(client):
    fill(client, {})
    client.publish("", "q", headers=encode_table([("b", 1), ("a", 2)]))
    return list(client.get("q")["headers"])


@shows("unchanged-properties", rabbitmq=["600000", None, 1], leveret=["0600000", "c", None])
def properties_of_a_queue_and_a_stream(client):
    fill(client, {})
    client.publish("", "q", expiration="0600000")
    fill(client, STREAM, queue="s")
    client.publish("", "s", cluster_id="c")
    consume(client, "c", 1, "s", x_stream_offset="first")
    (streamed,) = client.receive()
    return [client.get("q")["expiration"], streamed.get("cluster_id"), streamed.get("delivery_mode")]


@shows("hash-function", rabbitmq="4569 08 1237", leveret="379 158 0246")
def queues_of_hashed_keys(client):
    client.call("exchange.declare", exchange="hash", type="x-consistent-hash")
    for queue in "abc":
        fill(client, {}, queue=queue)
        client.call("queue.bind", queue=queue, exchange="hash", routing_key="1")
    for key in "0123456789":
        client.publish("hash", key, key.encode())
    return " ".join(bodies(client.drain(queue)) for queue in "abc")


@shows("published-x-death", rabbitmq=1, leveret=4)
def published_death_count(client):
    fill(client, {}, queue="dead")
    fill(client, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})
    client.publish("", "q", headers={"x-death": [{"queue": "q", "reason": "rejected", "count": ("l", 3), "time": ("T", 1)}]})
    client.call("basic.reject", delivery_tag=client.get("q", no_ack=False)["delivery_tag"])
    await_ready(client, 1, "dead")
    return client.channel.get("dead").headers["x-death"][0]["count"]


@shows("numbers-in-headers", rabbitmq="", leveret="a")
def integer_binding_and_float_header(client):
    fill(client, {})
    client.call("queue.bind", queue="q", exchange="amq.match", arguments={"n": 1})
    client.publish("amq.match", "", b"a", headers={"n": 1.0})
    return bodies(client.drain("q"))


@shows("built-in-exchange-types", rabbitmq=[406] * 2, leveret=["ok"] * 2)
def exchange_types_of_community_plugins(client):
    kinds = {"x-delayed-message": {"x-delayed-type": "direct"}, "x-message-deduplication": {"x-cache-size": 9}}
    return [outcome(client.call("exchange.declare", exchange=kind, type=kind, arguments=it)) for kind, it in kinds.items()]


@shows("internal-error", rabbitmq=[541, 541], leveret=[404, 406])
def invalid_reply_address_and_stream_offset(client):
    fill(client, STREAM)
    return [outcome(client.declare(f"{REPLIES}.made.up", passive=True)), outcome(consume(client, "c", 1, x_stream_offset="soon"))]


@shows("undeliverable-reply", rabbitmq=[], leveret=["basic.return"])
def mandatory_reply_to_a_cancelled_consumer(client):
    fill(client, {})
    client.call("basic.consume", queue=REPLIES, no_ack=True, consumer_tag="r")
    client.publish("", "q", reply_to=REPLIES)
    address = client.get("q")["reply_to"]
    client.call("basic.cancel", consumer_tag="r")
    client.confirms = False
    client.open()
    client.publish("", address, mandatory=True)
    return [it["name"] for it in client.take()]


@shows("commit-to-deleted-queue", rabbitmq=506, leveret="ok")
def commit_to_deleted_queue(client):
    fill(client, {})
    client.confirms = False
    client.open()
    client.call("tx.select")
    client.publish("", "q")
    client.call("queue.delete", queue="q")
    return outcome(client.call("tx.commit"))


@shows("refused-commit", rabbitmq=0, leveret=1)
def acks_of_a_refused_commit(client):
    fill(client, {}, "a")
    fill(client, {"x-max-length": 0, "x-overflow": "reject-publish"}, queue="full")
    client.confirms = False
    client.open()
    client.call("tx.select")
    client.call("basic.ack", delivery_tag=client.get("q", no_ack=False)["delivery_tag"])
    client.publish("", "full")
    assert outcome(client.call("tx.commit")) == 406
    client.reconnect()
    return len(client.drain("q")) - 1


@shows("stream-offset-beyond-the-end", rabbitmq="c", leveret="a")
def offset_beyond_the_end(client):
    fill(client, STREAM)
    consume(client, "c", 1, x_stream_offset=2)
    fill(client, STREAM, "abc")
    return bodies(client.receive())


@shows("deleted-stream-count", rabbitmq=0, leveret=1)
def count_of_a_deleted_stream(client):
    fill(client, STREAM, "a")
    return client.call("queue.delete", queue="q")["message_count"]


@shows("smallest-frame", rabbitmq=False, leveret=True)
def frames_of_4096_bytes(client):
    with suppress(Refused, Disconnected, ConnectionError):
        return Wire.opened(client.address, frame_max=4096).frame_max == 4096
    return False


@shows("unknown-protocol-header", rabbitmq=b"AMQP\3\1\0\0", leveret=b"AMQP\0\0\x09\1")
def unknown_protocol_header(client):
    wire = Wire.dialled(client.address)
    wire.send_raw(b"AMQP\0\7\7\7")
    return wire.rest()


@shows("malformed-frame", rabbitmq="disconnected", leveret=502)
def malformed_table(client):
    reply = client.declare("q", encode_table({"a": ("?", b"")}))
    return reply.get("code", reply["name"])


@pytest.mark.parametrize(("key", "case", "theirs", "ours"), CASES)
def test_listed_difference(both, key, case, theirs, ours):
    both.each(Client).differs(key, case, theirs, ours)


@pytest.mark.shows("amqp091.requeues-after-a-restart")
def test_order_of_requeues_after_a_restart(binary, tmp_path):
    def requeue_and_restart(side, end="kill"):
        client = Client(side)
        fill(client, QUORUM, "ab")
        for delivery in reversed([client.get("q", no_ack=False) for _ in range(2)]):
            client.call("basic.reject", delivery_tag=delivery["delivery_tag"], requeue=True)
        await_ready(client, 2)
        getattr(side.node().server, end)()
        side.node().server.start()
        client.reconnect()
        return bodies(client.drain("q"))

    with brokers.rabbitmq(tmp_path) as theirs, brokers.leveret(binary, tmp_path) as ours:
        both = Both(brokers.Side("rabbitmq", theirs, "/"), brokers.Side("leveret", ours, "/"))
        assert both.same("clean restart", lambda side: requeue_and_restart(side, "stop")) == "ba"
        both.differs("amqp091.requeues-after-a-restart", requeue_and_restart, rabbitmq="ba", leveret="ab")
