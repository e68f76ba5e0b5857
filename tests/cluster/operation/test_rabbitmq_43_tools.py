"""The commands of RabbitMQ 4.3, and its quorum queues through a change of leader and a backup."""

import base64
import hashlib
import json
import subprocess

import pytest
from harness.cluster import Cluster, balance_leaders, ctl, equal_mirrors, name_of, rows, status
from harness.doctor import connect
from harness.federation import until
from harness.servers import Leveret

pytestmark = pytest.mark.leveret_only

MODE = {"leveret.compatibility": "rabbitmq-4.3"}


@pytest.fixture(scope="module")
def nodes(pytestconfig, tmp_path_factory):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("three"), **MODE, **{"cluster.queue_groups": 3})
    try:
        balance_leaders(cluster.start().nodes)
        yield cluster.nodes
    finally:
        cluster.close()


@pytest.fixture(scope="module")
def node(pytestconfig, tmp_path_factory):
    with Leveret(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("one") / "node", settings={"leveret.compatibility": "rabbitmq-4"}) as server:
        yield server.start()


def leaders(node, queue):
    return [row["Node Name"] for row in rows(node, "quorum_status", queue) if row["Raft State"] == "leader"]


def test_chosen_leader_stays_and_has_the_priorities_and_counts(nodes, node, tmp_path):
    channel = connect(nodes[0])
    channel.declare("jobs", durable=True, arguments={"x-queue-type": "quorum"})
    channel.put("jobs", b"first", priority=9)
    for requeue in channel.nack, channel.reject, channel.nack:
        requeue(channel.get("jobs", no_ack=False).delivery_tag, requeue=True)
    for body, properties in (b"0", {"priority": 0}), (b"4", {}), (b"3", {"priority": 3}), (b"5", {"priority": 5}):
        channel.put("jobs", body, **properties)
    subprocess.run([node.binary, "backup", "--data-dir", nodes[0].data_dir, tmp_path / "backup"], check=True)

    before = leaders(nodes[0], "jobs")
    asked, chosen = (other for other in nodes if name_of(other) not in before)
    ctl(asked, "transfer_leadership", "jobs", name_of(chosen))
    assert "already the leader" in ctl(asked, "transfer_leadership", "jobs", name_of(chosen), code=69)
    assert "no running replica" in ctl(asked, "transfer_leadership", "jobs", "nobody", code=69)
    assert "no queue" in ctl(asked, "transfer_leadership", "missing", name_of(chosen), code=69)
    durable = range(256, 256 + 32)
    until(lambda: len({group["leader"] for group in status(chosen)["groups"] if group["group"] in durable} - {None}) == 3, "the leaders are balanced")
    assert leaders(asked, "jobs") == [name_of(chosen)]
    assert equal_mirrors(nodes)
    assert channel.get("jobs").headers == {"x-acquired-count": 3, "x-delivery-count": 1}
    assert b"".join(channel.bodies("jobs")) == b"5430"

    with Leveret(node.binary, tmp_path / "target") as target:
        subprocess.run([node.binary, "restore", "--data-dir", target.start().data_dir, tmp_path / "backup"], check=True)
        assert b"".join(connect(target).bodies("jobs")) == b"first5430"


def test_name_of_an_auto_delete_queue_is_free_after_its_last_cancel(nodes):
    for number in range(6):
        channel, name = connect(nodes[number % 3]), f"temporary{number}"
        channel.declare(name, auto_delete=True)
        channel.call("basic.consume", queue=name, consumer_tag="only")
        channel.call("basic.cancel", consumer_tag="only")
        assert channel.declare(name, exclusive=True).queue == name


def test_checks_of_leaders_and_metadata(nodes):
    connect(nodes[0]).declare("checked", durable=True)
    elected = "check_for_quorum_queues_without_an_elected_leader"
    until(lambda: "reported all" in ctl(nodes[0], elected, ".*", code=None), "all queues have leaders")
    for check in "metadata_store_is_initialized", "metadata_store_is_initialized_with_data", "new_quorum_queue_replicas_have_finished_initial_sync":
        ctl(nodes[0], f"check_if_{check}")
    ctl(nodes[0], "has_reached_target_cluster_size")
    until(lambda: sorted(row["Raft State"] for row in rows(nodes[0], "metadata_store_status")) == ["follower", "follower", "leader"], "all members run")
    for other in nodes[1:]:
        other.kill()
    until(lambda: "queue 'checked' in vhost '/' does not have" in ctl(nodes[0], elected, "--across-all-vhosts", "^check", code=None), "the check fails")
    ctl(nodes[0], elected, "^other")


def test_user_with_a_hashed_password_and_global_permissions(node):
    ctl(node, "add_user", "hashed", ctl(node, "hash_password", "secret").strip(), "--pre-hashed-password")
    ctl(node, "authenticate_user", "hashed", "secret")
    ctl(node, "add_user", "invalid", "?", "--pre-hashed-password", code=65)
    salted = base64.b64decode(ctl(node, "hash_password", "secret", "--hashing-algorithm", "sha512"))
    assert salted[4:] == hashlib.sha512(salted[:4] + b"secret").digest()
    ctl(node, "add_vhost", "shop")
    ctl(node, "set_permissions_globally", "hashed", "c", "w", "r")
    assert {row["vhost"]: row["write"] for row in rows(node, "list_user_permissions", "hashed")} == {"/": "w", "shop": "w"}
    for option, code in ("--protected-from-deletion", 65), ("--protected-from-deletion=false", 0):
        ctl(node, "update_vhost_metadata", "shop", option)
        ctl(node, "delete_vhost", "shop", code=code)


def test_matching_policies_are_listed_by_priority(node):
    connect(node).declare("matched")
    for name, pattern, priority in ("low", "^match", "1"), ("top", "ed$", "2"), ("other", "fanout", "3"):
        ctl(node, "set_policy", name, pattern, '{"max-length": 5}', "--priority", priority)
    assert [row["name"] for row in rows(node, "list_policies_that_match", "matched")] == ["top", "low"]
    assert [row["name"] for row in rows(node, "list_policies_that_match", "--object-type", "exchange", "amq.fanout")] == ["other"]
    ctl(node, "list_policies_that_match", "missing", code=69)


def test_connectivity_check_takes_an_address(node):
    ctl(node, "check_port_connectivity", "--address", "127.0.0.1")
    ctl(node, "check_port_connectivity", "--address", "text", code=65)


@pytest.mark.parametrize(("version", "is_advised"), [("4.3.1", True), ("4.2.5", False), ("3.13.7", False)])
def test_import_and_config_check_name_the_setting_of_the_source(node, tmp_path, version, is_advised):
    (file := tmp_path / "definitions.json").write_text(json.dumps({"rabbit_version": version, "queues": []}))
    check = [node.binary, "config", "check", "--data-dir", tmp_path, "--set=leveret.compatibility=rabbitmq-4", f"--set=load_definitions={file}"]
    for output in ctl(node, "import_definitions", file), subprocess.check_output(check, stderr=subprocess.STDOUT, text=True):
        assert ("set `leveret.compatibility = rabbitmq-4.3`" in output) == is_advised, output
