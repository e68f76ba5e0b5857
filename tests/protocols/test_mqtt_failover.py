"""MQTT sessions, wills and retained messages when a node is killed."""

import contextlib

import paho.mqtt.client as paho
import pytest
from harness.cluster import Cluster, equal_mirrors
from harness.federation import until
from harness.mqtt_wire import DISCONNECT, PUBCOMP, PUBREC, PUBREL, MqttWire, Will
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
HOUR = 3600
SETTINGS = {"handshake_timeout": 120_000, "leveret.worker_threads": 8}


@pytest.fixture
def nodes(pytestconfig, tmp_path):
    settings = {**SETTINGS, "cluster_partition_handling": "ignore", "cluster.silence_ms": 5000}
    with contextlib.closing(Cluster(pytestconfig.getoption("--binary"), tmp_path, **settings)) as cluster:
        for node in cluster.nodes:
            enable(node)
        cluster.start()
        for node in cluster.nodes:
            until(lambda node=node: MqttWire(node, "").code == 0, "the new cluster has committed its version")
        yield cluster.nodes
        equal_mirrors(cluster.nodes)


def check_each_stage_of_a_transfer(node, replace):
    """Leaves transfers in each of their stages, kills the node, and resumes on the one that `replace` returns."""
    MqttWire(node, "watcher", HOUR).subscribe("will").leave()
    reader, writer = MqttWire(node, "reader", HOUR).subscribe("a", 2), MqttWire(node, "writer", HOUR)
    lost = MqttWire(node, "lost", will=Will("will"))
    writer.publish("a", b"completed", 2)
    reader.receive()
    writer.publish("a", b"released", 2)
    reader.ack(PUBREC, released := reader.receive(ack=False).id, PUBREL)
    writer.publish("a", b"unacknowledged", retain=True)
    writer.start("a", b"resent", 2)
    held = [reader.receive(ack=False) for _ in range(2)]
    node.kill()
    lost.await_close()

    node = replace()
    reader, writer = MqttWire(node, "reader", HOUR), MqttWire(node, "writer", HOUR)
    assert (reader.is_resumed, writer.is_resumed, reader.expect(PUBREL)) == (1, 1, released.to_bytes(2))
    reader.ack(PUBCOMP, released)
    assert [reader.receive() for _ in held] == [it._replace(dup=True) for it in held]
    for body in b"resent", b"same id":
        writer.publish("a", body, 2)
    assert reader.bodies(1) == [b"same id"]
    watcher = MqttWire(node, "watcher", HOUR)
    assert watcher.bodies(1) + watcher.subscribe("#").bodies(1) == [b"lost", b"unacknowledged"]


def test_transfers_resume_after_a_restart(launch):
    enable(node := launch("mqtt", **SETTINGS))
    with node.start():
        check_each_stage_of_a_transfer(node, node.start)


def test_client_id_is_unique_and_transfers_resume_on_another_node(nodes):
    for expiry_s in 0, HOUR:
        first, second = (MqttWire(node, "same", expiry_s).subscribe("b") for node in nodes[1:])
        assert (first.expect(DISCONNECT)[0], second.is_resumed) == (0x8E, expiry_s > 0)
    check_each_stage_of_a_transfer(nodes[0], lambda: nodes[1])


@pytest.mark.parametrize("homes", [(0, 0), (0, 1), (1, 0)], ids=["node of both", "node of the subscriber", "node of the publisher"])
def test_paho_loses_nothing_and_gets_qos_2_once(nodes, homes):
    got, sent = {1: [], 2: []}, list(range(150))
    MqttWire(nodes[0], "reader", HOUR, version=4).subscribe("a", 2).leave()
    reader, writer = clients = [paho.Client(paho.CallbackAPIVersion.VERSION2, it, clean_session=False) for it in ("reader", "writer")]
    reader.on_message = lambda _, __, message: got[message.qos].append(int(message.payload))

    def run_until(holds):
        def has_run():
            for client in clients * 20:
                if holds():
                    return True
                if client.loop(0.002) != paho.MQTT_ERR_SUCCESS:
                    node = next(node for node in nodes if node.process)
                    client.connect(node.host, node.ports["mqtt"], HOUR)
            return False

        until(has_run, "the messages have arrived")

    for client, home in zip(clients, homes, strict=True):
        client.connect(nodes[home].host, nodes[home].ports["mqtt"], HOUR)
    run_until(writer.is_connected)
    for number in sent:
        for qos in got:
            writer.publish("a", number, qos)
    run_until(lambda: len(got[2]) >= 20)
    nodes[0].kill()
    for count in range(30, len(sent) + 1, 10):
        run_until(lambda count=count: all(len(set(it)) >= count for it in got.values()))
    assert (sorted(set(got[1])), sorted(got[2])) == (sent, sent)
