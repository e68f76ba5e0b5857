"""What systemd is told by a service of `Type=notify`, and whether it understands the unit."""

import re
import shutil
import socket
import subprocess
from pathlib import Path

import pytest
from harness.cluster import ctl
from harness.servers import serves
from harness.switches import missing_tool

UNIT = Path(__file__).resolve().parents[2] / "broker" / "packaging" / "leveret.service"
DEADLINE_S = 60


@pytest.mark.leveret_only
def test_it_is_told_of_start_and_stop(launch, tmp_path, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(DEADLINE_S)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        server = launch("notifies")
        server.start(wait=False)
        assert systemd.recv(100).strip() == b"READY=1"
        assert serves(server.port)
        # The process begins anew. Had it said that it stops, it would be killed after a while.
        ctl(server, "stop_app")
        ctl(server, "reset")
        assert systemd.recv(100).strip() == b"READY=1"
        assert server.stop() == 0
        assert systemd.recv(100).strip() == b"STOPPING=1"


@pytest.mark.leveret_only
def test_the_unit_is_understood(pytestconfig, tmp_path):
    if not shutil.which("systemd-analyze"):
        missing_tool("systemd-analyze is not installed")
    binary = Path(pytestconfig.getoption("--binary")).resolve()
    unit = tmp_path / UNIT.name
    unit.write_text(re.sub("^ExecStart=[^ ]+", f"ExecStart={binary}", UNIT.read_text(), flags=re.MULTILINE))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (done.returncode, done.stderr) == (0, "")
