"""`leveret local-cluster`: what the README has people try first."""

import json
import os
import re
import signal
import socket
import subprocess

import pika
import pytest
from harness.options import kind
from harness.servers import free_port, processes_of_group, serves
from test_nodes import DEADLINE_S, MIRRORED, PERSISTENT, bodies, until

NODES = 3
# What a node listens on besides its AMQP port: HTTP, metrics, other nodes.
DISTANCES = (0, 10_000, 10_020, 20_000)
# So far below the ports of other tests, all of these are outside the range that outgoing connections take theirs from.
BELOW = 5_000


def is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def free_base():
    """A port that is free with all that the nodes take by it."""
    while True:
        base = free_port() - BELOW
        if all(is_free(base + at + distance) for at in range(NODES) for distance in DISTANCES):
            return base


class Local:
    """The command, its output, and how to reach its nodes."""

    def __init__(self, binary, folder):
        self.words = [binary, "local-cluster", "--nodes", str(NODES), "--dir", str(folder / "nodes")]
        self.base = free_base()
        self.log = folder / "log"
        self.process = None

    def start(self):
        with open(self.log, "wb") as log:
            words = [*self.words, "--base-port", str(self.base)]
            self.process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, umask=0)
        for at in range(NODES):
            until(lambda at=at: serves(self.base + at), f"node {at + 1} does not serve", describe=self.said)

    def said(self):
        return self.log.read_text(errors="replace")

    def url(self, at):
        """As the command says it."""
        return re.search(rf"^leveret{at + 1}@\S+: (amqp:\S+)", self.said(), re.M)[1]

    def pid(self, at):
        return int(re.search(rf"^leveret{at + 1}@.*\(process (\d+)", self.said(), re.M)[1])

    def channel(self, at):
        parameters = pika.URLParameters(self.url(at))
        parameters.blocked_connection_timeout = DEADLINE_S
        channel = pika.BlockingConnection(parameters).channel()
        channel.confirm_delivery()
        return channel

    def ended(self):
        """The exit code, once none of its processes is left."""
        code = self.process.wait(DEADLINE_S)
        until(lambda: not processes_of_group(self.process.pid), "nodes outlive the command", describe=self.said)
        self.process = None
        return code

    def close(self):
        if self.process is not None:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


@pytest.fixture
def local(pytestconfig, tmp_path):
    if kind(pytestconfig) != "leveret" or pytestconfig.getoption("--broker"):
        pytest.skip("a command of the leveret binary")
    made = Local(str(pytestconfig.getoption("--binary")), tmp_path)
    try:
        made.start()
        yield made
    finally:
        if made.log.exists():
            print(made.said()[-6000:])
        made.close()


def test_it_serves_survives_a_kill_ends_as_a_whole_and_starts_again(local):
    sent = []
    for at in range(NODES):
        channel = local.channel(at)
        channel.queue_declare("q", durable=True, arguments=MIRRORED)
        sent.append(b"%d" % at)
        channel.basic_publish("", "q", sent[-1], PERSISTENT, mandatory=True)
    folder = local.log.with_name("nodes")
    shared = subprocess.run(["find", folder, "-ignore_readdir_race", "-perm", "/077"], capture_output=True, text=True, check=True)
    assert shared.stdout == "", "other users may use these files"
    channel = local.channel(0)
    os.kill(local.pid(1), signal.SIGKILL)
    until(lambda: "leveret2@127.0.0.1 has ended" in local.said(), "nobody says that a node has ended")
    for at in (0, 2):
        sent.append(b"after %d" % at)
        local.channel(at).basic_publish("", "q", sent[-1], PERSISTENT, mandatory=True)
    # A client that was there stays.
    channel.basic_publish("", "q", b"last", PERSISTENT, mandatory=True)
    os.kill(local.process.pid, signal.SIGTERM)
    assert local.ended() == 0
    local.start()
    assert bodies(local.channel(1), "q", len(sent) + 1) == [*sent, b"last"]
    # Ctrl-C in a terminal reaches all processes.
    os.killpg(local.process.pid, signal.SIGINT)
    assert local.ended() == 0


def test_advice_of_doctor_works_in_any_shell(local):
    def ctl(*words):
        return subprocess.run([local.words[0], "ctl", "--data-dir", local.words[-1], *words], capture_output=True, text=True, timeout=DEADLINE_S).stdout

    def commands(kind):
        return [it["command"] for it in json.loads(ctl("doctor", "--formatter", "json") or "{}").get("findings", []) if it["kind"] == kind]

    def follow(kind):
        until(lambda: commands(kind), f"doctor does not find {kind}")
        subprocess.run(["/bin/sh", "-c", commands(kind)[0]], cwd="/", env={"PATH": os.environ["PATH"]}, check=True, timeout=DEADLINE_S)
        until(lambda: not commands(kind) and serves(local.base + 1), f"{kind} does not end")

    ctl("drain", "--node", "leveret2")
    follow("node_drained")
    os.kill(local.pid(1), signal.SIGKILL)
    follow("node_down")


def test_its_nodes_do_not_outlive_it(local):
    local.process.kill()
    assert local.ended() == -signal.SIGKILL
    local.start()


def test_it_starts_again_with_other_ports(local):
    channel = local.channel(0)
    channel.queue_declare("q", durable=True, arguments=MIRRORED)
    channel.basic_publish("", "q", b"kept", PERSISTENT, mandatory=True)
    os.kill(local.process.pid, signal.SIGTERM)
    assert local.ended() == 0
    local.base = free_base()
    local.start()
    assert bodies(local.channel(1), "q", 1) == [b"kept"]


def test_nodes_are_killed_and_restarted_by_command(local):
    binary, folder = local.words[0], local.words[-1]

    def run(*words, code=0):
        done = subprocess.run([binary, *words], capture_output=True, text=True, timeout=DEADLINE_S)
        assert done.returncode == code, done
        return done.stdout + done.stderr

    def act(*words, code=0):
        return run("local-cluster", "--dir", folder, *words, code=code)

    assert "already running" in act(code=1)
    assert "the cluster has nodes 1 to 3" in act("kill", "4", code=1)
    channel = local.channel(0)
    channel.queue_declare("q", durable=True)
    channel.basic_publish("", "q", b"kept", PERSISTENT, mandatory=True)
    act("kill", "leveret1")
    assert not serves(local.base)
    assert "is not running" in act("kill", "1", code=1)
    assert "leveret2@127.0.0.1" in run("ctl", "--data-dir", folder, "ping")
    # The supervisor stays for the restart, although no node is left.
    for action, node in ("kill", "2"), ("kill", "3"), ("restart", "1"), ("restart", "2"), ("restart", "3"):
        act(action, node)
    run("ctl", "--data-dir", folder, "await_startup")
    until(lambda: serves(local.base + 2), "node 3 does not serve", describe=local.said)
    act("restart", "3")
    assert "leveret3@127.0.0.1 has ended: exit status: 0" in local.said()
    until(lambda: serves(local.base + 2), "node 3 does not serve", describe=local.said)
    assert bodies(local.channel(2), "q", 1) == [b"kept"]
    os.kill(local.process.pid, signal.SIGTERM)
    assert local.ended() == 0
    assert "cannot reach a local cluster" in act("kill", "1", code=1)


def test_await_online_nodes_waits_on_a_node_that_is_starting(local):
    binary, folder = local.words[0], local.words[-1]

    def run(*words):
        return subprocess.run([binary, *words], capture_output=True, text=True, timeout=DEADLINE_S)

    for action, node in ("kill", "1"), ("kill", "2"), ("kill", "3"), ("restart", "1"):
        assert run("local-cluster", "--dir", folder, action, node).returncode == 0
    until(lambda: run("ctl", "--data-dir", folder, "ping").returncode == 0, "node 1 does not start", describe=local.said)
    done = run("ctl", "--data-dir", folder, "await_online_nodes", "2", "--timeout", "1")
    assert done.returncode == 70 and "timed out while waiting" in done.stderr and "does not serve yet" in done.stderr, done
    assert run("local-cluster", "--dir", folder, "restart", "2").returncode == 0
    done = run("ctl", "--data-dir", folder, "await_online_nodes", "2")
    assert done.returncode == 0, done
