"""A member without a configured list of nodes starts although its file `cluster/join` is damaged."""

from contextlib import closing

import pytest
from harness.cluster import Cluster, ctl, name_of, wait_for_voters
from test_nodes import PERSISTENT, connect

pytestmark = pytest.mark.leveret_only


def test_members_with_damaged_join_files_find_each_other(pytestconfig, tmp_path):
    with closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, 2)) as cluster:
        first, second = cluster.nodes
        for node in cluster.nodes:
            node.settings = {key: value for key, value in node.settings.items() if key not in cluster.founders()}
        cluster.start()
        with connect(first) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("kept", durable=True)
            channel.basic_publish("", "kept", b"m", PERSISTENT)
        ctl(second, "join_cluster", f"{name_of(first)}:{cluster.ports[0]}")
        wait_for_voters(first, 2)
        second.wait_serving()

        for node in cluster.nodes:
            node.kill()
            with (node.data_dir / "cluster/join").open("r+b") as file:
                file.write(b"\xff")
        cluster.start()
        for node in cluster.nodes:
            assert "cannot read the file cluster/join" in node.log()
        with connect(second) as connection:
            assert connection.channel().basic_get("kept")[2] == b"m"
