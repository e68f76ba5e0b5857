"""Readers that are behind read from their own node's replica, and then continue with the leader's deliveries."""

import gzip
import subprocess
from contextlib import ExitStack, closing

import pytest
from harness.cluster import balance_leaders, ctl, equal_mirrors, name_of
from harness.federation import until
from harness.management import DEADLINE_S, Three
from harness.protocols import enable, start_with_protocols
from harness.stream_wire import Code, Key, StreamWire, batch, data_section, sized, string

pytestmark = pytest.mark.leveret_only
COUNT = 12_000


def message(offset):
    """About 1 KiB on average. Some messages are not AMQP, and a few exceed a chunk."""
    body = b"%08d" % offset * (20_000 if offset % 3000 == 2999 else 1 + offset % 250)
    return data_section(body) if offset % 7 else body


def publish(wire, first, end):
    for start in range(first, end, 250):
        messages = list(map(message, range(start, min(start + 250, end))))
        entries = [batch(messages[:10], 1, gzip.compress), *map(sized, messages[10:])]
        wire.send_entries(entries)
        assert {code for _, code in wire.outcomes(len(entries))} == {Code.OK}


def read(reader, first, end):
    """Checks the chunks from offset `first` until they reach `end`, and returns the next offset."""
    received = reader.receive(end - first)
    assert not [expected for expected, got in enumerate(received, first) if got != (expected, message(expected))][:1]
    return first + len(received)


@pytest.fixture(scope="module", params=["standalone", "cluster"])
def nodes(request, launch, pytestconfig, tmp_path_factory):
    if request.param == "standalone":
        with (node := start_with_protocols(launch)).server:
            yield [node]
        return
    with closing(Three(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("replay"))) as cluster:
        for member in cluster.nodes:
            enable(member)
            member.settings |= {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000, "handshake_timeout": 120_000}
        cluster.start()
        balance_leaders(cluster.nodes)
        yield [cluster.managed(at) for at in range(3)]


@pytest.fixture
def connect(nodes):
    with ExitStack() as stack:
        yield lambda at=0: stack.enter_context(StreamWire(nodes[at % len(nodes)].server.ports["stream"])).connect()


@pytest.fixture
def wire(nodes, connect, name):
    """The publisher of the stream `name`, of which every node has COUNT messages."""
    (wire := connect()).create(name, {"max-length-bytes": "16000000"})
    wire.declare_publisher(name)
    publish(wire, 0, COUNT)
    if len(nodes) > 1:
        equal_mirrors([node.server for node in nodes])
    return wire


def test_readers_get_the_backlog_and_then_new_messages_once(wire, connect, name):
    readers = [(connect(at), start) for at, start in [(0, 0), (0, 777), (1, 6001), (2, COUNT - 20)]]
    for reader, start in readers:
        reader.subscribe(name, start, credit=2)
    publish(wire, COUNT, COUNT + 300)
    for reader, start in readers:
        read(reader, start, COUNT + 300)
    publish(wire, COUNT + 300, COUNT + 301)
    for reader, _ in readers:
        read(reader, COUNT + 300, COUNT + 301)


@pytest.mark.parametrize("properties", [{}, {"filter.0": "red", "match-unfiltered": "true"}, {"single-active-consumer": "true", "name": "group"}])
def test_leader_counts_a_replay_without_reading_it(nodes, wire, connect, name, properties):
    (reader := connect(1)).subscribe(name, properties=properties)
    if "name" in properties:
        assert reader.answer_update("first")
    read(reader, 0, COUNT)
    queue = nodes[0].api.eventually(f"/queues/%2F/{name}", lambda queue: queue.get("message_stats", {}).get("deliver_no_ack") == COUNT)
    assert queue["disk_reads"] < COUNT * 2 / 3


def test_reader_that_retention_overtakes_continues_at_the_oldest_message(wire, connect, name):
    (reader := connect(1)).subscribe(name, credit=1)
    offsets = list(range(read(reader, 0, 1)))
    publish(wire, COUNT, 2 * COUNT)
    while offsets[-1] < 2 * COUNT - 1:
        for offset, body in reader.receive(1):
            assert offset > offsets[-1] and body == message(offset)
            offsets.append(offset)
    kept = list(range(wire.stats(name)["first_chunk_id"], 2 * COUNT))
    assert offsets[-len(kept):] == kept and len(offsets) < 2 * COUNT


def test_deletion_ends_a_replay(wire, connect, name):
    (reader := connect(1)).subscribe(name, credit=1)
    read(reader, 0, 1)
    wire.call(Key.DELETE, string(name))
    update = reader.expect(Key.METADATA_UPDATE)
    assert (update.number("H"), update.string()) == (6, name)


def test_pause_stops_a_replay(nodes, wire, connect, name):
    def messages(verb):
        subprocess.run([nodes[0].server.binary, "messages", verb, name, "--data-dir", nodes[0].server.data_dir], check=True, timeout=DEADLINE_S)

    (reader := connect(1)).subscribe(name, credit=1)
    position = len(reader.chunk().messages)
    messages("pause")
    reader.credit(10_000)
    # Each reply follows the chunks that the connection could send at that time.
    for _ in range(100):
        reader.stats(name)
    assert sum(len(frame.rest) for frame in reader.kept) < sum(len(message(offset)) for offset in range(COUNT)) / 2
    messages("resume")
    read(reader, position, COUNT)


@pytest.mark.parametrize("nodes", ["cluster"], indirect=True)
def test_replay_continues_through_moves_and_a_failover(nodes, wire, connect, name):
    def queue():
        return nodes[0].api.eventually(f"/queues/%2F/{name}", lambda queue: queue.get("leader"))

    def last_node_leads():
        ctl(nodes[0].server, "transfer_leadership", name, name_of(nodes[2].server), code=None)
        return queue()["leader"] == name_of(nodes[2].server)

    (early := connect(1)).subscribe(name, credit=1)
    position = read(early, 0, 2000)
    for count in 1, 3:
        ctl(nodes[0].server, "set_replicas", name, str(count))
        until(lambda count=count: len(queue()["members"]) == count, "the stream has moved")
        position = read(early, position, position + 2000)
    until(last_node_leads, "the last node leads")
    (late := connect(1)).subscribe(name, credit=1)
    readers = [(early, position), (late, read(late, 0, 5000))]
    nodes[2].server.kill()
    try:
        for reader, position in readers:
            read(reader, position, COUNT)
        publish(wire, COUNT, COUNT + 1)
        for reader, _ in readers:
            read(reader, COUNT, COUNT + 1)
    finally:
        nodes[2].server.start()
        balance_leaders([node.server for node in nodes])
