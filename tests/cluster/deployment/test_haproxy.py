"""HAProxy in front of three nodes, with the configuration that docs/packaging has as its example."""

import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pika
import pytest
from harness.cluster import name_of, rows, status, wait_for_voters
from harness.haproxy import unprivileged
from harness.servers import free_port
from harness.servers import serves as answers
from harness.switches import missing_tool
from test_nodes import DEADLINE_S, connect, until
from wire import PROTOCOL_HEADER, Broker, Wire

EXAMPLE = Path(__file__).resolve().parents[3] / "broker" / "packaging" / "haproxy.cfg"


class Proxy:
    """HAProxy with the example's configuration and these nodes; it is connected to like one of them."""

    def __init__(self, nodes, folder):
        self.port = free_port()
        text = EXAMPLE.read_text().replace("bind :5670", f"bind 127.0.0.1:{self.port}")
        text = unprivileged(text)
        for at, node in enumerate(nodes, 1):
            text = text.replace(f"10.0.0.1{at}:5672", f"127.0.0.1:{node.port}")
        assert "10.0.0." not in text
        self.config = folder / "haproxy.cfg"
        self.config.write_text(text)
        self.log = (folder / "haproxy.log").open("w")
        self.process = subprocess.Popen(
            ["haproxy", "-f", str(self.config), "-db"], stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log
        )

    def url(self):
        return f"amqp://guest:guest@127.0.0.1:{self.port}/%2F"

    def close(self):
        self.process.kill()
        self.process.wait()
        self.log.close()


@pytest.fixture
def proxied(cluster_of, tmp_path):
    if shutil.which("haproxy") is None:
        missing_tool("there is no haproxy")
    cluster = cluster_of({"leveret.proxy_protocol.trusted.1": "127.0.0.1"})
    proxy = Proxy(cluster.nodes, tmp_path)
    try:
        yield cluster, proxy
    finally:
        proxy.close()
        print((tmp_path / "haproxy.log").read_text()[-3000:])


def test_clients_go_on_through_haproxy_when_a_node_is_killed(proxied, name):
    cluster, proxy = proxied

    def serves():
        assert proxy.process.poll() is None, "haproxy ended"
        try:
            connect(proxy).close()
        except pika.exceptions.AMQPError:
            return False
        return True

    until(serves, "nobody is served through haproxy")
    direct = connect(cluster.nodes[1])
    direct.channel().queue_declare(name, durable=True)
    for victim in (0, 2):
        cluster.nodes[victim].kill()
        confirmed = 0

        def publishes(body):
            nonlocal confirmed
            try:
                client = connect(proxy)
                channel = client.channel()
                channel.confirm_delivery()
                channel.basic_publish("", name, body, pika.BasicProperties(delivery_mode=2), mandatory=True)
                client.close()
            except (pika.exceptions.AMQPError, OSError):
                return False
            confirmed += 1
            return True

        # A new client at any time gets a node that is there, at last when the check has found the dead one.
        until(lambda: all(publishes(b"x") for _ in range(6)), "clients do not go on", DEADLINE_S)
        taken = 0
        channel = direct.channel()
        while channel.basic_get(name, auto_ack=True)[0] is not None:
            taken += 1
        # One whose confirm was lost may be there too.
        assert taken >= confirmed
        cluster.nodes[victim].start()
        until(serves, "nobody is served through haproxy")
    direct.close()


def test_haproxy_disconnects_the_clients_of_a_hung_node(proxied):
    cluster, proxy = proxied
    # A node serves with one peer. The two that remain must know each other.
    for node in cluster.nodes:
        wait_for_voters(node, 3)
    until(lambda: all(len(status(node)["running_nodes"]) == 3 for node in cluster.nodes), "the nodes are not all connected")
    until(lambda: answers(proxy.port), "nobody is served through haproxy")
    client = pika.BlockingConnection(pika.URLParameters(proxy.url() + "?heartbeat=0"))
    (connection,) = rows(cluster.nodes[0], "list_connections", "pid")
    (hung,) = [node for node in cluster.nodes if name_of(node) in connection["pid"]]
    # The nodes know the address from which a client has reached HAProxy.
    with socket.create_connection(("127.0.0.1", proxy.port), source_address=("127.0.0.22", 0)) as other:
        wire = Wire(other)
        wire.send_raw(PROTOCOL_HEADER)
        wire.expect(0, "connection.start")
        wire.start_ok(Broker("127.0.0.1", proxy.port, "guest", "guest", "/"))
        wire.tune = wire.expect(0, "connection.tune")
        wire.tune_ok()
        wire.send(0, "connection.open", virtual_host="/")
        wire.expect(0, "connection.open-ok")
        assert {"peer_host": "127.0.0.22"} in rows(hung, "list_connections", "peer_host")
    hung.signal(signal.SIGSTOP)
    try:
        with pytest.raises(pika.exceptions.AMQPConnectionError):
            client.sleep(DEADLINE_S)
        until(lambda: answers(proxy.port), "the other nodes do not serve")
        connect(proxy).close()
    finally:
        hung.signal(signal.SIGCONT)
