"""Hidden routing keys in the stored data of version 9 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "routing-keys"


def write(nodes: Nodes, queue: str) -> None:
    """Stores a message whose dead letter has a route only by a key of its header `BCC`."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(queue, durable=True, arguments={"x-dead-letter-exchange": "amq.direct"})
    channel.declare(f"{queue}.dead", durable=True)
    channel.bind(f"{queue}.dead", "amq.direct", f"blind.{queue}")
    channel.put(queue, b"job", delivery_mode=2, headers={"BCC": [f"blind.{queue}"]})
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each message hides the key, and its dead letter is routed by it."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        message = channel.get(queue, no_ack=False)
        assert b"blind" not in message.raw_properties, queue
        channel.consume(f"{queue}.dead", no_ack=True)
        channel.reject(message.delivery_tag, requeue=False)
        assert channel.deliveries(1)[0].body == b"job", queue
        channel.wire.close()
