"""The notes of queues in the stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "notes"
# One message in about 30 years, so that the stored bucket stays empty.
ARGUMENTS = {"x-message-key": "header:k", "x-key-delivery-rate": 1e-9}


def write(nodes: Nodes, queue: str) -> None:
    """Uses the token of key a, and leaves a second message of that key."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(queue, durable=True, arguments=ARGUMENTS)
    channel.put(queue, b"a1", delivery_mode=2, headers={"k": "a"})
    channel.ack(channel.get(queue, no_ack=False).delivery_tag)
    channel.put(queue, b"a2", delivery_mode=2, headers={"k": "a"})
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """Only key a waits for a token."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.confirm()
        channel.put(queue, b"b1", headers={"k": "b"})
        channel.consume(queue)
        assert channel.deliveries(1)[0].body == b"b1", queue
        channel.wire.close()
