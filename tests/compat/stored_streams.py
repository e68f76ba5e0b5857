"""A stream's messages, publisher sequences and stored offsets in the stored data of version 8 and later."""

import gzip
from typing import Any

from harness.servers import free_port
from harness.stream_wire import Code, Key, StreamWire, batch, data_section, sized, string

VHOST = "tracking"
# One message of each stored form: opaque, AMQP 1.0 with only data, and AMQP 1.0 with a header and a message id.
MESSAGES = [b"opaque", data_section(b"plain"), b"\0Sp\xc0\x02\x01A" + b"\0Ss\xc0\x04\x01\xa1\x01i" + data_section(b"described")]


def listen(nodes: Any) -> None:
    """Opens a port of the stream protocol at the first node's next start."""
    node = nodes.nodes[0]
    node.stream_port = free_port()
    node.settings["stream.listeners.tcp.default"] = f"{node.host}:{node.stream_port}"


def connect(nodes: Any) -> StreamWire:
    node = nodes.nodes[0]
    return StreamWire(node.stream_port, host=node.host).connect(vhost=VHOST)


def write(nodes: Any, stream: str) -> None:
    """The second publish leaves the record of a duplicate, and its confirm shows that the offset is stored."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    with connect(nodes) as client:
        client.create_super_stream(stream, [stream], ["0"])
        client.declare_publisher(stream, "writer")
        client.send_entries([sized(MESSAGES[0]), batch(MESSAGES[1:], 1, gzip.compress)], ids=[5, 7])
        assert client.outcomes(2) == [(5, Code.OK), (7, Code.OK)]
        client.store_offset(stream, "reader", 1)
        client.publish(b"a duplicate", b"filtered", ids=[7, 8], filter_value="red")


def check(nodes: Any, streams: list[str], super_streams: list[str]) -> None:
    for name in super_streams:
        with connect(nodes) as client:
            partitions = client.call(Key.PARTITIONS, string(name))
            assert partitions.array(partitions.string) == [name], name
    for stream in streams:
        with connect(nodes) as client:
            assert (client.sequence(stream, "writer"), client.stored_offset(stream, "reader")) == (8, 1), stream
            client.declare_publisher(stream, "writer")
            client.publish(b"a duplicate", b"new", ids=[8, 9])
            client.subscribe(stream)
            *stored, (offset, body) = client.receive(5)
            assert stored == list(enumerate([*MESSAGES, b"filtered"])), (stream, stored)
            # After a crash, a standalone node skips the offsets that it may have delivered and lost.
            assert offset >= len(stored) and body == b"new", (stream, offset, body)
            client.subscribe(stream, properties={"filter.0": "red"}, subscription=1)
            assert client.receive(1) == [(3, b"filtered")], stream
