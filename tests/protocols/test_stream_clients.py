"""The stream clients for Python, JavaScript and Rust: through kills, a move, a backup and HAProxy.

Each has a worker in stream_clients, with a named publisher and a single active consumer that resumes after its stored offset. For each
input line `FIRST LAST`, a worker publishes these numbers under the same publishing ids, reads up to LAST, stores the offset, and
prints the numbers that it has read. Every round here repeats earlier ids, so a lost sequence or offset shows as a repeated number.
"""

import json
import os
import select
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, name_of, rows, wait_for_voters
from harness.federation import until
from harness.haproxy import unprivileged
from harness.paths import ROOT
from harness.programs import TOOLS, node_modules
from harness.servers import Leveret, free_port, have
from harness.stream_wire import StreamWire
from harness.switches import missing_tool
from wire import Broker, Wire

pytestmark = pytest.mark.leveret_only
WORKERS = Path(__file__).with_name("stream_clients")
COMMANDS = {
    "python": [sys.executable, WORKERS / "worker.py"],
    "javascript": ["node", WORKERS / "worker.mjs"],
    "rust": [TOOLS / "stream-worker/debug/stream-worker"],
}
ROUND, TIMEOUT_S = 150, 90


class Application:
    """One library's worker, on the stream that has the library's name."""

    def __init__(self, library):
        self.library, self.published, self.process = library, 0, None

    @contextmanager
    def connected(self, port, mode):
        command = [*COMMANDS[self.library], str(port), self.library, mode]
        environment = {**os.environ, "NODE_PATH": node_modules("stream-js")}
        with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as self.process:
            try:
                yield
            finally:
                self.process.kill()

    def begin_round(self):
        print(max(1, self.published - 20), self.published + ROUND, file=self.process.stdin, flush=True)

    def finish_round(self):
        assert select.select([self.process.stdout], [], [], TIMEOUT_S)[0], f"the {self.library} worker is stuck"
        assert (line := self.process.stdout.readline()), f"the {self.library} worker has ended"
        assert json.loads(line) == list(range(self.published + 1, self.published + ROUND + 1)), self.library
        self.published += ROUND


class Applications:
    def __init__(self, libraries):
        self.each = [Application(library) for library in libraries]

    def declare(self, node):
        with closing(Wire.opened(Broker.parse(node.url()))) as connection:
            channel = connection.channel()
            for application in self.each:
                channel.send("queue.declare", queue=application.library, durable=True, arguments={"x-queue-type": "stream"})
                channel.expect("queue.declare-ok", timeout=TIMEOUT_S)

    @contextmanager
    def connected(self, port, mode="default"):
        """Starts the workers, each with one round. They connect in turn, so that a round robin gives each of them every node."""
        with ExitStack() as stack:
            for application in self.each:
                stack.enter_context(application.connected(port, mode))
                application.begin_round()
                application.finish_round()
            yield

    def resume(self, port, mode="default"):
        with self.connected(port, mode):
            self.work()

    def work(self, meanwhile=lambda: None):
        for application in self.each:
            application.begin_round()
        meanwhile()
        for application in self.each:
            application.finish_round()


@pytest.fixture
def libraries():
    return ["python", "javascript"]


@pytest.fixture
def binary(pytestconfig):
    return pytestconfig.getoption("--binary")


def with_listener(node):
    node.stream_port = free_port()
    node.settings |= {"stream.listeners.tcp.default": f"127.0.0.1:{node.stream_port}", "handshake_timeout": 120_000}
    return node


def await_port(port):
    def serves():
        with suppress(ConnectionError), StreamWire(port) as probe:
            return probe.connect()

    until(serves, f"port {port} serves stream clients")
    return port


@contextmanager
def three_nodes(binary, folder, settings=None, has_one_address=False):
    """With `has_one_address`, all nodes send their clients to the first."""
    settings = {"cluster_partition_handling": "ignore", "cluster.silence_ms": 5000, **(settings or {})}
    with closing(Cluster(binary, folder, **settings)) as cluster:
        nodes = [with_listener(node) for node in cluster.nodes]
        for node in nodes if has_one_address else ():
            node.settings["stream.advertised_port"] = nodes[0].stream_port
        cluster.start()
        for node in nodes:
            wait_for_voters(node, 3)
            ctl(node, "await_online_nodes", "3")
            await_port(node.stream_port)
        yield nodes
        equal_mirrors(nodes)


def column(node, name):
    return {row["name"]: row[name] for row in rows(node, "list_queues", "name", name)}


def lead_all_streams(node):
    def leads():
        elsewhere = [stream for stream, leader in column(node, "leader").items() if leader != name_of(node)]
        for stream in elsewhere:
            ctl(node, "transfer_leadership", stream, name_of(node), code=None)
        return not elsewhere

    until(leads, "the node leads all streams")


def back_up_and_resume(applications, node, folder):
    with with_listener(Leveret(node.binary, folder / "restored")).start() as restored:
        for verb, server in (("backup", node), ("restore", restored)):
            subprocess.run([node.binary, verb, "--data-dir", server.data_dir, folder / "backup"], stdin=subprocess.DEVNULL, check=True)
        applications.resume(await_port(restored.stream_port))


def test_workers_resume_after_a_kill_a_restart_and_a_restore(libraries, binary, tmp_path):
    applications = Applications(libraries)
    with with_listener(Leveret(binary, tmp_path / "node")).start() as node:
        applications.declare(node)
        for end in (node.kill, node.stop):
            applications.resume(await_port(node.stream_port))
            end()
            node.start()
        back_up_and_resume(applications, node, tmp_path)


def test_workers_stay_connected_through_a_failover(libraries, binary, tmp_path):
    applications = Applications(libraries)
    with three_nodes(binary, tmp_path, has_one_address=True) as (first, second, leader):
        applications.declare(first)
        with applications.connected(first.stream_port):
            lead_all_streams(leader)
            applications.work(meanwhile=leader.kill)
            applications.work()
        applications.resume(second.stream_port)


def test_workers_resume_after_moves_a_kill_of_all_nodes_and_a_restore(libraries, binary, tmp_path):
    applications = Applications(libraries)
    with three_nodes(binary, tmp_path) as nodes:
        applications.declare(nodes[0])
        with applications.connected(nodes[0].stream_port):
            for count in (1, 3):
                applications.work(meanwhile=lambda count=count: [ctl(nodes[1], "set_replicas", stream, str(count)) for stream in libraries])
                until(lambda count=count: {len(members) for members in column(nodes[1], "members").values()} == {count}, "the streams have moved")
                applications.work()
        applications.resume(nodes[1].stream_port)
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start(wait=False)
        for node in nodes:
            node.wait_serving()
        applications.resume(await_port(nodes[2].stream_port))
        back_up_and_resume(applications, nodes[2], tmp_path)


@contextmanager
def haproxy(nodes, port, folder):
    if not have("haproxy"):
        missing_tool("there is no haproxy")
    text = (ROOT / "broker/packaging/haproxy-stream.cfg").read_text()
    text = unprivileged(text).replace("bind :5550", f"bind 127.0.0.1:{port}")
    for number, node in enumerate(nodes, 1):
        text = text.replace(f"10.0.0.1{number}:5552 check port 5672", f"127.0.0.1:{node.stream_port} check port {node.port}")
    assert "10.0.0." not in text
    (folder / "haproxy.cfg").write_text(text)
    with subprocess.Popen(["haproxy", "-db", "-f", folder / "haproxy.cfg"], stdin=subprocess.DEVNULL) as process:
        try:
            await_port(port)
            yield
        finally:
            process.kill()


@pytest.mark.parametrize("advertised", ["nodes", "haproxy"])
def test_workers_behind_haproxy(libraries, binary, tmp_path, advertised):
    applications, port = Applications(libraries), free_port()
    settings = {"stream.advertised_host": "127.0.0.1", "stream.advertised_port": port} if advertised == "haproxy" else {}
    settings["leveret.proxy_protocol.trusted.1"] = "127.0.0.1"
    with three_nodes(binary, tmp_path, settings) as nodes, haproxy(nodes, port, tmp_path):
        applications.declare(nodes[0])
        applications.resume(port)
        with applications.connected(port, "load-balancer"):
            lead_all_streams(nodes[0])
            nodes[0].kill()
        for mode in ("default", "load-balancer"):
            applications.resume(port, mode)


@pytest.mark.timeout(1200)
def test_rust_worker_in_all_scenarios(binary, tmp_path_factory):
    build = ["cargo", "build", "--quiet", "--locked", "--target-dir", TOOLS / "stream-worker"]
    subprocess.run(build, cwd=WORKERS / "rust", check=True)
    for test, *arguments in (
        [test_workers_resume_after_a_kill_a_restart_and_a_restore],
        [test_workers_stay_connected_through_a_failover],
        [test_workers_resume_after_moves_a_kill_of_all_nodes_and_a_restore],
        [test_workers_behind_haproxy, "nodes"],
        [test_workers_behind_haproxy, "haproxy"],
    ):
        test(["rust"], binary, tmp_path_factory.mktemp("rust"), *arguments)


def test_benchmark_replays_every_message(binary, tmp_path):
    with with_listener(Leveret(binary, tmp_path / "node")).start() as node:
        uri = f"rabbitmq-stream://127.0.0.1:{await_port(node.stream_port)}"
        command = [Path(binary).with_name("leveret-bench"), "stream", "--uri", uri, "--messages=2050", "--size=1024", "--readers=3"]
        assert "CLEAN: 2050 confirmed, 2050 replayed" in subprocess.check_output(command, text=True)
        assert not column(node, "type")
