"""A full queue or a full store of retained messages costs an MQTT publisher its acknowledgement, and not its connection."""

import pytest
from harness.cluster import ctl
from harness.federation import until
from harness.mqtt_wire import DISCONNECT, PUBACK, PUBCOMP, PUBREC, PUBREL, SUBACK, MqttWire, sized, text
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
HOUR = 3600


@pytest.fixture(scope="module")
def node(launch):
    limits = {"mqtt.retained_message_store.max_messages": 2, "mqtt.retained_message_store.max_size_bytes": 10_000}
    enable(server := launch("mqtt", **{"handshake_timeout": 120_000, **limits}))
    with server.start():
        yield server


@pytest.fixture
def filler(node):
    """A client that has filled the store with the topics `1` and `2`."""
    client = MqttWire(node, "")
    assert [client.publish(topic, b"x", retain=True) for topic in "12"] == [0x10, 0x10]
    yield client
    for topic in "1", "2", "new":
        client.publish(topic, b"", retain=True)


def assert_withheld(client, topic, body, qos, **options):
    """Acknowledgements keep their order, so that of a later message shows that one is missing."""
    client.start(topic, body, qos, packet_id=7, **options)
    client.start("nobody", b"", packet_id=8)
    assert client.expect(PUBACK) == b"\0\x08"


def retained_body(node, topic):
    reader = MqttWire(node, "").subscribe(topic)
    reader.publish(topic, b"none")
    return reader.receive().body


@pytest.mark.parametrize(("qos", "expiry_s"), [(1, 0), (1, HOUR), (2, 0), (2, HOUR)])
def test_version_3_publisher_stays_connected_beside_a_full_queue(node, name, qos, expiry_s):
    MqttWire(node, f"{name}full", HOUR).subscribe(name, 2).leave()
    ctl(node, "set_policy", name, f"{name}full", '{"max-length": 0, "overflow": "reject-publish"}')
    healthy, writer = MqttWire(node, "").subscribe(name), MqttWire(node, name, expiry_s, version=4)
    for _ in range(qos):
        assert_withheld(writer, name, b"once", qos)
    assert MqttWire(node, "").publish(name, b"end") == 0x97
    assert healthy.bodies(2) == [b"once", b"end"]
    parts = ("withheld the acknowledgement of an MQTT message", f"mqtt-subscription-{name}full")
    until(lambda: any(all(part in line for part in parts) for line in node.log().splitlines()), "the warning names the full queue")


def test_resend_before_the_refusal_is_not_acknowledged(node, name):
    MqttWire(node, f"{name}full", HOUR).subscribe(name, 2).leave()
    ctl(node, "set_policy", name, f"{name}full", '{"max-length": 0, "overflow": "reject-publish"}')
    writer, packet = MqttWire(node, name, version=4), sized(text(name) + b"\0\x07body")
    writer.socket.sendall(b"\x34" + packet + b"\x3c" + packet)
    writer.start("nobody", b"", packet_id=8)
    assert writer.expect(PUBACK) == b"\0\x08"


@pytest.mark.parametrize(("qos", "expiry_s"), [(1, 0), (2, 0), (2, HOUR)])
def test_version_5_publisher_learns_which_messages_are_not_retained(node, name, filler, qos, expiry_s):
    reader, writer = MqttWire(node, "").subscribe("new"), MqttWire(node, name, expiry_s)
    sent = [("new", b"refused"), ("1", b"replaced"), ("gone", b"x"), ("gone", b""), ("2", b""), (name, b"fits"), (name, b"")]
    packets = (bytes([0x31 | qos << 1]) + sized(text(topic) + bytes([0, at + 1, 0]) + body) for at, (topic, body) in enumerate(sent))
    writer.socket.sendall(b"".join(packets))
    codes = [int.from_bytes(writer.expect(PUBACK if qos == 1 else PUBREC)[2:]) for _ in sent]
    # The third message is refused unless it shares a commit with its removal.
    assert codes[:2] + codes[3:] == [0x97, 0x10, 0x10, 0x10, 0x10, 0x10]
    assert (retained_body(node, "new"), reader.bodies(1), retained_body(node, "1")) == (b"none", [b"none"], b"replaced")
    assert (writer.publish("new", b"again", qos, retain=True), retained_body(node, "new")) == (0, b"again")


@pytest.mark.parametrize("qos", [1, 2])
def test_version_3_resend_is_acknowledged_once_it_is_retained(node, name, filler, qos):
    for _ in range(2):
        assert_withheld(MqttWire(node, name, HOUR, version=4), "new", b"state", qos, retain=True)
    filler.publish("2", b"", retain=True)
    MqttWire(node, name, HOUR, version=4).publish("new", b"state", qos, retain=True, packet_id=7)
    assert retained_body(node, "new") == b"state"


@pytest.mark.parametrize(("version", "qos", "expiry_s"), [(5, 1, 0), (5, 2, HOUR), (4, 1, 0), (4, 2, 0), (4, 2, HOUR)])
def test_refused_replacement_reaches_nobody_and_keeps_the_older_message(node, name, filler, version, qos, expiry_s):
    reader, writer = MqttWire(node, "").subscribe("1"), MqttWire(node, name, expiry_s, version=version)
    for _ in range(2):
        if version == 5:
            assert writer.publish("1", bytes(10_000), qos, retain=True) == 0x97
        else:
            assert_withheld(writer, "1", bytes(10_000), qos, retain=True)
    assert (retained_body(node, "1"), reader.bodies(2)) == (b"x", [b"x", b"none"])


def test_resend_does_not_replace_a_newer_retained_message(node, name, filler):
    for _ in range(2):
        (writer := MqttWire(node, name, HOUR)).start("1", b"older", 2, retain=True)
        writer.expect(PUBREC)
        assert retained_body(node, "1") == (b"newer" if writer.is_resumed else b"older")
        filler.publish("1", b"newer", retain=True)
    writer.ack(PUBREL, 1, PUBCOMP)


def test_no_packet_exceeds_the_maximum_size_of_the_client(node):
    client = MqttWire(node, "small", properties=b"\x27" + (40).to_bytes(4))
    client.send(0x82, b"\0\1\0" + b"".join(text(f"t{number}") + b"\0" for number in range(40)))
    client.send(0x82, b"\0\2\0" + text("fits") + b"\0")
    assert client.expect(SUBACK) == b"\0\2\0\0"


def test_drained_node_says_that_it_shuts_down(launch):
    enable(server := launch("drained"))
    with server.start():
        client = MqttWire(server, "device")
        ctl(server, "drain")
        assert client.expect(DISCONNECT)[0] == 0x8B
