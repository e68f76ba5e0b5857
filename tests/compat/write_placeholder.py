"""Writes the fixture of a cluster whose third node holds a placeholder for messages without a good copy:

    PYTHONPATH=tests:tests/spec python tests/compat/write_placeholder.py BINARY tests/compat/data/v6-placeholder

The nodes are killed as soon as the third has installed the snapshot, so its checkpoint refers to the placeholder.
"""

import contextlib
import re
import struct
import sys
import tempfile
import time
from pathlib import Path

from harness.cluster import equal_mirrors, status
from harness.federation import until
from harness.servers import Leveret
from stored_data import BOOT_ID, Nodes
from write_stored_data import DEADLINE_S, configure_peers, pack

QUEUE, GROUP, MESSAGES, DAMAGED = "orders", 256, 300, 150
CHECKPOINT, COVERED_INDEX_AT = f"checkpoints/group-{GROUP}.checkpoint", 48
# The group, any durable offset and the index in the header of a placeholder.
PLACEHOLDER = rb"(?s)\xff{4}.{4}\x01\x00{7}"


def body(number: int) -> bytes:
    return (b"<message %08d>" % number).ljust(10_000, b".")


def publish(nodes: Nodes, numbers: range) -> None:
    """Awaits each confirm, so that each message has its own checksum."""
    channel = nodes.connect().channel()
    channel.declare(QUEUE, durable=True)
    channel.confirm()
    for number in numbers:
        channel.put(QUEUE, body(number), delivery_mode=2)
    channel.wire.close()


def segments_with(node: Leveret, pattern: bytes) -> list[Path]:
    return [path for path in (node.data_dir / "journal").glob("*.journal") if re.search(pattern, path.read_bytes())]


def has_purged(node: Leveret) -> bool:
    return any(group["group"] == GROUP and group["log_first"] > MESSAGES - 20 for group in status(node)["groups"])


def write(nodes: Nodes) -> None:
    one, two, three = nodes.nodes
    nodes.start()
    publish(nodes, range(10))
    assert three.stop() == 0
    publish(nodes, range(10, MESSAGES))
    until(lambda: has_purged(one) and has_purged(two), "the logs are purged")
    # A restart removes the good copies from memory.
    for node in (one, two):
        assert node.stop() == 0
        node.settings["journal.checkpoint_interval_ms"] = 86_400_000
        node.start()
    equal_mirrors([one, two])
    two.kill()
    (segment,) = segments_with(one, re.escape(body(DAMAGED)))
    with segment.open("r+b") as file:
        file.seek(file.read().index(body(DAMAGED)) + 100)
        file.write(b"!")
    three.start(wait=False)
    until(lambda: "cannot read a message that a follower needs" in one.log(), "the snapshot stops")

    # The second node returns without its replica, so no good copy is left.
    (two.data_dir / CHECKPOINT).write_bytes(b"damaged")
    deadline = time.monotonic() + DEADLINE_S
    two.start(wait=False)
    while struct.unpack_from("<Q", (three.data_dir / CHECKPOINT).read_bytes(), COVERED_INDEX_AT)[0] < MESSAGES:
        assert time.monotonic() < deadline, "the third node installed no snapshot"
    nodes.kill()
    assert segments_with(three, PLACEHOLDER)


def main() -> None:
    binary, output = (Path(argument).resolve() for argument in sys.argv[1:])
    # A report of damage stores the path of its segment, so the data folders have relative paths.
    with tempfile.TemporaryDirectory() as temporary, contextlib.chdir(temporary):
        nodes = Nodes(str(binary), Path(), 3, BOOT_ID)
        configure_peers(nodes)
        for node in nodes.nodes:
            node.settings.update({"cluster.queue_groups": 1, "journal.checkpoint_interval_ms": 200})
        try:
            write(nodes)
        finally:
            nodes.close()
        expected = {"nodes": 3, "queue": QUEUE, "messages": MESSAGES, "damaged": DAMAGED}
        pack(Path(temporary), expected, output / "cluster-killed")


if __name__ == "__main__":
    main()
