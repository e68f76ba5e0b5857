"""An AMQP 1.0 message in the stored data of version 6. It shares the virtual host of the delayed messages."""

from harness import amqp10 as a
from stored_data import Nodes
from stored_delays import VHOST

QUEUE = "amqp10"
START = a.LOGIN + a.frame(a.OPEN, "stored", f"vhost:{VHOST}") + a.frame(a.BEGIN, None, 0, 100, 100)
BARE = a.encode(a.PROPERTIES, [b"id", None, None, "subject"]) + a.encode(a.DATA, b"data") * 2 + a.encode(a.FOOTER, {})


def write(nodes: Nodes) -> None:
    nodes.apis[0].put(f"/queues/{VHOST}/{QUEUE}", {"durable": True})
    transfer = a.frame(a.TRANSFER, 0, 0, b"tag", 0, payload=a.encode(a.HEADER, [True]) + BARE)
    with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{QUEUE}", False) + transfer) as raw:
        assert raw.next(a.DISPOSITION)[1][4].descriptor == a.ACCEPTED


def check(nodes: Nodes, bare: str) -> None:
    """The message has the sections that the fixture lists in hexadecimal."""
    credit = a.frame(a.FLOW, 0, 100, 0, 100, 0, 0, 1)
    with a.Raw(nodes.nodes[0], START + a.attach(0, f"/queues/{QUEUE}", True) + credit) as raw:
        assert raw.message().hex().endswith(bare)
