"""The delivery bounds in a standalone node's stored data of version 8 and later: writing them, and checking them."""

from stored_data import Nodes

VHOST = "bounds"
BACKLOG = 1500
# Each kind's arguments, and its first two deliveries. The last message has a key and a priority of its own.
KINDS: dict[str, tuple[dict[str, object], list[int]]] = {
    "urgent": ({"x-max-priority": 1}, [BACKLOG, 0]),
    "keyed": ({"x-message-key": "correlation-id", "x-key-order": "fair"}, [0, BACKLOG]),
}


def write(nodes: Nodes, name: str) -> None:
    """Delivers both ends of each backlog, and acknowledges neither."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.call("tx.select")
    for kind, (arguments, delivered) in KINDS.items():
        queue = f"{name}-{kind}"
        channel.declare(queue, durable=True, arguments=arguments)
        for number in range(BACKLOG + 1):
            channel.publish("", queue, b"%d" % number, delivery_mode=2, priority=number // BACKLOG, correlation_id=str(number // BACKLOG))
        channel.call("tx.commit")
        assert [int(channel.get(queue, no_ack=False).body) for _ in delivered] == delivered
    channel.wire.close()


def check(nodes: Nodes, names: list[str]) -> None:
    """Both ends have the redelivered flag. Without the bounds, a crash would also flag the middle."""
    for queue in (f"{name}-{kind}" for name in names for kind in KINDS):
        channel = nodes.connect(0, vhost=VHOST).channel()
        channel.consume(queue, no_ack=True)
        flags = {int(message.body): message.redelivered for message in channel.deliveries(BACKLOG + 1)}
        assert [flags[0], flags[BACKLOG // 2], flags[BACKLOG]] == [True, False, True], queue
        channel.wire.close()
