"""Starts one or three nodes of Leveret or RabbitMQ, or one of LavinMQ, on loopback."""

import os
import re
import subprocess
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from harness.authority import Authority
from harness.cluster import Cluster, ctl
from harness.paths import ROOT
from harness.programs import provide
from harness.servers import Leveret, RabbitMQ, Server, free_port
from harness.slow_disk import slow_syncs

LEVERET, RABBITMQ, MIRRORED = "Leveret", "RabbitMQ 4.2", "RabbitMQ 3.10"
LAVINMQ = "LavinMQ"
# The quorum type makes RabbitMQ fsync the messages of persistent sessions, as Leveret does with either type.
MQTT_SETTINGS: dict[str, object] = {"mqtt.prefetch": 1000, "mqtt.durable_queue_type": "quorum"}
# The settings and the URI scheme of each protocol that needs a plugin.
PLUGIN_SETTINGS: dict[str, dict[str, object]] = {"mqtt": MQTT_SETTINGS, "stream": {"stream.advertised_host": "127.0.0.1"}}
SCHEMES = {"mqtt": "mqtt", "stream": "rabbitmq-stream"}
QUIET_CORES, SETTLE_TIMEOUT_S = 0.15, 4


@dataclass(frozen=True)
class Variant:
    """Settings of Leveret that differ from its defaults. `has_tls` gives certificates to clients' listeners and to the nodes."""

    title: str = LEVERET
    workers: int | None = None
    has_tls: bool = False
    has_plain_peers: bool = False
    # The time that each fsync takes longer.
    sync_delay_ms: int = 0


DEFAULTS = Variant()
ONE_WORKER = Variant("1 worker", 1)
FOUR_WORKERS = Variant("4 workers", 4)
WITH_TLS = Variant("1 worker, TLS", 1, has_tls=True)
SLOW_DISK = Variant("10 ms for an fsync", sync_delay_ms=10)
PLAIN_PEERS = Variant("1 worker, plain between nodes", 1, has_plain_peers=True)


def use_tls(nodes: list[Server], authority: Authority) -> list[int]:
    """Configures TLS for clients, and between the nodes of a cluster. Returns each node's port for clients."""
    certificate, key = authority.server()
    ports = [free_port() for _ in nodes]
    files = {"cacertfile": authority.pem, "certfile": certificate, "keyfile": key}
    prefixes = ("", "cluster.") if len(nodes) > 1 else ("",)
    for node, port in zip(nodes, ports, strict=True):
        node.settings |= {f"{prefix}ssl_options.{name}": path for prefix in prefixes for name, path in files.items()}
        node.settings["listeners.ssl.1"] = f"127.0.0.1:{port}"
    return ports


class LavinNode(Server):
    """LavinMQ, which listens only for AMQP. It gets TCP_NODELAY, which the other brokers have by default."""

    def __init__(self, binary: Path, data_dir: Path, syncs: bool) -> None:
        super().__init__(data_dir)
        self.binary = binary
        self.syncs = syncs

    def prepare(self) -> None:
        super().prepare()
        (self.data_dir / "lavinmq.ini").write_text("[main]\ntcp_nodelay = true\n")

    def environment(self) -> dict[str, str]:
        return {**os.environ, "LAVINMQ_CONFIGURATION_DIRECTORY": str(self.data_dir)}

    def command(self) -> list[str]:
        closed = [f"--{listener}-port=-1" for listener in ("http", "mqtt", "mqtts", "metrics-http")]
        options = [f"--control-unix-path={self.data_dir}/ctl", *([] if self.syncs else ["--no-sync"])]
        return [str(self.binary), f"--data-dir={self.data_dir}", "--bind=127.0.0.1", f"--amqp-port={self.port}", *options, *closed]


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
    """The nodes of one product. `program` is its binary, or the conda environment of RabbitMQ 4."""

    def __init__(self, name: str, program: Path, work: Path, count: int, plugin: str | None = None, variant: Variant = DEFAULTS) -> None:
        self.name, self.program, self.work, self.count = name, program.resolve(), work.resolve(), count
        self.plugin = plugin
        self.variant = variant
        self.title = variant.title if name == LEVERET else name
        # A peer's exact version, once it has started.
        self.version = ""
        self.started_at = 0.0
        self.tls_uris: list[str] = []
        self.syncs = True
        self.nodes: list[Server] = []
        self.stack = ExitStack()

    def start(self) -> None:
        """Starts empty nodes, unless nodes are running."""
        if self.nodes or not self.count:
            return
        folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(dir=self.work)))
        {LEVERET: self.start_leveret, LAVINMQ: self.start_lavinmq}.get(self.name, self.start_rabbitmq)(folder)
        self.await_nodes()
        self.started_at = time.monotonic()

    def prepare_for(self, is_durable: bool) -> None:
        """LavinMQ syncs before every confirm or before none, so it needs a new node when the loads' durability changes."""
        if self.name == LAVINMQ and self.syncs != is_durable:
            self.syncs = is_durable
            self.close()

    def await_start_up(self, share: float = 1) -> None:
        """Waits until new nodes have finished their first work. A new cluster spreads its leaders, for example."""
        time.sleep(max(0, self.started_at + share * (5 if self.count == 1 else 20) - time.monotonic()))

    def workers(self) -> int:
        """The number of worker threads of a Leveret node, from its log."""
        if not (found := re.search(r"starting Leveret .*\bworkers=(\d+)", self.nodes[0].log())):
            raise ValueError("the node's log does not have its number of workers")
        return int(found[1])

    def plugin_settings(self) -> dict[str, object]:
        if not self.plugin:
            return {}
        return {**PLUGIN_SETTINGS[self.plugin], f"{self.plugin}.listeners.tcp.1": f"127.0.0.1:{free_port()}"}

    def start_leveret(self, folder: Path) -> None:
        is_cluster = self.count > 1
        self.nodes = Cluster(self.program, folder, self.count).nodes if is_cluster else [Leveret(self.program, folder / "node")]
        if self.variant.has_tls:
            authority = Authority(folder / "authority", "bench")
            self.tls_uris = [f"amqps://127.0.0.1:{port}?cacertfile={authority.pem}" for port in use_tls(self.nodes, authority)]
        if self.variant.sync_delay_ms:
            set_delay = slow_syncs(self.nodes, folder)
            for node in self.nodes:
                set_delay(node, self.variant.sync_delay_ms)
        for node in self.nodes:
            node.settings.update(self.plugin_settings())
            if self.variant.has_plain_peers:
                node.settings["cluster.encryption"] = "false"
            if self.variant.workers:
                node.settings["leveret.worker_threads"] = self.variant.workers
            # A default node serves HTTP and metrics, which the test harness turns off.
            for listener in ("management", "prometheus"):
                node.settings |= {f"{listener}.tcp.ip": "127.0.0.1", f"{listener}.tcp.port": free_port()}
            self.stack.enter_context(node).start(wait=False)

    def start_lavinmq(self, folder: Path) -> None:
        self.version = f"{LAVINMQ} {subprocess.check_output([self.program, '--version'], text=True).strip()}"
        self.nodes = [self.stack.enter_context(LavinNode(self.program, folder / "node", self.syncs)).start()]

    def start_rabbitmq(self, folder: Path) -> None:
        tools, path = install_rabbitmq(self.name, self.program)
        nodes: list[RabbitNode] = []
        for number in range(self.count):
            node = self.stack.enter_context(RabbitNode(tools, path, folder / f"node{number + 1}", nodes[0] if nodes else None))
            node.settings.update(self.plugin_settings())
            node.plugins = [f"rabbitmq_{self.plugin}"] if self.plugin else []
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

    def uris(self, command: str = "") -> str:
        """The nodes' addresses for a command of `leveret-bench`."""
        if self.plugin and command.startswith(self.plugin):
            return ",".join(f"{SCHEMES[self.plugin]}://{node.settings[f'{self.plugin}.listeners.tcp.1']}" for node in self.nodes)
        return ",".join(self.tls_uris or [node.url() for node in self.nodes])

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
