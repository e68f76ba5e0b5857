"""STOMP, with stomp.py and frame by frame."""

import contextlib
import queue
import random
import re
import socket
import subprocess
import sys
from pathlib import Path

import pika
import pytest
import stomp
from harness.management import DEADLINE_S
from harness.protocols import enable, start_with_protocols
from harness.stomp_wire import StompError, StompWire, encode

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch)).server:
        yield node


@pytest.fixture
def port(node):
    return node.server.ports["stomp"]


@pytest.fixture
def wire(port):
    with StompWire(port).connect() as wire:
        yield wire


@pytest.fixture
def channel(node):
    with node.connect() as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        yield channel


def bodies(channel, name):
    return list(iter(lambda: channel.basic_get(name, auto_ack=True)[2], None))


class Frames(stomp.ConnectionListener, queue.Queue):
    def on_message(self, frame):
        self.put(frame)

    on_error = on_receipt = on_message

    def next(self):
        return self.get(timeout=DEADLINE_S)


@pytest.mark.parametrize("kind", [stomp.Connection10, stomp.Connection11, stomp.Connection12])
def test_stomp_py_sends_and_acknowledges_in_transactions(port, channel, name, kind):
    client, frames = kind([("127.0.0.1", port)], **({} if kind is stomp.Connection10 else {"vhost": "/"})), Frames()
    client.set_listener("", frames)
    client.connect("guest", "guest", wait=True)
    client.subscribe(f"/queue/{name}", id="a@b", ack="client-individual")
    kept, dropped = client.begin(), client.begin()
    for body, transaction in ("1", kept), ("x", dropped), ("2", kept):
        client.send(f"/queue/{name}", body, transaction=transaction, note="a:ü")
    client.abort(dropped)
    client.commit(kept)
    for body, end in ("1", client.abort), ("2", client.commit):
        frame, transaction = frames.next(), client.begin()
        assert (frame.body, frame.headers["note"], frame.headers["subscription"]) == (body, "a:ü", "a@b")
        client.ack(frame.headers["message-id"], *(["a@b"] if kind is stomp.Connection11 else []), transaction=transaction)
        end(transaction)
    client.send_frame("DISCONNECT", {"receipt": "end"})
    assert frames.next().headers == {"receipt-id": "end"}
    assert bodies(channel, name) == [b"1"]


def test_example_of_the_manual(port):
    (code,) = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[2] / "docs/clients/stomp.md").read_text(), re.S)
    assert subprocess.check_output([sys.executable, "-c", code.replace("61613", str(port))], timeout=DEADLINE_S) == b"hello\n"


def test_headers_and_properties_convert_both_ways(wire, channel, name):
    sent = {"content-type": "a/b", "correlation-id": "c", "amqp-message-id": "m", "priority": "3", "timestamp": "7", "expiration": "600000",
            "type": "t", "user-id": "guest", "app-id": "app", "persistent": "true", "reply-to": "/topic/r", "note": r"a\cb\n\\"}
    wire.call("SEND", b"a\0b", destination=f"/queue/{name}%2Fx", **sent)
    _, got, body = channel.basic_get(f"{name}/x", auto_ack=True)
    assert (body, got.delivery_mode, got.message_id, got.priority, got.timestamp, got.headers) == (b"a\0b", 2, "m", 3, 7, {"note": "a:b\n\\"})
    got.headers |= {"count": 7, "subscription": "forged", "content-length": "1", "zero": "a\0b", "table": {}}
    channel.basic_publish("", f"{name}/x", body, got)
    headers = wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{name}%2Fx").receive().headers
    del headers["message-id"]
    assert headers == {**sent, "count": "7", "subscription": "s", "destination": f"/queue/{name}%2Fx", "redelivered": "false", "content-length": "3"}


def test_cumulative_ack_covers_only_its_subscription(wire, channel, name):
    for suffix in "ab":
        wire.call("SUBSCRIBE", id=suffix, destination=f"/queue/{name}{suffix}", ack="client")
    ids = [wire.call("SEND", body.encode(), destination=f"/queue/{name}{body[0]}").receive().headers["ack"] for body in ("a1", "b1", "a2", "a3")]
    wire.call("UNSUBSCRIBE", id="a").call("ACK", id=ids[2]).call("ACK", id=ids[0]).call("DISCONNECT")
    assert (bodies(channel, f"{name}a"), bodies(channel, f"{name}b")) == ([b"a3"], [b"b1"])


def test_prefetch_and_nack(wire, channel, name):
    channel.queue_declare(f"{name}-dead", durable=True)
    for body in b"1", b"2":
        wire.call("SEND", body, destination=f"/queue/{name}", x_dead_letter_exchange="", x_dead_letter_routing_key=f"{name}-dead")
    wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}", ack="client-individual", prefetch_count=1)
    for redelivered, requeue in ("false", None), ("true", "false"):
        frame = wire.receive()
        assert (frame.body, frame.headers["redelivered"]) == (b"1", redelivered)
        wire.call("NACK", id=frame.headers["ack"], requeue=requeue)
    assert wire.receive().body == b"2"
    assert wire.call("SUBSCRIBE", id="d", destination=f"/queue/{name}-dead").receive().body == b"1"


def test_receipts_keep_their_order_and_stop_at_a_refused_message(wire, name):
    send = {"destination": f"/queue/{name}", "persistent": "true", "x_max_length": 1, "x_overflow": "reject-publish"}
    wire.write(encode("SEND", receipt=1, **send) + encode("BEGIN", transaction="t", receipt=2) + encode("SEND", **send) + encode("DISCONNECT", receipt=3))
    assert [wire.receipt(), wire.receipt()] == ["1", "2"]
    with pytest.raises(StompError, match="Message refused") as error:
        wire.frame()
    assert error.value.headers["receipt-id"] == "3"


def test_send_in_a_transaction_gets_a_receipt_only_after_a_commit(wire, channel, name):
    for transaction in "kept", "dropped":
        wire.write(encode("BEGIN", transaction=transaction))
        wire.write(encode("SEND", transaction.encode(), destination=f"/queue/{name}", transaction=transaction, receipt=transaction))
    wire.write(encode("ABORT", transaction="dropped", receipt="abort") + encode("COMMIT", transaction="kept") + encode("DISCONNECT", receipt="end"))
    assert [wire.receipt() for _ in range(3)] == ["abort", "kept", "end"]
    assert bodies(channel, name) == [b"kept"]


def test_commit_publishes_all_or_nothing(wire, channel, name):
    many = encode("BEGIN", transaction="t") + encode("SEND", b"m", destination=f"/queue/{name}", transaction="t") * 600
    wire.write(many + encode("COMMIT", transaction="t") + many + encode("SEND", destination="/exchange/missing", transaction="t"))
    with pytest.raises(StompError, match="not_found"):
        wire.call("COMMIT", transaction="t")
    assert channel.queue_declare(name, passive=True).method.message_count == 600


def test_refused_commit_acknowledges_nothing(wire, channel, name):
    channel.queue_declare(f"{name}-full", arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    wire.call("SEND", b"job", destination=f"/queue/{name}")
    frame = wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}", ack="client-individual").receive()
    wire.call("BEGIN", transaction="t").call("ACK", id=frame.headers["ack"], transaction="t")
    wire.write(encode("SEND", b"result", destination=f"/amq/queue/{name}-full", transaction="t"))
    with pytest.raises(StompError, match="precondition_failed"):
        wire.call("COMMIT", transaction="t")
    assert next(channel.consume(name, inactivity_timeout=DEADLINE_S))[2] == b"job"


def test_frames_before_a_hangup_take_effect(port, wire, name):
    with StompWire(port) as brief:
        brief.write(encode("CONNECT") + encode("SEND", b"last", destination=f"/queue/{name}"))
        brief.socket.shutdown(socket.SHUT_WR)
        assert wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}").receive().body == b"last"


def test_request_and_reply(port, wire, name):
    wire.call("SEND", destination=f"/queue/{name}", reply_to="/temp-queue/a")
    with StompWire(port).connect().call("SUBSCRIBE", id="s", destination=f"/queue/{name}") as server:
        server.call("SEND", b"answer", destination=server.receive().headers["reply-to"])
    assert wire.receive().headers["subscription"] == "/temp-queue/a"


def test_durable_subscription_has_rabbitmqs_queue_name(node, port, wire):
    options = {"id": "mine", "destination": "/topic/news.*", "durable": "true"}
    path = "/queues/%2F/stomp-subscription-SK88PPFKEAQt-_V2UgISYw"
    StompWire(port).connect().call("SUBSCRIBE", **options).call("DISCONNECT")
    assert node.api.get(path).status == 200
    assert wire.call("SEND", b"kept", destination="/topic/news.a").call("SUBSCRIBE", **options).receive().body == b"kept"
    wire.call("UNSUBSCRIBE", **options)
    assert node.api.get(path).status == 404


def test_non_durable_queue_outlasts_its_sender(port, channel, name):
    with StompWire(port).connect() as sender:
        sender.call("SEND", b"kept", destination=f"/queue/{name}", durable="false").call("DISCONNECT")
    assert bodies(channel, name) == [b"kept"]


@pytest.mark.parametrize("header", ["selector:colour = 'red'", "x-stream-filter:red", "browser:true", "no-local:true"])
def test_filter_that_is_not_applied_is_refused(port, wire, name, header):
    wire.call("SEND", b"blue", destination=f"/queue/{name}")
    key, value = header.split(":")
    with StompWire(port).connect() as reader, pytest.raises(StompError, match=key):
        reader.call("SUBSCRIBE", id="s", destination=f"/queue/{name}", **{key: value})
    assert wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}", selector="").receive().body == b"blue"


def test_stream_offsets_and_filters(wire, name):
    for value in "abab":
        wire.call("SEND", destination=f"/queue/{name}", x_queue_type="stream", x_stream_filter_value=value)
    wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}", ack="client", prefetch_count=5, x_stream_offset="offset=1", x_stream_filter="a,c")
    assert wire.receive().headers["x-stream-offset"] == "2"


def test_delay_header_delays(wire, channel, name):
    channel.exchange_declare(name, "x-delayed-message", arguments={"x-delayed-type": "fanout"})
    wire.call("SUBSCRIBE", id="s", destination=f"/exchange/{name}")
    wire.call("SEND", b"late", destination=f"/exchange/{name}", x_delay=3_600_000).call("SEND", b"soon", destination=f"/exchange/{name}", x_delay=1)
    assert wire.receive().body == b"soon"


def test_deleted_queue_ends_only_its_subscription(wire, channel, name):
    wire.call("SUBSCRIBE", id="s", destination=f"/queue/{name}")
    channel.queue_delete(name)
    with pytest.raises(StompError, match="Server cancelled subscription"):
        wire.frame()
    wire.call("UNSUBSCRIBE", id="s").call("SEND", b"again", destination=f"/queue/{name}")
    assert bodies(channel, name) == [b"again"]


def test_large_body_needs_no_length(wire, name):
    body = b"x" * 3_000_000
    assert wire.call("SEND", body, destination=f"/queue/{name}").call("SUBSCRIBE", id="s", destination=f"/queue/{name}").receive().body == body


def test_heartbeats_are_sent_and_expected(port):
    listening, silent = StompWire(port).connect(heart_beat="0,1"), StompWire(port).connect(heart_beat="1,0")
    assert (listening.server["heart-beat"], silent.server["heart-beat"]) == ("1000,0", "0,1000")
    while not listening.unread.startswith(b"\n\n\n"):
        listening.read()
    with pytest.raises(ConnectionError, match="closed"):
        silent.frame()


CONNECT = encode("CONNECT", accept_version="1.2")
ERRORS = [
    (encode("SEND", destination="/queue/a"), "Illegal command"),
    (encode("CONNECT", accept_version="2.0"), "Version mismatch"),
    (encode("CONNECT", heart_beat="1"), "Invalid header"),
    (encode("CONNECT", host="missing"), "Bad CONNECT"),
    (b"CONNECT\ncontent-length:70000\n\n", "Frame too large"),
    (b"GET / HTTP/1.1\r\n", "Bad command"),
    (CONNECT * 2, "Illegal command"),
    (CONNECT + b"SEND\ncontent-length:5000000\n\n", "Frame too large"),
    (CONNECT + b"SEND\na:\\x\n", "Malformed frame"),
    (CONNECT + encode("SEND", destination="/other/a"), "Unknown destination"),
    (CONNECT + encode("SEND", destination="/queue/" + "a" * 256), "Invalid destination"),
    (CONNECT + encode("SEND", destination="/topic/a", correlation_id="a" * 256), "Invalid header"),
    (CONNECT + encode("SEND", destination="/topic/a", user_id="other"), "precondition_failed"),
    (CONNECT + encode("SUBSCRIBE", id=1, destination="/amq/queue/missing"), "not_found"),
    (CONNECT + encode("SUBSCRIBE", id=1, destination="/topic/a") * 2, "Duplicated subscription"),
    (CONNECT + encode("ACK", id="T_1@@session-other@@1"), "Invalid header"),
    (CONNECT + encode("COMMIT", transaction="t"), "Bad transaction"),
    (CONNECT + b"".join(encode("BEGIN", transaction=n) for n in range(65)), "Transaction limit"),
]


@pytest.mark.parametrize("data, message", ERRORS, ids=[message for _, message in ERRORS])
def test_error_ends_the_connection(port, data, message):
    with StompWire(port) as wire:
        wire.write(data)
        with pytest.raises(StompError, match=message):
            wire.frame()
            wire.frame()
        with pytest.raises(ConnectionError, match="closed"):
            wire.frame()


def test_random_frames_harm_only_their_connection(port, wire):
    values = {"destination": ["/queue/f", "/topic/f", "/exchange/amq.fanout"], "id": [1, 2, 3], "transaction": ["t", None], "receipt": ["r", None],
              "ack": ["auto", "client"], "reply_to": ["/temp-queue/t", None], "durable": ["true", None], "persistent": ["true", None]}
    for seed in range(60):
        draw = random.Random(seed)
        commands = draw.choices(["SEND", "SUBSCRIBE", "UNSUBSCRIBE", "COMMIT", "ABORT", "NACK", "DISCONNECT"], [20, 6, 3, 2, 1, 1, 1], k=12)
        data = bytearray().join(encode(it, **{name: draw.choice(all) for name, all in values.items()}) for it in commands)
        data[draw.randrange(len(data))] = draw.randrange(256)
        with StompWire(port) as client, contextlib.suppress(ConnectionError):
            client.write(CONNECT + encode("BEGIN", transaction="t") + data)
            client.socket.shutdown(socket.SHUT_WR)
            while True:
                client.read()
    wire.call("SEND", destination="/topic/f")


def test_missing_virtual_host_is_denied_whatever_its_name(port):
    with StompWire(port) as wire, pytest.raises(StompError, match="Virtual host 'unlimited' access denied"):
        wire.connect(host="unlimited")


def test_settings(launch):
    settings = {"implicit_connect": "true", "hide_server_info": "true", "default_topic_exchange": "amq.direct", "default_vhost": "own"}
    node = launch("stomp", default_vhost="own", **{f"stomp.{key}": value for key, value in settings.items()})
    port = enable(node)["stomp"]
    with node.start(), pika.BlockingConnection(pika.URLParameters(node.url("own"))) as connection:
        assert "server" not in StompWire(port).connect().server
        wire = StompWire(port).call("SUBSCRIBE", destination="/topic/a")
        connection.channel().basic_publish("amq.direct", "a", b"")
        assert wire.receive().headers["destination"] == "/topic/a"
