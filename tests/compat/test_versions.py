"""The cluster version, finalizing, and entries that cannot be applied. These tests need only the binary under test."""

import re
import shutil
import time

import pytest
import upgrade_steps
from data_files import NEWEST, OLDEST_SERVED, data_version, rewrite_entry, write_data_version
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status
from harness.marks import has_mark
from harness.servers import StartFailed
from stored_data import BOOT_ID, Nodes
from test_stored_data import check_definitions, unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only

FLAG = f"leveret_cluster_version_{NEWEST}"


def flag_state(node):
    return {flag["name"]: flag["state"] for flag in rows(node, "list_feature_flags")}[FLAG]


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
    assert re.fullmatch(rf"leveret \d+\.\d+\.\d+ \(commit \w+, protocol versions {OLDEST_SERVED} to {NEWEST}\)\n", version)

    def state():
        versions = api.get("/cluster-version").json
        flags = {flag["name"]: flag["state"] for flag in api.get("/feature-flags").json}
        assert flags[FLAG] == flag_state(node)
        return versions["cluster_version"], versions["finalize_due"], flags[FLAG]

    assert "reserved" in ctl(node, "set_global_parameter", "internal_cluster_version", "2", code=69)
    for enabled in "quorum_queue", f"leveret_cluster_version_{OLDEST_SERVED}":
        ctl(node, "enable_feature_flag", enabled)
        assert api.put(f"/feature-flags/{enabled}/enable", {}).status == 204
    assert state() == (OLDEST_SERVED, True, "disabled")
    assert "run `leveret ctl finalize_upgrade`" in ctl(node, "cluster_status")
    assert data_version(node) == OLDEST_SERVED
    assert api.put(f"/feature-flags/{FLAG}/enable", {}).status == 204
    assert state() == (NEWEST, False, "enabled")

    nodes.stop()
    write_data_version(node, NEWEST + 1)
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
    assert [data_version(node) for node in nodes.nodes] == [OLDEST_SERVED] * 3

    third.start()
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    upgrade_steps.run(first, upgrade_steps.FINALIZE)
    assert [data_version(node) for node in nodes.nodes] == [NEWEST] * 3
    for api in nodes.apis:
        api.eventually("/cluster-version", lambda versions: versions["cluster_version"] == NEWEST)
    check_definitions(nodes, expected)
    assert equal_mirrors(nodes.nodes)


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
        assert data_version(node) == OLDEST_SERVED
    finally:
        cluster.close()


def test_interrupted_finalize_completes_by_itself(unpack):  # noqa: F811
    nodes, _ = unpack("v10-0.7.0", "cluster-stopped", False)
    # The first step of a finalize, after which all nodes have stopped.
    write_data_version(nodes.nodes[2], NEWEST)
    nodes.start()
    for api in nodes.apis:
        api.eventually("/cluster-version", lambda versions: versions["cluster_version"] == NEWEST)
    assert [data_version(node) for node in nodes.nodes] == [NEWEST] * 3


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


def test_copy_from_before_the_migration_is_recognised(unpack, tmp_path):  # noqa: F811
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
