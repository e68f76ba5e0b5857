"""Delayed messages and retries in the stored data of version 5. They have a virtual host of their own."""

import time

from stored_data import Json, Nodes

VHOST = "delays"
LONGEST_DELAY_MS = 2**32 - 1
TEN_YEARS_MS = 10 * 365 * 24 * 3600 * 1000


def write(nodes: Nodes) -> None:
    """Adds a delayed message, one that waits for a retry, and one that waits for a full target. Each run of the writer calls it."""
    api = nodes.apis[0]
    api.put(f"/vhosts/{VHOST}", {})
    api.put(f"/permissions/{VHOST}/guest", {"configure": ".*", "write": ".*", "read": ".*"})
    retry = {"delayed-retry-type": "failed", "delayed-retry-min": TEN_YEARS_MS}
    api.put(f"/policies/{VHOST}/retry", {"pattern": "^work$", "definition": retry})
    channel = nodes.connect(vhost=VHOST).channel()
    channel.confirm()
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    for queue in ("due", "work"):
        channel.declare(queue, durable=True)
    channel.bind("due", "later")
    channel.put("work", b"retried", delivery_mode=2)
    channel.reject(channel.get("work", no_ack=False).delivery_tag)
    channel.publish("later", "", b"delayed", delivery_mode=2, headers={"x-delay": ("l", LONGEST_DELAY_MS)})
    channel.settled()
    api.eventually(f"/queues/{VHOST}/work", lambda queue: queue["messages_unacknowledged"] == 0)
    channel.exchange("stuck", "x-delayed-message", durable=True, arguments={"x-delayed-type": "fanout"})
    before = channel.declare("free", durable=True).message_count
    channel.declare("full", durable=True, arguments={"x-max-length": 0, "x-overflow": "reject-publish"})
    for queue in ("free", "full"):
        channel.bind(queue, "stuck")
    channel.publish("stuck", "", b"due", delivery_mode=2, headers={"x-delay": 1})
    channel.settled()
    api.eventually(f"/queues/{VHOST}/amq.delayed.stuck", lambda queue: queue.get("messages_dlx") == before + 1)
    channel.wire.close()


def expected(started_s: int) -> Json:
    return {"due_s": started_s + LONGEST_DELAY_MS // 1000, "retry_s": started_s + TEN_YEARS_MS // 1000, "stuck": True}


def check(nodes: Nodes, stored: Json) -> None:
    """Both runs' messages are there, and still wait unless their time has come."""
    api = nodes.apis[0]

    def has_two(path: str, field: str) -> None:
        api.eventually(path, lambda found: found.get(field) == 2)

    if stored.get("stuck"):
        has_two(f"/queues/{VHOST}/amq.delayed.stuck", "messages_dlx")
        has_two(f"/queues/{VHOST}/free", "messages")
    if time.time() < stored["due_s"] - 3600:
        has_two(f"/exchanges/{VHOST}/later", "messages_delayed")
    elif time.time() > stored["due_s"] + 3600:
        has_two(f"/queues/{VHOST}/due", "messages")
    has_two(f"/queues/{VHOST}/work", "messages_delayed" if time.time() < stored["retry_s"] - 3600 else "messages")
