"""The normative statements of MQTT about expiry, resends and retained messages.

A docstring has the numbers of its statements in MQTT 3.1.1 and in MQTT 5.0. Expiry exists only in version 5.
"""

import socket
import time

import pytest
from harness.cluster import ctl, rows
from harness.federation import until
from harness.mqtt_wire import DISCONNECT, PUBACK, PUBCOMP, PUBREC, PUBREL, MqttWire, Will, connect_packet, sized, text
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
HOUR = 3600
versions = pytest.mark.parametrize("version", [4, 5])


@pytest.fixture(scope="module")
def node(launch):
    enable(server := launch("mqtt", handshake_timeout=120_000))
    with server.start():
        yield server


def expiry(seconds):
    return b"\x02" + seconds.to_bytes(4)


def seconds_left(message):
    assert message.properties[0] == 2
    return int.from_bytes(message.properties[1:5])


def before_marker(client, topic):
    """The messages that precede a new one with QoS 1, to which the client must be subscribed."""
    client.publish(topic, b"marker")
    got = []
    while (message := client.receive()).body != b"marker":
        got.append(message)
    return got


def retained(node, topic_filter, version=5, options=1):
    """The topics, bodies and QoS of what a new subscription gets."""
    client = MqttWire(node, "", version=version).subscribe(topic_filter, options).subscribe("marker", options & 3)
    got = before_marker(client, "marker")
    client.leave()
    assert all(it.retain for it in got)
    return [it[:3] for it in got]


def has_queue(node, name):
    return any(name in row["name"] for row in rows(node, "list_queues", "name"))


# Retained messages


@versions
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_retained_message_replaces_the_older_one_and_keeps_its_qos(node, name, version, qos):
    """3.1.1: MQTT-3.3.1-5, MQTT-3.3.1-6, MQTT-3.3.1-7, MQTT-3.3.1-8, MQTT-3.8.4-6. 5.0: MQTT-3.3.1-5, MQTT-3.3.1-9, MQTT-3.8.4-8."""
    client = MqttWire(node, name, version=version)
    client.publish(name, b"old", retain=True)
    client.publish(name, b"new", qos, retain=True)
    client.ping()
    assert [retained(node, name, version, granted) for granted in range(3)] == [[(name, b"new", min(qos, it))] for it in range(3)]


@versions
def test_empty_retained_message_is_delivered_and_removes_the_stored_one(node, name, version):
    """3.1.1: MQTT-3.3.1-9, MQTT-3.3.1-10, MQTT-3.3.1-11. 5.0: MQTT-3.3.1-6, MQTT-3.3.1-7, MQTT-3.3.1-12."""
    client = MqttWire(node, name, version=version).subscribe(name)
    for body in b"stored", b"":
        client.publish(name, body, retain=True)
        assert client.receive()[:4] == (name, body, 1, False)
    assert retained(node, name, version) == []


@versions
def test_message_without_the_flag_leaves_the_retained_one(node, name, version):
    """3.1.1: MQTT-3.3.1-12. 5.0: MQTT-3.3.1-8."""
    client = MqttWire(node, name, version=version)
    client.publish(f"{name}/a", b"kept", retain=True)
    for topic, body in ("a", b"other"), ("a", b""), ("b", b"other"):
        client.publish(f"{name}/{topic}", body)
    assert retained(node, f"{name}/#", version) == [(f"{name}/a", b"kept", 1)]


@versions
def test_retained_message_outlives_the_session_of_its_publisher(node, name, version):
    """3.1.1: MQTT-3.1.2-7. 5.0: section 4.1."""
    (client := MqttWire(node, name, HOUR, version=version)).publish(name, b"kept", retain=True)
    client.leave()
    MqttWire(node, name, version=version).leave()
    assert retained(node, name, version) == [(name, b"kept", 1)]


@versions
def test_repeated_subscribe_gets_the_retained_message_again_and_misses_nothing(node, name, version):
    """3.1.1: MQTT-3.8.4-3, MQTT-3.8.4-4. 5.0: MQTT-3.8.4-3, MQTT-3.8.4-4, MQTT-3.8.4-5."""
    client = MqttWire(node, name, version=version)
    client.publish(name, b"kept", retain=True)
    client.subscribe(name).publish(name, b"live")
    client.send(0x82, b"\0\1" + client.listed() + (text(name) + b"\2") * 2)
    assert client.expect(0x90).endswith(b"\2\2")
    assert [it.body for it in before_marker(client, name)] == [b"kept", b"live", b"kept", b"kept"]


@pytest.mark.parametrize(("handling", "counts"), [(0, [1, 1]), (1, [1, 0]), (2, [0, 0])])
def test_retain_handling(node, name, handling, counts):
    """5.0: MQTT-3.3.1-9, MQTT-3.3.1-10, MQTT-3.3.1-11."""
    (client := MqttWire(node, name)).publish(name, b"kept", retain=True)
    assert [len(before_marker(client.subscribe(name, handling << 4 | qos), name)) for qos in (1, 2)] == counts


def test_retain_as_published(node, name):
    """5.0: MQTT-3.3.1-12, MQTT-3.3.1-13."""
    readers = [MqttWire(node, "").subscribe(name, options) for options in (1, 9)]
    for retain in True, False:
        readers[0].publish(name, b"x", retain=retain)
        assert [it.receive().retain for it in readers] == [False, retain]


def test_shared_subscription_gets_no_retained_message(node, name):
    """5.0: section 4.8.2."""
    (client := MqttWire(node, name)).publish(name, b"kept", retain=True)
    assert before_marker(client.subscribe(f"$share/g/{name}"), name) == []


@versions
@pytest.mark.parametrize("retain", [False, True])
def test_will_is_retained_as_its_flag_says(node, name, version, retain):
    """3.1.1: MQTT-3.1.2-16, MQTT-3.1.2-17. 5.0: MQTT-3.1.2-14, MQTT-3.1.2-15."""
    watcher = MqttWire(node, "").subscribe(name)
    MqttWire(node, name, version=version, will=Will(name, retain=retain)).socket.close()
    assert watcher.bodies(1) == [name.encode()]
    assert retained(node, name, version) == [(name, name.encode(), 1)] * retain


# Resends


@versions
def test_resume_resends_in_order_with_dup_and_the_first_ids(node, name, version):
    """3.1.1: MQTT-2.3.1-3, MQTT-3.3.1-1, MQTT-4.3.2-1, MQTT-4.4.0-1, MQTT-4.6.0-1, MQTT-4.6.0-6.

    5.0: MQTT-3.3.1-1, MQTT-4.3.2-2, MQTT-4.3.2-3, MQTT-4.3.3-2, MQTT-4.3.3-3, MQTT-4.4.0-1, MQTT-4.6.0-1, MQTT-4.6.0-5.
    """
    client = MqttWire(node, name, HOUR, version=version).subscribe(name, 2)
    for number, qos in enumerate([1, 2, 1, 1, 2]):
        client.publish(name, b"%d" % number, qos)
    first = [client.receive(ack=False) for _ in range(5)]
    assert not any(it.dup for it in first) and len({it.id for it in first} - {0}) == 5
    client.ack(PUBACK, first.pop(2).id)
    client.leave()
    client = MqttWire(node, name, HOUR, version=version)
    assert [client.receive(ack=False) for _ in first] == [it._replace(dup=True) for it in first]
    client.publish(name, b"new")
    assert client.receive()[1:5] == (b"new", 1, False, False)


@versions
def test_resume_resends_pubrel_and_not_its_message(node, name, version):
    """3.1.1: MQTT-4.3.3-1, MQTT-4.4.0-1, MQTT-4.6.0-4. 5.0: MQTT-4.3.3-4, MQTT-4.3.3-5, MQTT-4.3.3-6, MQTT-4.4.0-1, MQTT-4.6.0-4."""
    client = MqttWire(node, name, HOUR, version=version).subscribe(name, 2)
    for body in b"1", b"2":
        client.publish(name, body, 2)
    ids = [client.receive(ack=False).id for _ in range(2)]
    for packet_id in ids:
        client.ack(PUBREC, packet_id, PUBREL)
    client.leave()
    client = MqttWire(node, name, HOUR, version=version)
    assert [int.from_bytes(client.expect(PUBREL)) for _ in ids] == ids
    for packet_id in ids:
        client.ack(PUBCOMP, packet_id)
    assert before_marker(client, name) == []


@pytest.mark.parametrize(("qos", "kind"), [(1, PUBACK), (2, PUBREC)])
def test_message_that_the_client_refuses_is_not_resent(node, name, qos, kind):
    """5.0: MQTT-4.4.0-2."""
    client = MqttWire(node, name, HOUR).subscribe(name, 2)
    client.publish(name, b"refused", qos)
    client.send(kind, client.receive(ack=False).id.to_bytes(2) + b"\x80")
    client.leave()
    assert before_marker(MqttWire(node, name, HOUR), name) == []


@versions
def test_dup_of_a_publish_is_not_passed_on_and_qos_1_has_no_duplicate_check(node, name, version):
    """3.1.1: MQTT-3.3.1-2, MQTT-3.3.1-3, MQTT-4.3.1-1, MQTT-4.3.2-2. 5.0: MQTT-3.3.1-2, MQTT-3.3.1-3, MQTT-4.3.1-1, MQTT-4.3.2-4, MQTT-4.3.2-5."""
    client = MqttWire(node, name, version=version).subscribe(name)
    client.send(0x38, text(name) + client.listed() + b"x")
    for _ in range(2):
        client.send(0x3A, text(name) + b"\0\7" + client.listed() + b"x")
        assert client.expect(PUBACK) == b"\0\7"
    assert [(it.qos, it.dup) for it in before_marker(client, name)] == [(0, False), (1, False), (1, False)]


@versions
def test_resent_qos_2_publish_is_delivered_once_until_its_pubrel(node, name, version):
    """3.1.1: MQTT-4.3.3-2. 5.0: MQTT-4.3.3-8, MQTT-4.3.3-10, MQTT-4.3.3-11, MQTT-4.3.3-12."""
    reader = MqttWire(node, "").subscribe(name)
    for _ in range(2):
        client = MqttWire(node, name, HOUR, version=version)
        for _ in range(2):
            client.start(name, b"first", 2, packet_id=7)
            assert client.expect(PUBREC) == b"\0\7"
    client.ack(PUBREL, 7, PUBCOMP)
    client.publish(name, b"second", 2, packet_id=7)
    assert [it.body for it in before_marker(reader, name)] == [b"first", b"second"]


@pytest.mark.parametrize("expiry_s", [0, HOUR])
def test_packet_id_is_new_after_a_refusal(node, name, expiry_s):
    """5.0: MQTT-4.3.3-9."""
    reader = MqttWire(node, "").subscribe(name)
    MqttWire(node, f"{name}full", HOUR).subscribe(name).leave()
    ctl(node, "set_policy", name, f"{name}full", '{"max-length": 0, "overflow": "reject-publish"}')
    client = MqttWire(node, name, expiry_s)
    assert [client.publish(name, body, 2) for body in (b"1", b"2")] == [0x97] * 2
    assert MqttWire(node, name, expiry_s).publish(name, b"3", 2) == 0x97
    assert reader.bodies(3) == [b"1", b"2", b"3"]


@versions
def test_transfers_go_on_after_an_unsubscribe(node, name, version):
    """3.1.1: MQTT-3.10.4-2, MQTT-3.10.4-3. 5.0: MQTT-3.10.4-2, MQTT-3.10.4-3."""
    client = MqttWire(node, name, HOUR, version=version).subscribe(name, 2).subscribe(f"{name}/marker")
    for qos in 1, 2:
        client.publish(name, b"begun", qos)
    begun = [client.receive(ack=False) for _ in range(2)]
    client.unsubscribe(name)
    client.publish(name, b"late")
    client.leave()
    client = MqttWire(node, name, HOUR, version=version)
    assert [client.receive() for _ in begun] == [it._replace(dup=True) for it in begun]
    assert before_marker(client, f"{name}/marker") == []


def test_resends_keep_to_the_new_receive_maximum(node, name):
    """5.0: MQTT-3.3.4-9, MQTT-3.3.4-10, MQTT-4.9.0-1, MQTT-4.9.0-2, MQTT-4.9.0-3."""
    client = MqttWire(node, name, HOUR).subscribe(name)
    for body in b"1", b"2":
        client.publish(name, body)
        client.receive(ack=False)
    client.leave()
    client = MqttWire(node, name, HOUR, properties=b"\x21\0\1")
    first = client.receive(ack=False)
    client.publish(name, b"3")
    client.ping()
    assert (first.body, client.inbox) == (b"1", [])
    client.ack(PUBACK, first.id)
    assert client.bodies(2) == [b"2", b"3"]


def test_shared_subscription_resends_to_another_member_only_what_was_not_refused(node, name):
    """5.0: MQTT-4.8.2-6. QoS 2 is not granted, so MQTT-4.8.2-4 and MQTT-4.8.2-5 do not apply."""
    first = MqttWire(node, name).subscribe(f"$share/g/{name}", 2, code=1)
    for body in b"refused", b"held":
        first.publish(name, body)
    first.send(PUBACK, first.receive(ack=False).id.to_bytes(2) + b"\x80")
    first.receive(ack=False)
    second = MqttWire(node, "").subscribe(f"$share/g/{name}")
    first.leave()
    assert second.bodies(1) == [b"held"] and before_marker(second, name) == []


# Expiry of messages


def test_expired_messages_are_deleted_and_the_others_have_aged(node, name):
    """5.0: MQTT-3.3.2-5, MQTT-3.3.2-6, for queued messages, retained ones, and those that wait for the client's window."""
    MqttWire(node, name, HOUR).subscribe(f"{name}/#").leave()
    slow = MqttWire(node, "", properties=b"\x21\0\1").subscribe(f"$share/g/{name}-held").subscribe(f"{name}/#")
    slow.publish(f"{name}-held", b"fills the window")
    held, writer, start = slow.receive(ack=False), MqttWire(node, ""), time.monotonic()
    for topic, seconds in ("a", 1), ("b", HOUR), ("c", 1):
        writer.publish(f"{name}/{topic}", topic.encode(), retain=True, properties=expiry(seconds))
    time.sleep(1.2)
    slow.ack(PUBACK, held.id)
    clients = [slow, MqttWire(node, name, HOUR), MqttWire(node, "").subscribe(f"{name}/#")]
    writer.publish(name, b"end")
    for client in clients:
        message, end = client.receive(), client.receive()
        assert (message.body, end.body) == (b"b", b"end")
        assert HOUR - (time.monotonic() - start) - 1 <= seconds_left(message) < HOUR


def test_transfer_that_has_begun_does_not_expire(node, name):
    """5.0: MQTT-4.3.3-7, MQTT-4.3.3-13, MQTT-4.4.0-1. An expiry of 0 has passed as soon as a message waits."""
    client, writer, begun = MqttWire(node, name, HOUR).subscribe(name, 2), MqttWire(node, ""), []
    for packet_id, qos in (1, 1), (2, 2):
        writer.start(name, b"begun", qos, packet_id=packet_id, properties=expiry(0))
        writer.expect(PUBACK if qos == 1 else PUBREC)
        begun.append(client.receive(ack=False))
    client.leave()
    writer.publish(name, b"never sent", properties=expiry(0))
    time.sleep(0.1)
    writer.ack(PUBREL, 2, PUBCOMP)
    client = MqttWire(node, name, HOUR)
    client.publish(name, b"marker")
    assert [client.receive(ack=False) for _ in begun] == [it._replace(dup=True) for it in begun]
    assert client.bodies(1) == [b"marker"]


# Expiry of sessions and wills


@versions
def test_session_is_kept_until_a_clean_start(node, name, version):
    """3.1.1: MQTT-3.1.2-4, MQTT-3.1.2-5, MQTT-3.1.2-6, MQTT-3.2.2-1, MQTT-3.2.2-2, MQTT-3.2.2-3, MQTT-4.1.0-1, MQTT-4.1.0-2.

    5.0: MQTT-3.1.2-4, MQTT-3.1.2-5, MQTT-3.1.2-6, MQTT-3.1.2-23, MQTT-3.2.2-2, MQTT-3.2.2-3, MQTT-4.5.0-1.
    """
    writer, present = MqttWire(node, ""), []
    for _ in range(2):
        present.append((client := MqttWire(node, name, HOUR, version=version)).is_resumed)
        client.leave()
    MqttWire(node, name, HOUR, version=version).subscribe(name).leave()
    writer.publish(name, b"kept")
    assert MqttWire(node, name, HOUR, version=version).receive(ack=False).body == b"kept"
    (clean := MqttWire(node, name, version=version)).subscribe(name).leave()
    client = MqttWire(node, name, HOUR, version=version)
    assert [*present, clean.is_resumed, client.is_resumed] == [0, 1, 0, 0]
    assert before_marker(client.subscribe(name), name) == []


def test_session_expires_only_after_its_connection(node, name):
    """5.0: MQTT-4.1.0-1, MQTT-4.1.0-2, and MQTT-3.1.2-8 for a will whose delay is longer than the session."""
    watcher = MqttWire(node, "").subscribe(f"{name}/will")
    client = MqttWire(node, name, 1, will=Will(f"{name}/will", HOUR)).subscribe(name)
    time.sleep(1.2)
    assert before_marker(client, name) == []
    start = time.monotonic()
    client.socket.close()
    assert watcher.bodies(1) == [name.encode()] and time.monotonic() - start > 0.9
    until(lambda: not has_queue(node, name), "the session has expired")
    assert not MqttWire(node, name, HOUR).is_resumed


def test_disconnect_cannot_prolong_a_session_and_the_broker_sends_no_expiry_in_it(node, name):
    """5.0: section 3.14.2.2.2, MQTT-3.14.2-2."""
    client = MqttWire(node, name).subscribe(name)
    client.send(DISCONNECT, b"\0" + sized(b"\x11" + HOUR.to_bytes(4)))
    reply = client.expect(DISCONNECT)
    # The only property is the reason string.
    assert (reply[0], reply[2], len(reply)) == (0x82, 0x1F, 5 + int.from_bytes(reply[3:5]))
    client.await_close()
    assert not MqttWire(node, name, HOUR).is_resumed


@versions
def test_will_is_published_once_unless_it_is_withdrawn(node, name, version):
    """3.1.1: MQTT-3.1.2-8, MQTT-3.1.2-10, MQTT-3.14.4-3. 5.0: MQTT-3.1.2-7, MQTT-3.1.2-8, MQTT-3.1.2-10, MQTT-3.14.4-3."""
    watcher = MqttWire(node, "").subscribe(f"{name}/#")
    MqttWire(node, name, HOUR, version=version, will=Will(f"{name}/withdrawn")).leave()
    MqttWire(node, name, HOUR, version=version, will=Will(f"{name}/lost")).socket.close()
    assert watcher.receive().topic == f"{name}/lost"
    MqttWire(node, name, HOUR, version=version).socket.close()
    MqttWire(node, name, version=version).leave()
    assert before_marker(watcher, name) == []


def test_resume_cancels_a_delayed_will(node, name):
    """5.0: MQTT-3.1.3-9."""
    watcher = MqttWire(node, "").subscribe(name)
    MqttWire(node, name, HOUR, will=Will(name, HOUR)).socket.close()
    MqttWire(node, name, HOUR).leave()
    # The end of the session would publish a will that is still there.
    MqttWire(node, name).leave()
    assert before_marker(watcher, name) == []


@versions
def test_keep_alive_expires(node, name, version):
    """3.1.1: MQTT-3.1.2-24. 5.0: MQTT-3.1.2-22."""
    watcher, packet = MqttWire(node, "").subscribe(name), connect_packet(name, will=Will(name), version=version)
    start = time.monotonic()
    with socket.create_connection((node.host, node.ports["mqtt"])) as silent:
        silent.sendall(packet.replace(bytes([version, 0xCE, 0, 0]), bytes([version, 0xCE, 0, 1])))
        assert watcher.bodies(1) == [name.encode()] and time.monotonic() - start > 1.4
