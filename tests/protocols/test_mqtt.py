"""MQTT on one node: with paho, with Mosquitto's clients, and packet by packet."""

import queue
import random
import shutil
import socket
import subprocess
from pathlib import Path

import paho.mqtt.client as paho
import pika
import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from harness.management import DEADLINE_S
from harness.manual import shell_blocks
from harness.mqtt_wire import DISCONNECT, PUBACK, PUBREC, MqttWire, Will, sized, text
from harness.paths import ROOT
from harness.protocols import enable
from harness.switches import missing_tool

pytestmark = pytest.mark.leveret_only
HOUR = 3600


def started(launch, settings=None):
    enable(server := launch("mqtt", **{"handshake_timeout": 120_000, **(settings or {})}))
    return server.start()


@pytest.fixture(scope="module")
def node(launch):
    with started(launch) as server:
        yield server


def queues(node, part):
    return sorted(row["name"] for row in rows(node, "list_queues", "name") if part in row["name"])


def test_example_of_the_manual(node):
    if not (shutil.which("mosquitto_pub") and shutil.which("mosquitto_sub")):
        missing_tool("Mosquitto's clients are not installed")
    script = shell_blocks(ROOT / "docs/clients/mqtt.md")[0].replace("1883", str(node.ports["mqtt"]))
    assert subprocess.check_output(["sh", "-ec", script], timeout=DEADLINE_S) == b"sensors/hall/temperature 21.5\n" * 2


@pytest.mark.parametrize("version", [paho.MQTTv31, paho.MQTTv311, paho.MQTTv5])
def test_paho_gets_each_qos_in_order(node, name, version):
    client, got = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=version), queue.Queue()
    client.on_connect = lambda *_: client.subscribe(f"{name}/#", 2)
    client.on_subscribe = lambda *_: got.put(None)
    client.on_message = lambda _, __, it: got.put((it.topic, it.payload, it.qos))
    client.connect(node.host, node.ports["mqtt"], HOUR)
    client.loop_start()
    got.get(timeout=DEADLINE_S)
    for qos in range(3):
        sent = [(f"{name}/{size}", random.Random(size).randbytes(size), qos) for size in [*range(30), 600_000]]
        for message in sent:
            client.publish(*message)
        assert [got.get(timeout=DEADLINE_S) for _ in sent] == sent
    client.disconnect()
    client.loop_stop()


def test_properties_cross_to_amqp_and_back(node, name):
    mapped = b"\x01\x01\x03" + text("a/b") + b"\x08" + text("re/ply") + b"\x09" + text("c") + b"\x26" + text("k") + text("v")
    with pika.BlockingConnection(pika.URLParameters(node.url())) as connection:
        channel = connection.channel()
        channel.queue_declare(name, exclusive=True)
        channel.queue_bind(name, "amq.topic", f"{name}.*")
        client = MqttWire(node, name).subscribe(name)
        assert client.publish(f"{name}/v1.2", b"x", properties=mapped) == 0
        method, got, _ = channel.basic_get(name, auto_ack=True)
        assert (method.routing_key, got.content_type, got.correlation_id, got.delivery_mode) == (f"{name}.v1/2", "a/b", "c", 2)
        assert got.headers == {"x-mqtt-utf8": True, "x-reply-to-topic": "re.ply", "k": "v"}
        channel.basic_publish("amq.topic", name, b"", got)
        assert client.receive().properties == mapped
    unusual = b"".join(b"\x26" + text(key) + text(name) for key in ["k", "k", "CC", "x-mqtt-retained-for", "n" * 300])
    client.publish(name, b"", properties=unusual)
    assert ((got := client.receive()).properties, got.retain) == (unusual, False)
    assert client.publish(f"{name}/no/body", b"") == 0x10


@pytest.mark.parametrize(("topic_filter", "other", "matching"), [
    ("N/+", "N/a/b", "N/a.b"), ("N/*", "N/a", "N/*"), ("+/N", "$a/N", "/N"), ("$N/#", "N", "$N"),
    ("N/+/b", "N/LONG/a", "N/LONG/b"), ("N/LONG/b", "N/LONG/a", "N/LONG/b"),
])
def test_filter_selects_live_and_retained_messages(node, name, topic_filter, other, matching):
    topic_filter, other, matching = (it.replace("LONG", "é" * 30_000).replace("N", name) for it in (topic_filter, other, matching))
    client = MqttWire(node, name * 10).subscribe(topic_filter)
    for topic in other, matching:
        client.publish(topic, b"x", retain=True)
    assert client.receive()[:4] == (matching, b"x", 1, False)
    assert client.subscribe(topic_filter).receive()[:4] == (matching, b"x", 1, True)
    client.publish(matching, b"", retain=True)
    client.subscribe(topic_filter).publish(matching, b"last")
    assert client.bodies(2) == [b"", b"last"]


def test_many_retained_messages_precede_live_ones(node, name):
    client, bodies = MqttWire(node, name), [b"%04d" % number for number in range(1200)]
    for body in bodies:
        client.start(f"{name}/{body.decode()}", body, 0, retain=True)
    client.publish(f"{name}/expired", b"x", retain=True, properties=b"\x02\0\0\0\0")
    client.subscribe(f"{name}/#", 0).publish(name, b"live")
    assert client.bodies(1201) == [*bodies, b"live"]


def test_subscription_options_are_resumed_and_replaced(node, name):
    other = MqttWire(node, "")
    other.publish(name, b"old", retain=True)
    # QoS 2, No Local, Retain As Published, and no retained messages.
    MqttWire(node, name, HOUR).subscribe(name, 0x2E, b"\x0b\x07").subscribe(name, 0x2E, b"\x0b\x07").leave()
    client = MqttWire(node, name, HOUR)
    client.publish(name, b"own")
    other.publish(name, b"new", 2, retain=True)
    assert ((got := client.receive())[1:4], got.properties) == ((b"new", 2, True), b"\x0b\x07")
    client.subscribe(name, 0x10).publish(name, b"own")
    assert client.receive()[1:3] == (b"own", 0)
    assert (client.unsubscribe(name), client.unsubscribe(name), client.publish(name, b"")) == (0, 0x11, 0x10)


def test_limits_and_aliases_of_the_client(node, name):
    client = MqttWire(node, name, properties=b"\x21\0\1\x22\0\1\x27\0\0\0\xc8").subscribe(name).subscribe(f"$share/g/{name}/s")
    for topic, body in (name, bytes(200)), ("", b"a"), ("", b"b"):
        client.publish(topic, body, properties=b"\x23\0\5")
    first = client.receive(ack=False)
    client.publish(f"{name}/s", b"c")
    client.ping()
    assert (first.topic, first.body, first.properties, client.inbox) == (name, b"a", b"\x23\0\1", [])
    client.ack(PUBACK, first.id)
    assert {client.receive()[:2] for _ in range(2)} == {("", b"b"), (f"{name}/s", b"c")}


def test_topic_of_one_byte_gets_no_alias(node, name):
    client = MqttWire(node, name, properties=b"\x22\0\1").subscribe("~").subscribe(name)
    for topic, properties in ("~", b""), (name, b"\x23\0\1"):
        client.publish(topic, b"")
        assert ((got := client.receive()).topic, got.properties) == (topic, properties)


def test_shared_subscription_lasts_as_long_as_a_member(node, name):
    shared = f"$share/workers/{name}"
    first, second = (MqttWire(node, name + it, HOUR).subscribe(shared, 2, code=1) for it in "ab")
    for body in b"1", b"2":
        first.publish(name, body)
    held = first.receive(ack=False).body
    assert {held, second.receive().body} == {b"1", b"2"}
    second.leave()
    MqttWire(node, name + "a").leave()
    second = MqttWire(node, name + "b", HOUR)
    assert (second.receive().body, second.unsubscribe(shared), queues(node, name)) == (held, 0, [])


def test_session_expires_as_its_disconnect_says(node, name):
    client = MqttWire(node, name, HOUR).subscribe("a", 0).subscribe("b")
    assert queues(node, name) == [f"mqtt-subscription-{name}qos{qos}" for qos in (0, 1)]
    client.leave(b"\0" + sized(b"\x11\0\0\0\1"))
    until(lambda: not queues(node, name), "the session has expired")
    assert not MqttWire(node, name, HOUR).is_resumed


def test_deleted_queue_ends_the_connection_and_its_transfers(node, name):
    client = MqttWire(node, name, HOUR).subscribe(name, 2)
    client.publish(name, b"deleted", 2)
    held = client.receive(ack=False)
    ctl(node, "delete_queue", f"mqtt-subscription-{name}qos1")
    assert client.expect(DISCONNECT)[0] == 0x98
    client = MqttWire(node, name, HOUR)
    assert not client.is_resumed
    client.subscribe(name, 2).publish(name, b"new", 2)
    assert client.receive() == held._replace(body=b"new")


def test_wills(node, name):
    watcher = MqttWire(node, name).subscribe(name)
    MqttWire(node, "withdrawn", will=Will(name)).leave()
    MqttWire(node, "resumed", HOUR, will=Will(name, HOUR)).socket.close()
    MqttWire(node, "resumed", HOUR).leave(b"\0" + sized(b"\x11\0\0\0\0"))
    MqttWire(node, "asked", will=Will(name, HOUR)).leave(b"\x04")
    assert watcher.bodies(1) == [b"asked"]
    displaced = MqttWire(node, "displaced", will=Will(name)).subscribe("a")
    MqttWire(node, "displaced").subscribe("a")
    assert (displaced.expect(DISCONNECT)[0], watcher.bodies(1)) == (0x8E, [b"displaced"])
    MqttWire(node, "delayed", HOUR, will=Will(name, 1, retain=True)).socket.close()
    assert [watcher.receive()[1:4], watcher.subscribe(name).receive()[1:4]] == [(b"delayed", 1, False), (b"delayed", 1, True)]


def test_silent_client_is_disconnected(node):
    with socket.create_connection((node.host, node.ports["mqtt"]), DEADLINE_S) as silent:
        silent.sendall(b"\x10" + sized(text("MQTT") + b"\4\2\0\1" + text("")))
        assert b"\x20\2\0\0".startswith(silent.makefile("rb").read())


def test_resend_after_a_refusal_reaches_each_queue_once(node, name):
    for suffix in "full", "free":
        MqttWire(node, name + suffix, HOUR).subscribe(name, 2).leave()
    ctl(node, "set_policy", name, f"{name}full", '{"max-length": 1, "overflow": "reject-publish"}')
    writer = MqttWire(node, name, HOUR)
    assert [writer.publish(name, body) for body in (b"1", b"2")] == [0, 0x97]
    # Version 3 cannot refuse a message. Its PUBREC is missing before the next PUBACK.
    (writer := MqttWire(node, name, HOUR, version=4)).start(name, b"3", 2)
    writer.publish(f"{name}/nobody", b"", packet_id=2)
    ctl(node, "clear_policy", name)
    writer = MqttWire(node, name, HOUR, version=4)
    for body in b"3", b"4":
        writer.publish(name, body, 2)
    assert MqttWire(node, name + "full", HOUR).bodies(3) == [b"1", b"3", b"4"]
    assert MqttWire(node, name + "free", HOUR).bodies(4) == [b"1", b"2", b"3", b"4"]


@pytest.mark.parametrize(("packet", "reason"), [
    (b"\x30\xff\xff\xff\xff", 0x81), (b"\x30\xff\xff\xff\x7f", 0x95), (b"\x36\6\0\1a\0\1\0", 0x81), (b"\x30\4\0\1\xff\0", 0x81),
    (b"\x30\4\0\1#\0", 0x90), (b"\x30\7\0\1a\3\x23\0\0", 0x94), (b"\x30\6\0\0\3\x23\0\1", 0x82), (b"\x32\6\0\1a\0\0\0", 0x82),
    (b"\x10\0", 0x82), (b"\x82\3\0\1\0", 0x82), (b"\xe0\7\0\5\x11\0\0\0\1", 0x82), (b"\xc0\1\0", 0x81),
])
def test_malformed_packet_ends_the_connection_with_its_reason(node, packet, reason):
    (client := MqttWire(node, "")).socket.sendall(packet)
    assert client.expect(DISCONNECT)[0] == reason
    client.await_close()


def test_random_sequences_of_packets_leave_the_node_serving(node, name):
    draw, topic = random.Random(1883), text(name)
    packets = [
        *((kind, bytes([0, number])) for kind in (0x40, 0x50, 0x62, 0x70) for number in (1, 2)),
        *((kind, topic + b"\0\1\0x") for kind in range(0x30, 0x36)),
        *((0x82, b"\0\1\0" + it + bytes([qos])) for qos in range(3) for it in (topic, text(f"$share/g/{name}"))),
        *((0xA2, b"\0\1\0" + it) for it in (topic, text(f"$share/g/{name}"))),
    ]
    for _ in range(40):
        client = MqttWire(node, name, draw.choice([0, HOUR, HOUR]))
        assert client.code == 0
        client.socket.sendall(b"".join(bytes([kind]) + sized(body) for kind, body in draw.choices(packets, k=25)) + b"\xe0\0")
        client.await_close()
    MqttWire(node, name).leave()
    assert not queues(node, name)


def test_refused_connects(node):
    refused = [{"login": ("guest", "wrong")}, {"login": ("missing:guest", "guest")}]
    assert [MqttWire(node, "a", version=version, **it).code for version in (4, 5) for it in refused] == [4, 5, 0x86, 0x87]
    assert [MqttWire(node, "", HOUR, version=version).code for version in (4, 6)] == [2, 1]
    assert "reserved" in ctl(node, "set_parameter", "internal_session", "a", '[0, "Expire"]', code=None)


def test_permissions_cover_wills_retained_messages_and_sessions(launch):
    with started(launch, {"mqtt.disconnect_on_unauthorized": "false", "mqtt.retained_message_store.max_messages": 2}) as node:
        ctl(node, "add_user", *(login := ("device", "secret")))
        ctl(node, "set_permissions", "device", "device|share", ".*", ".*")
        ctl(node, "set_topic_permissions", "device", "amq.topic", "^{client_id}", "^{client_id}")
        owner = MqttWire(node, "owner", HOUR).subscribe("unused")
        owner.publish("private", b"kept", retain=True)
        assert [MqttWire(node, "owner", login=login).code, MqttWire(node, "device", login=login, will=Will("private")).code] == [0x87] * 2
        device = MqttWire(node, "device", login=login).subscribe("private", code=0x87).subscribe("$share/g/private", code=0x87)
        assert [device.publish("private", b"forged", qos, retain=True) for qos in (1, 2)] == [0x87] * 2
        for client_id, topic, code in ("|", "private", 0x87), ("v1.2", "v1.2/a", 0x10):
            assert MqttWire(node, client_id, login=login).publish(topic, b"") == code
        device.subscribe("device/#")
        for body in "fits", "beyond":
            device.publish(f"device/{body}", body.encode(), retain=True)
        assert (device.bodies(1), owner.subscribe("#").bodies(2), queues(node, "share")) == ([b"fits"], [b"fits", b"kept"], [])
        until(lambda: "retained messages is full" in node.log(), "the limit is logged")


def test_port_selects_the_virtual_host(node, name):
    ctl(node, "add_vhost", name)
    ctl(node, "set_permissions", "-p", name, "guest", ".*", ".*", ".*")
    named = MqttWire(node, name, login=(f"{name}:guest", "guest")).subscribe(name)
    assert MqttWire(node, name).publish(name, b"elsewhere") == 0x10
    ctl(node, "set_global_parameter", "mqtt_port_to_vhost_mapping", f'{{"{node.ports["mqtt"]}": "{name}"}}')
    mapped = MqttWire(node, "")
    ctl(node, "clear_global_parameter", "mqtt_port_to_vhost_mapping")
    mapped.publish(name, b"here")
    assert named.bodies(1) == [b"here"]


def test_backup_has_sessions_wills_and_retained_messages(launch, tmp_path):
    with started(launch) as source, started(launch) as target:
        reader = MqttWire(source, "reader", HOUR).subscribe("a", 2).subscribe("$share/g/will")
        writer = MqttWire(source, "writer", will=Will("will"))
        writer.publish("a", b"read", 2)
        reader.receive()
        reader.leave()
        writer.start("a", b"queued", 2, retain=True, properties=b"\x02" + HOUR.to_bytes(4))
        writer.expect(PUBREC)
        for server, verb in (source, "backup"), (target, "restore"):
            subprocess.run([server.binary, verb, "--data-dir", server.data_dir, tmp_path / "backup"], check=True)
        reader = MqttWire(target, "reader", HOUR)
        assert (reader.is_resumed, sorted(reader.bodies(2))) == (1, [b"queued", b"writer"])
        assert reader.subscribe("+").receive()[:4] == ("a", b"queued", 1, True)


@pytest.mark.parametrize("scenario", ["mqtt --persistent --pairs=2 --messages=50", "mqtt-sessions --sessions=100 --hold=0"])
def test_benchmark_delivers_every_message(node, scenario):
    command = [Path(node.binary).with_name("leveret-bench"), *scenario.split(), "--uri", f"mqtt://{node.host}:{node.ports['mqtt']}"]
    assert "CLEAN: 100 delivered" in subprocess.check_output(command, text=True)


@pytest.mark.parametrize(("configure", "read", "expiry_s"), [("subscription", ".*", 0), (".*", "amq|share", HOUR), (".*", "amq|subscription", HOUR)])
def test_refused_user_leaves_a_shared_subscription_intact(node, name, configure, read, expiry_s):
    ctl(node, "add_user", *(login := (name, "secret")))
    ctl(node, "set_permissions", name, f"^mqtt-({configure})", ".*", f"^(mqtt-)?({read})")
    MqttWire(node, name, HOUR).subscribe("unused").subscribe(f"$share/g/{name}").leave()
    MqttWire(node, "").publish(name, b"kept")
    assert MqttWire(node, name, expiry_s, login=login).code == 0x87
    assert MqttWire(node, name, HOUR).bodies(1) == [b"kept"]


@pytest.mark.parametrize(("client_id", "topic_filter"), [("*", "+"), ("+", "+"), ("#", "#"), ("a.*.#", "a/+/#")])
def test_client_id_in_a_permission_allows_no_wildcard(node, name, client_id, topic_filter):
    ctl(node, "add_user", *(login := (name, "secret")))
    ctl(node, "set_permissions", name, ".*", ".*", ".*")
    ctl(node, "set_topic_permissions", name, "amq.topic", "", r"^(public|own\.{client_id})$")
    for prefix in "", "$share/g/":
        MqttWire(node, client_id, login=login).subscribe("public").subscribe(f"{prefix}own/{topic_filter}", code=0x87).await_close()


@pytest.mark.parametrize("qos", [0, 1])
def test_session_is_not_present_after_its_queue_was_deleted(node, name, qos):
    client = MqttWire(node, name, HOUR).subscribe(name, qos).subscribe(f"{name}/other", 1 - qos)
    client.start(f"{name}/other", b"unreleased", 2)
    client.expect(PUBREC)
    assert client.bodies(1) == [b"unreleased"]
    client.leave()
    MqttWire(node, "").publish(f"{name}/other", b"kept")
    ctl(node, "delete_queue", f"mqtt-subscription-{name}qos{qos}")
    client = MqttWire(node, name, HOUR)
    assert (client.is_resumed, client.bodies(1)) == (0, [b"kept"])
    client.leave()
    client = MqttWire(node, name, HOUR).subscribe(name, qos)
    client.publish(name, b"same packet id", 2)
    assert (client.is_resumed, client.bodies(1)) == (1, [b"same packet id"])
