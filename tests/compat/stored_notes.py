"""The notes of queues in the stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "notes"
ARGUMENTS = {"x-message-key": "header:k", "x-key-delivery-rate": "0.000001"}


def write(nodes: Nodes, queue: str) -> None:
    """Uses the token of key a. The confirm of a message without a key shows that this is stored."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(queue, durable=True, arguments=ARGUMENTS)
    channel.put(queue, b"a1", delivery_mode=2, headers={"k": "a"})
    channel.ack(channel.get(queue, no_ack=False).delivery_tag)
    channel.put(queue, b"last", delivery_mode=2)
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """A new key has its token. Without the notes, it would wait for 11 days."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.confirm()
        channel.put(queue, b"b1", headers={"k": "b"})
        channel.consume(queue)
        assert [message.body for message in channel.deliveries(2)] == [b"last", b"b1"], queue
        channel.wire.close()
