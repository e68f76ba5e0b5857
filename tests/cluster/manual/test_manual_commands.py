"""Runs the commands of the operator's pages. Only the names of nodes and the paths are replaced."""

import pytest
from harness.cluster import Cluster, ctl, name_of, rows, status, wait_for_voters, wipe
from harness.manual import run, shell_block
from harness.options import kind
from harness.paths import ROOT
from test_nodes import PERSISTENT, connect

DAMAGE, PLACEMENT = (ROOT / f"docs/operate/{page}.md" for page in ("damage", "placement"))
CHECK, GROW, NODES = (ROOT / f"docs/operate/{page}.md" for page in ("check", "grow", "nodes"))
OPENSTACK = ROOT / "docs/start/openstack-queues.md"
SMALL_SEGMENTS = {"journal.segment_size_bytes": "4MiB"}


@pytest.fixture(autouse=True)
def needs_the_binary(pytestconfig):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the manual describes the leveret binary")


def declare(node, queue, bodies=()):
    with connect(node) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True)
        for body in bodies:
            channel.basic_publish("", queue, body, PERSISTENT)


def queues(node):
    return {row["name"] for row in rows(node, "list_queues", "name")}


def test_commands_for_a_standalone_node(launch):
    with launch("manual", **{"leveret.node_name": "b@host"}, **SMALL_SEGMENTS) as node:
        node.start()
        declare(node, "other", [b"m"])
        assert "name\trequested_replicas\tmembers" in run(node, shell_block(PLACEMENT, "list_queues"))
        assert run(node, shell_block(DAMAGE, "ctl scrub")).count("found no damage") == 3
        run(node, shell_block(DAMAGE, "check_damage"))

        ctl(node, "add_user", "openstack", "secret")
        run(node, shell_block(OPENSTACK, "delete_vhost"))
        assert queues(node) == set()
        assert "openstack" in [row["user"] for row in rows(node, "list_permissions")]

        assert node.stop() == 0
        check = shell_block(CHECK, "check --repair").replace("/var/lib/leveret", str(node.data_dir))
        assert run(node, check).count("No damage") == 3


def test_commands_that_grow_and_shrink_a_cluster(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **SMALL_SEGMENTS)
    one, two, three = cluster.nodes
    for node in cluster.nodes:
        node.settings = {key: value for key, value in node.settings.items() if key not in cluster.founders()}

    def follow(node, block):
        return run(node, block.replace("leveret@node1", f"{name_of(one)}:{cluster.ports[0]}").replace("leveret@node3", name_of(three)))

    convert, add = (shell_block(page, "join_cluster") for page in (GROW, NODES))
    try:
        cluster.start()
        declare(one, "kept", [b"m"])
        for node in (two, three):
            follow(node, convert)
        wait_for_voters(one, 3)

        three.ask("told to stop")
        assert "safe to stop" in follow(three, shell_block(NODES, "ctl drain"))
        assert three.wait() == 0
        follow(one, shell_block(NODES, "forget_cluster_node"))
        assert set(status(one)["membership"]) == {name_of(one), name_of(two)}

        wipe(three)
        follow(three.start(), add)
        wait_for_voters(one, 3)
        three.wait_serving()
        with connect(three) as connection:
            assert connection.channel().basic_get("kept")[2] == b"m"
    finally:
        print(cluster.report())
        cluster.close()
