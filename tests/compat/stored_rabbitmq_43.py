"""Quorum queues with the rules of RabbitMQ 4.3 in the stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "rabbitmq-4.3"
# The priorities of the stored messages, and the order in which RabbitMQ 4.3 delivers them.
PRIORITIES, ORDER = [0, None, 3, 4, 5, 30], b"541320"


def write(nodes: Nodes, queue: str) -> None:
    """Declares and fills a queue. An import may have the reserved argument, which selects the rules on nodes that run with `rabbitmq-4`."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    definition = {"name": queue, "arguments": {"x-queue-type": "quorum", "x-internal-rabbitmq-4.3": True}}
    assert nodes.apis[0].post(f"/definitions/{VHOST}", {"queues": [definition]}).status < 300
    channel.put(queue, b"requeued", priority=31, delivery_mode=2)
    for requeue in channel.nack, channel.reject, channel.nack:
        requeue(channel.get(queue, no_ack=False).delivery_tag, requeue=True)
    # The reply follows the last requeue, and the confirms below follow its record to the disks.
    channel.declare(queue, passive=True)
    for number, priority in enumerate(PRIORITIES):
        channel.put(queue, b"%d" % number, delivery_mode=2, **({} if priority is None else {"priority": priority}))
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each queue has its priorities and both counts, although the nodes now lack the setting."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        assert channel.get(queue).headers == {"x-acquired-count": 3, "x-delivery-count": 1}, queue
        assert b"".join(channel.bodies(queue)) == ORDER, queue
        channel.wire.close()
