"""Batches, bad input, logins and addresses of the stream protocol."""

import gzip
import json
import struct
import time

import pytest
from harness.cluster import ctl
from harness.federation import until
from harness.logins import KEY, encoded, token
from harness.protocols import start_with_protocols
from harness.stomp_wire import StompWire
from harness.stream_wire import Code, Key, StreamError, StreamWire, batch, sized, string

pytestmark = pytest.mark.leveret_only
GZIP = 1
PAIR = [b"a" * 40, b"b" * 40]
# PAIR as a batch, by compression type. The programs lz4 and zstd wrote the last two.
PACKED = {
    2: "ff060000734e615070590017000072b2ba02581000000028619a01001000000028629a0100",
    3: "04224d186440a7170000005f0000002861010014002c001f6201000f50626262626200000000fedcd74e",
    4: "28b52ffd04589500005000000028610000002862020040a995400bbcfc410a",
}


@pytest.fixture(scope="module")
def node(launch):
    settings = {"max_message_size": 900_000, "stream.max_uncompressed_sub_entry_batch_size": 800_000, "stream.advertised_host": "mq.example"}
    with (node := start_with_protocols(launch, settings)).server:
        yield node


def dial(node, **options):
    return StreamWire(node.server.ports["stream"], **options)


@pytest.fixture
def wire(node, name):
    """A connection with a named publisher on the stream `name`."""
    with dial(node).connect() as wire:
        wire.create(name)
        wire.declare_publisher(name, "writer")
        yield wire


def stored(wire, name):
    wire.subscribe(name)
    return [message for _, message in wire.receive(wire.stats(name)["last_chunk_id"] + 1)]


def test_batches_of_every_compression_are_read_as_published_or_unpacked(node, wire, name):
    foreign = [batch(PAIR, kind, lambda _, packed=packed: bytes.fromhex(packed)) for kind, packed in PACKED.items()]
    wire.send_entries([batch(PAIR), batch(PAIR, GZIP, gzip.compress), *foreign])
    assert wire.outcomes(5) == [(number, Code.OK) for number in range(1, 6)]
    for kind, packed in PACKED.items():
        wire.decompress[kind] = {bytes.fromhex(packed): b"".join(map(sized, PAIR))}.__getitem__
    assert stored(wire, name) == PAIR * 5
    # A reader that starts inside a chunk gets its remaining messages one by one.
    with dial(node).connect() as late:
        late.subscribe(name, 1)
        assert late.receive(9) == list(enumerate(PAIR * 5))[1:]


def test_frame_that_unpacks_in_several_steps_stores_each_message_once(wire, name):
    messages = [bytes([number]) * 600_000 for number in range(6)]
    wire.declare_publisher(name, publisher=1)
    wire.send_entries([batch([message], GZIP, gzip.compress) for message in messages], publisher=1)
    assert wire.outcomes(6) == [(number, Code.OK) for number in range(1, 7)]
    assert stored(wire, name) == messages


def test_frame_may_exceed_the_negotiated_size(wire, name):
    messages = [bytes([number]) * 50_000 for number in range(150)]
    wire.declare_publisher(name, publisher=1)
    wire.publish(*messages, publisher=1)
    assert stored(wire, name) == messages


BAD_ENTRIES = {
    "large message": sized(bytes(900_001)),
    "large batch": batch([bytes(800_000)], GZIP, gzip.compress),
    "understated size": batch(PAIR, GZIP, lambda plain: gzip.compress(plain * 1000)),
    "wrong count": batch(PAIR, 0, lambda plain: plain[:44]),
    "empty batch": batch([]),
    "unknown compression": batch(PAIR, 7),
    **{f"damaged type {kind}": batch(PAIR, kind) for kind in range(1, 5)},
}


@pytest.mark.parametrize("case", BAD_ENTRIES)
def test_bad_entry_is_refused_alone(wire, name, case):
    wire.send_entries([sized(b"before"), BAD_ENTRIES[case], sized(b"after")])
    assert sorted(wire.outcomes(3)) == [(1, Code.OK), (2, Code.PRECONDITION_FAILED), (3, Code.OK)]
    assert stored(wire, name) == [b"before", b"after"]


@pytest.mark.parametrize("refused", [1, 2])
def test_refused_id_is_stored_once_when_it_is_resent_after_a_higher_one(node, wire, name, refused):
    messages = {number: b"%d" % number for number in range(1, 5)}
    wire.send_entries([batch([]) if number == refused else sized(messages[number]) for number in (1, 2, 3)])
    assert dict(wire.outcomes(3))[refused] == Code.PRECONDITION_FAILED
    with dial(node).connect() as again:
        again.declare_publisher(name, "writer")
        for publisher in again, again, wire:
            publisher.publish(*messages.values(), ids=messages)
    assert stored(wire, name) == [messages[number] for number in (3 - refused, 3, refused, 4)]


def test_gap_behind_the_first_resend_is_recorded_too(node, wire, name):
    wire.publish(b"1", ids=[1])
    with dial(node).connect() as again:
        again.declare_publisher(name, "writer")
        for ids in [2], [4, 6], [3, 5]:
            again.publish(*(b"%d" % number for number in ids), ids=ids)
    assert stored(wire, name) == [b"1", b"2", b"4", b"6", b"3", b"5"]


def test_skipped_ids_survive_a_kill_and_a_stop(launch):
    with (node := start_with_protocols(launch)).server:
        for end, ids in (None, [1]), (node.server.kill, [5]), (node.server.stop, [3]), (None, [1, 2, 3, 4, 5]):
            with dial(node).connect() as wire:
                if ids == [1]:
                    wire.create("s")
                wire.declare_publisher("s", "writer")
                wire.publish(*(b"%d" % number for number in ids), ids=ids)
            if end:
                end()
                node.server.start()
        with dial(node).connect() as wire:
            wire.subscribe("s")
            assert [message for _, message in wire.receive(5)] == [b"1", b"5", b"3", b"2", b"4"]


BAD_FRAMES = {
    "empty": (sized(b""), "UNKNOWN_FRAME"),
    "unknown key": (sized(b"\0\x63\0\1\0\0\0\1"), "UNKNOWN_FRAME"),
    "unknown version": (sized(b"\0\2\0\3\0\0\0\0\0"), "UNKNOWN_FRAME"),
    "truncated publish": (sized(b"\0\2\0\1\0\0\0\0\2" + bytes(8) + sized(b"valid") + bytes(8) + b"\0\0\0\7a"), "UNKNOWN_FRAME"),
    "name that is not UTF-8": (sized(b"\0\x0e\0\1\0\0\0\1\0\1\xff"), "UNKNOWN_FRAME"),
    "second open": (sized(b"\0\x15\0\1\0\0\0\1" + string("/")), "UNKNOWN_FRAME"),
    "long array": (sized(b"\0\x0f\0\1\0\0\0\1\x7f\xff\xff\xff" + bytes(140_000)), "UNKNOWN_FRAME"),
    "size alone": (b"\xff" * 4, "FRAME_TOO_LARGE"),
}


@pytest.mark.parametrize("case", BAD_FRAMES)
def test_bad_frame_closes_only_its_connection(node, wire, name, case):
    data, code = BAD_FRAMES[case]
    with dial(node).connect() as faulty:
        faulty.declare_publisher(name)
        faulty.socket.sendall(data)
        with pytest.raises(StreamError, match=code):
            faulty.frame()
    wire.publish(b"only")
    assert stored(wire, name) == [b"only"]


@pytest.mark.parametrize("data", [b"AMQP\0\0\x09\x01", struct.pack(">I", 8193), BAD_FRAMES["second open"][0], sized(b"\0\x14\0\1" + bytes(8))])
def test_nothing_is_served_before_the_login(node, data):
    with dial(node) as stranger:
        stranger.socket.sendall(data)
        assert stranger.socket.recv(1) == b""


@pytest.mark.parametrize("login, code", [({"secret": "wrong"}, "LOGIN_FAILED"), ({"secret": "a\0b"}, "SASL_ERROR"),
                                         ({"mechanism": "EXTERNAL"}, "UNKNOWN_MECHANISM"), ({"vhost": "missing"}, "VHOST_REFUSED")])
def test_refused_login_has_its_code(node, login, code):
    with dial(node) as wire:
        with pytest.raises(StreamError, match=code):
            wire.connect(**login)
        assert wire.socket.recv(1) == b""


@pytest.mark.parametrize("login, code", [(("guest", "wrong"), "LOGIN_FAILED"), (("other", "guest"), "CHANGED_USER"), (("", "", "ANONYMOUS"), "CHANGED_MECHANISM")])
def test_repeated_login_must_match_the_first(wire, login, code):
    wire.authenticate("guest", "guest")
    with pytest.raises(StreamError, match=code):
        wire.authenticate(*login)
    assert wire.socket.recv(1) == b""


def test_silent_client_is_disconnected_after_its_heartbeats(node):
    with dial(node).connect(heartbeat=1) as wire, pytest.raises(ConnectionError):
        for _ in range(100):
            assert wire.frame().key == Key.HEARTBEAT


def test_unanswered_activation_passes_to_the_next_member(node, wire, name):
    group = {"single-active-consumer": "true", "name": "group"}
    with dial(node).connect() as silent:
        silent.subscribe(name, "first", group)
        silent.expect(Key.CONSUMER_UPDATE)
        wire.subscribe(name, "first", group)
        # The broker waits 60 s, and checks a connection without heartbeats every 30 s.
        silent.socket.settimeout(150)
        assert silent.socket.recv(1) == b""
    assert wire.answer_update()


def test_answer_behind_a_blocked_publish_does_not_time_out(node, wire, name):
    wire.subscribe(name, "first", {"single-active-consumer": "true", "name": "group"})
    ctl(node.server, "set_vm_memory_high_watermark", "0")
    try:
        node.api.eventually("/connections", lambda listed: [connection["state"] for connection in listed] == ["blocking"])
        wire.send_entries([sized(b"blocked")])
        assert wire.answer_update()
        time.sleep(95)
    finally:
        ctl(node.server, "set_vm_memory_high_watermark", "0.6")
    assert wire.receive(1) == [(0, b"blocked")]


def test_audit_trail_names_stomp_too(node, name):
    subscription = {"destination": f"/topic/{name}", "id": "s", "durable": "true", "auto_delete": "false", "x_queue_name": name}
    with StompWire(node.server.ports["stomp"]).connect() as stomp:
        stomp.call("SUBSCRIBE", ack="client", prefetch_count=1, **subscription)
        for body in (b"delivered", b"discarded"):
            stomp.call("SEND", body, destination=f"/topic/{name}")
        stomp.call("UNSUBSCRIBE", **subscription)
    assert 'via="stomp"' in until(lambda: [line for line in node.server.log().splitlines() if "via=" in line and name in line], "the deletion is recorded")[0]


def test_deletion_is_in_the_audit_trail(node, wire, name):
    wire.publish(b"discarded")
    wire.call(Key.DELETE, string(name))
    until(lambda: any('via="stream"' in line and name in line for line in node.server.log().splitlines()), "the deletion is recorded")


def test_alarm_refuses_new_publishers_and_lets_consumers_store_offsets(node, wire, name):
    ctl(node.server, "set_vm_memory_high_watermark", "0")
    try:
        node.api.eventually("/connections", lambda listed: [connection["state"] for connection in listed] == ["blocking"])
        with pytest.raises(StreamError, match="PRECONDITION_FAILED"):
            wire.declare_publisher(name, publisher=1)
        wire.store_offset(name, "reader", 3)
        assert wire.stored_offset(name, "reader") == 3
    finally:
        ctl(node.server, "set_vm_memory_high_watermark", "0.6")
    wire.publish(b"after the alarm")


@pytest.mark.parametrize(("mode", "last_key", "further_stats"), [("rabbitmq-4", 30, set()), ("rabbitmq-4.3", 31, {"committed_offset"})])
def test_commands_and_statistics_are_those_of_the_announced_version(launch, mode, last_key, further_stats):
    with (node := start_with_protocols(launch, {"leveret.compatibility": mode})).server, dial(node).connect() as wire:
        listed = wire.call(Key.EXCHANGE_COMMAND_VERSIONS, bytes(4))
        assert listed.array(lambda: listed.numbers("HHH"))[-1] == (last_key, 1, 1)
        wire.create("orders")
        for publisher in range(3):
            wire.declare_publisher("orders", publisher=publisher)
        wire.publish(b"a")
        assert wire.stats("orders") == dict.fromkeys({"first_chunk_id", "committed_chunk_id", "last_chunk_id"} | further_stats, 0)
        wire.call(Key.DELETE_PUBLISHER, b"\0")
        assert b'rabbitmq_global_publishers{protocol="stream"} 2\n' in node.metrics.send("GET", "/metrics").body


def test_full_stream_names_the_stored_offset_that_it_refuses(node, wire, name):
    fitting = (16 << 20) // (255 + 128)
    stores = (struct.pack(">HH", Key.STORE_OFFSET, 1) + string(f"{number:0255}") + string(name) + bytes(8) for number in range(fitting + 1))
    wire.socket.sendall(b"".join(map(sized, stores)))
    assert wire.stored_offset(name, f"{0:0255}") == 0
    with pytest.raises(StreamError, match="NO_OFFSET"):
        wire.stored_offset(name, f"{fitting:0255}")
    line = until(lambda: [line for line in node.server.log().splitlines() if "too many stored offsets" in line], "the node warns")[0]
    assert name in line and f"{fitting:0255}" in line


def test_configured_host_is_advertised(node, wire, name):
    assert wire.advertised["advertised_host"] == "mq.example"
    assert wire.metadata(name)[name] == (Code.OK, ("mq.example", node.server.ports["stream"]), [])


@pytest.fixture(scope="module")
def dial_proxied(launch, tmp_path_factory):
    """Connects to a node that expects a PROXY header and accepts tokens. Nothing dials the addresses in the header."""
    (key := tmp_path_factory.mktemp("keys") / "k.json").write_text(json.dumps({"kty": "oct", "k": encoded(KEY)}))
    settings = {"stream.proxy_protocol": "true", "stream.frame_max": 4096, "auth_backends.1": "internal", "auth_backends.2": "oauth2",
                "auth_oauth2.resource_server_id": "mq", "auth_oauth2.signing_keys.k": key}
    with (node := start_with_protocols(launch, settings)).server:
        yield lambda: dial(node, preamble=b"PROXY TCP4 192.0.2.1 192.0.2.9 40000 7000\r\n")


def test_proxy_header_gives_the_addresses_of_the_client_and_the_balancer(dial_proxied, name):
    with dial_proxied() as wire, pytest.raises(StreamError, match="LOOPBACK_ONLY"):
        wire.connect()
    with dial_proxied().connect("", token("configure:*/*")) as wire:
        wire.create(name)
        assert wire.advertised == {"advertised_host": "192.0.2.9", "advertised_port": "7000"}
        assert wire.metadata(name)[name][1] == ("192.0.2.9", 7000)


def test_configured_frame_size_is_enforced(dial_proxied):
    with dial_proxied().connect("", token("read:*/*"), frame_max=0) as wire:
        assert wire.tune == (4096, 60)
        with pytest.raises(StreamError, match="FRAME_TOO_LARGE"):
            wire.metadata("s" * 4096)


def test_new_token_ends_only_the_streams_that_it_does_not_permit(dial_proxied):
    with dial_proxied().connect("", token("configure:*/*", "read:*/*", "write:*/*")) as wire:
        for number, stream in enumerate(["kept", "unreadable", "unwritable"]):
            wire.create(stream)
            wire.declare_publisher(stream, publisher=number)
            wire.subscribe(stream, subscription=number)
        wire.authenticate("", token("read:*/kept", "write:*/kept", "write:*/unreadable", "read:*/unwritable"))
        updates = [wire.expect(Key.METADATA_UPDATE) for _ in range(2)]
        assert [(frame.number("H"), frame.string()) for frame in updates] == [(Code.UNAVAILABLE, "unreadable"), (Code.UNAVAILABLE, "unwritable")]
        wire.publish(b"still")
        assert wire.receive(1) == [(0, b"still")]
        with pytest.raises(StreamError, match="LOGIN_FAILED"):
            wire.authenticate("", token("read:*/*", exp=1))
