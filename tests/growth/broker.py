"""The metered nodes of a sweep, and the objects that all operations share."""

import resource
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness import cluster
from harness.management import DEADLINE_S, Api
from harness.servers import Leveret, free_port

from growth.client import Client
from growth.meter import Meter

SETTINGS = {
    "leveret.worker_threads": 1,
    "log.console.level": "warning",
    "channel_max": 0,
    "session_max_per_connection": 65535,
    "link_max_per_session": 1_000_000,
}
# With one group of each class, an operation meets the same leader each time.
CLUSTER_SETTINGS = {"cluster.queue_groups": 1, "cluster.silence_ms": 5000}
# A follower restarts its election timer on the first beat after 1.5 leases without a lease offer.
# A lease is a little shorter than the failure-detection timeout.
WAKE_S = 1.5 * CLUSTER_SETTINGS["cluster.silence_ms"] / 1000 + 1


def wait_until(condition: Callable[[], object]) -> None:
    """Polls at growing intervals, so that the polls add little work."""
    interval_s = 0.01
    while not condition():
        assert interval_s < DEADLINE_S, "the operation does not complete"
        time.sleep(interval_s := 1.5 * interval_s)


class Broker:
    """A standalone node if `members` is 0, or else a cluster. All clients use the first node."""

    host = "127.0.0.1"
    client: Client

    def __init__(self, binary: str, tool: Path, folder: Path, members: int) -> None:
        self.cluster = cluster.Cluster(binary, folder, members, **SETTINGS, **CLUSTER_SETTINGS) if members else None
        self.nodes = self.cluster.nodes if self.cluster else [Leveret(binary, folder / "node", settings=SETTINGS)]
        self.meters = [Meter(tool, node.data_dir) for node in self.nodes]
        self.port = self.nodes[0].port
        self.ports = {name: free_port() for name in ("management", "prometheus", "mqtt", "stomp")}
        for name in ("management", "prometheus"):
            self.nodes[0].settings |= {f"{name}.tcp.ip": self.host, f"{name}.tcp.port": self.ports[name]}
        for name in ("mqtt", "stomp"):
            self.nodes[0].settings[f"{name}.listeners.tcp.default"] = f"{self.host}:{self.ports[name]}"
        self.sockets: list[socket.socket] = []

    def start(self) -> None:
        _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
        if self.cluster:
            # Metered nodes start so slowly that a bootstrap can time out.
            self.cluster.start().kill()
        for node, meter in zip(self.nodes, self.meters, strict=True):
            meter.pid = node.start(meter.prefix, wait=False).process.pid
        for node in self.nodes:
            node.wait_serving(DEADLINE_S)
        Api(self.ports["management"]).eventually("/whoami", bool)

    def close(self) -> None:
        self.drop_sockets()
        for node in self.nodes:
            node.close()

    def reset(self) -> None:
        """Leaves an empty virtual host `/`, the user `guest` and a new `client`."""
        self.drop_sockets()
        for vhost in self.http("GET", "/vhosts?columns=name").json:
            self.http("DELETE", "/vhosts/" + vhost["name"].replace("/", "%2F"))
        if users := [user["name"] for user in self.http("GET", "/users").json if user["name"] != "guest"]:
            self.http("POST", "/users/bulk-delete", {"users": users})
        self.http("PUT", "/vhosts/%2F", {})
        self.client = self.keep(Client(self.port))

    def wake_followers(self) -> None:
        """Writes to every group until its followers have left the quiet state (docs/internals/quiet.md)."""
        deadline = time.monotonic() + WAKE_S
        while self.cluster and time.monotonic() < deadline:
            for durable in True, False:
                self.client.call("queue.declare", queue="wake", durable=durable)
                self.client.call("queue.delete", queue="wake")
            # The pause lets deferred replication finish, and is too short for a lease offer.
            time.sleep(0.2)

    def keep(self, client: Any) -> Any:
        """Registers a client's socket for `drop_sockets`."""
        self.sockets.append(client.socket)
        return client

    def drop_sockets(self) -> None:
        while self.sockets:
            with self.sockets.pop() as each:
                if each.fileno() >= 0:
                    # A file object may keep the descriptor open.
                    socket.close(each.detach())

    def http(self, verb: str, path: str, body: object = None) -> Any:
        port, prefix = ("prometheus", "") if path.startswith("/metrics") else ("management", "/api")
        answer = Api(self.ports[port]).send(verb, prefix + path, body)
        assert answer.status < 300, (path, answer.body)
        return answer

    def ctl(self, *words: str, node: int = 0) -> str:
        return cluster.ctl(self.nodes[node], *words)
