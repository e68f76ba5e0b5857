"""`check_mirrors`: all nodes have the same, said while they work; who cannot say is named."""

import json
import signal
import struct
import threading

import pika
import pytest
from harness.cluster import compared, ctl, equal_mirrors, name_of
from test_nodes import DEADLINE_S, MIRRORED, PERSISTENT, connect, until

GROUPS = 17


class Busy:
    """Clients on each node that publish, take, give back and declare, all the time."""

    def __init__(self, nodes, name):
        self.stopping = threading.Event()
        self.failures = []
        self.done = [0] * len(nodes)
        self.threads = [threading.Thread(target=self.work, args=(at, node, name)) for at, node in enumerate(nodes)]
        for thread in self.threads:
            thread.start()

    def work(self, at, node, name):
        try:
            connection = connect(node)
            channel = connection.channel()
            queues = [f"{name}-{kind}-{number}" for kind in ("durable", "transient") for number in range(4)]
            for queue in queues:
                arguments = {**MIRRORED, "x-max-priority": 3}
                channel.queue_declare(queue, durable="durable" in queue, arguments=arguments)
            while not self.stopping.is_set():
                for number, queue in enumerate(queues):
                    priority = pika.BasicProperties(delivery_mode=2, priority=number % 4)
                    channel.basic_publish("", queue, b"%d" % number, priority)
                    channel.basic_publish("", queue, b"%d" % number, PERSISTENT)
                    method, _, _ = channel.basic_get(queue)
                    if method is not None and number % 3:
                        channel.basic_ack(method.delivery_tag)
                    elif method is not None:
                        channel.basic_nack(method.delivery_tag, requeue=True)
                channel.queue_declare(f"{name}-{at}", exclusive=True)
                channel.queue_delete(f"{name}-{at}")
                self.done[at] += 1
            connection.close()
        except pika.exceptions.AMQPError as error:
            self.failures.append(error)

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            thread.join(DEADLINE_S)
        assert not self.failures


@pytest.fixture
def busy(cluster, name):
    busy = Busy(cluster.nodes, name)
    yield busy
    busy.stopping.set()


def test_mirrors_are_compared_while_they_work(cluster, busy):
    seen = {}
    for round_ in range(5):
        before = list(busy.done)
        until(lambda before=before: all(now > then for now, then in zip(busy.done, before, strict=True)), "clients stand still")
        node = cluster.nodes[round_ % 3]
        assert equal_mirrors(cluster.nodes[round_ % 3 :]) == GROUPS
        said = compared(node)
        assert said["result"] == "ok" and len(said["groups"]) == GROUPS
        for group in said["groups"]:
            digests = {member["digest"] for member in group["members"]}
            indexes = {member["index"] for member in group["members"]}
            assert (len(group["members"]), len(digests), len(indexes)) == (3, 1, 1), group
            # The index is another one each time, so nobody repeats what he said before.
            (index,) = indexes
            assert index > seen.get(group["group"], -1)
            seen[group["group"]] = index
    busy.stop()
    text = ctl(cluster.nodes[0], "check_mirrors")
    assert text == f"All mirrors are equal in {GROUPS} groups\n"
    assert ctl(cluster.nodes[0], "check_mirrors", "--verbose").count("Group: ") == GROUPS


def test_who_cannot_say_is_named(cluster):
    one, two, three = cluster.nodes
    three.kill()
    said = compared(one)
    assert said["result"] == "unknown"
    for group in said["groups"]:
        states = {member["node"]: member["state"] for member in group["members"]}
        assert states == {name_of(one): "seen", name_of(two): "seen", name_of(three): "silent"}
    text = ctl(one, "check_mirrors", code=75)
    assert f"{name_of(three)}: does not answer" in text
    three.start()
    # A node that hangs answers nothing, until it goes on.
    three.signal(signal.SIGSTOP)
    said = compared(one, timeout_s=10)
    assert said["result"] == "unknown", json.dumps(said)
    three.signal(signal.SIGCONT)
    assert equal_mirrors(cluster.nodes) == GROUPS


def crc32c(data):
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def places(checkpoint):
    """Where a checkpoint of a group of queues has whether its first queue has had a consumer; None if it has no queue."""
    at = checkpoint.find(b"LVRP")
    if at < 0:
        return None
    _, sessions, queues = struct.unpack_from("<3I", checkpoint, at + 4)
    return at + 16 + 24 * sessions + 12 if queues else None


def checkpoint_with_a_queue(node):
    files = (node.data_dir / "checkpoints").glob("group-[2-9]*.checkpoint")
    return next((file for file in files if places(file.read_bytes())), None)


def set_used(node, used):
    """Makes a node that does not run wrong (or right again) about a queue, in a checkpoint that is in order otherwise. Returns the group."""
    file = checkpoint_with_a_queue(node)
    data = bytearray(file.read_bytes())
    flags_at = places(bytes(data))
    data[flags_at] = data[flags_at] & ~1 | used
    # storage/src/checkpoint.rs: the checksum of what follows the header, and then the header's own.
    struct.pack_into("<I", data, 72, crc32c(data[80:]))
    struct.pack_into("<I", data, 76, crc32c(data[:76]))
    file.write_bytes(data)
    return int(file.name.removeprefix("group-").partition(".")[0])


def test_a_mirror_that_differs_is_found_and_named(cluster_of, name):
    cluster = cluster_of({"journal.checkpoint_interval_ms": "300"})
    one, two, three = cluster.nodes
    connection = connect(one)
    channel = connection.channel()
    channel.queue_declare(name, durable=True, arguments=MIRRORED)

    def checkpointed():
        # A little at a time, so that there is something to checkpoint.
        channel.basic_publish("", name, b"tick", PERSISTENT)
        return checkpoint_with_a_queue(three)

    until(checkpointed, "no checkpoint has the queue")
    connection.close()
    three.kill()
    group = set_used(three, 1)
    three.start()
    said = compared(one)
    assert said["result"] == "error"
    (different,) = (found for found in said["groups"] if found["result"] != "equal")
    assert (different["group"], different["result"]) == (group, "different")
    digests = {member["node"]: member["digest"] for member in different["members"]}
    assert digests[name_of(one)] == digests[name_of(two)] != digests[name_of(three)]
    text = ctl(two, "check_mirrors", code=69)
    assert "Mirrors differ" in text and f"Group: {group} (durable)" in text and digests[name_of(three)][:16] in text
    with pytest.raises(AssertionError, match="mirrors differ"):
        equal_mirrors(cluster.nodes)
    three.kill()
    assert set_used(three, 0) == group
    three.start()
    assert equal_mirrors(cluster.nodes) == GROUPS


def test_a_node_alone_has_nothing_to_compare(launch):
    node = launch("alone").start()
    assert compared(node)["result"] == "ok"
    node.close()
