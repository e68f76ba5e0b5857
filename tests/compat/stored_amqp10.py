"""AMQP 1.0 messages in stored data: one from version 6 on, and amended ones from version 7 on. They share the virtual host of the delayed messages."""

from typing import Any

from harness import amqp10 as a
from proton import Message, symbol
from stored_data import Nodes
from stored_delays import VHOST

QUEUE = "amqp10"
START = a.LOGIN + a.frame(a.OPEN, "stored", f"vhost:{VHOST}") + a.frame(a.BEGIN, None, 0, 100, 100)
BARE = a.encode(a.PROPERTIES, [b"id", None, None, "subject"]) + a.encode(a.DATA, b"data") * 2 + a.encode(a.FOOTER, {})
CREDIT = a.frame(a.FLOW, 0, 100, 0, 100, 0, 0, 1)


def write(nodes: Nodes) -> None:
    nodes.apis[0].put(f"/queues/{VHOST}/{QUEUE}", {"durable": True})
    publish(nodes, QUEUE)


def publish(nodes: Nodes, queue: str) -> None:
    transfer = a.frame(a.TRANSFER, 0, 0, b"tag", 0, payload=a.encode(a.HEADER, [True]) + BARE)
    with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{queue}", False) + transfer) as raw:
        assert raw.next(a.DISPOSITION)[1][4].descriptor == a.ACCEPTED


def check(nodes: Nodes, bare: str) -> None:
    """The message has the sections that the fixture lists in hexadecimal."""
    with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{QUEUE}", True) + CREDIT) as raw:
        assert raw.message().hex().endswith(bare)


def write_amended(nodes: Nodes, queue: str) -> None:
    """Fills a quorum queue whose first message has a failed delivery and a consumer's annotation."""
    path = f"/queues/{VHOST}/{queue}"
    nodes.apis[0].put(path, {"durable": True, "arguments": {"x-queue-type": "quorum"}})
    publish(nodes, queue)
    with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{queue}", True) + CREDIT) as raw:
        raw.message()
        raw.send(a.frame(a.DISPOSITION, True, 0, 0, True, a.described(a.MODIFIED, [True, False, {symbol("x-why"): queue}])))
        nodes.apis[0].eventually(path, lambda it: it.get("messages_ready") == 1 and it["messages_unacknowledged"] == 0)
    # Its confirm follows the amendment to the disks.
    publish(nodes, queue)


def check_amended(nodes: Nodes, queues: list[str]) -> None:
    for queue in queues:
        with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{queue}", True) + CREDIT) as raw:
            message = Message()
            message.decode(raw.message())
            annotations: Any = message.annotations
            assert (message.delivery_count, annotations["x-why"]) == (1, queue)
