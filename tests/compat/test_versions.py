"""The cluster version, finalizing, and entries that cannot be applied. These tests need only the binary under test."""

import re
import shutil
import struct
import time

import below_version_5
import pytest
import stored_calls
import upgrade_steps
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status
from harness.marks import has_mark
from harness.servers import StartFailed
from stored_data import BOOT_ID, Nodes
from test_stored_data import check_definitions, unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only

NEWEST = 10
FLAG = f"leveret_cluster_version_{NEWEST}"
VERSION_FILE = "checkpoints/group-4294967295.checkpoint"


def flag_state(node):
    return {flag["name"]: flag["state"] for flag in rows(node, "list_feature_flags")}[FLAG]


def crc32c(data, start=0):
    crc = start ^ 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def rewrite_entry(node, marker, change):
    """Changes the journal record that contains `marker`, with valid checksums. Returns its index, term and group."""
    file = next(file for file in sorted(node.data_dir.glob("journal/*.journal")) if marker in file.read_bytes())
    data = bytearray(file.read_bytes())
    seed, found, at = crc32c(data[16:36]), data.rindex(marker), 4096
    while (end := at + 40 + struct.unpack_from("<I", data, at + 8)[0]) <= found:
        at = (end + 7) & ~7
    data[at + 40 : end] = change(bytes(data[at + 40 : end]))
    struct.pack_into("<I", data, at + 4, crc32c(data[at + 40 : end], seed))
    struct.pack_into("<I", data, at, crc32c(data[at + 4 : at + 40], seed ^ at))
    file.write_bytes(data)
    group, _, index, term = struct.unpack_from("<IIQQ", data, at + 16)
    return index, term, group


@pytest.fixture
def new_cluster(pytestconfig, tmp_path):
    nodes = Nodes(pytestconfig.getoption("--binary"), tmp_path, 3, BOOT_ID)
    for node in nodes.nodes:
        node.settings["journal.checkpoint_interval_ms"] = 86_400_000
    try:
        nodes.start()
        yield nodes
    finally:
        print(*(node.report(30) for node in nodes.nodes), sep="\n")
        nodes.close()


def test_standalone_node_is_finalized_only_on_request(unpack):  # noqa: F811
    nodes, _ = unpack("v1", "standalone-stopped", False)
    nodes.start()
    (node,), (api,) = nodes.nodes, nodes.apis
    version = upgrade_steps.run(node, upgrade_steps.SHOW_VERSION)
    assert re.fullmatch(rf"leveret \d+\.\d+\.\d+ \(commit \w+, protocol versions 1 to {NEWEST}\)\n", version)

    def state():
        versions = api.get("/cluster-version").json
        flags = {flag["name"]: flag["state"] for flag in api.get("/feature-flags").json}
        assert flags[FLAG] == flag_state(node)
        return versions["cluster_version"], versions["finalize_due"], flags[FLAG]

    assert "reserved" in ctl(node, "set_global_parameter", "internal_cluster_version", "2", code=69)
    ctl(node, "enable_feature_flag", "quorum_queue")
    assert state() == (1, True, "disabled")
    assert "run `leveret ctl finalize_upgrade`" in ctl(node, "cluster_status")
    assert not (node.data_dir / VERSION_FILE).exists()
    pcre_policy = {"pattern": r"^[\w-.]+$", "definition": {"max-length": 1}}
    assert "needs cluster version 2" in api.put("/policies/%2F/pcre", pcre_policy).json["reason"]
    assert api.put(f"/feature-flags/{FLAG}/enable", {}).status == 204
    assert api.put("/policies/%2F/pcre", pcre_policy).status == 201
    assert state() == (NEWEST, False, "enabled")

    nodes.stop()
    header = b"LEVCHKP\n" + struct.pack("<I64x", NEWEST + 1)
    (node.data_dir / VERSION_FILE).write_bytes(header + struct.pack("<I", crc32c(header)))
    with pytest.raises(StartFailed, match=f"data is at version {NEWEST + 1}, and the newest version of this build is {NEWEST}"):
        node.start()


def test_cluster_is_finalized_only_while_all_nodes_run(unpack):  # noqa: F811
    nodes, expected = unpack("v1", "cluster-stopped", False)
    nodes.start()
    first, second, third = nodes.nodes
    upgrade_steps.replace_binary(second, second.binary)
    third.stop()
    nodes.apis[0].eventually("/cluster-version", lambda versions: not versions["finalize_due"])
    assert f"{name_of(third)} is not running" in ctl(first, "finalize_upgrade", code=69)
    assert f"{name_of(third)} is not running" in ctl(first, "enable_feature_flag", "all")
    assert not any((node.data_dir / VERSION_FILE).exists() for node in nodes.nodes)

    third.start()
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    upgrade_steps.run(first, upgrade_steps.FINALIZE)
    assert all((node.data_dir / VERSION_FILE).exists() for node in nodes.nodes)
    for api in nodes.apis:
        api.eventually("/cluster-version", lambda versions: versions["cluster_version"] == NEWEST)
    check_definitions(nodes, expected)
    assert equal_mirrors(nodes.nodes)


def test_queues_are_placed_only_after_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v3", "cluster-stopped", False)
    first = nodes.nodes[0]
    first.settings["cluster.default_replicas"] = 1
    nodes.start()
    channel = nodes.connect().channel()

    def replicas_of(queue):
        channel.declare(queue, durable=True)
        return next(len(row["members"]) for row in rows(first, "list_queues", "name", "members") if row["name"] == queue)

    assert replicas_of("before") == 3
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    upgrade_steps.run(first, upgrade_steps.FINALIZE)
    # The node records its settings shortly after the finalize.
    assert any(replicas_of(f"after-{number}") == 1 for number in range(200))
    assert replicas_of("before") == 3


def test_node_that_waits_for_its_cluster_does_not_finalize(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path)
    node = cluster.nodes[0]
    try:
        node.start(wait=False)
        while "does not serve yet" not in ctl(node, "finalize_upgrade", code=69):
            assert node.process.poll() is None, node.log()
            time.sleep(0.02)
        assert "has not finished starting" in ctl(node, "enable_feature_flag", "all")
        assert "has not finished starting" in ctl(node, "enable_feature_flag", FLAG, code=69)
        assert not (node.data_dir / VERSION_FILE).exists()
    finally:
        cluster.close()


def test_interrupted_finalize_completes_by_itself(unpack):  # noqa: F811
    nodes, _ = unpack("v1", "cluster-stopped", False)
    # The first step of a finalize, after which all nodes have stopped.
    header = b"LEVCHKP\n" + struct.pack("<I64x", NEWEST)
    (nodes.nodes[2].data_dir / VERSION_FILE).write_bytes(header + struct.pack("<I", crc32c(header)))
    nodes.start()
    for api in nodes.apis:
        api.eventually("/cluster-version", lambda versions: versions["cluster_version"] == NEWEST)
    assert all((node.data_dir / VERSION_FILE).exists() for node in nodes.nodes)


def test_new_cluster_has_the_newest_version_and_skips_no_entry(new_cluster):
    first, second, third = new_cluster.nodes
    new_cluster.apis[0].eventually("/cluster-version", lambda versions: versions["cluster_version"] == NEWEST)
    assert not status(first)["finalize_due"]
    assert [row["name"] for row in rows(first, "list_global_parameters")] == ["internal_cluster_id"]
    channel = new_cluster.connect().channel()
    channel.confirm()
    channel.declare("marked-queue", durable=True)
    channel.put("marked-queue", b"marked-message", delivery_mode=2)
    assert equal_mirrors(new_cluster.nodes)
    new_cluster.kill()

    # As if a later release had written them: a metadata command on one node, a queue entry on another.
    entries = {
        second: rewrite_entry(second, b"marked-message", lambda entry: entry[:1] + b"\x82" + entry[2:]),
        third: rewrite_entry(third, b'{"DeclareQueue"', lambda entry: entry.replace(b'"v":1', b'"v":9')),
    }
    first.start(wait=False)
    # The second start shows that the first has not moved past the entry.
    for node, (index, term, group) in 2 * list(entries.items()):
        node.start(wait=False)
        assert node.wait() == 1
        assert f"cannot apply committed entry {index} (term {term}) of group {group}: " in node.log()
        assert "upgrade this node" in node.log()
        ctl(node, "check_running", code=69)


def test_copy_from_before_the_finalize_is_recognised(unpack, tmp_path):  # noqa: F811
    nodes, _ = unpack("v1", "cluster-stopped", False)
    one, two, three = nodes.nodes
    shutil.copytree(one.data_dir, tmp_path / "copy")
    nodes.start()
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    ctl(one, "finalize_upgrade")
    nodes.apis[2].eventually("/whoami", lambda _: has_mark(three.data_dir, one.data_dir))
    one.kill()
    two.kill()
    shutil.rmtree(one.data_dir)
    shutil.copytree(tmp_path / "copy", one.data_dir)
    one.start(wait=False)
    nodes.apis[2].eventually("/whoami", lambda _: "it does not vote until it has caught up" in one.log())
    two.start()
    nodes.apis[2].eventually("/whoami", lambda _: "has caught up in all groups" in one.log())
    equal_mirrors(nodes.nodes)


def test_imports_are_batched_only_after_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v1", "cluster-stopped", False)
    nodes.start()

    def entries_of_import(prefix):
        def applied():
            return next(group for group in nodes.apis[0].get("/nodes").json[0]["raft_groups"] if group["group"] == 0)["applied_index"]

        before = applied()
        assert nodes.apis[0].post("/definitions", {"queues": [{"vhost": "/", "name": f"{prefix}{n}"} for n in range(50)]}).status < 300
        return applied() - before

    assert entries_of_import("before") >= 49
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    upgrade_steps.run(nodes.nodes[0], upgrade_steps.FINALIZE)
    assert entries_of_import("after") < 10
    nodes.stop()
    nodes.start()
    assert entries_of_import("restarted") < 20
    assert equal_mirrors(nodes.nodes)


def test_view_of_calls_waits_for_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v7-0.4.0", "standalone-stopped", False)
    nodes.start()
    node = nodes.nodes[0]
    assert "finalize_upgrade" in ctl(node, "calls_on", code=None)
    assert nodes.apis[0].put("/calls/%2F").status == 400
    assert "is off" in ctl(node, "calls")
    ctl(node, "finalize_upgrade")
    stored_calls.write(nodes, "new")
    node.kill()
    nodes.start()
    stored_calls.check(nodes, ["new"])


def test_audit_file_and_event_exchange_wait_for_the_finalize(unpack):  # noqa: F811
    nodes, _ = unpack("v1", "standalone-stopped", False)
    node = nodes.nodes[0]
    node.settings["leveret.event_exchange"] = "true"
    nodes.start()
    assert "finalize_upgrade" in ctl(node, "enable", "rabbitmq_event_exchange", code=69)
    assert not (node.data_dir / "audit.jsonl").exists()
    ctl(node, "finalize_upgrade")
    nodes.apis[0].eventually("/exchanges/%2F/amq.rabbitmq.event", lambda exchange: exchange["internal"])
    node.restart()
    assert [entry["action"] for entry in rows(node, "list_events")] == ["enable", "finalize_upgrade"]


@pytest.mark.parametrize("stored", [("v1", "standalone-stopped"), ("v4", "cluster-stopped")], ids="-".join)
def test_delays_and_deduplication_wait_for_the_finalize(unpack, stored):  # noqa: F811
    nodes, _ = unpack(*stored, False)
    nodes.start()
    node = nodes.nodes[0]
    below_version_5.check_ignored(node)
    below_version_5.check_refused(node)
    assert rows(node, "list_deduplication") == []
    assert "needs cluster version" in ctl(node, "list_keys", next(iter(below_version_5.QUEUES)), code=65)
    channel = below_version_5.confirming(node)
    assert all(below_version_5.is_acked(channel, queue) for queue in below_version_5.QUEUES)
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    upgrade_steps.run(node, upgrade_steps.FINALIZE)
    below_version_5.check_finalized(node, channel)
