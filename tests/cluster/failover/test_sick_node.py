"""One node with a full disk, too little memory or a slow disk holds up no other node."""

import os
import shutil
import subprocess
import threading
import time

import pika
import pytest
from harness.benchmark import report_figure
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status
from harness.management import Api
from harness.options import kind
from harness.servers import free_port
from harness.slow_disk import slow_syncs

DEADLINE_S = 90
MIB = 1 << 20
PERSISTENT = pika.BasicProperties(delivery_mode=2)
RAISE_DISK, CLEAR_DISK = ("set_disk_free_limit", "1000000GB"), ("set_disk_free_limit", "1MB")
SMALL = {
    "journal.segment_size_bytes": MIB,
    "journal.checkpoint_interval_ms": 500,
    "cluster.log_keep_bytes": MIB,
    "memory_monitor_interval": 100,
}


def until(condition, what):
    deadline = time.monotonic() + DEADLINE_S
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.05)
    return value


@pytest.fixture
def make(pytestconfig, tmp_path):
    """Creates three nodes with the HTTP API, and does not start them."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a cluster is made of the leveret binary")
    made = []

    def make(groups=1, **settings):
        settings["cluster.queue_groups"] = groups
        made.append(Cluster(pytestconfig.getoption("--binary"), tmp_path / "cluster", **settings))
        for node in made[0].nodes:
            node.settings["management.tcp.port"] = free_port()
        return made[0]

    yield make
    for cluster in made:
        print(cluster.report(30))
        cluster.close()


def api(node):
    return Api(node.settings["management.tcp.port"])


def seen(asked, node):
    """What the HTTP API of `asked` says about `node`."""
    return api(asked).send("GET", f"/api/nodes/{name_of(node)}").json


def check(node, name):
    return api(node).send("GET", f"/api/health/checks/{name}").status


def leads(asked, node):
    return sum(group["leader"] == name_of(node) for group in status(asked)["groups"])


def logs(node):
    """The first and the next log index of each queue group."""
    return [(group["log_first"], group["log_next"]) for group in status(node)["groups"] if group["group"]]


def await_pause(asked, node):
    until(lambda: seen(asked, node).get("replicas_paused") and seen(node, node)["replicas_paused"], "the pause")
    until(lambda: all(g["leader"] not in (None, name_of(node)) for g in status(node)["groups"]), "the handover")


def await_leadership(asked, node):
    until(lambda: leads(asked, node), "the node gets a leadership")


class Client:
    """A connection that records why it was blocked, and `None` when it was unblocked."""

    def __init__(self, node, confirms=True):
        parameters = pika.URLParameters(node.url())
        parameters.blocked_connection_timeout = DEADLINE_S
        self.connection, self.blocks = pika.BlockingConnection(parameters), []
        self.connection.add_on_connection_blocked_callback(lambda _, frame: self.blocks.append(frame.method.reason))
        self.connection.add_on_connection_unblocked_callback(lambda *_: self.blocks.append(None))
        self.channel = self.connection.channel()
        if confirms:
            self.channel.confirm_delivery()

    def publish(self, queue, count=1, size=100):
        for _ in range(count):
            self.channel.basic_publish("", queue, bytes(size), PERSISTENT)

    def consume(self, queue, count):
        self.channel.basic_qos(prefetch_count=10)
        deliveries = self.channel.consume(queue, inactivity_timeout=DEADLINE_S)
        for _ in range(count):
            method, _, _ = next(deliveries)
            self.channel.basic_ack(method.delivery_tag)
        self.channel.cancel()

    def publish_until_blocked(self, queue):
        def is_blocked():
            self.publish(queue)
            self.connection.process_data_events(0.05)
            return self.blocks

        return until(is_blocked, "connection.blocked")[0]

    def await_unblocked(self):
        until(lambda: self.connection.process_data_events(0.05) or self.blocks[-1] is None, "connection.unblocked")


class Load(threading.Thread):
    """Publishes with confirms to eight queues in turn, and records when each publish began and how long it took."""

    def __init__(self, node):
        super().__init__(daemon=True)
        self.client, self.waits, self.ended = Client(node), [], threading.Event()
        for at in range(8):
            self.client.channel.queue_declare(f"load-{at}", durable=True)
        self.start()

    def run(self):
        while not self.ended.wait(0.01):
            begun = time.monotonic()
            self.client.publish(f"load-{len(self.waits) % 8}")
            self.waits.append((begun, time.monotonic() - begun))

    def next_confirms(self, count):
        """The latencies of the next confirms, sorted."""
        before = len(self.waits) + 1
        until(lambda: len(self.waits) >= before + count, "confirms")
        return sorted(took for _, took in self.waits[before : before + count])

    def end(self):
        self.ended.set()
        self.join(DEADLINE_S)


def test_disk_alarm_of_one_node_blocks_nobody(make):
    cluster = make(**SMALL).start()
    one, two, full = sorted(cluster.nodes, key=lambda node: leads(node, node))
    other = Client(one)
    other.channel.queue_declare("before", durable=True)
    ctl(full, *RAISE_DISK)
    await_pause(one, full)
    other.publish("before", 10)
    ctl(full, "add_user", "late", "secret")
    ctl(full, "authenticate_user", "late", "secret")
    own = Client(full)
    for queue, durable in (("durable", True), ("transient", False)):
        own.channel.queue_declare(queue, durable=durable)
        own.publish(queue, 5)
    own.consume("transient", 5)
    held = logs(full)
    other.publish("durable", 12, 256 << 10)
    own.consume("before", 10)
    until(lambda: all(logs(node)[0][0] > held[0][1] for node in (one, two)), "the others purge their logs")
    assert [end for _, end in logs(full)] == [end for _, end in held]
    assert own.blocks == other.blocks == []

    assert [check(full, name) for name in ("local-alarms", "ready-to-serve-clients")] == [503, 200]
    assert [check(node, "node-is-quorum-critical") for node in cluster.nodes].count(200) == 1
    assert seen(one, full)["safe_to_stop"] and not seen(one, full)["publishers_blocked"]
    assert f"end the resource alarm on {name_of(full)} first" in ctl(two, "drain", code=69)
    assert "has paused its replicas" in ctl(one, "doctor", code=69)

    ctl(full, *CLEAR_DISK)
    assert equal_mirrors(cluster.nodes) == 3
    own.consume("durable", 17)


def test_paused_follower_is_not_listed_as_synchronised(make):
    nodes = make(**SMALL).start().nodes
    one, _, full = nodes
    Client(one).channel.queue_declare("queue", durable=True)

    def synchronised(node):
        (row,) = rows(node, "list_queues", "synchronised_slave_pids")
        return row["synchronised_slave_pids"]

    until(lambda: len(synchronised(one)) == 2, "both followers are synchronised")
    ctl(full, *RAISE_DISK)
    await_pause(one, full)
    until(lambda: [len(synchronised(node)) for node in nodes] == [1, 1, 1], "one follower is synchronised")
    assert name_of(full) not in synchronised(one)[0]


def test_memory_alarm_blocks_only_the_nodes_own_publishers(make):
    cluster = make().start()
    one, _, low = cluster.nodes
    own, other = Client(low, confirms=False), Client(one)
    other.channel.queue_declare("queue", durable=True)
    ctl(low, "set_vm_memory_high_watermark", "0")
    await_pause(one, low)
    assert own.publish_until_blocked("queue") == "low on memory"
    other.publish("queue", 20)
    Client(low).consume("queue", 20)
    assert other.blocks == []
    assert [seen(one, node)["publishers_blocked"] for node in cluster.nodes] == [False, False, True]
    ctl(low, "set_vm_memory_high_watermark", "0.9")
    own.await_unblocked()
    assert equal_mirrors(cluster.nodes) == 3


@pytest.mark.parametrize("second", ("dead", "full"))
def test_consumers_drain_queues_while_no_majority_can_write(make, second):
    cluster = make(**SMALL).start()
    one, two, full = cluster.nodes
    client = Client(one)
    client.channel.queue_declare("queue", durable=True)
    ctl(full, *RAISE_DISK)
    await_pause(one, full)
    client.publish("queue", 40, 128 << 10)
    if second == "dead":
        two.kill()
    else:
        ctl(two, *RAISE_DISK)
    blocked = Client(one, confirms=False)
    assert blocked.publish_until_blocked("nowhere") == "low on disk"
    Client(full).consume("queue", 40)

    def is_committed():
        groups = seen(one, one)["raft_groups"]
        return all(group["leader"] and group["commit_index"] == group["last_log_index"] for group in groups)

    until(is_committed, "the acknowledgements are committed")
    if second == "dead":
        two.start()
    else:
        ctl(two, *CLEAR_DISK)
    blocked.await_unblocked()
    client.publish("queue")
    assert client.channel.queue_declare("queue", passive=True).method.message_count == 1


def test_node_that_restarts_with_an_alarm_stays_paused(make):
    cluster = make(**SMALL).start()
    one, _, full = cluster.nodes
    client = Client(one)
    client.channel.queue_declare("queue", durable=True)
    full.stop()
    client.publish("queue", 40, 128 << 10)
    full.settings["disk_free_limit.absolute"] = "1000000GB"
    full.start()
    await_pause(one, full)
    Client(full).publish("queue", 5)
    ctl(full, *CLEAR_DISK)
    assert equal_mirrors(cluster.nodes) == 3


@pytest.fixture
def small_disk(tmp_path):
    """A tmpfs of 32 MiB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=32m", "leveret-test", str(folder)]
    if os.geteuid() != 0 or subprocess.run(mount, capture_output=True, check=False).returncode != 0:
        pytest.skip("mounting a small disk needs root")
    yield folder
    subprocess.run(["umount", "-l", str(folder)], check=True)


def test_alarm_from_a_backlog_ends_when_the_backlog_is_consumed(small_disk, make):
    cluster = make(**SMALL, **{"disk_free_limit.absolute": "12MiB"})
    one, _, full = cluster.nodes
    full.data_dir = small_disk / "node"
    cluster.start()
    client = Client(one)
    client.channel.queue_declare("queue", durable=True)
    client.publish("queue", 200, 256 << 10)
    await_pause(one, full)
    assert client.blocks == [] and shutil.disk_usage(small_disk).free > 4 * MIB
    client.consume("queue", 200)
    until(lambda: not seen(one, full)["disk_free_alarm"], "the alarm ends")
    assert equal_mirrors(cluster.nodes) == 3


def test_confirms_pause_briefly_for_an_alarm(make):
    """A benchmark."""
    cluster = make(groups=8).start()
    one, _, full = cluster.nodes
    ctl(one, "rebalance", "all", code=None)
    await_leadership(one, full)
    loads = [Load(node) for node in (one, full)]
    ctl(full, *RAISE_DISK)
    await_pause(one, full)
    for load in loads:
        load.next_confirms(100)
    ctl(full, *CLEAR_DISK)
    await_leadership(one, full)
    for load in loads:
        load.end()
    longest_s = max(took for load in loads for _, took in load.waits)
    report_figure("longest confirm", longest_s, 2)


@pytest.fixture
def slow_disks(make, tmp_path):
    """Three started nodes, and a function that sets the delay of a node's syncs."""
    cluster = make(groups=3)
    delay = slow_syncs(cluster.nodes, tmp_path)
    ctl(cluster.start().nodes[0], "rebalance", "all", code=None)
    return cluster.nodes, delay


@pytest.mark.parametrize("delay_ms", (100, 1000))
def test_node_with_a_slow_disk_leads_nothing_until_it_is_well(slow_disks, delay_ms):
    (one, _, slow), delay = slow_disks
    await_leadership(one, slow)
    load = Load(one)
    usual_s = load.next_confirms(100)[50]
    delay(slow, delay_ms)
    begun = time.monotonic()
    until(lambda: all(g["leader"] not in (None, name_of(slow)) for g in status(one)["groups"]), "the handover")
    handover_s = time.monotonic() - begun
    latency_s = load.next_confirms(100)[50]
    load.next_confirms(200)
    assert leads(one, slow) == 0 and seen(one, slow)["slow_disk"]
    assert "has a much slower disk than its peers" in ctl(one, "doctor", code=None)
    load.end()
    # The node has to notice its recovery without traffic.
    delay(slow, 0)
    await_leadership(one, slow)
    print(f"measured: handover {handover_s:.1f} s; median confirm {usual_s:.4f} s before, {latency_s:.4f} s after")
    report_figure("handover", handover_s, 5)
    report_figure("median confirm after the handover", latency_s, 2 * usual_s)


def test_no_node_is_slow_when_all_disks_are(slow_disks):
    nodes, delay = slow_disks
    load = Load(nodes[0])
    for node in nodes:
        delay(node, 200)
    load.next_confirms(25)
    for node in nodes:
        delay(node, 0)
    load.next_confirms(100)
    load.end()
    assert not [node for node in nodes if seen(node, node)["slow_disk"]]
