"""A step of a host's clock expires and releases nothing early, and holds nothing up."""

import json
import os
import shutil
import signal
import subprocess
import time

import pytest
from harness.clock import HostClock
from harness.cluster import Cluster, ctl, name_of, rows
from harness.federation import until
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only

HOUR_MS = 3_600_000
RETRY = {"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": HOUR_MS}


@pytest.fixture
def node(launch):
    with launch("node") as made:
        yield made


@pytest.fixture
def nodes(pytestconfig, tmp_path, request):
    made = Cluster(pytestconfig.getoption("--binary"), tmp_path, getattr(request, "param", 3), **{"cluster.queue_groups": 3})
    yield made.nodes
    print(made.report())
    made.close()


def start(nodes, ahead_hours, boot_id=None):
    for node in nodes:
        clock = HostClock(node)
        clock.set(ahead_hours)
        node.boot_id = boot_id or node.boot_id
        node.start(clock.prefix, wait=False)
    for node in nodes:
        node.wait_serving()


def channel_of(node):
    channel = Wire.opened(Broker(node.host, node.port, "guest", "guest", "/")).channel()
    channel.confirm()
    return channel


def count(channel, queue):
    return channel.declare(queue, passive=True).message_count


def fill(node):
    """Adds everything that ends after an hour: a TTL, a stream's age, a delay, a retry and a deduplication key."""
    channel = channel_of(node)
    channel.declare("ttl", durable=True, arguments={"x-message-ttl": HOUR_MS})
    channel.declare("stream", durable=True, arguments={"x-queue-type": "stream", "x-max-age": "1h"})
    channel.declare("retry", durable=True, arguments=RETRY)
    ctl(node, "set_policy", "window", "^window$", json.dumps({"deduplication-window": HOUR_MS}))
    channel.exchange("later", "x-delayed-message", durable=True, arguments={"x-delayed-type": "direct"})
    for queue in ("due", "soon", "window"):
        channel.declare(queue, durable=True)
        channel.bind(queue, "later", queue)
    for queue in ("ttl", "stream", "retry", "window"):
        channel.put(queue, b"m", delivery_mode=2, message_id="id")
    channel.reject(channel.get("retry", no_ack=False).delivery_tag)
    channel.publish("later", "due", b"m", delivery_mode=2, headers={"x-delay": HOUR_MS})
    channel.settled()
    channel.wire.close()


def check(node):
    """A short delay passes, and nothing of `fill` has ended by then."""
    channel = channel_of(node)
    channel.publish("later", "soon", b"m", headers={"x-delay": 600})
    channel.settled()
    until(lambda: channel.get("soon"), "the short delay has passed")
    channel.put("window", b"m", delivery_mode=2, message_id="id")
    expected = {"ttl": 1, "stream": 1, "retry": 0, "window": 1, "due": 0}
    assert {queue: count(channel, queue) for queue in expected} == expected
    channel.wire.close()


def copy(source, target, file):
    for verb, node in (("backup", source), ("restore", target)):
        subprocess.run([node.binary, verb, file, "--data-dir", node.data_dir], check=True)


@pytest.mark.parametrize("before, after", [(-2, 0), (2, 0), (0, 2), (0, -2)])
def test_step_changes_no_age_before_or_after_a_restart(node, before, after):
    start([node], before)
    fill(node)
    HostClock(node).set(after)
    check(node)
    channel = channel_of(node)
    channel.publish("later", "soon", b"old", delivery_mode=2, headers={"x-delay": 1000})
    channel.settled()
    channel.wire.close()
    node.stop()
    node.settings["leveret.clock_settle_ms"] = 0
    start([node], after, boot_id="second")
    channel = channel_of(node)
    until(lambda: channel.get("soon"), "the delay from before the restart has passed")
    check(node)


@pytest.mark.parametrize("boot_id", [None, "second"], ids=["restart", "reboot"])
def test_standalone_node_starts_two_hours_ahead(node, boot_id):
    start([node], 0)
    fill(node)
    until((node.data_dir / "clock").exists, "the time is saved")
    node.kill()
    start([node], 2, boot_id)
    check(node)
    HostClock(node).set(0)
    node.stop()
    node.settings["leveret.clock_settle_ms"] = 0
    start([node], 0)
    check(node)


def test_real_downtime_counts_once_the_clock_has_settled(node):
    node.settings["leveret.clock_settle_ms"] = 500
    start([node], 0)
    fill(node)
    node.stop()
    start([node], 2, boot_id="second")
    channel = channel_of(node)
    expected = {"ttl": 0, "stream": 0, "retry": 1, "due": 1}
    until(lambda: {queue: count(channel, queue) for queue in expected} == expected, "the hour has passed")
    channel.put("window", b"m", message_id="id")
    assert count(channel, "window") == 2


@pytest.mark.parametrize("nodes", [1], indirect=True)
def test_only_member_saves_the_time_before_it_dates_a_message(nodes):
    (node,) = nodes
    node.settings["leveret.clock_settle_ms"] = 0
    start(nodes, 0)
    channel = channel_of(node)
    channel.declare("end", durable=True)
    for queue, ttl_ms, target in (("second", 2000, "end"), ("first", HOUR_MS, "second")):
        channel.declare(queue, durable=True, arguments={"x-message-ttl": ttl_ms, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": target})
    channel.put("first", b"m", delivery_mode=2)
    until((node.data_dir / "clock").exists, "the time is saved")
    node.kill()
    # After a power cut, durable queues run while the start still waits for the non-durable ones.
    clock, node.boot_id = HostClock(node), "second"
    clock.set(2)
    node.start(clock.prefix, wait=False)
    segment = min((node.data_dir / "journal").glob("*.journal"))
    until(lambda: b"x-first-death-queue" in segment.read_bytes(), "the dead letter is dated two hours ahead")
    node.kill()
    start(nodes, 0, boot_id="third")
    channel = channel_of(node)
    until(lambda: channel.get("end"), "the dead letter has expired")


def test_stream_offsets_rise_after_two_crashes_and_a_step_back(node, tmp_path):
    def next_offset():
        publisher, reader = channel_of(node), channel_of(node)
        reader.qos(1)
        reader.consume("stream")
        publisher.put("stream", b"m")
        return reader.deliveries(1)[0].headers["x-stream-offset"]

    start([node], 0)
    channel_of(node).declare("stream", durable=True, arguments={"x-queue-type": "stream"})
    node.kill()
    start([node], 0)
    # The copy is the disk after a power cut that loses the message which the reader has seen.
    node.process.send_signal(signal.SIGSTOP)
    os.waitpid(node.process.pid, os.WUNTRACED)
    shutil.copytree(node.data_dir, tmp_path / "disk", ignore=shutil.ignore_patterns("*.sock"))
    node.process.send_signal(signal.SIGCONT)
    seen = next_offset()
    node.kill()
    shutil.rmtree(node.data_dir)
    shutil.move(tmp_path / "disk", node.data_dir)
    start([node], -2, boot_id="second")
    assert next_offset() > seen


def test_stream_timestamps_and_backups_follow_the_corrected_clock(node, launch, tmp_path):
    start([node], -2)
    HostClock(node).set(0)
    before_s = int(time.time()) - 60
    fill(node)
    with launch("restored") as restored:
        copy(node, restored.start(), tmp_path / "file")
        for channel in map(channel_of, (node, restored)):
            assert [count(channel, queue) for queue in ("ttl", "stream", "due")] == [1, 1, 0]
            channel.qos(1)
            channel.consume("stream", arguments={"x-stream-offset": ("T", before_s)})
            assert channel.deliveries(1)[0].body == b"m"


def test_backup_keeps_the_ttls_while_the_clock_is_in_doubt(node, launch, tmp_path):
    start([node], 0)
    fill(node)
    node.stop()
    start([node], 2, boot_id="second")
    with launch("restored") as restored:
        copy(node, restored.start(), tmp_path / "file")
        assert channel_of(restored).bodies("ttl") == [b"m"]


def test_member_with_a_wrong_clock_leads_by_the_time_of_the_majority(nodes):
    wrong = nodes[2]
    start(nodes, 0)
    fill(wrong)
    channel, queues = channel_of(nodes[0]), [f"ttl-{n}" for n in range(24)]
    for queue in queues:
        channel.declare(queue, durable=True, arguments={"x-message-ttl": HOUR_MS, "x-queue-leader-locator": "balanced"})
        channel.put(queue, b"m")
    wrong.stop()
    wrong.settings["leveret.clock_settle_ms"] = 0
    start([wrong], 2, boot_id="second")

    def leads_one():
        ctl(wrong, "rebalance", "all", code=None)
        return any(row["name"] in queues and row["leader"] == name_of(wrong) for row in rows(wrong, "list_queues", "name", "leader"))

    until(leads_one, "the node leads a queue with a TTL")
    check(wrong)
    assert [channel.bodies(queue) for queue in queues] == [[b"m"]] * len(queues)


def test_whole_cluster_reboots_two_hours_ahead(nodes):
    start(nodes, 0)
    fill(nodes[0])
    for node in nodes:
        node.stop()
    start(nodes, 2, boot_id="second")
    check(nodes[0])
    HostClock(nodes[1]).set(0)
    until(lambda: all("corrected the time" in node.log() for node in nodes), "all nodes follow the correction")
    check(nodes[2])


@pytest.mark.parametrize("hours", [-2, 2])
def test_idle_shovel_keeps_its_place_in_a_stream_across_a_step(node, hours):
    def shovel(destination, state):
        value = {"src-uri": "amqp://", "src-queue": "log", "dest-uri": destination, "dest-queue": "to"}
        ctl(node, "set_parameter", "shovel", "s", json.dumps(value))
        until(lambda: state in ctl(node, "shovel_status"), f"the shovel is {state}")

    start([node], 0)
    channel = channel_of(node)
    channel.declare("log", durable=True, arguments={"x-queue-type": "stream"})
    channel.put("log", b"before")
    shovel("amqp://", "running")
    shovel(f"amqp://guest:wrong@{node.host}:{node.port}", "terminated")
    channel.put("log", b"meanwhile")
    HostClock(node).set(hours)
    shovel("amqp://", "running")
    until(lambda: channel.declare("log", passive=True).consumer_count, "the shovel consumes")
    channel.put("log", b"after")
    until(lambda: count(channel, "to"), "the shovel has moved a message")
    assert channel.get("to").body == b"meanwhile"
