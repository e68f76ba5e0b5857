"""The short form of `bench/soak.py`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from harness.benchmark import report_figure
from harness.paths import ROOT

pytestmark = pytest.mark.leveret_only


@pytest.mark.timeout(900)
@pytest.mark.parametrize("nodes", [1, 3])
def test_seeded_mix_of_heavy_loads_passes_the_verdict(pytestconfig, tmp_path, nodes):
    binary = Path(pytestconfig.getoption("--binary"))
    command = [sys.executable, ROOT / "bench/soak.py", f"--nodes={nodes}", f"--binary={binary}", f"--bench={binary.with_name('leveret-bench')}"]
    command += [f"--work={tmp_path}", "--time=90", "--rounds=2", "--backlog=100k", f"--out={tmp_path / 'soak.md'}"]
    command.append("--wait-limit=60k")
    assert subprocess.run(command, check=False).returncode == 0
    wait_ms = re.search(r"well-behaved client at most \d+ ms\D*(\d+) ms", (tmp_path / "soak.md").read_text())[1]
    report_figure("longest wait of the well-behaved client", int(wait_ms), 250, "ms")
    assert {plot.name for plot in (tmp_path / "soak-plots").iterdir()} == {"memory.svg", "disk.svg", "latency.svg"}
