"""The background threads of an idle node wake less often, until the node writes again."""

import re
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from harness.federation import until
from test_power import opened

SAMPLES = 10


def sleeps(node, thread):
    for task in Path(f"/proc/{node.pid()}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (task / "comm").read_text().strip() == thread:
                return int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", (task / "status").read_text(), re.MULTILINE)[1])
    return 0


def polls(node, work=lambda: None):
    """The polls of each of two threads for one sample of the memory thread, which never rests."""
    before = {thread: sleeps(node, thread) for thread in ("memory", "scrub", "maintenance")}
    until(lambda: work() or sleeps(node, "memory") >= before["memory"] + SAMPLES, "the memory is sampled")
    samples, *others = (sleeps(node, thread) - count for thread, count in before.items())
    return [count / samples for count in others]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_node_polls_less_often_until_a_peer_replicates_to_it(cluster_of):
    first, second, _ = cluster_of({"cluster.queue_groups": 1, "cluster.silence_ms": 5000}).nodes
    connection, channel = opened(first)
    channel.queue_declare("queue")
    until(lambda: max(polls(second)) <= 0.3, "the node rests")
    until(lambda: min(polls(second, lambda: channel.basic_publish("", "queue", b""))) >= 0.6, "the rest ends")
    connection.close()
