"""The commands of the stream protocol, frame by frame, on one node and on three."""

import struct
import time
from contextlib import ExitStack, closing

import pika
import proton
import pytest
from harness.any_client import Amqp10, Amqp091, Stomp
from harness.cluster import balance_leaders, ctl, rows
from harness.federation import until
from harness.management import DEADLINE_S, Three
from harness.protocols import enable, start_with_protocols
from harness.stream_wire import RESPONSE, Code, Key, StreamError, StreamWire, array, batch, data_section, offset_spec, sized, string
from proton.reactor import Filter

pytestmark = pytest.mark.leveret_only


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def nodes(request, launch, pytestconfig, tmp_path_factory):
    if request.param == "standalone":
        with (node := start_with_protocols(launch)).server:
            yield [node, node]
        return
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("streams"))) as cluster:
        for member in cluster.nodes:
            enable(member)
            member.settings |= {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000, "handshake_timeout": 120_000}
        cluster.start()
        balance_leaders(cluster.nodes)
        yield [cluster.managed(0), cluster.managed(1)]


@pytest.fixture
def connect(nodes):
    with ExitStack() as stack:
        yield lambda at=1, **options: stack.enter_context(StreamWire(nodes[at].server.ports["stream"])).connect(**options)


@pytest.fixture
def wire(connect, name):
    """A connection to the first node, with publisher 0 on the stream `name`."""
    (wire := connect(0)).create(name)
    wire.declare_publisher(name)
    return wire


def refusal(call, *arguments, **options):
    with pytest.raises(StreamError) as raised:
        call(*arguments, **options)
    return raised.value.code


def names(wire, key, *given):
    frame = wire.call(key, *map(string, given))
    return frame.array(frame.string)


def rich_message(body=b"body"):
    annotations = {proton.symbol("x-note"): "n"}
    return bytes(proton.Message(body, inferred=True, id="m1", subject="s", ttl=0.001, properties={"k": 1}, annotations=annotations).encode())


def test_create_compares_and_checks_its_arguments(wire, name):
    assert refusal(wire.create, name) == Code.STREAM_EXISTS
    for stream, arguments in (name, {"max-age": "1h"}), ("amq.s", {}), ("s" * 256, {}), ("new", {"max-length-bytes": "x"}), ("new", {"max-age": "x"}):
        assert refusal(wire.create, stream, arguments) == Code.PRECONDITION_FAILED
    found = wire.metadata(name, "new")
    assert (found[name][0], found["new"]) == (Code.OK, (Code.NO_STREAM, None, []))


def test_subscription_that_could_not_work_is_refused(wire, connect, name):
    assert refusal(wire.subscribe, name, properties={"name": "n" * 256}) == Code.PRECONDITION_FAILED
    wire.create_super_stream(f"{name}-all", [partition := f"{name}-0"], ["0"])
    group = {"single-active-consumer": "true", "name": "n" * 255}
    wire.subscribe(partition, properties=group)
    assert refusal(connect().subscribe, partition, properties=group | {"super-stream": f"{name}-all"}) == Code.PRECONDITION_FAILED


def test_pipelined_commands_of_one_stream_keep_their_order(wire, name):
    requests = [
        (Key.DELETE_PUBLISHER, b"\0"),
        (Key.DELETE, string(name)),
        (Key.CREATE, string(name) + array([])),
        (Key.DECLARE_PUBLISHER, b"\0" + string("") + string(name)),
    ]
    wire.socket.sendall(b"".join(sized(struct.pack(">HHI", key, 1, 0) + fields) for key, fields in requests))
    wire.publish(b"new")
    assert [wire.expect(key | RESPONSE).numbers("IH")[1] for key, _ in requests] == [Code.OK] * 4
    wire.subscribe(name)
    assert wire.receive(1) == [(0, b"new")]


def test_stream_keeps_more_than_10_000_stored_offsets(wire, name):
    stores = (struct.pack(">HH", Key.STORE_OFFSET, 1) + string(f"reader-{number}") + string(name) + struct.pack(">Q", number) for number in range(10_100))
    wire.socket.sendall(b"".join(map(sized, stores)))
    assert [wire.stored_offset(name, f"reader-{number}") for number in (0, 10_099)] == [0, 10_099]


def test_consumer_gets_exactly_the_published_bytes(wire, connect, name):
    footer = b"\0Sx\xc1\1\0"
    messages = [b"", b"not AMQP", data_section(b"a"), b"\0Su\xb0" + sized(b"long form"), data_section(b"a") + data_section(b"b"), rich_message(),
                rich_message()[:-1], rich_message(bytes(100_000)) + footer, bytes(range(256)) * 1500, bytes(proton.Message({"a": [1]}).encode())]
    wire.publish(*messages)
    (reader := connect()).subscribe(name)
    assert reader.receive(len(messages)) == list(enumerate(messages))


def test_other_protocols_read_its_messages_and_batches(nodes, wire, name):
    wire.send_entries([batch([rich_message(), b"opaque"])])
    assert wire.outcomes(1) == [(1, Code.OK)]
    with Amqp091(nodes[1]) as client:
        client.channel.basic_qos(prefetch_count=10)
        deliveries = client.channel.consume(name, arguments={"x-stream-offset": "first"}, inactivity_timeout=DEADLINE_S)
        _, properties, body = next(deliveries)
        assert (body, properties.message_id, properties.headers) == (b"body", "m1", {"k": 1, "x-note": "n", "x-stream-offset": 0})
        assert next(deliveries)[2] == b"opaque"
    with Amqp10(nodes[1]) as client:
        start = proton.symbol("rabbitmq:stream-offset-spec")
        receiver = client.connection.create_receiver(f"/queues/{name}", credit=10, options=Filter({start: proton.Described(start, "first")}))
        message = receiver.receive()
        assert (bytes(message.body), message.subject, message.properties, message.annotations["x-note"]) == (b"body", "s", {"k": 1}, "n")
        opaque = receiver.receive()
        assert bytes(opaque.body) == b"opaque"
    with Stomp(nodes[1]) as client:
        client.wire.call("SUBSCRIBE", id="s", destination=f"/amq/queue/{name}", ack="client", prefetch_count=10, x_stream_offset="first")
        assert [client.receive(), client.receive()] == [b"body", b"opaque"]


def test_filters_select_the_messages_of_all_protocols(nodes, wire, connect, name):
    wire.publish(*[bytes(300)] * 3000, filter_value="other")
    for value in "red", "other", None:
        wire.publish(data_section(b"stream"), filter_value=value)
    with Amqp091(nodes[1]) as client:
        client.channel.basic_publish("", name, b"amqp", pika.BasicProperties(headers={"x-stream-filter-value": "red"}))
        client.channel.basic_qos(prefetch_count=10)
        deliveries = client.channel.consume(name, arguments={"x-stream-offset": 2999, "x-stream-filter": "red"}, inactivity_timeout=DEADLINE_S)
        assert [next(deliveries)[1].headers["x-stream-offset"] for _ in range(2)] == [3000, 3003]
    for unfiltered, offsets in ("false", [3000, 3003]), ("true", [3000, 3002, 3003]):
        (reader := connect()).subscribe(name, "first", {"filter.0": "red", "filter.1": "blue", "match-unfiltered": unfiltered})
        assert [offset for offset, _ in reader.receive(len(offsets))] == offsets


def test_named_publisher_continues_on_another_connection(wire, connect, name):
    wire.declare_publisher(name, "writer", 1)
    assert refusal(wire.declare_publisher, name, "writer", 2) == refusal(wire.declare_publisher, name) == Code.PRECONDITION_FAILED
    wire.publish(b"0", b"5", ids=[0, 5], publisher=1)
    (other := connect()).declare_publisher(name, "writer")
    assert (other.sequence(name, "writer"), other.sequence(name, "unknown")) == (5, 0)
    other.publish(b"again", b"6", ids=[5, 6])
    other.subscribe(name)
    assert [message for _, message in other.receive(3)] == [b"0", b"5", b"6"]


@pytest.mark.parametrize("key, fields", [(Key.DELETE_PUBLISHER, b"\0"), (Key.CLOSE, b"\0\1\0\0")], ids=["delete", "close"])
def test_confirms_precede_the_end_of_their_publisher(wire, key, fields):
    publish = struct.pack(">HHBIQ", Key.PUBLISH, 1, 0, 1, 7) + sized(b"last")
    wire.socket.sendall(sized(publish) + sized(struct.pack(">HHI", key, 1, 99) + fields))
    assert [wire.frame().key, wire.frame().key] == [Key.PUBLISH_CONFIRM, key | RESPONSE]


def test_every_kind_of_start_is_subscribed_and_resolved(wire, name):
    assert set(wire.stats(name).values()) == {-1}
    wire.publish(b"a")
    wire.subscribe(name, subscription=99, credit=1)
    between_s = wire.chunk().timestamp_ms / 1000 + 0.1
    time.sleep(0.2)
    wire.publish(b"b", b"c", b"d")
    assert wire.stats(name) == {"first_chunk_id": 0, "committed_chunk_id": 3, "last_chunk_id": 3}
    starts = {"first": 0, between_s: 1, 2: 2, "last": 3, "next": 4, 1000: 4, -1.0: 0}
    for number, (start, offset) in enumerate(starts.items()):
        assert wire.call(Key.RESOLVE_OFFSET_SPEC, string(name), offset_spec(start)).numbers("HQ") == (4, offset)
        wire.subscribe(name, start, subscription=number, credit=1)
    wire.publish(b"e")
    assert [chunk.first_offset for chunk in sorted(wire.chunk() for _ in starts)] == list(starts.values())


def test_subscription_without_credit_delays_no_other(wire, connect, name):
    for _ in range(3):
        wire.publish(*[bytes(10_000)] * 80)
    (reader := connect(frame_max=40_000)).subscribe(name, credit=0)
    reader.call(Key.EXCHANGE_COMMAND_VERSIONS, array([struct.pack(">HHH", Key.DELIVER, 1, 2)]))
    reader.subscribe(name, subscription=1)
    assert [offset for offset, _ in reader.receive(240)] == list(range(240))
    reader.credit()
    chunk = reader.chunk()
    assert (chunk.subscription, chunk.first_offset) == (0, 0) and len(chunk.messages) <= 3 and 0 < chunk.committed < 240
    assert refusal(reader.subscribe, name) == Code.SUBSCRIPTION_EXISTS
    reader.call(Key.UNSUBSCRIBE, b"\0")
    reader.credit()
    assert reader.expect(Key.CREDIT | RESPONSE, Key.DELIVER).numbers("HB") == (Code.NO_SUBSCRIPTION, 0)


def test_deletion_ends_idle_publishers_and_subscriptions(wire, connect, name):
    (reader := connect()).subscribe(name)
    connect().call(Key.DELETE, string(name))
    for client in wire, reader:
        update = client.expect(Key.METADATA_UPDATE)
        assert (update.number("H"), update.string()) == (Code.UNAVAILABLE, name)
    assert refusal(wire.call, Key.DELETE, string(name)) == refusal(reader.subscribe, name) == Code.NO_STREAM
    wire.create(name)
    assert refusal(wire.publish, b"late") == Code.NO_PUBLISHER
    reader.subscribe(name)


def test_super_stream_keeps_the_order_of_its_partitions(connect, name):
    partitions = [f"{name}-{key}" for key in "cab"]
    connect(0).create_super_stream(name, partitions, "cab")
    wire = connect()
    assert names(wire, Key.PARTITIONS, name) == partitions
    assert [names(wire, Key.ROUTE, key, name) for key in "az"] == [[f"{name}-a"], []]
    assert refusal(wire.create_super_stream, "other", partitions, "cab") == Code.STREAM_EXISTS
    wire.call(Key.DELETE_SUPER_STREAM, string(name))
    assert {code for code, _, _ in wire.metadata(*partitions).values()} == {refusal(names, wire, Key.PARTITIONS, name)} == {Code.NO_STREAM}


def test_super_stream_beyond_a_limit_leaves_nothing(nodes, connect, name):
    nodes[1].api.put(f"/vhosts/{name}")
    nodes[1].api.put(f"/vhost-limits/{name}/max-queues", {"value": 2})
    wire = connect(vhost=name)
    assert refusal(wire.create_super_stream, "super", "abc", "012") == Code.PRECONDITION_FAILED
    wire.create_super_stream("super", "ab", "01")


def test_super_stream_appears_whole_and_is_created_once(connect, name):
    partitions = [f"{name}-{number}" for number in range(12)]
    *creators, watcher = connect(0), connect(1), connect(1)
    for creator in creators:
        creator.send(Key.CREATE_SUPER_STREAM, bytes(4) + string(name) + array(map(string, partitions)) * 2 + array([]))
    while (seen := watcher.request(Key.PARTITIONS, string(name))).number("H") == Code.NO_STREAM:
        pass
    assert seen.array(seen.string) == partitions
    assert {creator.expect(Key.CREATE_SUPER_STREAM | RESPONSE).numbers("IH")[1] for creator in creators} == {Code.OK, Code.STREAM_EXISTS}


def test_repeated_creation_uses_the_streams_of_an_interrupted_one(wire, name):
    partitions = [f"{name}-0", f"{name}-1"]
    wire.create(partitions[0], {"queue-leader-locator": "balanced", "max-age": "1h"})
    assert refusal(wire.create_super_stream, name, partitions, "01") == Code.STREAM_EXISTS
    wire.create_super_stream(name, partitions, "01", {"max-age": "1h"})
    assert names(wire, Key.PARTITIONS, name) == partitions


def test_deletion_of_a_super_stream_takes_only_partitions(nodes, wire, name):
    server, api, _ = nodes[0]
    api.put(f"/exchanges/%2F/{name}-plain", {"type": "direct", "durable": True})
    wire.create_super_stream(f"{name}-super", [f"{name}-0"], "0")
    for exchange in ("plain", "super"):
        assert api.post(f"/bindings/%2F/e/{name}-{exchange}/q/{name}", {"routing_key": "0"}).status == 201
    assert refusal(wire.call, Key.DELETE_SUPER_STREAM, string(f"{name}-plain")) == Code.PRECONDITION_FAILED
    predicted = ctl(server, "delete_super_stream", f"{name}-super", "--dry-run")
    assert f"'{name}-0'" in predicted and f"'{name}'" not in predicted
    wire.call(Key.DELETE_SUPER_STREAM, string(f"{name}-super"))
    assert {stream: found[0] for stream, found in wire.metadata(name, f"{name}-0").items()} == {name: Code.OK, f"{name}-0": Code.NO_STREAM}


@pytest.mark.parametrize("interface", ["stream", "cli", "http", "import"])
def test_partitions_have_different_leaders(nodes, connect, name, interface):
    server, api, _ = nodes[0]

    def create(super_stream, partitions):
        if interface == "stream":
            connect(0).create_super_stream(super_stream, partitions, "012")
        elif interface == "cli":
            ctl(server, "add_super_stream", super_stream)
        elif interface == "http":
            api.put(f"/stream/super-streams/%2F/{super_stream}", {"partitions": 3})
        else:
            binding = {"source": super_stream, "destination_type": "queue", "routing_key": ""}
            api.post("/definitions/%2F", {
                "exchanges": [{"name": super_stream, "type": "direct", "durable": True}],
                "queues": [{"name": stream, "durable": True, "arguments": {"x-queue-type": "stream"}} for stream in partitions],
                "bindings": [{**binding, "destination": stream, "arguments": {"x-stream-partition-order": order}} for order, stream in enumerate(partitions)],
            })

    def leaders(partitions):
        found = [row["leader"] for row in rows(server, "list_queues", "name", "leader") if row["name"] in partitions]
        return len(found) == 3 and all(found) and set(found)

    for super_stream in (f"{name}-a", f"{name}-b"):
        create(super_stream, partitions := [f"{super_stream}-{number}" for number in range(3)])
        assert len(until(lambda partitions=partitions: leaders(partitions), "all have leaders")) == (1 if nodes[0] is nodes[1] else 3)


def test_next_active_consumer_finds_the_offset_of_the_former(connect, name):
    first, second, stream = connect(0), connect(1), f"{name}-1"
    group = {"single-active-consumer": "true", "name": "group", "super-stream": name}
    first.create_super_stream(name, [f"{name}-0", stream], "01")
    first.declare_publisher(stream)
    first.publish(b"a")
    first.subscribe(stream, "first", group)
    assert first.answer_update() and first.receive(1) == [(0, b"a")]
    assert refusal(second.stored_offset, stream, "group") == Code.NO_OFFSET
    # Partition 1 belongs to the second of two members.
    second.subscribe(stream, "first", group)
    first.store_offset(stream, "group", 0)
    assert not first.answer_update()
    first.publish(b"b", b"c")
    assert second.answer_update(second.stored_offset(stream, "group") + 1)
    assert second.receive(2) == [(1, b"b"), (2, b"c")]
    second.socket.close()
    assert first.answer_update("last") and first.receive(1) == [(2, b"c")]
