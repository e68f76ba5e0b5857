"""An MQTT CONNECT that is refused, abandoned or outdated leaves the session of its client id alone."""

import contextlib
import signal
import socket
import time
from pathlib import Path

import pika
import pytest
from harness.cluster import Cluster, ctl
from harness.federation import until
from harness.management import DEADLINE_S
from harness.mqtt_wire import CONNACK, DISCONNECT, MqttWire, Will, connect_packet
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
HOUR = 3600
SETTINGS = {"handshake_timeout": 120_000, "leveret.worker_threads": 8}


@pytest.fixture(scope="module")
def node(launch):
    enable(server := launch("mqtt", **SETTINGS))
    with server.start():
        yield server


@contextlib.contextmanager
def paused(node):
    node.signal(signal.SIGSTOP)
    try:
        threads = Path(f"/proc/{node.pid()}/task")
        until(lambda: all(") T " in it.read_text() for it in threads.glob("*/stat")), "every thread has stopped")
        yield
    finally:
        node.signal(signal.SIGCONT)


def attempt(node, data, *, closes=True, listener="mqtt"):
    """Sends bytes. A half-close looks like a close to the broker, and lets the test wait for the outcome."""
    client = socket.create_connection((node.host, node.ports[listener]), DEADLINE_S)
    if listener == "web_mqtt":
        client.sendall(b"GET /ws HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
                       b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Protocol: mqtt\r\n\r\n")
        assert b" 101 " in client.recv(4096)
        with paused(node):
            client.sendall(bytes([0x82, 0x80 | len(data), 0, 0, 0, 0]) + data + b"\x88\x80\0\0\0\0")
        return client
    client.sendall(data)
    if closes:
        client.shutdown(socket.SHUT_WR)
    return client


def answer(client):
    with client, client.makefile("rb") as stream:
        return stream.read()


@pytest.mark.parametrize(("write", "read", "topics"), [
    (".*", "amq|share", ".*"), (".*", "amq|subscription", ".*"), (".*", "^mqtt", ".*"), ("amq", ".*", ".*"), (".*", ".*", "^$"),
], ids=["own queue", "shared queue", "exchange", "bind", "topic"])
def test_refused_connect_changes_nothing(node, name, write, read, topics):
    ctl(node, "add_user", *(login := (name, "secret")))
    ctl(node, "set_permissions", name, ".*", write, read)
    ctl(node, "set_topic_permissions", name, "amq.topic", ".*", topics)
    owner = MqttWire(node, name, HOUR, will=Will(name)).subscribe(name).subscribe(f"$share/g/{name}/jobs")
    assert MqttWire(node, name, 1, login=login, will=Will(name)).code == 0x87
    owner.publish(name, b"no will came first")
    assert owner.bodies(1) == [b"no will came first"]


def test_connect_that_fails_after_its_claim_is_accepted_and_closed(node, name):
    MqttWire(node, name, HOUR).subscribe(name).leave()
    with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        connection.channel().basic_consume(f"mqtt-subscription-{name}qos1", print, exclusive=True)
        client = MqttWire(node, name, HOUR)
        assert (client.code, client.is_resumed, client.expect(DISCONNECT)[0]) == (0, 1, 0x87)


@pytest.mark.parametrize(("version", "listener"), [(4, "mqtt"), (5, "mqtt"), (5, "web_mqtt")])
def test_abandoned_connect_leaves_the_session_of_an_absent_client(node, version, listener):
    name = f"{listener}{version}"
    MqttWire(node, name, HOUR).subscribe(name).leave()
    with paused(node) if listener == "mqtt" else contextlib.nullcontext():
        abandoned = attempt(node, connect_packet(name, version=version, will=Will(name)), listener=listener)
    answer(abandoned)
    client = MqttWire(node, name, HOUR)
    client.publish(name, b"no will came first")
    assert (client.is_resumed, client.bodies(1)) == (1, [b"no will came first"])


def test_client_that_does_not_wait_for_its_connack_is_served(node, name):
    reader = MqttWire(node, name).subscribe("hasty")
    MqttWire(node, "hasty", HOUR).leave()
    with paused(node):
        probe = attempt(node, connect_packet("probe", version=4))
        attempt(node, connect_packet("hasty", version=4) + b"\x30\x08\0\5hastyx\xe0\0").close()
    assert (answer(probe), reader.bodies(1)) == (bytes([CONNACK, 2, 0, 0]), [b"x"])


def test_connect_that_waited_on_a_paused_node_displaces_no_newer_one(pytestconfig, tmp_path):
    settings = {**SETTINGS, "cluster_partition_handling": "ignore"}
    with contextlib.closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        for node in cluster.nodes:
            enable(node)
        cluster.start()
        for node in cluster.nodes:
            until(lambda node=node: MqttWire(node, "").code == 0, "the new cluster has committed its version")
        healthy, _, slow = cluster.nodes
        with paused(slow):
            old = [attempt(slow, connect_packet("closed")), attempt(slow, connect_packet("polite") + b"\xe0\0"),
                   attempt(slow, connect_packet("open"), closes=False)]
            time.sleep(1)
            live = {name: MqttWire(healthy, name, HOUR).subscribe(name) for name in ("closed", "polite", "open")}
        assert [client.recv(4096)[3:4] in (b"", b"\x88") for client in old] == [True] * 3
        for name, client in live.items():
            client.publish(name, b"still subscribed")
            assert client.bodies(1) == [b"still subscribed"]
        until(lambda: MqttWire(slow, "open", HOUR).code == 0, "a new connect is accepted")
        assert live["open"].expect(DISCONNECT)[0] == 0x8E
