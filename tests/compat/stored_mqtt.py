"""MQTT's state in the stored data: sessions with unfinished QoS 2 transfers, a delayed will and a retained message."""

from typing import Any

from harness.mqtt_wire import PUBCOMP, PUBREC, PUBREL, MqttWire, Will
from harness.servers import free_port

FOREVER = 2**32 - 1


def listen(nodes: Any) -> None:
    """Opens an MQTT port at the first node's next start."""
    node = nodes.nodes[0]
    node.ports = {"mqtt": free_port()}
    node.settings["mqtt.listeners.tcp.default"] = f"{node.host}:{node.ports['mqtt']}"
    # Any node may lead the metadata, and would end the empty sessions once a fixture is a day old.
    for member in nodes.nodes:
        member.settings["mqtt.max_session_expiry_interval_seconds"] = "infinity"


def write(nodes: Any, name: str) -> None:
    client = MqttWire(nodes.nodes[0], name, FOREVER).subscribe(f"mqtt/{name}", 2)
    client.start(f"mqtt/{name}", b"stored", 2, retain=True)
    client.expect(PUBREC)
    client.ack(PUBREC, client.receive(ack=False).id, PUBREL)
    client.leave()
    MqttWire(nodes.nodes[0], f"{name}-will", FOREVER, will=Will(f"mqtt/{name}", FOREVER)).leave(b"\x04")


def check(nodes: Any, names: list[str]) -> None:
    for name in names:
        client = MqttWire(nodes.nodes[0], name, FOREVER)
        client.send(PUBCOMP, client.expect(PUBREL))
        client.publish(f"mqtt/{name}", b"a resend, which is dropped", 2)
        MqttWire(nodes.nodes[0], f"{name}-will").leave()
        assert client.bodies(1) + client.subscribe(f"mqtt/{name}", 2).bodies(1) == [f"{name}-will".encode(), b"stored"]
        client.leave()
