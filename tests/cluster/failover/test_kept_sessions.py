"""Without a configured expiry, an MQTT session stays while it has messages, also on a full disk."""

import shutil
import time
from contextlib import closing

import pytest
from harness.clock import HostClock
from harness.cluster import Cluster, ctl, rows
from harness.federation import until
from harness.mqtt_wire import MqttWire
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
DAY = 86_400


def start(nodes, ahead_hours):
    for node in nodes:
        (clock := HostClock(node)).set(ahead_hours)
        node.boot_id = f"boot-{ahead_hours}"
        node.settings["leveret.clock_settle_ms"] = 0
        node.start(clock.prefix, wait=False)
    for node in nodes:
        node.wait_serving()


def sessions(node):
    return {row["name"].removeprefix("mqtt-subscription-").removesuffix("qos1") for row in rows(node, "list_queues", "name")}


def check_kept_sessions(nodes):
    for node in nodes:
        enable(node)
    start(nodes, 0)
    first, last = nodes[0], nodes[-1]
    clients = [("oldest", 4, DAY), ("newer", 4, DAY), ("resumed", 4, DAY), ("week", 5, 7 * DAY), ("day", 5, DAY), ("empty", 4, DAY)]
    for name, version, expiry_s in clients:
        MqttWire(first, name, expiry_s, version=version).subscribe("unused" if name == "empty" else "news").leave()
    assert MqttWire(first, "").publish("news", b"kept") == 0
    for node in nodes:
        node.stop()
    start(nodes, 48)
    until(lambda: not sessions(first) & {"day", "empty"}, "the expired and the empty session have ended")
    back = [MqttWire(first, "resumed", DAY, version=4), MqttWire(first, "week", DAY)]
    assert [(client.is_resumed, client.receive(ack=False).body) for client in back] == [(1, b"kept")] * 2
    assert sessions(first) == {"oldest", "newer", "resumed", "week"}

    ctl(last, "set_disk_free_limit", str(shutil.disk_usage(last.data_dir).total))
    until(lambda: any(text in last.log() for text in ("publishers are blocked", "resource alarm")), "the disk alarm")
    # Sweeps run every second, and one that starts during the alarm is the subject.
    time.sleep(2.5)
    held = {row["name"]: row["message_bytes"] for row in rows(first, "list_queues", "name", "message_bytes")}
    assert held["mqtt-subscription-oldestqos1"] == held["mqtt-subscription-newerqos1"] == len(b"kept")
    ctl(first, "delete_queue", "mqtt-subscription-oldestqos1")
    ctl(last, "set_disk_free_limit", "1MB")
    assert not MqttWire(first, "oldest", DAY, version=4).is_resumed
    newer = MqttWire(first, "newer", DAY, version=4)
    assert (newer.is_resumed, newer.receive().body) == (1, b"kept")


def test_session_with_messages_outlasts_a_day_and_a_disk_alarm(launch):
    with launch("node") as node:
        check_kept_sessions([node])


def test_empty_session_from_before_a_configured_expiry_still_ends(launch):
    with launch("node") as node:
        enable(node)
        start([node], 0)
        MqttWire(node, "gone", DAY, version=4).subscribe("news").leave()
        node.settings["mqtt.max_session_expiry_interval_seconds"] = 1
        node.stop()
        start([node], 48)
        until(lambda: not sessions(node), "the session has ended")


def test_kept_sessions_in_a_cluster(pytestconfig, tmp_path):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, 3, **{"cluster.queue_groups": 3})) as cluster:
        check_kept_sessions(cluster.nodes)
