"""Starts RabbitMQ and Leveret with the same protocols, and gives a test one virtual host on each."""

import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from harness import rabbitmq4
from harness.cluster import Cluster, balance_leaders
from harness.management import Api, q
from harness.servers import Leveret, free_port
from wire import Broker

PLUGINS = (
    "management",
    "prometheus",
    "mqtt",
    "stomp",
    "stream",
    "stream_management",
    "shovel",
    "shovel_management",
    "federation",
    "federation_management",
    "consistent_hash_exchange",
)
# RabbitMQ's HTTP API shows a change only after this interval.
RABBITMQ_SETTINGS = {"collect_statistics_interval": 500, "management.rates_mode": "detailed"}
LEVERET_SETTINGS = {"leveret.compatibility": "rabbitmq-4"}
LEVERET_43_SETTINGS = {"leveret.compatibility": "rabbitmq-4.3"}


class Node:
    """One process of either broker, and its ports. The user is `guest`, with the password `guest`."""

    def __init__(self, server: Any) -> None:
        """Adds the listeners to the settings of a server that has not started."""
        self.server = server
        self.amqp_port: int = server.port
        self.mqtt_port: int = free_port()
        self.stomp_port: int = free_port()
        self.stream_port: int = free_port()
        self.api, self.metrics = Api(free_port()), Api(free_port(), None)
        server.settings |= {
            "mqtt.listeners.tcp.default": f"127.0.0.1:{self.mqtt_port}",
            "stomp.listeners.tcp.default": f"127.0.0.1:{self.stomp_port}",
            "stream.listeners.tcp.default": f"127.0.0.1:{self.stream_port}",
            "management.tcp.ip": "127.0.0.1",
            "management.tcp.port": self.api.port,
            "prometheus.tcp.ip": "127.0.0.1",
            "prometheus.tcp.port": self.metrics.port,
        }

    def wait_serving(self) -> None:
        self.server.wait_serving()
        self.api.eventually("/whoami", lambda _: True)

    def ctl(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs `rabbitmqctl` or `leveret ctl`. RabbitMQ's takes about a second of processor time."""
        server = self.server
        is_leveret = isinstance(server, Leveret)
        program = [server.binary, "ctl", "--data-dir", server.data_dir] if is_leveret else [server.home / "rabbitmqctl"]
        return subprocess.run([*program, *words], env=server.environment(), capture_output=True, text=True, timeout=150)


@contextmanager
def rabbitmq(folder: Path, settings: Mapping[str, Any] | None = None, version: str = "4.2") -> Iterator[list[Node]]:
    install, server_type = {"4.2": (rabbitmq4.install, rabbitmq4.RabbitMQ4), "4.3": (rabbitmq4.install_43, rabbitmq4.RabbitMQ43)}[version]
    install()
    with server_type(folder / "rabbitmq", settings={**RABBITMQ_SETTINGS, **(settings or {})}) as server:
        server.plugins = tuple(f"rabbitmq_{plugin}" for plugin in PLUGINS)
        node = Node(server)
        server.start(wait=False)
        node.wait_serving()
        yield [node]


@contextmanager
def leveret(binary: str, folder: Path, count: int = 1, settings: Mapping[str, Any] | None = None) -> Iterator[list[Node]]:
    settings = {**LEVERET_SETTINGS, **(settings or {})}
    if count == 1:
        servers = [Leveret(binary, folder / "leveret", settings=settings)]
    else:
        servers = Cluster(binary, folder, count, **settings).nodes
    nodes = [Node(server) for server in servers]
    try:
        for server in servers:
            server.start(wait=False)
        for node in nodes:
            node.wait_serving()
        if count > 1:
            # A leader that moves during a test flags first deliveries as redelivered.
            balance_leaders(servers)
        yield nodes
    finally:
        for server in servers:
            server.close()


class Side(NamedTuple):
    """One broker as a test sees it. The virtual host has the same name on both sides."""

    name: str
    nodes: Sequence[Node]
    vhost: str

    def node(self, number: int = 0) -> Node:
        """Spreads clients over a cluster. On a single node, every number gives that node."""
        return self.nodes[number % len(self.nodes)]

    @property
    def api(self) -> Api:
        return self.node().api

    def amqp(self, number: int = 0) -> Broker:
        """The address for `wire.Wire.opened`."""
        return Broker("127.0.0.1", self.node(number).amqp_port, "guest", "guest", self.vhost)

    def url(self, number: int = 0) -> str:
        return f"amqp://guest:guest@127.0.0.1:{self.node(number).amqp_port}/{q(self.vhost)}"

    @property
    def mqtt_user(self) -> str:
        """The user name that selects the virtual host in an MQTT CONNECT."""
        return f"{self.vhost}:guest"


@contextmanager
def virtual_host(name: str, nodes: Sequence[Node], vhost: str) -> Iterator[Side]:
    side = Side(name, nodes, vhost)
    rights = dict.fromkeys(("configure", "write", "read"), ".*")
    assert (answer := side.api.put(f"/vhosts/{q(vhost)}")).status < 300, answer
    try:
        assert (answer := side.api.put(f"/permissions/{q(vhost)}/guest", rights)).status < 300, answer
        yield side
    finally:
        side.api.delete(f"/vhosts/{q(vhost)}")
