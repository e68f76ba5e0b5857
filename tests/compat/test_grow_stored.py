"""A standalone node's data folder of each release is migrated and grows into a cluster, which is not finalized."""

import pytest
from data_files import OLDEST_SERVED
from harness.cluster import equal_mirrors, wait_for_voters
from stored_data import BOOT_ID, Nodes
from test_stored_data import check_definitions, check_logins, check_messages, unpack  # noqa: F401 (a fixture)

pytestmark = pytest.mark.leveret_only


@pytest.mark.parametrize("fixture", ["standalone-stopped", "standalone-killed"])
@pytest.mark.parametrize("version", [1, 2])
def test_stored_standalone_node_becomes_a_cluster(unpack, pytestconfig, tmp_path, version, fixture):  # noqa: F811
    _, expected = unpack(f"v{version}", fixture, False)
    nodes = Nodes(pytestconfig.getoption("--binary"), tmp_path, 3, BOOT_ID)
    try:
        nodes.start()
        wait_for_voters(nodes.nodes[0], 3)
        assert equal_mirrors(nodes.nodes)
        for api in nodes.apis:
            api.eventually("/cluster-version", lambda versions: versions["cluster_version"] == OLDEST_SERVED)
        check_definitions(nodes, expected)
        check_logins(nodes, expected)
        check_messages(nodes.connect(2).channel(), expected)
    finally:
        print(*(node.report() for node in nodes.nodes), sep="\n")
        nodes.close()
