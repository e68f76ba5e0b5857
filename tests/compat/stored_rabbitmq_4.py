"""Quorum queues with RabbitMQ 4's behaviour in the stored data of version 6 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "rabbitmq-4"
# The priorities of the stored messages, and the order in which RabbitMQ 4.2 delivers them.
PRIORITIES, ORDER = [0, 4, 1, 5, 9, 5, 200, 7], b"34056172"


def write(nodes: Nodes, queue: str) -> None:
    """Declares and fills a queue. The nodes run with `leveret.compatibility = rabbitmq-4`."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    channel.declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
    for number, priority in enumerate(PRIORITIES):
        channel.put(queue, b"%d" % number, priority=priority, delivery_mode=2)
    channel.wire.close()


def check(nodes: Nodes, queues: list[str]) -> None:
    """Each queue has its priorities and its default delivery limit, although the nodes now lack the setting."""
    for queue in queues:
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.confirm()
        assert b"".join(channel.bodies(queue)) == ORDER, queue
        channel.put(queue, b"poison")
        for _ in range(21):
            channel.reject(channel.get(queue, no_ack=False).delivery_tag)
        assert channel.get(queue) is None, queue
        channel.wire.close()
