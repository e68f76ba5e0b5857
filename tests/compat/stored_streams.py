"""A stream's publisher sequences and stored offsets in the stored data of version 8 and later."""

from typing import Any

from harness.servers import free_port
from harness.stream_wire import StreamWire

VHOST = "tracking"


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
        client.create(stream)
        client.declare_publisher(stream, "writer")
        client.publish(b"first", ids=[7])
        client.store_offset(stream, "reader", 1)
        client.publish(b"a duplicate", b"second", ids=[7, 8])


def check(nodes: Any, streams: list[str]) -> None:
    for stream in streams:
        with connect(nodes) as client:
            assert (client.sequence(stream, "writer"), client.stored_offset(stream, "reader")) == (8, 1), stream
            client.declare_publisher(stream, "writer")
            client.publish(b"a duplicate", b"third", ids=[8, 9])
            client.subscribe(stream, 1)
            assert [body for _, body in client.receive(2)] == [b"second", b"third"], stream
