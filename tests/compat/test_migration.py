"""A start migrates the data of the releases before 0.7.0. These tests need only the binary under test.

test_stored_data.py migrates every fixture and checks its content. The crashes of a standalone migration are in the Rust
tests of `leveret-node`, on a simulated disk.
"""

import json
import shutil
import ssl
import subprocess

import pytest
import stored_calls
import stored_history
import stored_message_keys
import stored_rabbitmq_43
import stored_routing_keys
from data_files import NEWEST, OLDEST_SERVED, cluster_id, contents, data_version, rewrite_entry
from harness.authority import Authority
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, status, wait_for_voters
from harness.federation import set_upstream, until
from harness.servers import StartFailed, free_port, serves
from old_peer import ASK, old_peer
from test_stored_data import check_definitions, check_messages, unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only

BEGUN, RAISED, FINISHED = "migrating the data of an earlier release", "raised the data version", "migrated the data"
OLD_RELEASE, NOT_FINALIZED = "runs a release before 0.7.0", "its upgrade is not finalized"
# The fixtures of version 1 whose shovel is in the journal, and in no checkpoint.
ONE_AND_THREE = pytest.mark.parametrize("fixture", ["standalone-killed", "cluster-stopped"])


def replace_shovel(nodes, command):
    """Puts another metadata command in the place of the one that has set the fixture's shovel."""

    def change(entry):
        start = entry.index(b'{"v":1,')
        encoded = json.dumps({"v": 1, "command": command}, separators=(",", ":")).encode()
        assert len(encoded) <= len(entry) - start
        return (entry[:start] + encoded).ljust(len(entry))

    for node in nodes.nodes:
        rewrite_entry(node, b'"component":"shovel"', change)


def start_only(nodes):
    for node in nodes:
        node.start(wait=False)
    for node in nodes:
        node.wait_serving()


def check_exits_unchanged(node, reason):
    before = contents(node)
    with pytest.raises(StartFailed, match=reason) as failed:
        node.start()
    assert failed.value.returncode == 1
    assert contents(node) == before


@pytest.fixture
def empty_cluster(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path)
    yield cluster
    cluster.close()


@ONE_AND_THREE
def test_links_are_marked_once(unpack, fixture):  # noqa: F811
    nodes, _ = unpack("v1", fixture, False)
    # No policy names the upstream, so nothing connects to this port.
    bare = f"amqps://127.0.0.1:{free_port()}"
    replace_shovel(nodes, {"SetParameter": {"vhost": "/", "component": "federation-upstream", "name": "up", "value": {"uri": ["amqp:///openstack", bare]}}})
    early, late = nodes.nodes[:2], nodes.nodes[2:]
    api, path = nodes.apis[0], "/parameters/federation-upstream/%2F/up"
    start_only(early)
    marked = {"uri": ["amqp:///openstack", bare], "needs-review": True}
    assert api.eventually(path, bool)["value"] == marked

    # Only a user with access to both virtual hosts can remove the mark.
    assert api.put("/users/tenant", {"password": "secret", "tags": "policymaker"}).status == 201
    assert api.put("/permissions/%2F/tenant", dict.fromkeys(("configure", "write", "read"), ".*")).status == 201
    assert api.user("tenant").put(path, {"value": {"uri": "amqp:///openstack"}}).status == 400
    reviewed = ["amqp:///openstack", f"{bare}/new"]
    set_upstream(api, "%2F", reviewed)

    # Neither a member that migrates late nor another start marks the upstream again.
    start_only(late)
    assert all(FINISHED in node.log() for node in nodes.nodes)
    early[0].restart()
    assert BEGUN not in early[0].log() and FINISHED not in early[0].log()
    for each in nodes.apis:
        assert each.eventually(path, bool)["value"] == {"uri": reviewed, "reconnect-delay": 1}


def test_cluster_survives_a_kill_at_each_step(unpack):  # noqa: F811
    nodes, expected = unpack("v1", "cluster-stopped", False)
    first, second, third = nodes.nodes

    def kill_at(line, *running):
        """Kills all nodes as soon as the last of `running` has logged the line."""
        for node in running:
            node.start(wait=False)
        until(lambda: line in running[-1].log(), f"the node logs {line!r}")
        nodes.kill()

    # One node has no majority, so it gets no further.
    kill_at(RAISED, first)
    assert [data_version(node) for node in nodes.nodes] == [OLDEST_SERVED, 1, 1]
    assert FINISHED not in first.log()
    kill_at(BEGUN, second)
    kill_at("member of the cluster", first, second)
    kill_at(FINISHED, first, third)
    nodes.start()
    assert [status(node)["cluster_version"] for node in nodes.nodes] == [OLDEST_SERVED] * 3
    assert equal_mirrors(nodes.nodes)
    check_definitions(nodes, expected)
    check_messages(nodes.connect(2).channel(), expected)


def test_member_that_is_lost_for_good_is_forgotten(unpack):  # noqa: F811
    nodes, expected = unpack("v1", "cluster-stopped", False)
    first, second, lost = nodes.nodes
    start_only([first, second])
    assert status(first)["cluster_version"] == OLDEST_SERVED
    assert f"{name_of(lost)} is not running" in ctl(first, "finalize_upgrade", code=69)
    ctl(first, "forget_cluster_node", name_of(lost))
    wait_for_voters(first, 2)
    nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
    assert f"version {NEWEST}" in ctl(first, "finalize_upgrade")
    check_messages(nodes.connect(1).channel(), expected)


def test_last_member_migrates_in_a_forced_standalone_recovery(unpack):  # noqa: F811
    nodes, expected = unpack("v1", "cluster-stopped", False)
    node = nodes.nodes[0].start(wait=False)
    until(lambda: "majority" in ctl(node, "list_queues", code=None), "the node waits for its peers")
    assert not serves(node.port)
    force = [node.binary, "ctl", "--data-dir", node.data_dir, "force_standalone_boot"]
    until(lambda: subprocess.run(force, capture_output=True, check=False).returncode == 0, "the node accepts the command")
    node.wait_serving()
    assert status(node)["cluster_version"] == OLDEST_SERVED
    check_messages(nodes.connect(0).channel(), expected)


@ONE_AND_THREE
def test_too_little_disk_space_changes_nothing(unpack, fixture):  # noqa: F811
    nodes, _ = unpack("v1", fixture, False)
    node = nodes.nodes[0]
    before = contents(node)
    # The migration needs the size of the checkpoints. This sparse file takes no space itself.
    large = node.data_dir / "checkpoints/large"
    with large.open("wb") as file:
        file.truncate(shutil.disk_usage(node.data_dir).total)
    try:
        with pytest.raises(StartFailed, match=r"data are at version 1, and their migration needs \d+ MiB"):
            node.start()
    finally:
        large.unlink()
    assert contents(node) == before


@pytest.mark.parametrize("versions", [None, (9, 9)], ids=["0.1.0", "0.6.0"])
def test_member_exits_beside_an_old_release(unpack, versions):  # noqa: F811
    nodes, _ = unpack("v1", "cluster-stopped", False)
    node, peer, _ = nodes.nodes
    with old_peer(peer, versions, cluster_id(node)):
        check_exits_unchanged(node, f"{name_of(peer)} {OLD_RELEASE}.*Stop all nodes")
    # A node that has left for another cluster does not count.
    with old_peer(peer, versions, b"another cluster!"):
        node.start(wait=False)
        until(lambda: RAISED in node.log(), "the node migrates")


def test_member_with_certificates_exits_beside_an_old_release(unpack, tmp_path):  # noqa: F811
    nodes, _ = unpack("v9-0.6.0", "cluster-stopped", False)
    node, peer, _ = nodes.nodes
    authority = Authority(tmp_path / "authority", "between nodes")
    identity = authority.server()
    files = zip(("cacertfile", "certfile", "keyfile"), (authority.pem, *identity), strict=True)
    node.settings.update({f"cluster.ssl_options.{name}": path for name, path in files})
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*identity)
    with old_peer(peer, (9, 9), cluster_id(node), tls):
        check_exits_unchanged(node, f"{name_of(peer)} {OLD_RELEASE}")


@ONE_AND_THREE
def test_first_start_imports_no_definitions_that_the_old_release_has_imported(unpack, fixture, tmp_path):  # noqa: F811
    nodes, _ = unpack("v9-0.6.0", fixture, False)
    file = tmp_path / "definitions.json"
    for node in nodes.nodes:
        node.settings["load_definitions"] = str(file)

    def write(*vhosts):
        file.write_text(json.dumps({"users": [{"name": "guest", "password": "replaced", "tags": ""}], "vhosts": [{"name": name} for name in vhosts]}))

    # This start migrates the data, and then fails. The next one must still know that they are old.
    file.write_text("{")
    for node in nodes.nodes:
        node.start(wait=False)
    until(lambda: any(FINISHED in node.log() and node.process.poll() for node in nodes.nodes), "a node fails after its migration")
    # The others fail too, or wait for a majority.
    for node in nodes.nodes:
        node.process.kill()
        node.wait()
    write("deleted")
    nodes.start()
    nodes.stop()
    write("deleted", "added")
    nodes.start()
    assert [nodes.apis[0].get(f"/vhosts/{name}").status for name in ("deleted", "added")] == [404, 200]


def test_empty_node_exits_beside_an_old_release(empty_cluster):
    node, peer, _ = empty_cluster.nodes
    with old_peer(peer, (9, 9), b"an older cluster"):
        check_exits_unchanged(node, OLD_RELEASE)
    node.start(wait=False)
    until(lambda: "waiting for the cluster" in node.log(), "the node looks for its cluster")
    with old_peer(peer, (9, 9), b"an older cluster") as requests:
        assert node.wait() == 1
    assert OLD_RELEASE in node.log() and set(requests) == {ASK}


def test_no_node_starts_or_joins_beside_an_unfinalized_release(unpack):  # noqa: F811
    nodes, _ = unpack("v9-0.6.0", "cluster-stopped", False)
    member, peer, empty = nodes.nodes
    shutil.rmtree(empty.data_dir)
    with old_peer(peer, (9, 10), cluster_id(member)) as requests:
        for node in member, empty:
            check_exits_unchanged(node, f"{NOT_FINALIZED}.*finalize_upgrade")
        empty.settings = {key: value for key, value in empty.settings.items() if not key.startswith("cluster_formation.")}
        target = f"{name_of(peer)}:{peer.settings['cluster.listen'].rpartition(':')[2]}"
        assert NOT_FINALIZED in ctl(empty.start(), "join_cluster", target, code=None)
    assert set(requests) == {ASK}


@ONE_AND_THREE
def test_migrated_node_has_the_features_of_later_versions(unpack, fixture):  # noqa: F811
    nodes, _ = unpack("v1", fixture, False)
    for node in nodes.nodes:
        node.settings.update({"leveret.event_exchange": "true", "log.exchange": "true"})
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    for exchange in "event", "log":
        api.eventually(f"/exchanges/%2F/amq.rabbitmq.{exchange}", lambda found: found["internal"])
    ctl(node, "set_policy", "pcre", r"^[\w-.]+!$", '{"max-length": 1}')
    ctl(node, "set_vhost_limits", '{"max-bytes": 1000000000}')
    stored = (stored_calls, stored_history, stored_message_keys, stored_routing_keys)
    for module in stored:
        module.write(nodes, "new")
    # The confirm shows that the earlier records are durable.
    channel = nodes.connect(0).channel()
    channel.confirm()
    channel.put("durable", b"", delivery_mode=2)
    node.kill()
    node.start()
    api.eventually("/whoami", bool)
    for module in stored:
        module.check(nodes, ["new"])


def test_queue_keeps_the_rules_of_its_declare(unpack):  # noqa: F811
    nodes, _ = unpack("v7", "standalone-stopped", False)
    (node,) = nodes.nodes
    node.settings["leveret.compatibility"] = "rabbitmq-4.3"
    nodes.start()
    channel = nodes.connect(0).channel()

    def headers_after_a_nack(queue):
        channel.declare(queue, durable=True, arguments={"x-queue-type": "quorum"})
        channel.call("queue.purge", queue=queue)
        channel.publish("", queue, b"job")
        channel.nack(channel.get(queue, no_ack=False).delivery_tag, requeue=True)
        return channel.get(queue).headers

    assert headers_after_a_nack("quorum") == {"x-delivery-count": 1}
    assert headers_after_a_nack("new") == {"x-acquired-count": 1}
    for queue in "killed", "stopped":
        stored_rabbitmq_43.write(nodes, queue)
    del node.settings["leveret.compatibility"]
    for queue, end in ("killed", node.kill), ("stopped", node.stop):
        end()
        node.start()
        stored_rabbitmq_43.check(nodes, [queue])


def test_migration_removes_no_replica_and_doctor_names_the_command(unpack):  # noqa: F811
    nodes, _ = unpack("v1", "cluster-stopped", False)
    one = {"ha-mode": "exactly", "ha-params": 1}
    replace_shovel(nodes, {"SetPolicy": {"vhost": "/", "name": "one", "operator": False, "pattern": "^(durable|new)$", "definition": one, "priority": 0, "apply-to": "all"}})
    nodes.start()
    node = nodes.nodes[0]

    def replicas(queue):
        (row,) = (row for row in rows(node, "list_queues", "name", "members", "replica_move") if row["name"] == queue)
        return len(row["members"]), row["replica_move"] or None

    nodes.connect(0).channel().declare("new", durable=True)
    until(lambda: replicas("new") == (1, None), "the policy places a new queue")
    assert replicas("durable") == (3, None)
    assert "apply_replica_policies" in ctl(node, "doctor", code=None)
    ctl(node, "apply_replica_policies")
    until(lambda: replicas("durable") == (1, None), "the command moves the stored queue")


@ONE_AND_THREE
def test_stored_messages_keep_their_size(unpack, fixture, tmp_path):  # noqa: F811
    nodes, expected = unpack("v1", fixture, False)
    nodes.start()
    node, api = nodes.nodes[0], nodes.apis[0]
    count = len(expected["queues"]["stream"]["messages"])

    def reaches(messages, overhead):
        api.eventually("/queues/%2F/stream", lambda queue: queue.get("messages") == messages and queue["stored_bytes"] - queue["message_bytes"] == overhead)

    reaches(count, 0)
    channel = nodes.connect(0).channel()
    channel.confirm()
    channel.put("stream", b"new")
    # 64 bytes, the routing key, and the flags of the properties.
    mixed = (count + 1, 64 + len("stream") + 2)
    reaches(*mixed)
    for words in ["backup", tmp_path / "backup", "--vhost", "/"], ["ctl", "delete_queue", "stream"], ["restore", tmp_path / "backup", "--queue", "stream"]:
        subprocess.run([node.binary, *words, "--data-dir", node.data_dir], check=True, capture_output=True)
    reaches(*mixed)
    nodes.stop()
    nodes.start()
    reaches(*mixed)
