"""Deduplication keys in the stored data of version 5 and later: writing them, and checking them."""

from stored_data import Nodes
from support import count, wait_until
from wire import Channel

VHOST = "deduplication"
TYPE = "x-message-deduplication"
# Each queue has one kind of keys. Those of `expiring` are removed by a record of their own.
QUEUES = ("cached", "window", "expiring", "unique")
WINDOWS_MS = {"window": 100 * 365 * 24 * 3600 * 1000, "expiring": 1}


def confirming(nodes: Nodes) -> Channel:
    channel: Channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
    return channel


def publish(channel: Channel, queue: str, key: str) -> bool:
    """Returns whether the publish was acked."""
    exchange = "cache" if queue == "cached" else ""
    channel.publish(exchange, queue, delivery_mode=2, message_id=key, headers={"x-deduplication-header": key})
    return bool(channel.expect("basic.ack", "basic.nack").name == "basic.ack")


def write_keys(nodes: Nodes, key: str) -> None:
    """Adds `key` to each queue's set, and a duplicate of it. Only `unique` keeps its message."""
    api = nodes.apis[0]
    assert api.put(f"/vhosts/{VHOST}").status in (201, 204)
    for queue, window_ms in WINDOWS_MS.items():
        policy = {"pattern": f"^{queue}$", "definition": {"deduplication-window": window_ms}}
        assert api.put(f"/policies/{VHOST}/{queue}", policy).status in (201, 204)
    channel = confirming(nodes)
    channel.exchange("cache", TYPE, durable=True, arguments={"x-cache-size": 10})
    for queue in QUEUES:
        channel.declare(queue, durable=True, arguments={TYPE: True} if queue == "unique" else {})
    channel.bind("cached", "cache")
    for queue in QUEUES:
        assert publish(channel, queue, key)
        assert publish(channel, queue, key) == (queue != "unique")
        if queue != "unique":
            channel.call("queue.purge", queue=queue)
    sets = f"/queues/{VHOST}/expiring"
    wait_until(lambda: [it["keys"] for it in api.get(sets).json.get("deduplication", [])] == [0], "the key has expired")
    # The confirm of a duplicate also waits for the purges.
    assert publish(channel, "window", key)
    channel.wire.close()


def check_keys(nodes: Nodes, keys: list[str]) -> None:
    """Each stored key makes a duplicate of a new message."""
    channel = confirming(nodes)
    for key in keys:
        assert [publish(channel, queue, key) for queue in ("cached", "window", "unique")] == [True, True, False]
    assert [count(channel, queue) for queue in ("cached", "window", "unique")] == [0, 0, len(keys)]
    channel.wire.close()
