"""Data folders that a release wrote open whole, and the nodes go on working with them. A start migrates those
below version 10.

The fixtures are in `data/`; `write_stored_data.py` wrote them. The nodes get new ports and another
folder. Their names and the machine's boot id are given to them, so nothing depends on this host.
"""

import json
import lzma
import subprocess
import tarfile
import time
from contextlib import closing

import pytest
import stored_amqp10
import stored_bounds
import stored_calls
import stored_delays
import stored_history
import stored_kept
import stored_message_keys
import stored_moves
import stored_mqtt
import stored_notes
import stored_pause
import stored_rabbitmq_4
import stored_rabbitmq_43
import stored_restore
import stored_routing_keys
import stored_streams
import stored_stuck
from data_files import OLDEST_SERVED, data_version
from harness.cluster import ctl, equal_mirrors
from harness.federation import until
from harness.options import passed
from stored_data import BOOT_ID, DATA, Nodes, digest
from stored_keys import check_keys
from wire import Refused
from write_placeholder import body

pytestmark = pytest.mark.leveret_only

VERSIONS = sorted(file.parent.name for file in DATA.glob("*/standalone-stopped.json"))
# A fixture, and whether the machine has rebooted since it was written. Only a cluster reads the boot id.
CASES = [
    ("standalone-stopped", True),
    ("standalone-killed", True),
    ("cluster-stopped", True),
    ("cluster-killed", False),
    ("cluster-killed", True),
]


@pytest.fixture
def unpack(request, pytestconfig, tmp_path):
    """Unpacks a fixture. Returns its nodes, not started, and what they must hold."""
    made = []

    def unpack(version, fixture, rebooted):
        expected = json.loads((DATA / version / f"{fixture}.json").read_text())
        with tarfile.open(DATA / version / f"{fixture}.tar.xz") as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)
            archive.extractall(tmp_path)
        boot_id = "another-boot" if rebooted else BOOT_ID
        made.append(Nodes(pytestconfig.getoption("--binary"), tmp_path, expected["nodes"], boot_id))
        for node in made[-1].nodes:
            # The checks go by this host's clock, however old the fixture is.
            node.settings["leveret.clock_settle_ms"] = 0
        return made[-1], expected

    yield unpack
    for nodes in made:
        if not passed(request):
            print(*(node.report() for node in nodes.nodes), sep="\n")
        nodes.close()


def restricted(actual, expected):
    """`actual` without the keys that `expected` lacks: a later release may add fields."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return {key: restricted(actual[key], value) for key, value in expected.items() if key in actual}
    if isinstance(actual, list) and isinstance(expected, list):
        return [*map(restricted, actual, expected), *actual[len(expected) :]]
    return actual


def same_objects(actual, expected):
    """Compares two lists of the HTTP API, in any order. A later release may add fields to the objects."""
    fields = {field for item in expected for field in item}

    def texts(items):
        return sorted(json.dumps({field: item.get(field) for field in fields}, sort_keys=True) for item in items)

    assert texts(actual) == texts(expected)


def check_definitions(nodes, expected):
    for api in nodes.apis:
        for path, stored in expected["listings"].items():
            listed = api.get(path).json
            parts = [(listed[key], stored[key]) for key in stored] if isinstance(stored, dict) else [(listed, stored)]
            for found, value in parts:
                if isinstance(value, list):
                    same_objects(found, value)
                else:
                    assert found == value, path
        of_sessions = [f"mqtt-subscription-{name}qos1" for name in expected.get("mqtt_sessions", [])]
        assert {queue["name"] for queue in api.get("/queues/%2F").json} == {*expected["queues"], *of_sessions}


def check_members(nodes, expected):
    for queue, members in expected.get("members", {}).items():
        assert nodes.apis[0].get(f"/queues/%2F/{queue}").json["members"] == members, queue


def check_logins(nodes, expected):
    for login in expected["logins"]:
        wire = nodes.connect(2, login["user"], login["password"], login["vhost"])
        channel = wire.channel()
        channel.declare(login["may_declare"], durable=True)
        channel.delete(login["may_declare"])
        with pytest.raises(Refused, match="403"):
            channel.declare(login["may_not_declare"], durable=True)
        wire.close()


def take_all(channel, name, queue):
    """Empties a queue, or reads a stream from its first message."""
    if not queue["stream"]:
        messages = list(iter(lambda: channel.get(name, no_ack=False), None))
        if messages:
            channel.ack(messages[-1].delivery_tag, multiple=True)
        return messages
    reader = channel.wire.channel()
    count = reader.declare(name, passive=True).message_count
    reader.qos(count + 1)
    reader.consume(name, arguments={"x-stream-offset": "first"})
    messages = reader.deliveries(count)
    reader.close()
    return messages


def described(message):
    """A message as the fixture's JSON describes one."""
    return {
        "id": message.properties["message_id"],
        "digest": digest(message.raw_properties, message.body),
        "redelivered": message.redelivered,
        "headers": message.headers,
    }


def check_and_purge_backlog(channel, name, count):
    """The backlog has the numbers below `count`, and the odd ones have the higher priority."""
    reader = channel.wire.channel()
    assert reader.declare(name, passive=True).message_count == count
    reader.qos(600)
    reader.consume(name)
    assert [int(message.body) for message in reader.deliveries(600)] == list(range(1, 1200, 2))
    reader.close()
    assert channel.call("queue.purge", queue=name).message_count == count


def check_messages(channel, expected):
    for name, queue in expected["queues"].items():
        if "numbered_messages" in queue:
            check_and_purge_backlog(channel, name, queue["numbered_messages"])
        found = [described(message) for message in take_all(channel, name, queue)]
        assert restricted(found, queue["messages"]) == queue["messages"], name


def publish_new_messages(channel, expected):
    """Publishes to the queues and through the stored bindings. Returns the ids that each queue must have."""
    channel.confirm()
    ids = {}
    for name, queue in expected["queues"].items():
        ids[name] = [message["id"] for message in queue["messages"]] if queue["stream"] else []
        if "dead_letters_to" not in queue:
            channel.put(name, b"", delivery_mode=2, message_id="new")
            ids[name].append("new")
    for number, route in enumerate(expected["routes"]):
        name = f"route-{number}"
        channel.publish(route["exchange"], route["key"], delivery_mode=2, message_id=name, headers=route["headers"])
        channel.settled()
        for queue in route["queues"]:
            ids[queue].append(name)
    return ids


def check_new_messages(channel, expected, ids):
    for name, queue in expected["queues"].items():
        messages = take_all(channel, name, queue)
        if name == "stream-limited" and len(messages) < len(ids[name]):
            # The new message may displace the oldest, which is larger.
            del ids[name][0]
        assert [message.properties["message_id"] for message in messages] == ids[name], name
        if queue["stream"]:
            offsets = [message.headers["x-stream-offset"] for message in messages]
            assert offsets == sorted(set(offsets)), name


def check_expiry(channel, expected):
    """A queue's stored TTL and dead-letter exchange act on a new message."""
    for name, queue in expected["queues"].items():
        if "dead_letters_to" in queue:
            channel.consume(queue["dead_letters_to"], no_ack=True)
            channel.publish("", name, b"expires")
            assert channel.deliveries(1)[0].body == b"expires"


def cases(selects):
    """Parametrizes a test with the fixtures for which `selects(version, fixture)` holds."""
    chosen = [(v, f, r) for v in VERSIONS for f, r in CASES if selects(v, f) and (DATA / v / f"{f}.json").exists()]
    ids = [f"{v}-{f}" + "-rebooted" * r for v, f, r in chosen]
    return pytest.mark.parametrize(("version", "fixture", "rebooted"), chosen, ids=ids)


def is_in_gate(version, fixture):
    return version == "v1" or fixture.startswith("standalone")


@cases(lambda version, fixture: not is_in_gate(version, fixture))
def test_stored_clusters_of_later_versions_open(unpack, version, fixture, rebooted):
    test_stored_data_opens_whole_and_takes_new_messages(unpack, version, fixture, rebooted)


@cases(is_in_gate)
def test_stored_data_opens_whole_and_takes_new_messages(unpack, version, fixture, rebooted):
    nodes, expected = unpack(version, fixture, rebooted)
    # A reboot after a kill is a power cut: the non-durable queues of a cluster stay declared, and are empty.
    power_cut = rebooted and fixture.endswith("killed")
    for queue in expected["queues"].values():
        if (power_cut and not queue["durable"]) or time.time() > queue.get("expires_s", float("inf")):
            queue["messages"] = []

    stored_mqtt.listen(nodes)
    stored_streams.listen(nodes)
    stored_version = data_version(nodes.nodes[0])
    nodes.start()
    served_version = max(stored_version, OLDEST_SERVED)
    for node, api in zip(nodes.nodes, nodes.apis, strict=True):
        assert data_version(node) == api.get("/cluster-version").json["cluster_version"] == served_version
        assert ("migrated the data" in node.log()) == (stored_version < served_version)
    check_definitions(nodes, expected)
    check_logins(nodes, expected)
    check_members(nodes, expected)
    if "amqp10" in expected:
        stored_amqp10.check(nodes, expected["amqp10"])
    stored_amqp10.check_amended(nodes, expected.get("amended_queues", []))
    if "delays" in expected:
        stored_delays.check(nodes, expected["delays"])
    stored_mqtt.check(nodes, expected.get("mqtt_sessions", []))
    stored_moves.check(nodes, expected.get("moved_queues", []))
    stored_message_keys.check(nodes, expected.get("keyed_queues", []))
    if expected.get("has_restore"):
        stored_restore.check(nodes)
    stored_calls.check(nodes, expected.get("call_views", []))
    stored_bounds.check(nodes, expected.get("bounded_queues", []))
    stored_notes.check(nodes, expected.get("queues_with_notes", []))
    stored_streams.check(nodes, expected.get("tracked_streams", []), expected.get("super_streams", []))
    stored_history.check(nodes, expected.get("histories", []))
    stored_routing_keys.check(nodes, expected.get("hidden_routing_keys", []))
    stored_pause.check(nodes, expected.get("paused_queues", []))
    stored_kept.check(nodes, expected.get("kept_messages", []))
    stored_stuck.check(nodes, expected.get("stuck_messages", []))
    stored_rabbitmq_4.check(nodes, expected.get("rabbitmq_4_queues", []))
    stored_rabbitmq_43.check(nodes, expected.get("rabbitmq_43_queues", []))
    if "deduplication_keys" in expected:
        check_keys(nodes, expected["deduplication_keys"])
    if len(nodes.nodes) > 1:
        assert equal_mirrors(nodes.nodes)
    # On one channel, so the confirms also prove that the acknowledgements before them are durable.
    channel = nodes.connect(2).channel()
    check_messages(channel, expected)
    ids = publish_new_messages(channel, expected)
    channel.wire.close()

    # The folders now hold records of both the release and the binary under test.
    nodes.stop()
    nodes.start()
    check_definitions(nodes, expected)
    channel = nodes.connect(0).channel()
    check_new_messages(channel, expected, ids)
    check_expiry(channel, expected)
    channel.wire.close()


@cases(lambda version, _: version == "v10-0.7.0")
def test_stuck_messages_of_release_0_7_0_outlast_the_finalize(unpack, version, fixture, rebooted):
    nodes, expected = unpack(version, fixture, rebooted)
    nodes.start()
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(nodes.nodes[0], "finalize_upgrade")
    nodes.kill()
    nodes.start()
    stored_stuck.check(nodes, expected["stuck_messages"])
    assert len(nodes.nodes) == 1 or equal_mirrors(nodes.nodes)


@pytest.mark.parametrize("version", ["v6-0.3.0", "v7-0.4.0", "v8-0.5.0", "v9-0.6.0", "v10-0.7.0", "v11"])
def test_backup_of_a_release_is_restored_whole(pytestconfig, tmp_path, version):
    binary, file = pytestconfig.getoption("--binary"), tmp_path / "backup"
    expected = json.loads((DATA / version / "standalone-stopped.json").read_text())
    backup = lzma.decompress((DATA / version / "standalone-stopped.backup.xz").read_bytes())
    file.write_bytes(backup)
    for queue in expected["queues"].values():
        if time.time() > queue.get("expires_s", float("inf")):
            queue["messages"] = []
        for message in queue["messages"]:
            if backup.startswith(b"LVRTBKUP\1"):
                # Version 1 of the backup file has no delivery counts.
                message.get("headers", {}).pop("x-delivery-count", None)
    with closing(Nodes(binary, tmp_path, 1, BOOT_ID)) as nodes:
        nodes.start()
        subprocess.run([binary, "restore", file, "--data-dir", nodes.nodes[0].data_dir], check=True)
        check_logins(nodes, expected)
        check_messages(nodes.connect().channel(), expected)


def test_stored_placeholder_costs_only_the_damaged_message(unpack):
    nodes, expected = unpack("v6-placeholder", "cluster-killed", rebooted=False)
    for node in nodes.nodes:
        node.settings["cluster.queue_groups"] = 1
    nodes.start()
    assert equal_mirrors(nodes.nodes)
    # The first node has the damaged record. Without it, a node with a placeholder leads the queue.
    first, second, _ = nodes.nodes
    until(lambda: "has caught up in all groups" in second.log(), "the second node votes")
    first.kill()
    channel = nodes.connect(2).channel()
    channel.consume(expected["queue"])
    received = dict.fromkeys(message.body for message in channel.deliveries(expected["damaged"]))
    # A message is set aside only after every member has reported that it has no good copy.
    first.start()
    intact = [body(number) for number in range(expected["messages"]) if number != expected["damaged"]]
    while intact[-1] not in received:
        (message,) = channel.deliveries(1, timeout=60)
        assert message.redelivered or message.body not in received
        received[message.body] = None
    assert list(received) == intact
    until(lambda: "lost 1 message" in ctl(first, "check_damage", code=None), "the loss is reported")
    assert equal_mirrors(nodes.nodes)
