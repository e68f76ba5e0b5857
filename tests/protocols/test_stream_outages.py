"""The stream protocol on three nodes: the nodes in Metadata, and a connection beside an unavailable stream."""

import itertools
import signal
import struct
import threading
from contextlib import closing, contextmanager
from functools import partial

import pytest
from harness.cluster import Cluster, balance_leaders, ctl, name_of, rows, wait_for_voters
from harness.federation import until
from harness.protocols import enable
from harness.slow_disk import slow_syncs
from harness.stream_brokers import stream_client
from harness.stream_wire import RESPONSE, Code, Key, StreamError, offset_spec, pairs, sized, string

pytestmark = pytest.mark.leveret_only
SINGLE = {"initial-cluster-size": "1"}
GROUP = {"single-active-consumer": "true", "name": "billing"}
correlations = itertools.count(1 << 20)


@pytest.fixture(scope="module")
def nodes(pytestconfig, tmp_path_factory):
    """A paused node counts as reachable for 5 s. Each node has the function `delay_syncs`."""
    settings = {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000, "cluster.queue_groups": 3, "handshake_timeout": 120_000}
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("outages"), **settings)) as cluster:
        delay = slow_syncs(cluster.nodes, cluster.base)
        for node in cluster.nodes:
            enable(node)
            node.delay_syncs = partial(delay, node)
        cluster.start()
        for node in cluster.nodes:
            wait_for_voters(node, 3)
        balance_leaders(cluster.nodes)
        yield cluster.nodes


def address(node):
    return "127.0.0.1", node.ports["stream"]


def leaders(node):
    return {row["name"]: row["leader"] for row in rows(node, "list_queues", "name", "leader")}


def single_on(node, wire, prefix):
    """Creates streams with one replica until `node` has one."""
    for attempt in range(30):
        wire.create(stream := f"{prefix}-{attempt}", SINGLE)
        if until(lambda stream=stream: leaders(node)[stream], "the stream has a leader") == name_of(node):
            return stream
    raise AssertionError("the node gets no stream")


@pytest.fixture
def scene(nodes, name):
    """A connection to the first node, with publisher 0 and subscription 0 on a stream of that node.
    Its publisher 1 writes to a stream of the last node."""
    with stream_client(nodes[0]) as wire:
        healthy, troubled = single_on(nodes[0], wire, f"{name}-healthy"), single_on(nodes[2], wire, f"{name}-troubled")
        wire.declare_publisher(healthy)
        wire.subscribe(healthy, credit=1)
        wire.declare_publisher(troubled, "writer", 1)
        yield wire, troubled


@contextmanager
def paused(node):
    node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.signal(signal.SIGCONT)


def ask(wire, key, *fields):
    wire.send(key, struct.pack(">I", next(correlations)) + b"".join(fields))
    return key


def code_of(wire, key):
    return wire.expect(key | RESPONSE).numbers("IH")[1]


def ask_all(wire, stream):
    """Sends each request that needs the stream's leader, and returns their keys."""
    def subscribe(number, properties):
        return ask(wire, Key.SUBSCRIBE, bytes([number]), string(stream), offset_spec("first"), b"\0\1", pairs(properties))

    return [
        subscribe(1, {}),
        subscribe(2, GROUP),
        ask(wire, Key.QUERY_OFFSET, string("billing"), string(stream)),
        ask(wire, Key.QUERY_PUBLISHER_SEQUENCE, string("writer"), string(stream)),
        ask(wire, Key.STREAM_STATS, string(stream)),
        ask(wire, Key.RESOLVE_OFFSET_SPEC, string(stream), offset_spec("last")),
    ]


def work(wire):
    """Each round needs a confirm, a delivery and a credit of the healthy stream."""
    for _ in range(3):
        wire.publish(b"healthy")
        assert wire.receive(1)[0][1] == b"healthy"


def test_metadata_names_the_leader_and_the_replicas(nodes, name):
    partitions = [f"{name}-{number}" for number in range(3)]
    by_name = {name_of(node): address(node) for node in nodes}
    with stream_client(nodes[0]) as wire:
        wire.create_super_stream(name, partitions, "012")

        def described():
            led = leaders(nodes[0])
            found = {stream: (code, leader, sorted(replicas)) for stream, (code, leader, replicas) in wire.metadata(*partitions).items()}
            real = {stream: by_name.get(led[stream]) for stream in partitions}
            return found == {stream: (Code.OK, at, sorted(set(by_name.values()) - {at})) for stream, at in real.items()} and real

        assert set(until(described, "Metadata names the real nodes").values()) == set(by_name.values())
        single = single_on(nodes[1], wire, f"{name}-single")
        assert wire.metadata(single)[single] == (Code.OK, address(nodes[1]), [])

        ctl(nodes[1], "suspend_listeners")
        try:
            until(lambda: wire.metadata(single)[single] == (Code.OK, address(nodes[0]), []), "the node stands in for one that takes no clients")
        finally:
            ctl(nodes[1], "resume_listeners")


def test_commands_of_a_silent_stream_wait_beside_the_others(nodes, scene):
    wire, troubled = scene
    wire.store_offset(troubled, "billing", 0)
    with paused(nodes[2]):
        wire.send_entries([sized(b"waits")], [1], publisher=1)
        keys = ask_all(wire, troubled)
        wire.credit(1, subscription=1)
        keys += [ask(wire, Key.UNSUBSCRIBE, b"\2"), ask(wire, Key.DELETE_PUBLISHER, b"\1"), ask(wire, Key.CREATE, string(troubled), pairs(SINGLE))]
        work(wire)
        assert not wire.kept
    assert [code_of(wire, key) for key in keys] == [Code.OK] * (len(keys) - 1) + [Code.STREAM_EXISTS]
    assert wire.outcomes(1) == [(1, Code.OK)]
    chunk = wire.chunk()
    assert (chunk.subscription, chunk.messages) == (1, [b"waits"])


def test_stream_whose_disk_stalls_gets_code_6(nodes, scene):
    wire, troubled = scene
    count, body = 400, sized(bytes(100_000))
    nodes[2].delay_syncs(12_000)
    try:
        wire.store_offset(troubled, "billing", 0)
        key = ask(wire, Key.QUERY_OFFSET, string("billing"), string(troubled))
        flood = threading.Thread(target=lambda: [wire.send_entries([body], [number], publisher=1) for number in range(count)])
        flood.start()
        assert code_of(wire, key) == Code.UNAVAILABLE
        assert sorted(wire.outcomes(count)) == [(number, Code.UNAVAILABLE) for number in range(count)]
        flood.join()
        work(wire)
        assert wire.metadata(troubled)[troubled] == (Code.OK, None, [])
    finally:
        nodes[2].delay_syncs(0)
    until(lambda: wire.metadata(troubled)[troubled][1], "the stream is available again")
    assert wire.stored_offset(troubled, "billing") == 0


def test_stream_without_a_majority_gets_code_6(nodes, scene):
    wire, troubled = scene
    with stream_client(nodes[0]) as leaving:
        leaving.declare_publisher(troubled)
        nodes[2].signal(signal.SIGSTOP)
        try:
            leaving.send_entries([sized(b"in flight")])
            ask(leaving, Key.CLOSE, b"\0\1", string("OK"))
            wire.send_entries([sized(b"in flight")], [1], publisher=1)
            keys = ask_all(wire, troubled)
            work(wire)
        finally:
            nodes[2].kill()
        try:
            assert code_of(leaving, Key.CLOSE) == Code.OK
            update = wire.expect(Key.METADATA_UPDATE, Key.PUBLISH_ERROR)
            assert (update.key, update.number("H"), update.string()) == (Key.METADATA_UPDATE, Code.UNAVAILABLE, troubled)
            wire.send_entries([sized(b"late")], [2], publisher=1)
            assert sorted(wire.outcomes(2)) == [(1, Code.UNAVAILABLE), (2, Code.UNAVAILABLE)]

            wire.store_offset(troubled, "billing", 1)
            for asked in (lambda: keys), (lambda: [*ask_all(wire, troubled), ask(wire, Key.DELETE, string(troubled))]):
                assert {code_of(wire, key) for key in asked()} == {Code.UNAVAILABLE}
            for call, code in (lambda: wire.declare_publisher(troubled, "writer", 1), Code.UNAVAILABLE), (lambda: wire.create(troubled, SINGLE), Code.STREAM_EXISTS):
                with pytest.raises(StreamError) as refusal:
                    call()
                assert refusal.value.code == code
            assert wire.metadata(troubled)[troubled] == (Code.OK, None, [])
            work(wire)
        finally:
            nodes[2].start()
    until(lambda: wire.metadata(troubled)[troubled][1] == address(nodes[2]), "the node is named again")
    wire.declare_publisher(troubled, "writer", 1)
    wire.publish(b"in flight", b"late", ids=[1, 2], publisher=1)
    wire.subscribe(troubled, subscription=1)
    received = []
    while b"late" not in received:
        received += [body for _, body in wire.receive(1)]
    # The other copy is that of the connection that has left.
    assert sorted(received) == [b"in flight", b"in flight", b"late"]
    wire.subscribe(troubled, properties=GROUP, subscription=2)
    assert wire.answer_update(), "the abandoned members have left the group"


def test_message_of_an_ended_publisher_does_not_take_the_id_of_a_new_one(nodes, scene):
    """The first node has two unsent messages, and returns only after their publishers have queried their sequences on another node."""
    wire, troubled = scene
    names = ["writer", "leaver"]
    with stream_client(nodes[0]) as leaving:
        leaving.declare_publisher(troubled, "leaver")
        nodes[2].signal(signal.SIGSTOP)
        try:
            leaving.send_entries([sized(b"old")], [1])
            assert leaving.metadata(troubled)
            wire.send_entries([sized(b"old")], [1], publisher=1)
            work(wire)
            leaving.socket.close()
        finally:
            nodes[2].kill()
    try:
        assert wire.outcomes(1) == [(1, Code.UNAVAILABLE)]
        nodes[0].signal(signal.SIGSTOP)
    finally:
        nodes[2].start()
    try:
        with stream_client(nodes[2]) as moved:
            until(lambda: moved.metadata(troubled)[troubled][1], "the stream is available again")
            assert [moved.sequence(troubled, name) for name in names] == [0, 0]
    finally:
        nodes[0].signal(signal.SIGCONT)
    # This query follows all that the first node has kept.
    until(lambda: wire.metadata(troubled)[troubled][1], "the first node is back")
    wire.sequence(troubled, "writer")
    with stream_client(nodes[2]) as moved:
        for number, name in enumerate(names):
            moved.declare_publisher(troubled, name, number)
            moved.publish(b"new", ids=[1], publisher=number)
        moved.subscribe(troubled)
        assert [body for _, body in moved.receive(2)] == [b"new", b"new"]
