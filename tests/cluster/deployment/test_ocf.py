"""Pacemaker's resource agent, called as Pacemaker calls it."""

import os
import select
import shutil
import subprocess
import xml.etree.ElementTree as xml
from functools import partial
from pathlib import Path

import pytest
from harness.options import kind
from harness.servers import free_port, serves
from harness.switches import missing_tool

AGENT = Path(__file__).resolve().parents[3] / "broker" / "packaging" / "ocf-leveret"
CALL_S = 120
# The agent's exit codes, as OCF names them.
SUCCESS, ARGUMENTS, UNIMPLEMENTED, NOT_INSTALLED, NOT_RUNNING = 0, 2, 3, 5, 7


@pytest.fixture
def node(pytestconfig, tmp_path):
    """A node that nobody has started: its port, and how the agent is called for it."""
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("the agent starts the leveret binary")
    if os.geteuid() != 0:
        pytest.skip("the agent needs root")
    if not shutil.which("runuser"):
        missing_tool("runuser is not installed")
    port = free_port()
    config = tmp_path / "leveret.conf"
    config.write_text(f"listeners.tcp.1 = 127.0.0.1:{port}\nmanagement.tcp.port = {free_port()}\nprometheus.tcp.port = {free_port()}\n")
    data = tmp_path / "data"
    data.mkdir()
    parameters = {"binary": os.path.abspath(pytestconfig.getoption("--binary")), "config": config, "data_dir": data, "user": "root"}
    environment = {**os.environ, **{f"OCF_RESKEY_{name}": str(value) for name, value in parameters.items()}}

    def agent(*action, **other):
        call = [str(AGENT), *action]
        return subprocess.run(
            call, env={**environment, **other}, capture_output=True, text=True, timeout=CALL_S, check=False, stdin=subprocess.DEVNULL
        )

    yield port, agent, parameters
    agent("stop")


def test_a_node_from_its_start_to_its_stop(node):
    port, agent, _ = node
    life = ["monitor", "start", "monitor", "start", "status", "stop", "monitor", "stop"]
    for action, code in zip(life, [NOT_RUNNING, SUCCESS, SUCCESS, SUCCESS, SUCCESS, SUCCESS, NOT_RUNNING, SUCCESS], strict=True):
        assert agent(action).returncode == code, action
        assert serves(port) == (action in ("start", "status") or (action == "monitor" and code == SUCCESS))


def test_a_killed_node_is_noticed_and_started_again(node):
    port, agent, parameters = node
    assert agent("start").returncode == SUCCESS
    pid = int((parameters["data_dir"] / "leveret.pid").read_text())
    os.kill(pid, 9)
    while Path(f"/proc/{pid}/exe").exists():
        pass
    assert agent("monitor").returncode == NOT_RUNNING
    assert agent("start").returncode == SUCCESS
    assert serves(port)


def test_a_node_whose_program_was_replaced_is_still_there(node, tmp_path):
    """As by an update: a second node would be started beside it, and a stop would leave it."""
    port, agent, parameters = node
    program = tmp_path / "leveret"
    shutil.copy(parameters["binary"], program)
    agent = partial(agent, OCF_RESKEY_binary=str(program))
    try:
        assert agent("start").returncode == SUCCESS
        program.unlink()
        shutil.copy(parameters["binary"], program)
        assert agent("monitor").returncode == SUCCESS
    finally:
        stopped = agent("stop")
    assert stopped.returncode == SUCCESS
    assert not serves(port)


def test_what_it_says_of_itself(node):
    _, agent, _ = node
    actions = {action.get("name") for action in xml.fromstring(agent("meta-data").stdout).iter("action")}
    assert actions == {"start", "stop", "monitor", "meta-data", "validate-all"}
    assert agent("validate-all").returncode == SUCCESS
    assert agent("validate-all", OCF_RESKEY_config="/nowhere").returncode == NOT_INSTALLED
    assert agent("promote").returncode == UNIMPLEMENTED
    assert agent().returncode == ARGUMENTS


def test_pacemakers_own_tester_is_content(node):
    if not shutil.which("ocf-tester"):
        missing_tool("ocf-tester is not installed (Debian: resource-agents, libxml2-utils)")
    _, agent, parameters = node
    options = [word for name, value in parameters.items() for word in ("-o", f"{name}={value}")]
    done = subprocess.run(["ocf-tester", "-n", "leveret", *options, str(AGENT)], capture_output=True, text=True, timeout=CALL_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
