"""Queues with message keys in the stored data of version 7 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "message-keys"
POLICY = {
    "message-key": "header:k",
    "key-concurrency": 1,
    "key-order": "fair",
    "delivery-rate": 1000.5,
    "key-delivery-rate": 500,
    "consumer-timeout-action": "requeue",
    "delayed-retry-backoff": "exponential",
}


def write(nodes: Nodes, queue: str) -> None:
    """Leaves a1, a2 and b2 in a new queue. b1 is settled ahead of the older messages."""
    api = nodes.apis[0]
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    policy = {"pattern": f"^{queue}$", "definition": POLICY, "apply-to": "queues"}
    assert api.put(f"/policies/{VHOST}/{queue}", policy).status == 201
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(queue, durable=True)
    for body in (b"a1", b"a2", b"b1"):
        channel.put(queue, body, delivery_mode=2, headers={"k": body[:1]})
    consumer = channel.consume(queue)
    tags = {message.body: message.delivery_tag for message in channel.deliveries(2)}
    channel.call("basic.cancel", consumer_tag=consumer)
    channel.ack(tags[b"b1"])
    channel.put(queue, b"b2", delivery_mode=2, headers={"k": "b"})
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each queue delivers a2 only after the ack of a1."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.consume(queue)
        tags = {message.body: message.delivery_tag for message in channel.deliveries(2)}
        assert set(tags) == {b"a1", b"b2"}, queue
        channel.nothing()
        channel.ack(tags[b"a1"])
        assert channel.deliveries(1)[0].body == b"a2", queue
        channel.wire.close()
