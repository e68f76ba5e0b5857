"""An MQTT session that is reported as present delivers, and only its own expiry and its limits cost it messages."""

import time

import pytest
from harness.cluster import ctl
from harness.federation import PERSISTENT, channel_to
from harness.mqtt_wire import DISCONNECT, PUBCOMP, PUBREC, PUBREL, MqttWire
from harness.protocols import enable

pytestmark = pytest.mark.leveret_only
HOUR = 3600
SETTINGS = {"handshake_timeout": 120_000, "leveret.worker_threads": 8}


def started(launch, **settings):
    enable(server := launch("mqtt", **SETTINGS, **settings))
    return server.start()


@pytest.fixture(scope="module")
def node(launch):
    with started(launch) as server:
        yield server


@pytest.fixture
def channel(node):
    channel = channel_to(node.url())
    with channel.connection:
        yield channel


def queue_of(name):
    return f"mqtt-subscription-{name}qos1"


def import_session(channel, name, key, expires_ms=86_400_000):
    """Declares what RabbitMQ's definitions have of a session."""
    channel.queue_declare(queue_of(name), durable=True, arguments={"x-expires": expires_ms})
    channel.queue_bind(queue_of(name), "amq.topic", key)


def test_session_outlives_the_expiry_that_its_queues_were_declared_with(launch):
    key = "mqtt.max_session_expiry_interval_seconds"
    with started(launch, **{key: 2}) as node:
        client = MqttWire(node, "old", HOUR).subscribe("a").subscribe("$share/g/b")
        node.stop()
        node.settings[key] = HOUR
        node.start()
        client = MqttWire(node, "old", HOUR).subscribe("a").subscribe("$share/g/b")
        import_session(channel_to(node.url()), "imported", "a", 2000)
        MqttWire(node, "imported", HOUR).leave()
        client.leave()
        for topic in "ab":
            MqttWire(node, "").publish(topic, topic.encode())
        time.sleep(3.5)
        old, imported = (MqttWire(node, name, HOUR) for name in ("old", "imported"))
        assert (old.is_resumed, imported.is_resumed) == (1, 1)
        assert (sorted(old.bodies(2)), imported.bodies(1)) == ([b"a", b"b"], [b"a"])


@pytest.mark.parametrize(("key", "is_present"), [("fleet.v1.2.command", 0), ("fleet.*.command.#", 1)])
def test_imported_session_is_present_only_if_its_filters_are_known(node, channel, key, is_present):
    name = f"imported-{is_present}"
    import_session(channel, name, key)
    channel.basic_publish("", queue_of(name), b"backlog", PERSISTENT)
    # This client never reads its CONNACK.
    assert MqttWire(node, name, HOUR).is_resumed == is_present
    client = MqttWire(node, name, HOUR)
    assert client.is_resumed == is_present
    if not is_present:
        client.subscribe("fleet/v1.2/command")
    client.publish("fleet/v1.2/command", b"new")
    assert client.bodies(2) == [b"backlog", b"new"]
    client.leave()
    assert MqttWire(node, name, HOUR).is_resumed


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("change", ["unbind", "replace the queue"])
def test_client_learns_that_it_has_lost_a_subscription(node, channel, change, is_connected):
    name = f"{change}-{is_connected}"
    client = MqttWire(node, name, HOUR, version=4).subscribe("kept").subscribe("lost")
    if not is_connected:
        client.leave()
    if change == "unbind":
        channel.queue_unbind(queue_of(name), "amq.topic", "lost")
    else:
        channel.queue_delete(queue_of(name))
        channel.queue_declare(queue_of(name), durable=True)
    if is_connected:
        client.await_close()
    assert not MqttWire(node, name, HOUR).is_resumed


def test_own_changes_of_subscriptions_keep_the_session_present(node, name):
    client = MqttWire(node, name, HOUR).subscribe("a").subscribe("b/#").subscribe("c").subscribe("a", 0).subscribe("c", 2)
    assert client.unsubscribe("b/#") == 0
    client.ping()
    assert MqttWire(node, name, HOUR).is_resumed


def test_sessions_end_their_subscriptions_with_their_exchange(launch):
    with started(launch, **{"mqtt.exchange": "devices"}) as node:
        channel_to(node.url()).exchange_declare("devices", "topic", durable=True)
        MqttWire(node, "other exchange", HOUR).subscribe("a").leave()
        node.stop()
        node.settings["mqtt.exchange"] = "things"
        (channel := channel_to(node.start().url())).exchange_declare("things", "topic")
        assert not MqttWire(node, "other exchange", HOUR).is_resumed
        MqttWire(node, "away", HOUR).subscribe("a").leave()
        clients = [MqttWire(node, "clean").subscribe("a", 0), MqttWire(node, "member").subscribe("$share/g/a")]
        channel.exchange_delete("things")
        channel.exchange_declare("things", "topic")
        assert [client.expect(DISCONNECT)[0] for client in clients] == [0x98] * 2
        assert not MqttWire(node, "away", HOUR).is_resumed


def retain(node, name, count, qos=1):
    publisher = MqttWire(node, "")
    for number in range(count):
        publisher.publish(f"{name}/{number:03}", b"%03d" % number, qos, retain=True)
    return [b"%03d" % number for number in range(count)]


@pytest.mark.parametrize("limit", [
    '"max-length": 30', '"max-length": 30, "overflow": "reject-publish"', '"max-length-bytes": 90', '"message-ttl": 0',
])
def test_retained_messages_do_not_count_against_the_limits_of_a_queue(node, name, limit):
    ctl(node, "set_policy", name, name, f"{{{limit}}}")
    retained, backlog = retain(node, name, 40), [b"cmd"] * (0 if "ttl" in limit else 25)
    MqttWire(node, name, HOUR).subscribe(f"to/{name}").leave()
    for body in backlog:
        MqttWire(node, "").publish(f"to/{name}", body)
    client = MqttWire(node, name, HOUR).subscribe(f"{name}/#")
    assert client.publish(f"{name}/000", b"new") == 0
    got = [client.receive() for _ in range(len(backlog) + 41)]
    assert [it.body for it in got if it.retain] == retained
    assert [it.body for it in got if not it.retain] == [*backlog, b"new"]
    assert got[-1].body == b"new"


def test_unacknowledged_retained_messages_are_sent_again(node, name):
    ctl(node, "set_policy", name, name, '{"max-length": 1}')
    retained = retain(node, name, 3, 2)
    client = MqttWire(node, name, HOUR).subscribe(f"{name}/#", 2)
    held = [client.receive(ack=False) for _ in retained]
    client.ack(PUBREC, held[0].id, PUBREL)
    client = MqttWire(node, name, HOUR)
    for _ in held:
        client.ack(PUBCOMP, int.from_bytes(client.expect(PUBREL)))
    assert [client.receive()[1:4] for _ in retained] == [(body, 2, True) for body in retained]
    client.leave()
    client = MqttWire(node, name, HOUR)
    client.publish(f"{name}/live", b"live")
    assert client.bodies(1) == [b"live"]


def test_default_delivery_limit_does_not_reach_a_session(launch):
    with started(launch, **{"leveret.compatibility": "rabbitmq-4", "mqtt.durable_queue_type": "quorum"}) as node:
        MqttWire(node, "flaky", HOUR).subscribe("a").publish("a", b"kept")
        for _ in range(23):
            client = MqttWire(node, "flaky", HOUR)
            assert client.receive(ack=False).body == b"kept"
            client.leave()
