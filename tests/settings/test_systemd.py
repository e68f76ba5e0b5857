"""What systemd is told by a service of `Type=notify`, and whether it understands the unit."""

import re
import shlex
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


def unit_command(unit, key):
    """The shell command of the unit's last line with this key, after systemd's own substitutions."""
    line = re.findall(f"^{key}=[-+]*(.+)$", unit.read_text().replace("\\\n", " "), flags=re.MULTILINE)[-1]
    return shlex.split(line.replace("$$", "$").replace("%%", "%"))


@pytest.mark.leveret_only
@pytest.mark.parametrize("unit", [UNIT, UNIT.parent / "rabbitmq-server/unit.conf"], ids=["leveret", "rabbitmq-server"])
@pytest.mark.parametrize(("state", "pid", "waits"), [("running", "7", True), ("degraded", "7", True), ("stopping", "7", False), ("running", "", False)])
def test_stop_waits_for_the_cluster_unless_the_host_shuts_down(tmp_path, unit, state, pid, waits):
    for name, line in {"systemctl": f"echo {state}", "leveret": 'echo "$*"', "rabbitmq-upgrade": 'echo "$*"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    called = subprocess.check_output(unit_command(unit, "ExecStop"), env={"PATH": str(tmp_path), "MAINPID": pid}, text=True)
    assert called.endswith("prepare_stop --timeout 90\n") == waits
    assert "\nTimeoutStopSec=2min\n" in UNIT.read_text()


@pytest.mark.leveret_only
def test_unit_does_not_start_empty_beside_the_data_of_the_other_package(tmp_path):
    command = [word.replace("/var/lib", str(tmp_path)) for word in unit_command(UNIT, "ExecStartPre")]
    assert subprocess.call(command) == 0
    (tmp_path / "rabbitmq/mnesia/rabbit@one/journal").mkdir(parents=True)
    refused = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refused.returncode == 1 and "mnesia/rabbit@one. To keep them" in refused.stderr
    (tmp_path / "leveret/journal").mkdir(parents=True)
    assert subprocess.call(command) == 0
