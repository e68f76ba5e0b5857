"""Starts one or three nodes of Leveret or RabbitMQ on loopback."""

import os
import re
import subprocess
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

from harness.cluster import Cluster, ctl
from harness.paths import ROOT
from harness.programs import provide
from harness.servers import Leveret, RabbitMQ, Server, free_port

LEVERET, RABBITMQ, MIRRORED = "Leveret", "RabbitMQ 4.2", "RabbitMQ 3.10"
# The quorum type makes RabbitMQ fsync the messages of persistent sessions, as Leveret does with either type.
MQTT_SETTINGS = {"mqtt.prefetch": 1000, "mqtt.durable_queue_type": "quorum"}
QUIET_CORES, SETTLE_TIMEOUT_S = 0.15, 4


class RabbitNode(RabbitMQ):
    """A RabbitMQ node, which joins `first` if that is given. It uses the cookie and the epmd of `first`."""

    def __init__(self, tools: Path, path: str, data_dir: Path, first: "RabbitNode | None") -> None:
        super().__init__(data_dir)
        self.home, self.path = tools, path
        if first:
            self.epmd_port, self.epmd = first.epmd_port, first.epmd
            self.settings = {
                "cluster_formation.peer_discovery_backend": "classic_config",
                "cluster_formation.classic_config.nodes.1": first.environment()["RABBITMQ_NODENAME"],
                "cluster_formation.classic_config.nodes.2": self.environment()["RABBITMQ_NODENAME"],
            }

    def environment(self) -> dict[str, str]:
        return {**super().environment(), "HOME": str(self.data_dir.parent), "PATH": self.path}

    def rabbitmqctl(self, *words: str) -> None:
        subprocess.run([self.home / "rabbitmqctl", "--quiet", *words], env=self.environment(), check=True, timeout=120)


def install_rabbitmq(name: str, prefix: Path) -> tuple[Path, str]:
    """Installs a RabbitMQ if it is missing. Returns the folder of its scripts, and a PATH with its Erlang."""
    if name == MIRRORED:
        provide(["epmd"])
        return Path(os.environ.get("LEVERET_TEST_RABBITMQ", "/usr/lib/rabbitmq"), "bin"), os.environ["PATH"]
    if not (prefix / "bin/rabbitmq-server").exists():
        package = (ROOT / "bench/rabbitmq.txt").read_text().strip()
        # `create` would replace an environment that holds other packages.
        verb = "install" if (prefix / "conda-meta").exists() else "create"
        subprocess.run(["micromamba", verb, "-qy", "-p", prefix, "-c", "conda-forge", package], check=True)
    return prefix / "lib/rabbitmq/sbin", f"{prefix / 'bin'}{os.pathsep}{os.environ['PATH']}"


class Broker:
    """The nodes of one product. `program` is Leveret's binary, or the conda environment of RabbitMQ 4."""

    def __init__(self, name: str, program: Path, work: Path, count: int, mqtt: bool = False) -> None:
        self.name, self.program, self.work, self.count = name, program.resolve(), work.resolve(), count
        self.mqtt_port = free_port() if mqtt else None
        # RabbitMQ's exact version, once it has started.
        self.version = ""
        self.nodes: list[Server] = []
        self.stack = ExitStack()

    def start(self) -> None:
        """Starts empty nodes, unless nodes are running."""
        if self.nodes or not self.count:
            return
        folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(dir=self.work)))
        settings = {**MQTT_SETTINGS, "mqtt.listeners.tcp.1": f"127.0.0.1:{self.mqtt_port}"} if self.mqtt_port else {}
        (self.start_leveret if self.name == LEVERET else self.start_rabbitmq)(folder, settings)
        self.await_nodes()

    def start_leveret(self, folder: Path, settings: Mapping[str, object]) -> None:
        is_cluster = self.count > 1
        self.nodes = Cluster(self.program, folder, self.count).nodes if is_cluster else [Leveret(self.program, folder / "node")]
        for node in self.nodes:
            node.settings.update(settings)
            # A default node serves HTTP and metrics, which the test harness turns off.
            for listener in ("management", "prometheus"):
                node.settings |= {f"{listener}.tcp.ip": "127.0.0.1", f"{listener}.tcp.port": free_port()}
            self.stack.enter_context(node).start(wait=False)

    def start_rabbitmq(self, folder: Path, settings: Mapping[str, object]) -> None:
        tools, path = install_rabbitmq(self.name, self.program)
        nodes: list[RabbitNode] = []
        for number in range(self.count):
            node = self.stack.enter_context(RabbitNode(tools, path, folder / f"node{number + 1}", nodes[0] if nodes else None))
            node.settings.update(settings)
            node.plugins = ["rabbitmq_mqtt"] if self.mqtt_port else []
            nodes.append(node.start())
        self.nodes = list(nodes)
        banner = re.search(r"RabbitMQ \d[\d.]*", nodes[0].log())
        self.version = banner[0] if banner else "RabbitMQ of an unknown version"
        if self.name == MIRRORED:
            nodes[0].rabbitmqctl("set_policy", "mirrored", ".*", '{"ha-mode":"all","ha-sync-mode":"automatic"}')

    def await_nodes(self) -> None:
        """Waits until all nodes serve clients and form one cluster."""
        for node in self.nodes:
            node.wait_serving()
        if self.count == 1:
            return
        words = ("await_online_nodes", str(self.count), "--timeout", "60")
        if isinstance(self.nodes[0], RabbitNode):
            self.nodes[0].rabbitmqctl(*words)
        else:
            for node in self.nodes:
                ctl(node, *words)

    def close(self) -> None:
        """Kills the nodes, and deletes their data."""
        self.nodes = []
        self.stack.close()

    def uris(self) -> str:
        return ",".join(node.url() for node in self.nodes)

    def busy_cores(self, seconds: float) -> float:
        """The CPU use of all nodes during the next `seconds`."""
        # These are the ids that clock_getcpuclockid(3) returns. /proc counts only ticks of 10 ms.
        clocks = [~node.pid() << 3 | 2 for node in self.nodes]
        before, began = sum(map(time.clock_gettime, clocks)), time.monotonic()
        time.sleep(seconds)
        return (sum(map(time.clock_gettime, clocks)) - before) / (time.monotonic() - began)

    def settle(self) -> None:
        """Waits for the work that a load left behind, so that it does not slow the next load."""
        deadline = time.monotonic() + SETTLE_TIMEOUT_S
        while self.busy_cores(0.1) > QUIET_CORES and time.monotonic() < deadline:
            pass
