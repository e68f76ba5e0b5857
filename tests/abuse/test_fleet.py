"""A small `leveret-bench fleet` against three nodes."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from harness.cluster import Cluster, rows

pytestmark = pytest.mark.leveret_only
AGENTS = 50


@pytest.mark.timeout(600)
@pytest.mark.parametrize("queues", ["mirrored", "quorum", "stream"])
def test_all_agents_return_after_a_cold_start_and_a_kill(pytestconfig, tmp_path, queues):
    binary, report = Path(pytestconfig.getoption("--binary")), tmp_path / "fleet.json"
    with closing(Cluster(binary, tmp_path / "nodes")) as cluster:
        cluster.start()
        command = [binary.with_name("leveret-bench"), "fleet", "--uri", ",".join(node.url() for node in cluster.nodes)]
        command += [f"--agents={AGENTS}", f"--queues={queues}", "--time=3", "--call-period=1", "--cast-period=1", f"--json={report}"]
        subprocess.run([*command, f"--fault=kill -9 {cluster.nodes[0].process.pid}"], check=True)
        phases = {phase["name"]: phase for phase in json.loads(report.read_text())}
        assert phases["loss of a node"]["disconnects"] > 0
        for name in ("steady", "steady after the loss"):
            assert phases[name]["calls"]["count"] >= AGENTS <= phases[name]["casts"]["count"]
        assert rows(cluster.nodes[1], "list_queues", "name") == []
