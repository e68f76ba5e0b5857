"""Several nodes on loopback. Each is a process that keeps its data and its ports across restarts."""

import secrets
import socket
import subprocess
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import quote

from . import _process
from ._process import LeveretError, Settings

HOST = "127.0.0.1"
AMQP_HEADER = b"AMQP\x00\x00\x09\x01"
POLL_INTERVAL_S = 0.01

DEFAULTS: Settings = {
    # A test often leaves a blocking client behind, which never acknowledges the close.
    "leveret.shutdown_timeout": 100,
    "journal.segment_size_bytes": "4MiB",
}


def reserve_port(cleanup: ExitStack) -> int:
    """A port that the kernel gives to no other program, even while its node is down.

    The reserving socket does not listen. A node can therefore bind the port too, and a client of a killed node is refused.
    """
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind((HOST, 0))
    return holder.getsockname()[1]


class Node:
    """A member of a `Cluster`. `url` is its AMQP URL, and `host` and `port` are its parts."""

    def __init__(self, cluster: "Cluster", number: int, directory: Path, settings: Settings, cleanup: ExitStack) -> None:
        self.name = f"leveret{number}@{HOST}"
        self.data_dir = directory / f"node{number}"
        self.host = HOST
        self.port, http_port, metrics_port, self._peer_port = (reserve_port(cleanup) for _ in range(4))
        login = {"default_user": "guest", "default_pass": "guest", "default_vhost": "/"}
        user, password, vhost = (quote(str(settings.get(key, value)), safe="") for key, value in login.items())
        self.url = f"amqp://{user}:{password}@{HOST}:{self.port}/{vhost}"
        self.http_url = f"http://{HOST}:{http_port}/"
        self.metrics_url = f"http://{HOST}:{metrics_port}/metrics"
        self._settings = {
            **DEFAULTS,
            **settings,
            "listeners.tcp.test": f"{HOST}:{self.port}",
            "management.tcp.port": http_port,
            "prometheus.tcp.port": metrics_port,
            "cluster.listen": f"{HOST}:{self._peer_port}",
            "cluster.cookie_file": str(directory / "cookie"),
        }
        self._cluster = cluster
        self._process: subprocess.Popen[bytes] | None = None
        self._log = cleanup.enter_context(tempfile.TemporaryFile())
        cleanup.callback(self.kill)

    @property
    def pid(self) -> int | None:
        """The process id, or `None` if the node is not running."""
        return self._process.pid if self._process and self._process.poll() is None else None

    def kill(self) -> None:
        """Ends the node with SIGKILL, as a crash does."""
        if self._process:
            self._process.kill()
            self._process.wait()
            self._process = None

    def stop(self) -> None:
        """Shuts the node down cleanly."""
        process, self._process = self._process, None
        if process:
            _process.stop(process)

    def restart(self) -> None:
        """Starts the node on its data and ports, after a clean shutdown if it is running.

        Waits until the node accepts clients. That needs a majority, so without one the call returns at once, and the
        restart that completes the majority waits for all of its nodes.
        """
        self.stop()
        self._spawn()
        self._cluster._await_clients([self])

    def ctl(self, *words: str) -> str:
        """Runs a command of rabbitmqctl on this node, and returns its output. Raises `LeveretError` if it fails."""
        return _process.ctl(self.data_dir, words)

    def log(self) -> str:
        """The log of all runs of this node."""
        return _process.read_log(self._log)

    def _spawn(self) -> None:
        members = {
            f"cluster_formation.classic_config.nodes.{number}": f"{node.name}:{node._peer_port}"
            for number, node in enumerate(self._cluster.nodes, 1)
        }
        options = ["--node-name", self.name, "--data-dir", str(self.data_dir)]
        self._process = _process.spawn(options, {**self._settings, **members}, self._log, self._log)

    def _accepts_clients(self) -> bool:
        try:
            with socket.create_connection((HOST, self.port), timeout=5) as probe:
                probe.sendall(AMQP_HEADER)
                return probe.recv(1) == b"\x01"
        except OSError:
            return False


class Cluster:
    """A cluster of `size` nodes. All serve when the constructor returns, and `close` removes their data."""

    def __init__(self, size: int = 3, settings: Settings | None = None, directory: Path | None = None) -> None:
        if size < 1:
            raise ValueError("a cluster needs at least one node")
        with ExitStack() as cleanup:
            base = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="leveret-cluster-", dir=directory)))
            (base / "cookie").touch(0o600)
            (base / "cookie").write_text(secrets.token_hex(32))
            self.nodes = [Node(self, number, base, settings or {}, cleanup) for number in range(1, size + 1)]
            for node in self.nodes:
                node._spawn()
            self._await_clients(self.nodes)
            self._cleanup = cleanup.pop_all()

    @property
    def urls(self) -> list[str]:
        """The AMQP URLs of all nodes, running or not."""
        return [node.url for node in self.nodes]

    def log(self) -> str:
        """The logs of all nodes, one after another."""
        return "".join(f"{node.name} | {line}\n" for node in self.nodes for line in node.log().splitlines())

    def close(self) -> None:
        """Ends all nodes and removes their data."""
        self._cleanup.close()

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _await_clients(self, started: list[Node]) -> None:
        """Waits until the `started` nodes accept clients, and all others too if these complete a majority."""
        running = [node for node in self.nodes if node in started or node.pid is not None]
        majority = len(self.nodes) // 2 + 1
        if len(running) < majority:
            return
        deadline = time.monotonic() + _process.TIMEOUT_S
        for node in running if len(running) == majority else started:
            while not node._accepts_clients():
                if any(it.pid is None for it in running) or time.monotonic() > deadline:
                    raise LeveretError(f"{node.name} does not accept clients:\n{self.log()}")
                time.sleep(POLL_INTERVAL_S)
