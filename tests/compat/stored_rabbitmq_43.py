"""Quorum queues with the rules of RabbitMQ 4.3 in the stored data of version 8 and later: writing them, and checking them."""

import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

from stored_data import BOOT_ID, Nodes

VHOST = "rabbitmq-4.3"
# The priorities of the stored messages, and the order in which RabbitMQ 4.3 delivers them.
PRIORITIES, ORDER = [0, None, 3, 4, 5, 30], b"541320"


def restore_empty(nodes: Nodes, queue: str) -> None:
    """Declares a queue on another node that runs with `rabbitmq-4.3`, and brings it over in a backup, which keeps its rules."""
    target = nodes.nodes[0]
    with tempfile.TemporaryDirectory() as folder, closing(Nodes(target.binary, Path(folder), 1, BOOT_ID)) as other:
        (source,), backup = other.nodes, Path(folder) / "backup"
        source.settings["leveret.compatibility"] = "rabbitmq-4.3"
        other.start()
        assert other.apis[0].put(f"/vhosts/{VHOST}").status == 201
        assert other.apis[0].put(f"/queues/{VHOST}/{queue}", {"durable": True, "arguments": {"x-queue-type": "quorum"}}).status == 201
        subprocess.run([source.binary, "backup", "--quiet", "--vhost", VHOST, backup, "--data-dir", source.data_dir], check=True)
        subprocess.run([target.binary, "restore", "--quiet", "--queue", queue, backup, "--data-dir", target.data_dir], check=True)


def write(nodes: Nodes, queue: str) -> None:
    """Creates and fills a queue. The nodes may run in any mode."""
    assert nodes.apis[0].put(f"/vhosts/{VHOST}").status in (201, 204)
    restore_empty(nodes, queue)
    channel = nodes.connect(0, vhost=VHOST).channel()
    channel.confirm()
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
