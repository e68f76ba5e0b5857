"""The filters of one SUBSCRIBE or UNSUBSCRIBE share a commit, and `mqtt.sparkplug` changes their binding keys."""

import contextlib
import re

import pika
import pytest
from harness.cluster import Cluster, ctl, equal_mirrors, rows
from harness.federation import channel_to, until
from harness.management import Api
from harness.mqtt_wire import SUBACK, UNSUBACK, MqttWire, text
from harness.protocols import enable
from harness.servers import free_port

pytestmark = pytest.mark.leveret_only
HOUR = 3600


def subscribe(client, filters, qos):
    client.send(0x82, b"\0\1\0" + b"".join(text(it) + bytes([qos]) for it in filters))
    return list(client.expect(SUBACK)[3:])


def unsubscribe(client, filters):
    client.send(0xA2, b"\0\1\0" + b"".join(map(text, filters)))
    return list(client.expect(UNSUBACK)[3:])


@pytest.fixture(scope="module")
def nodes(pytestconfig, tmp_path_factory):
    settings = {"handshake_timeout": 120_000, "cluster_partition_handling": "ignore", "cluster.silence_ms": 5000}
    with contextlib.closing(Cluster(pytestconfig.getoption("--binary"), tmp_path_factory.mktemp("subscribes"), **settings)) as cluster:
        for node in cluster.nodes:
            enable(node)
            node.metrics = Api(free_port(), None)
            node.settings |= {"prometheus.tcp.ip": "127.0.0.1", "prometheus.tcp.port": node.metrics.port}
        cluster.start()
        for node in cluster.nodes:
            until(lambda node=node: MqttWire(node, "").code == 0, "the new cluster has committed its version")
        yield cluster.nodes
        equal_mirrors(cluster.nodes)


def commit_index(node):
    return int(re.search(rb'^leveret_group_commit_index{[^}]*group="0"[^}]*} (\d+)', node.metrics.send("GET", "/metrics").body, re.M)[1])


@pytest.mark.parametrize("expiry_s", [0, HOUR])
@pytest.mark.parametrize(("prefix", "count"), [("", 250), ("$share/g/", 20)])
def test_filters_of_one_packet_share_one_commit(nodes, name, expiry_s, prefix, count):
    client = MqttWire(nodes[0], name, expiry_s).subscribe("first", 0).subscribe("second", 1)
    filters = [f"{prefix}{name}/{number}" for number in range(count)]

    def codes(action, *arguments):
        before = commit_index(nodes[0])
        found = action(client, filters, *arguments)
        # The ends of earlier connections and the cluster's own entries may be among them.
        assert commit_index(nodes[0]) - before < 10
        return found

    assert [codes(subscribe, qos) for qos in (0, 0, 1)] == [[qos] * count for qos in (0, 0, 1)]
    writer = MqttWire(nodes[1], "")
    assert (writer.publish(f"{name}/{count - 1}", b"x"), client.receive()[1:3]) == (0, (b"x", 1))
    assert codes(unsubscribe) == [0] * count
    assert writer.publish(f"{name}/0", b"x") == 0x10
    if expiry_s:
        client = MqttWire(nodes[2], name, expiry_s)
        assert client.is_resumed
    client.leave()
    writer.leave()


def test_packet_that_exceeds_one_commit(nodes, name):
    filters = [f"{name}/{number}/{'x' * 400}" for number in range(1100)]
    assert subscribe(MqttWire(nodes[0], name, HOUR), filters, 1) == [1] * len(filters)
    client = MqttWire(nodes[1], name, HOUR)
    assert (client.is_resumed, {client.publish(it, b"") for it in filters[::100]}) == (1, {0})


@pytest.mark.parametrize("is_cluster", [False, True])
def test_limit_refuses_only_the_filters_beyond_it(nodes, launch, name, is_cluster):
    with contextlib.ExitStack() as stack:
        if not is_cluster:
            enable(node := launch("mqtt"))
        node = nodes[0] if is_cluster else stack.enter_context(node.start())
        ctl(node, "add_vhost", name)
        ctl(node, "set_permissions", "-p", name, "guest", ".*", ".*", ".*")
        ctl(node, "set_vhost_limits", "-p", name, '{"max-queues": 3}')
        login = (f"{name}:guest", "guest")
        client = MqttWire(node, name, HOUR, login=login)
        assert subscribe(client, ["own", "#/invalid", *(f"$share/g/{number}" for number in range(4)), "last"], 1) == [1, 0x8F, 1, 1, 0x97, 0x97, 1]
        client.await_close()
        client = MqttWire(node, name, HOUR, login=login)
        assert (client.is_resumed, [client.publish(it, b"") for it in ("own", "1", "2", "last")]) == (1, [0, 0, 0x10, 0])


def test_sparkplug_namespace(launch):
    enable(node := launch("mqtt", handshake_timeout=120_000))
    with node.start():
        MqttWire(node, "edge", HOUR).subscribe("spBv1.0/plant/NCMD/#").subscribe("$share/g/spBv1.0/STATE").leave()
        node.stop()
        node.settings["mqtt.sparkplug"] = "true"
        edge = MqttWire(node.start(), "edge", HOUR)
        keys = {row["routing_key"] for row in rows(node, "list_bindings", "destination_name", "routing_key") if "edge" in row["destination_name"]}
        assert (edge.is_resumed, keys) == (1, {"spBv1___0.plant.NCMD.#", "mqtt-subscription-edgeqos1"})
        channel = channel_to(node.url())
        for topic in "plant.NCMD.edge", "STATE":
            channel.basic_publish("amq.topic", f"spBv1___0.{topic}", b"", pika.BasicProperties(headers={"x-reply-to-topic": "spAv10___12.a"}))
            assert ((got := edge.receive()).topic, got.properties) == (f"spBv1.0/{topic.replace('.', '/')}", b"\x08" + text("spAv10.12/a"))
        channel.queue_declare("all", durable=True)
        channel.queue_bind("all", "amq.topic", "#")
        mapped = {"spBv1.0/a/b.c": "spBv1___0.a.b/c", "spCv1.0/a": "spCv1/0.a", "spBv1.x/a": "spBv1/x.a", "a/spBv1.0/b": "a.spBv1/0.b"}
        for topic, key in mapped.items():
            edge.publish(topic, b"x", retain=True, properties=b"\x08" + text(topic))
            method, properties, _ = channel.basic_get("all", auto_ack=True)
            assert (method.routing_key, properties.headers["x-reply-to-topic"]) == (key, key)
        assert edge.subscribe("spBv1.0/+/#").receive()[:4] == ("spBv1.0/a/b.c", b"x", 1, True)
