"""Checks and dry runs in a cluster that is mixed with release 0.4.0."""

import pytest
from harness.cluster import Cluster, ctl, name_of
from harness.management import Three
from previous_release import RELEASES

# The first test builds release 0.4.0.
pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(3600)]


def test_older_node_counts_for_a_majority_and_refuses_a_dry_run(pytestconfig, tmp_path):
    cluster = Cluster(pytestconfig.getoption("--binary"), tmp_path, **{"cluster.queue_groups": 1})
    new, _, old = cluster.nodes
    old.binary = str(RELEASES[3].binary())
    try:
        cluster.start()
        # From here on, the CLI is of this build.
        old.binary = new.binary
        ctl(new, "await_online_quorum_plus_one")
        ctl(new, "check_mirrors")
        ctl(new, "add_vhost", "kept")
        for via in (old, new):
            assert "needs a node of release 0.5.0" in ctl(via, "-n", name_of(old), "delete_vhost", "kept", "--dry-run", code=69)
            assert "nothing was done" in ctl(via, "-n", name_of(old), "set_policy", "p", "", '{"max-length": 0}', "--dry-run", code=69)
        assert "would lose no messages" in ctl(old, "-n", name_of(new), "delete_vhost", "kept", "--dry-run")
        assert "kept" in ctl(old, "list_vhosts")
    finally:
        cluster.close()


def test_api_shows_the_release_of_each_node(pytestconfig, tmp_path):
    cluster = Three(pytestconfig.getoption("--binary"), tmp_path)
    cluster.nodes[2].binary = str(RELEASES[3].binary())
    try:
        cluster.start()
        own = cluster.apis[0].get("/overview").json["product_version"]
        nodes = cluster.apis[0].eventually("/nodes", lambda found: [node["running"] for node in found] == [True] * 3)
        assert [node["applications"][0]["version"] for node in nodes] == [own, own, RELEASES[3].name]
    finally:
        cluster.close()
