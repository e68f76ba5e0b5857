"""A stream client's frames are stored as chunks: once, compressed, and through every change of the stored data."""

import gzip
import os
import subprocess

import pytest
from harness.management import DEADLINE_S
from harness.programs import node_modules
from harness.protocols import start_with_protocols
from harness.stream_brokers import stream_client
from harness.stream_wire import Code, Key, StreamWire, batch, data_section, sized, string

pytestmark = pytest.mark.leveret_only
GZIP = 1


@pytest.fixture(scope="module")
def node(launch):
    with (node := start_with_protocols(launch)).server:
        yield node


@pytest.fixture
def wire(node, name):
    with stream_client(node.server) as wire:
        wire.create(name)
        wire.declare_publisher(name, "writer")
        yield wire


def segments(server):
    return sorted(path for path in (server.data_dir / "journal").iterdir() if path.suffix == ".journal")


def copies(server, text):
    return sum(path.read_bytes().count(text) for path in segments(server))


def send(wire, entries, **options):
    wire.send_entries(entries, **options)
    assert {code for _, code in wire.outcomes(len(entries))} == {Code.OK}


def read_all(node, name, count, start="first", properties=None):
    with stream_client(node.server) as reader:
        reader.subscribe(name, start, properties)
        return reader.receive(count)


def sizes(node, name, messages):
    queue = node.api.eventually(f"/queues/%2F/{name}", lambda queue: queue.get("messages") == messages and "stored_bytes" in queue)
    return queue["stored_bytes"]


def run(node, *words):
    command = [node.server.binary, *words, "--data-dir", node.server.data_dir]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=DEADLINE_S, check=True).stdout


def test_properties_are_stored_once(node, wire, name):
    value = name.encode().ljust(200, b"v")
    properties = b"\0St\xc1\xce\2\xa1\1k\xa1\xc8" + value
    wire.publish(*[properties + data_section(b"21.5")] * 100)
    assert copies(node.server, value) == 100
    assert sizes(node, name, 100) < 100 * (len(properties) + 20)


def test_head_timestamp_comes_from_a_chunk(node, wire, name):
    # The tenth of the properties is the creation time.
    properties = b"\0Ss\xc0\x13\x0a" + b"\x40" * 9 + b"\x83" + (1_000_000).to_bytes(8)
    wire.publish(*[properties + data_section(b"21.5")] * 100)
    node.api.eventually(f"/queues/%2F/{name}", lambda queue: queue.get("head_message_timestamp") == 1000)


def test_compressed_batch_keeps_its_size_through_a_backup(node, wire, name, tmp_path):
    messages = [b"%04d" % number + b"reading " * 100 for number in range(3000)]
    entries = [batch(messages[start:start + 500], GZIP, gzip.compress) for start in range(0, 3000, 500)]
    send(wire, entries[:2], ids=[1, 2])
    # The stream already has the first batch of this frame.
    send(wire, entries[1:], ids=range(2, 7))
    stored = sizes(node, name, 3000)
    assert stored < sum(map(len, entries)) * 1.1 and not copies(node.server, messages[0])
    assert "1234" in run(node, "messages", "search", name, "--body", "1234reading")
    run(node, "backup", tmp_path / "backup")
    assert (tmp_path / "backup").stat().st_size < 200_000
    run(node, "restore", tmp_path / "backup", "--queue", name, "--as", f"{name}-copy")
    assert sizes(node, f"{name}-copy", 3000) == stored
    for stream in name, f"{name}-copy":
        assert read_all(node, stream, 3000) == list(enumerate(messages))
        assert read_all(node, stream, 1, 1700)[0] == (1700, messages[1700])


def test_readers_start_inside_batches_that_are_slow_to_unpack(node, wire, name):
    messages = [b"%04d" % number * 25_000 for number in range(60)]
    send(wire, [batch(messages[start:start + 30], GZIP, gzip.compress) for start in (0, 30)])
    with stream_client(node.server) as other:
        wire.subscribe(name, 1)
        other.subscribe(name, 45)
        assert other.receive(15) == list(enumerate(messages))[45:]
        assert wire.receive(59) == list(enumerate(messages))[1:]


def test_length_limit_follows_the_compressed_size(node, name):
    entry = batch([b"reading " * 100] * 100, GZIP, gzip.compress)
    with stream_client(node.server) as wire:
        wire.create(name, {"max-length-bytes": str(20 * len(entry))})
        wire.declare_publisher(name)
        for _ in range(4):
            send(wire, [entry] * 10)
        first = wire.stats(name)["first_chunk_id"]
    assert 2000 < first < 2100
    assert [offset for offset, _ in read_all(node, name, 4000 - first)] == list(range(first, 4000))


def test_duplicates_are_cut_from_a_chunk_whose_ids_have_gaps(node, wire, name, tmp_path):
    send(wire, [sized(b"a"), batch([b"b", b"c"])], ids=[3, 10])
    send(wire, [sized(b"a"), batch([b"b", b"c"]), sized(b"d"), sized(b"a"), batch([b"e", b"f"])], ids=[3, 10, 11, 3, 40])
    assert wire.sequence(name, "writer") == 40
    run(node, "backup", tmp_path / "backup")
    run(node, "restore", tmp_path / "backup", "--queue", name, "--as", f"{name}-copy")
    for stream in name, f"{name}-copy":
        assert read_all(node, stream, 6) == list(enumerate([b"a", b"b", b"c", b"d", b"e", b"f"]))


def test_chunk_with_a_batch_is_joined_with_no_other(wire, name):
    entries = [batch([b"a", b"b"], GZIP, gzip.compress), batch([b"c"], GZIP, gzip.compress), sized(b"d")] * 10
    # The frames of one read get the same time.
    wire.socket.sendall(b"".join(sized(b"\0\2\0\1\0\0\0\0\1" + number.to_bytes(8) + entry) for number, entry in enumerate(entries)))
    wire.outcomes(30)
    wire.subscribe(name, credit=100)
    for expected in [[b"a", b"b"], [b"c"], [b"d"]] * 10:
        assert wire.chunk().messages == expected


def test_javascript_client_reads_every_batch_of_a_frame_with_its_offsets(node, wire, name):
    messages = [data_section(b"%d" % number) for number in range(10)]
    send(wire, [sized(messages[0]), sized(messages[1])])
    send(wire, [batch(messages[2:4], GZIP, gzip.compress), batch(messages[4:6], GZIP, gzip.compress), sized(messages[6])])
    send(wire, [batch(messages[7:9], GZIP, gzip.compress)])
    send(wire, [sized(messages[9])])
    script = """
        const { connect, Offset } = require("rabbitmq-stream-js-client");
        const [port, stream] = process.argv.slice(1);
        connect({ hostname: "127.0.0.1", port: Number(port), username: "guest", password: "guest", vhost: "/" }).then((client) =>
          client.declareConsumer({ stream, offset: Offset.offset(1n) }, ({ offset, content }) => {
            console.log(`${offset}:${content}`);
            if (offset === 9n) process.exit();
          }));
    """
    command, environment = ["node", "-e", script, str(node.server.ports["stream"]), name], {**os.environ, "NODE_PATH": node_modules("stream-js")}
    printed = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, timeout=DEADLINE_S, check=True).stdout
    assert printed.split() == [f"{number}:{number}" for number in range(1, 10)]


@pytest.mark.parametrize("per_frame", [1, 100])
def test_filtered_reader_does_not_spend_a_credit_on_each_message(node, wire, name, per_frame):
    entries = [b"%08d" % number + string(f"region-{number % 4}") + sized(b"%d" % (number % 4)) for number in range(2000)]
    frames = (b"\0\2\0\2\0" + bytes(4) + b"".join(entries[start:start + per_frame]) for start in range(0, 2000, per_frame))
    wire.socket.sendall(b"".join(map(sized, frames)))
    wire.outcomes(2000)
    wire.subscribe(name, properties={"filter.0": "region-3"}, credit=1000)
    chunks = [wire.chunk()]
    while chunks[-1].first_offset + len(chunks[-1].messages) < 2000:
        chunks.append(wire.chunk())
    assert sum(chunk.messages.count(b"3") for chunk in chunks) == 500 and len(chunks) <= 50


def test_reader_with_small_frames_gets_a_large_chunk_in_parts(node, wire, name):
    messages = [b"%04d" % number * 50 for number in range(400)]
    wire.publish(*messages)
    with StreamWire(node.server.ports["stream"]).connect(frame_max=8192) as reader:
        reader.subscribe(name, credit=1000)
        assert len(frame := reader.expect(Key.DELIVER).rest) < 8192 and messages[0] in bytes(frame)


def test_replay_from_the_disk_needs_no_deliveries_and_sends_no_damaged_bytes(launch):
    messages = [data_section(b"<%06d>" % number * 128) for number in range(6000)]
    with (node := start_with_protocols(launch)).server:
        with stream_client(node.server) as wire:
            wire.create("cold")
            wire.declare_publisher("cold")
            for start in range(0, 6000, 100):
                wire.publish(*messages[start:start + 100])
        for path in segments(node.server):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert read_all(node, "cold", 6000) == list(enumerate(messages))
        queue = node.api.eventually("/queues/%2F/cold", lambda queue: queue.get("message_stats", {}).get("deliver_no_ack") == 6000)
        assert queue["disk_reads"] <= 2000
        path = next(path for path in segments(node.server) if b"<004050>" in path.read_bytes())
        with path.open("r+b") as file:
            file.seek(file.read().index(b"<004050>"))
            file.write(b"damage")
        assert read_all(node, "cold", 5900) == [(offset, body) for offset, body in enumerate(messages) if offset // 100 != 40]


def test_restore_compares_the_size_limit_with_messages_and_not_chunks(launch, tmp_path):
    messages = [b"%04d" % number * 25 for number in range(1000)]
    with (node := start_with_protocols(launch, {"max_message_size": 1000})).server:
        with stream_client(node.server) as wire:
            wire.create("small")
            wire.declare_publisher("small")
            wire.publish(*messages)
        run(node, "backup", tmp_path / "backup")
        run(node, "restore", tmp_path / "backup", "--queue", "small", "--as", "copy")
        assert read_all(node, "copy", 1000) == list(enumerate(messages))
