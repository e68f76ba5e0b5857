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


@pytest.mark.timeout(600)
def test_agents_leave_a_hung_node_after_missed_heartbeats(pytestconfig, tmp_path):
    binary, report = Path(pytestconfig.getoption("--binary")), tmp_path / "fleet.json"
    with closing(Cluster(binary, tmp_path / "nodes")) as cluster:
        cluster.start()
        command = [binary.with_name("leveret-bench"), "fleet", "--uri", ",".join(node.url() for node in cluster.nodes)]
        command += [f"--agents={AGENTS}", "--time=1", "--heartbeat=2", "--keep", f"--json={report}"]
        subprocess.run([*command, f"--fault=kill -STOP {cluster.nodes[0].process.pid}"], check=True)
        loss = next(phase for phase in json.loads(report.read_text()) if phase["name"] == "loss of a node")
        assert loss["completed"] and loss["disconnects"] > 0 and loss["processes_down"] == 0
