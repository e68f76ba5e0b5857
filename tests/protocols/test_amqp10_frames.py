"""AMQP 1.0 frame by frame: exact bytes, windows, and malformed input."""

import random
import socket
import struct
import subprocess
import uuid

import pytest
from harness import amqp10 as a
from harness.amqp10 import Client, Raw, attach, described, encode, frame
from harness.cluster import ctl
from harness.federation import until
from proton import char, decimal32, symbol, timestamp, ubyte, ulong

DURABLE = encode(a.HEADER, [True]) + encode(a.ANNOTATIONS, {symbol("x-own"): char("c")})
HEAD = encode(a.PROPERTIES, [b"\xff", None, "to", "s" * 600, None, uuid.UUID(int=7), None, None, None, timestamp(1234)]) + encode(
    a.APPLICATION, {"big": ulong(2**64 - 1), "decimal": decimal32(5), "k" * 300: symbol("s"), "CC": "x"})
BARE = [
    HEAD + encode(a.DATA, b"a") + encode(a.DATA, b"b" * 20_000) + encode(a.FOOTER, {symbol("x-sum"): ubyte(1)}),
    HEAD + encode(a.SEQUENCE, [1, None]) * 2,
    encode(a.VALUE, {"key": described(99, [1.5])}),
    encode(a.DATA, b""),
]


@pytest.fixture
def client(shared):
    with Client(shared) as opened:
        yield opened


def transfer(number, payload, *further):
    return frame(a.TRANSFER, 0, number, b"%d" % number, 0, False, *further, payload=payload)


def credit(count, window=100_000):
    return frame(a.FLOW, 0, window, 0, 100_000, 1, 0, count)


def assert_unchanged(raw, queue):
    raw.send(attach(1, queue, True), credit(len(BARE)))
    for bare in BARE:
        assert raw.message().endswith(b"x-own\x73\0\0\0c" + bare)


def test_bytes_survive_dead_lettering_a_kill_and_a_backup(node, launch, tmp_path):
    with Client(node) as client, Raw(node) as raw:
        dead = client.queue()
        queue = client.queue(dead_letter_exchange="", dead_letter_routing_key=dead.removeprefix("/queues/"))
        raw.send(attach(0, queue, False), *(transfer(n, DURABLE + bare) for n, bare in enumerate(BARE)))
        assert_unchanged(raw, queue)
        raw.send(frame(a.DISPOSITION, True, 0, len(BARE) - 1, True, described(a.REJECTED, [])))
        until(lambda: client.ready(dead) == len(BARE), "the dead letters have arrived")
        client.fill(dead, "its confirm follows the sync of the dead letters")
    node.kill()
    with node.start(), launch("restored").start() as restored:
        for command, server in ("backup", node), ("restore", restored):
            subprocess.run([server.binary, command, tmp_path / "file", "--data-dir", server.data_dir], check=True)
            with Raw(server) as raw:
                assert_unchanged(raw, dead)


def test_closed_window_holds_frames_and_leaves_messages_in_the_queue(shared, client):
    queue = client.queue()
    client.fill(queue, "a" * 2000)
    with Raw(shared) as raw:
        raw.send(attach(1, queue, True), credit(10, window=2))
        start = raw.next(a.TRANSFER)[2] + raw.next(a.TRANSFER)[2]
        client.fill(queue, "later")
        raw.send(frame(a.FLOW, 2, 0, 0, 100, None, None, None, None, None, True))
        assert (raw.next(a.TRANSFER, a.FLOW)[0], client.ready(queue)) == (a.FLOW, 1)
        raw.send(frame(a.FLOW, 2, 100, 0, 100))
        assert (start + raw.message()).endswith(b"a" * 2000)
        assert raw.message().endswith(b"later")
        raw.send(frame(a.DISPOSITION, True, 0, 0, False, described(a.ACCEPTED, [])), frame(a.END))
        assert raw.next(a.DISPOSITION)[1][:4] == [False, 0, 0, True]
        raw.next(a.END)
        assert client.ready(queue) == 1


def test_aborted_delivery_is_dropped_and_oversized_one_stays_queued(shared, client):
    queue, message = client.queue(), encode(a.VALUE, "x" * 1000)
    with Raw(shared) as raw:
        aborted = transfer(0, message[:9], True), transfer(0, b"", False, None, None, None, True)
        raw.send(attach(0, queue, False), *aborted, transfer(1, message[:9], True), frame(a.TRANSFER, 0, payload=message[9:]))
        assert raw.next(a.DISPOSITION)[1][1] == 1
        raw.send(attach(1, queue, True, ulong(500)), credit(1))
        assert (raw.error(), client.ready(queue)) == ((a.DETACH, "amqp:link:message-size-exceeded"), 1)


def test_publisher_gets_credit_beyond_its_first_grant(client):
    client.fill(client.queue(), *range(5000))


def test_idle_connection_gets_heartbeats(shared):
    with Raw(shared, a.LOGIN + frame(a.OPEN, "raw", None, None, None, 400)) as raw:
        raw.next(a.OPEN)
        assert raw.input.read(8) == b"\0\0\0\x08\2\0\0\0"


def nested(depth):
    return [nested(depth - 1)] if depth else []


SENDER = attach(0, "/exchanges/amq.direct", False)
MALFORMED = {
    "large frame": (b"\x7f\xff\xff\xff", a.CLOSE, "connection:framing-error"),
    "short frame": (b"\0\0\0\4", a.CLOSE, "connection:framing-error"),
    "data offset": (b"\0\0\0\x08\x09\0\0\0", a.CLOSE, "connection:framing-error"),
    "nesting": (frame(a.ATTACH, nested(40)), a.CLOSE, "decode-error"),
    "field type": (frame(a.FLOW, 0, "window"), a.CLOSE, "decode-error"),
    "second open": (frame(a.OPEN, "raw"), a.CLOSE, "illegal-state"),
    "no session": (frame(a.END, channel=65535), a.CLOSE, "illegal-state"),
    "session limit": (frame(a.BEGIN, None, 0, 1, 1, channel=64), a.CLOSE, "connection:framing-error"),
    "link limit": (attach(256, "/queues/q", False), a.CLOSE, "connection:framing-error"),
    "no link": (transfer(0, b""), a.END, "session:unattached-handle"),
    "same handle": (SENDER * 2, a.END, "session:handle-in-use"),
    "address": (attach(0, "/exchanges/a/b/c", False), a.DETACH, "invalid-field"),
    "transaction": (frame(a.ATTACH, "t", 0, False, None, None, None, described(0x30, [])), a.DETACH, "not-implemented"),
    "section order": (SENDER + transfer(0, BARE[2] + DURABLE), a.DETACH, "decode-error"),
    "large request": (attach(0, "/management", False) + transfer(0, bytes(100_000), True) * 3, a.DETACH, "link:message-size-exceeded"),
}


@pytest.mark.parametrize("case", MALFORMED)
def test_malformed_input_ends_its_endpoint_with_an_error(shared, case):
    sent, endpoint, condition = MALFORMED[case]
    with Raw(shared, a.START + sent) as raw:
        assert raw.error() == (endpoint, f"amqp:{condition}")


def test_login_is_required_and_bounded(shared):
    wrong = frame(a.SASL_INIT, symbol("PLAIN"), b"\0guest\0wrong")
    for sent in wrong, struct.pack(">I", 8193), frame(a.SASL_INIT, nested(40)), frame(a.OPEN, "raw"):
        with Raw(shared, a.SASL_HEADER + sent) as raw:
            assert (raw.next(a.SASL_OUTCOME)[1][0], raw.input.read()) == (1, b"")
    with Raw(shared, a.AMQP_HEADER) as raw:
        assert raw.input.read() == a.SASL_HEADER
    with Raw(shared, a.LOGIN + frame(a.OPEN, "raw", None, 511)) as raw:
        assert raw.error() == (a.CLOSE, "amqp:invalid-field")


def test_mutated_conversations_leave_the_broker_serving(node):
    with Client(node) as client:
        queue = client.queue(max_length=20)
    ends = described(a.SOURCE, ["/management"]), described(a.TARGET, ["/management"])
    request = encode(a.PROPERTIES, ["id", None, "/queues/made", "PUT"]) + encode(a.VALUE, {"exclusive": True, "arguments": {"a": [1]}})
    script = [
        attach(0, queue, False), attach(1, queue, True), credit(5, window=3), transfer(0, DURABLE, True), transfer(0, BARE[1]),
        frame(a.ATTACH, "pair", 2, True, None, None, *ends), frame(a.ATTACH, "pair", 3, False, None, None, *ends),
        frame(a.TRANSFER, 3, 1, payload=request), frame(a.FLOW, 0, 9, 0, 9, 2, 0, 9, None, True, True), attach(4, "/topic/t", True),
        frame(a.DISPOSITION, True, 0, 9, False, described(a.MODIFIED, [True])), *(frame(a.DETACH, n, True) for n in range(5)),
        frame(a.END), frame(a.BEGIN, None, 0, 9, 9), frame(a.CLOSE),
    ]
    draw = random.Random(1)
    for _ in range(300):
        frames = [bytearray(it) for it in script if draw.random() > 0.05]
        frames.insert(draw.randrange(len(frames)), bytearray(draw.choice(script)))
        for changed in draw.sample(frames, draw.randrange(3)):
            changed[draw.randrange(6, len(changed))] = draw.choice([draw.randrange(256), 0, 1, 255, *range(0x40, 0x46)])
        with Raw(node, a.START + b"".join(frames)) as raw:
            raw.socket.shutdown(socket.SHUT_WR)
            raw.input.read()
    with Client(node) as client:
        client.fill(queue, "alive")


def test_bytes_survive_a_delay(shared, client, name):
    queue = client.queue()
    client.request("PUT", f"/exchanges/{name}", {"type": "x-delayed-message", "arguments": {"x-delayed-type": "fanout"}})
    client.request("POST", "/bindings", {"source": name, "destination_queue": queue.removeprefix("/queues/"), "binding_key": ""})
    with Raw(shared) as raw:
        delayed = transfer(0, encode(a.ANNOTATIONS, {symbol("x-delay"): 1}) + BARE[0])
        raw.send(attach(0, f"/exchanges/{name}", False), delayed, attach(1, queue, True), credit(1))
        assert raw.message().endswith(BARE[0])


def test_bytes_survive_export_import_and_move(shared, client, tmp_path):
    first, second, third = (client.queue().removeprefix("/queues/") for _ in range(3))
    with Raw(shared) as raw:
        raw.send(attach(0, f"/queues/{first}", False))
        for number, bare in enumerate(BARE):
            raw.send(transfer(number, DURABLE + bare))
            assert raw.next(a.DISPOSITION)[1][4].descriptor == a.ACCEPTED
    file = tmp_path / "lines"
    for words in ["export", first, file], ["import", second, file], ["move", second, "--to", third]:
        subprocess.run([shared.binary, "messages", *words, "--data-dir", shared.data_dir], check=True)
    with Raw(shared) as raw:
        assert_unchanged(raw, f"/queues/{third}")


def test_timestamp_interceptor_adds_only_an_annotation(launch):
    node = launch("stamping", **{"message_interceptors.incoming.set_header_timestamp.overwrite": "true"})
    with node.start(), Client(node) as client, Raw(node) as raw:
        queue, body = client.queue(), encode(a.DATA, b"only a body")
        raw.send(attach(0, queue, False), transfer(0, body), attach(1, queue, True), credit(1))
        timestamp_bytes = 9
        assert raw.message().partition(b"x-opt-rabbitmq-received-time")[2][timestamp_bytes:] == body


def test_connection_opened_during_an_alarm_cannot_publish_without_credit(node):
    with Client(node) as client:
        queue = client.queue()
        sender = client.create_sender(queue)
        client.wait(lambda: sender.link.credit > 0)
        ctl(node, "set_vm_memory_high_watermark", "0")
        client.wait(lambda: sender.link.credit == 0)
        with Raw(node, a.START + attach(0, queue, False) + transfer(0, BARE[2])) as raw:
            until(lambda: client.ready(queue) or ctl(node, "list_connections", "state").count("blocked") >= 2, "the transfer is read")
            assert client.ready(queue) == 0
            ctl(node, "set_vm_memory_high_watermark", "0.6")
            assert raw.next(a.DISPOSITION)[1][4].descriptor == a.ACCEPTED
