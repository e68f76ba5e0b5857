"""Upgrades from the binaries of the releases before 0.7.0, with all nodes stopped. Collected only with `--long`."""

from contextlib import closing

import pytest
import upgrade_steps
from data_files import NEWEST, OLDEST_SERVED, contents
from harness.authority import Authority
from harness.certificates import greeter
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, status
from harness.federation import until
from harness.servers import StartFailed
from previous_release import OLDEST_PEER, RELEASES
from stored_data import BOOT_ID, Nodes
from support import count, wait_count
from test_migration import NOT_FINALIZED, OLD_RELEASE, check_exits_unchanged

# A test may have to build its release.
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]

OLDER = [release for release in RELEASES if release.version < OLDEST_SERVED]


@pytest.fixture
def new(pytestconfig):
    return pytestconfig.getoption("--binary")


def restart_all(nodes, binary):
    nodes.stop()
    for node in nodes.nodes:
        node.binary = str(binary)
    nodes.start()


def check_refused(node, new, reason, folder):
    """Neither a member nor an empty node of this build starts beside the others."""
    old = node.binary
    node.stop()
    node.binary = new
    check_exits_unchanged(node, reason)
    node.data_dir, data_dir = folder, node.data_dir
    check_exits_unchanged(node, reason)
    node.data_dir, node.binary = data_dir, old
    node.start()


@pytest.mark.parametrize("release", OLDER, ids=lambda release: release.name)
def test_cluster_is_upgraded_only_with_all_nodes_stopped(release, new, tmp_path):
    with closing(Nodes(str(release.binary()), tmp_path / "nodes", 3, BOOT_ID)) as nodes:
        nodes.start()
        first, _, third = nodes.nodes
        channel = nodes.connect(1).channel()
        channel.confirm()
        channel.declare("q", durable=True)
        channel.put("q", b"kept", delivery_mode=2)
        check_refused(first, new, OLD_RELEASE, tmp_path / "empty")

        restart_all(nodes, new)
        assert status(first)["cluster_version"] == OLDEST_SERVED
        assert equal_mirrors(nodes.nodes)
        third.stop()
        before, third.binary = contents(third), str(release.binary())
        with pytest.raises(StartFailed, match=f"format {OLDEST_SERVED}, this version of leveret reads format 1|the data is at version {OLDEST_SERVED}, and"):
            third.start()
        assert contents(third) == before
        # The migration's version is that of 0.7.0.
        for binary in OLDEST_PEER.binary(), new:
            third.kill()
            third.binary = str(binary)
            third.start()
        nodes.apis[0].eventually("/cluster-version", lambda versions: versions["finalize_due"])
        upgrade_steps.run(first, upgrade_steps.FINALIZE)
        assert status(first)["cluster_version"] == NEWEST
        assert nodes.connect(2).channel().bodies("q") == [b"kept"]


def test_oldest_peer_must_be_finalized_first(new, tmp_path):
    with closing(Nodes(str(OLDER[-1].binary()), tmp_path / "nodes", 3, BOOT_ID)) as nodes:
        nodes.start()
        restart_all(nodes, OLDEST_PEER.binary())
        first, second, _ = nodes.nodes
        check_refused(first, new, NOT_FINALIZED, tmp_path / "empty")
        assert status(second)["versions"][name_of(second)]["data_version"] == OLDER[-1].version
        nodes.apis[1].eventually("/cluster-version", lambda versions: versions["finalize_due"])
        ctl(second, "finalize_upgrade")
        upgrade_steps.replace_binary(first, new)
        assert equal_mirrors(nodes.nodes)


def test_old_release_is_refused_after_the_migration(new, tmp_path):
    release = OLDER[-1]
    with closing(Cluster(str(release.binary()), tmp_path)) as cluster:
        first, second, late = cluster.start().nodes
        cluster.kill()
        for node in first, second:
            node.binary = new
            node.start(wait=False)
        first.wait_serving()
        late.start(wait=False)
        refusal = f"the cluster requires version {OLDEST_SERVED}, and the newest version of {name_of(late)} is {release.version}"
        until(lambda: refusal in late.log(), "the node is refused")
        late.kill()
        late.binary = new
        late.start()
        assert equal_mirrors(cluster.nodes)


def test_old_link_verifies_its_server_until_its_owner_turns_that_off(new, tmp_path):
    identity = Authority(tmp_path / "authority", "unknown").server()
    nodes = Nodes(str(RELEASES[1].binary()), tmp_path / "nodes", 3, BOOT_ID)
    with closing(nodes), greeter(identity) as (uri, calls):

        def set_shovel(source):
            value = {"src-uri": source, "src-queue": "a", "dest-uri": "amqp://", "dest-queue": "b", "reconnect-delay": 1}
            assert nodes.apis[0].put("/parameters/shovel/%2F/old", {"value": value}).status in (201, 204)

        nodes.start()
        set_shovel(uri)
        until(lambda: any(calls), "the old release sends the password")
        restart_all(nodes, new)
        # The server takes one caller at a time, and may not have counted the old release's last.
        seen = len(calls) + 1
        until(lambda: len(calls) > seen + 1, "the shovel connects again")
        assert not any(calls[seen:])
        set_shovel(f"{uri}?verify=verify_none")
        until(lambda: any(calls[seen:]), "the shovel sends the password")


@pytest.mark.parametrize("size", [1, 3])
def test_arguments_that_the_first_release_ignored_apply_if_they_are_valid(new, tmp_path, size):
    valid = {"x-message-deduplication": True, "x-delayed-retry-type": "all", "x-delayed-retry-min": 3_600_000}
    invalid = (dict.fromkeys((*valid, "x-delayed-retry-max"), value) for value in ("text", -1, {"a": [1]}))
    queues = {f"q{number}": arguments for number, arguments in enumerate((valid, *invalid))}
    with closing(Nodes(str(RELEASES[0].binary()), tmp_path, size, BOOT_ID)) as nodes:
        nodes.start()
        channel = nodes.connect().channel()
        for queue, arguments in queues.items():
            channel.declare(queue, durable=True, arguments=arguments)
        restart_all(nodes, new)
        channel = nodes.connect().channel()
        channel.confirm()

        def is_acked(queue):
            channel.publish("", queue, b"body", delivery_mode=2, headers={"x-deduplication-header": "key"})
            return channel.expect("basic.ack", "basic.nack").name == "basic.ack"

        for queue, arguments in queues.items():
            is_valid = arguments is valid
            assert [is_acked(queue), is_acked(queue)] == [True, not is_valid]
            # A delayed retry keeps the requeued message back.
            after = count(channel, queue) - is_valid
            channel.reject(channel.get(queue, no_ack=False).delivery_tag)
            wait_count(channel, queue, after)
