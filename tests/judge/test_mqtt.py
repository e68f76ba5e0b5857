"""MQTT 3.1, 3.1.1 and 5: replies, reason codes, properties and deliveries, also to and from AMQP 0-9-1 and STOMP."""

import time
from contextlib import contextmanager

import pika
import pytest
from harness.federation import until
from harness.management import q
from harness.mqtt_wire import PINGRESP, sized, text
from wire import Wire

from judge.mqtt_client import Client
from judge.mqtt_scenario import CONNACK_EXCUSES, Scenario, World

HOUR = {"session_expiry": 3600}
A = text("a")
WILL = {"topic": "will", "body": b"gone", "qos": 1}
CLOSED = "closed"


@pytest.mark.seeds(gate=3, long=30)
def test_random_steps(both, seed):
    Scenario(both, seed).run(80)


def summary(packet):
    return packet["type"], *packet.get("codes", [packet["code"]] if "code" in packet else [])


def replies(client):
    """The types and codes of the replies up to that of a new SUBSCRIBE, or up to the end of the connection."""
    got = []
    try:
        client.send(0x82, b"\xff\xff" + client.listed() + text("end") + b"\0")
        while (packet := client.reply()).get("id") != 0xFFFF:
            got.append(summary(packet))
    except ConnectionError:
        got.append(CLOSED)
    client.socket.close()
    return got


def packet(first, body):
    """Returns the action that sends one packet. `|` in its body stands for empty properties."""

    def send(side, version):
        client = Client(side, version).connect("")
        client.send(first, body.replace(b"|", client.listed()))
        return replies(client)

    return send


def connect(name="", *arguments, **more):
    def send(side, version):
        (client := Client(side, version)).start_connect(name, *arguments, **more)
        return replies(client)

    return send


SLOPPY = {
    "DUP with QoS 0": packet(0x38, A + b"|x"),
    "DUP in a first publish": packet(0x3A, A + b"\0\1|x"),
    "empty levels": packet(0x32, text("/a//") + b"\0\1|"),
    "topic of 400 bytes": packet(0x32, text("a/" * 200) + b"\0\1|"),
    "system topic": packet(0x32, text("$SYS/a") + b"\0\1|"),
    "PUBACK of an unknown id": packet(0x40, b"\0\x09"),
    "filter twice": packet(0x82, b"\0\1|" + text("b") + b"\0" + text("b") + b"\1"),
    "unknown filter": packet(0xA2, b"\0\1|" + A + text("b/#")),
    "alias 0": packet(0x30, A + sized(b"\x23\0\0")),
    "alias beyond the maximum": packet(0x30, A + sized(b"\x23\0\x11")),
    "longest expiry": packet(0x30, A + sized(b"\x02\xff\xff\xff\xff")),
    "persistent session without an id": connect("", False),
    "long id": connect("x" * 100),
    "id with any characters": connect("a/b #ü"),
    "will flags without a will": connect(flags=0x28),
    "no login": connect(login=[]),
    "enhanced authentication": connect(properties={"authentication": "x"}),
}


def test_sloppy_input(both):
    for case, send in SLOPPY.items():
        both.same(case, lambda side, send=send: [send(side, version) for version in (3, 4, 5)])
    both.same("SUBSCRIBE with the id 0", lambda side: packet(0x82, b"\0\0" + text("b") + b"\0")(side, 4))


@pytest.mark.parametrize("login", [["guest"], ["", ""], ["guest", "wrong"]], ids=str)
def test_refused_login(both, login):
    """RabbitMQ answers after 3 s."""
    both.same("CONNECT", lambda side: [connect(login=login)(side, version) for version in (4, 5)])


@pytest.mark.shows("mqtt.missing-vhost")
def test_missing_virtual_host(both):
    refuse = connect(login=["missing:guest", "guest"])
    both.differs("mqtt.missing-vhost", lambda side: refuse(side, 5)[0], rabbitmq=("CONNACK", 0x86), leveret=("CONNACK", 0x87))


def ended(code):
    return [("DISCONNECT", code), CLOSED]


def case(key, send, version, theirs, ours):
    return pytest.param(f"mqtt.{key}", send, version, theirs, ours, marks=pytest.mark.shows(f"mqtt.{key}"), id=key)


@pytest.mark.parametrize(("key", "send", "version", "theirs", "ours"), [
    case("invalid-topics", packet(0x30, text("a/+") + b"|"), 4, [], [CLOSED]),
    case("invalid-topics", packet(0x30, text("a/#") + b"|"), 5, [], ended(0x90)),
    case("invalid-topics", packet(0x30, text("") + b"|"), 5, [], ended(0x82)),
    case("invalid-topics", packet(0x30, b"\0\1\xfc|"), 5, [], ended(0x81)),
    case("invalid-topics", packet(0x30, A + sized(b"\x08\0\0")), 5, [], ended(0x82)),
    case("invalid-topics", connect(will={**WILL, "topic": ""}), 5, [("CONNACK", 0)], [("CONNACK", 0x90), CLOSED]),
    case("invalid-filters", packet(0x82, b"\0\1|" + text("c/#/b") + b"\0"), 4, [("SUBACK", 0)], [CLOSED]),
    case("invalid-filters", packet(0x82, b"\0\1|" + text("c#") + b"\0" + text("") + b"\0"), 5, [("SUBACK", 0, 0)], [("SUBACK", 0x8F, 0x8F)]),
    case("forbidden-values", packet(0x8A, b"\0\1|" + A + b"\0"), 4, [("SUBACK", 0)], [CLOSED]),
    case("forbidden-values", packet(0x82, b"\0\1|" + A + b"\x41"), 4, [("SUBACK", 1)], [CLOSED]),
    case("forbidden-values", packet(0x82, b"\0\0|" + A + b"\0"), 5, [("SUBACK", 0)], ended(0x82)),
    case("forbidden-values", packet(0x30, A + sized(b"\x01\1\x01\1")), 5, [], ended(0x82)),
    case("forbidden-values", connect(flags=1), 4, [("CONNACK", 0)], [CLOSED]),
    case("forbidden-values", connect(properties={"receive_maximum": 0}), 5, [("CONNACK", 0)], [("CONNACK", 0x82), CLOSED]),
    case("reason-for-closing", packet(PINGRESP, b""), 5, [CLOSED], ended(0x82)),
    case("reason-for-closing", packet(0x80, b"\0\1|" + A + b"\0"), 5, [CLOSED], ended(0x81)),
    case("reason-for-closing", packet(0xE0, b"\0" + sized(b"\x11\0\0\0\x09")), 5, [CLOSED], ended(0x82)),
    case("reason-for-closing", connect(), 6, [CLOSED], [("CONNACK", 1), CLOSED]),
    case("packet-id-0", packet(0x32, A + b"\0\0"), 4, [], [("PUBACK", 0)]),
    case("qos-2", packet(0x82, b"\0\1|" + A + b"\2"), 4, [("SUBACK", 1)], [("SUBACK", 2)]),
    case("qos-2", connect(will={**WILL, "qos": 2}), 5, [("CONNACK", 0x9B), CLOSED], [("CONNACK", 0)]),
])  # fmt: skip
def test_input_that_one_broker_refuses(both, key, send, version, theirs, ours):
    both.differs(key, lambda side: send(side, version), theirs, ours)


@pytest.mark.shows("mqtt.qos-2", "mqtt.shared-subscriptions")
def test_connack(both):
    for name in "named", "":
        connacks = both.each(lambda side, name=name: Client(side).connect(name, True, {"session_expiry": 0xFFFFFFFF}).connack)
        assert all(bool(it["properties"].pop("assigned_id", None)) != bool(name) for it in connacks)
        connacks.agreed(CONNACK_EXCUSES)


def test_reason_codes_of_a_takeover_and_of_a_silent_client(both):
    def ends(side):
        silent, displaced = Client(side).connect("silent", keep_alive_s=1), Client(side).connect("twice")
        successor = Client(side, node=1).connect("twice")
        return [[summary(it) for it in client.rest()] for client in (displaced, silent)], successor.leave()

    assert both.same("the last packets", ends)[0] == [[("DISCONNECT", 0x8E)], [("DISCONNECT", 0x8D)]]


@contextmanager
def user(both, pattern):
    """A user who may read and write the topics that match `pattern`. Yields its login."""
    name = both.leveret.vhost
    try:
        for side in both:
            side.api.put(f"/users/{name}", {"password": "secret", "tags": ""})
            side.api.put(f"/permissions/{name}/{name}", dict.fromkeys(("configure", "write", "read"), ".*"))
            assert side.api.put(f"/topic-permissions/{name}/{name}", {"exchange": "amq.topic", "write": pattern, "read": pattern}).status < 300
        yield [f"{name}:{name}", "secret"]
    finally:
        both.each(lambda side: side.api.delete(f"/users/{name}"))


@pytest.mark.parametrize("version", [4, 5])
def test_refused_filter_ends_the_subscribe_and_the_connection(both, version):
    def subscribe(side):
        client = Client(side, version).connect("device", login=login)
        return client.subscribe([("own/a", 1), ("other", 1), ("own/b", 0)]), client.rest()[1:]

    with user(both, "^own") as login:
        both.same("SUBSCRIBE", subscribe)


@pytest.mark.shows("mqtt.client-id-in-permissions")
def test_client_id_in_a_topic_permission(both):
    with user(both, "^{client_id}$") as login:

        def subscribe(side):
            return Client(side).connect("#", login=login).subscribe([("#", 0)])["codes"]

        both.differs("mqtt.client-id-in-permissions", subscribe, rabbitmq=[0], leveret=[0x87])


def before_marker(client, *fields):
    """These fields of the messages that precede a new one. The client must have QoS 1 for the topic `marker`."""
    client.publish("marker", b"")
    got = []
    while (message := client.receive())["topic"] != "marker":
        got.append([message[field] for field in fields])
    return got


def subscriber(side, *filters, name="", properties=None):
    client = Client(side).connect(name, not name, HOUR if name else {})
    client.subscribe([("marker", 1), *filters], properties)
    return client


def resumed(side, client, name):
    """Ends the connection of a persistent session, and resumes it."""
    client.leave()
    with pika.BlockingConnection(pika.URLParameters(side.url())) as connection:
        channel = connection.channel()
        until(lambda: not channel.queue_declare(f"mqtt-subscription-{name}qos1", passive=True).method.consumer_count, "it has left")
    return Client(side).connect(name, False, HOUR)


def routed(topic_filter, topic):
    def topics(side):
        (client := subscriber(side, (topic_filter, 1))).publish(topic, b"")
        # A shared subscription has a queue of its own, so the marker may overtake its message.
        is_shared = topic_filter.startswith("$share") and side.name == "leveret"
        return [[client.receive()["topic"]]] if is_shared else before_marker(client, "topic")

    return topics


def retain(side):
    """Returns once `r/a` is retained, which RabbitMQ does after its PUBACK."""
    (client := Client(side).connect("")).publish("r/a", b"kept", retain=True)
    client.leave()


def wildcard_retained(side):
    retain(side)
    return before_marker(subscriber(side, ("r/+", 1)), "body")


def id_of_retained(side):
    retain(side)
    return before_marker(subscriber(side, ("r/a", 1), properties={"subscription_ids": [7]}), "properties")


def replaced_subscription(side):
    retain(side)
    return before_marker(subscriber(side, ("r/a", 0x21), ("r/a", 0x19)), "body")


def own_retained(side):
    (client := subscriber(side, ("r/a", 5))).publish("r/a", b"own", retain=True)
    client.subscribe([("r/a", 5)])
    return before_marker(client, "body")


def resent_retained(side):
    retain(side)
    (client := subscriber(side, ("r/a", 1), name="c")).receive(acknowledges=False)
    return before_marker(resumed(side, client, "c"), "body", "dup")


def id_of_resend(side):
    client = subscriber(side, ("a", 1), name="c")
    for body in b"acknowledged", b"held":
        client.publish("a", body)
        held = client.receive(body == b"acknowledged")
    return before_marker(resumed(side, client, "c"), "id", "body") == [[held["id"], b"held"]]


def expired_resend(side):
    (client := subscriber(side, ("a", 1), name="c")).publish("a", b"held", properties={"expiry": 0})
    client.receive(acknowledges=False)
    time.sleep(0.01)
    return before_marker(resumed(side, client, "c"), "body", "properties")


def empty_session(side):
    Client(side).connect("c", False, HOUR).leave()
    return Client(side).connect("c", False, HOUR).connack["is_present"]


def delayed_will(side):
    watcher = subscriber(side, ("will", 1))
    Client(side).connect("c", False, HOUR, will={**WILL, "retain": True, "properties": {"will_delay": 1}}).leave(says_goodbye=False)
    watcher.receive()
    watcher.subscribe([("will", 1)])
    return before_marker(watcher, "body")


def own_message(side):
    return subscriber(side, ("a", 5)).publish("a", b"")


def topic_after_a_dropped_message(side):
    client = Client(side).connect("", True, {"alias_maximum": 10, "packet_maximum": 500})
    client.subscribe([("marker", 1), ("topic", 1)])
    for body in (bytes(1000), b"small"):
        client.publish("topic", body)
    return before_marker(client, "topic", "body")


def full_queue(side):
    policy = {"pattern": "^mqtt-", "definition": {"max-length": 0, "overflow": "reject-publish"}, "apply-to": "queues"}
    side.api.put(f"/policies/{q(side.vhost)}/full", policy)
    subscriber(side, ("a", 1), name="c").leave()
    return Client(side).connect("").publish("a", b"")


def session_queues(side):
    subscriber(side, name="c").leave()
    return side.api.get(f"/queues/{q(side.vhost)}/mqtt-subscription-cqos1").json["arguments"].get("x-expires")


def qos_2_publish(side):
    (client := Client(side).connect("")).start("a", b"", 2)
    return summary(client.reply())


def has_reason_string(side):
    client = Client(side).connect("", True, {"authentication": "OTP"})
    client.socket.close()
    return client.connack["code"], "reason" in client.connack["properties"]


def upgrade_without_write_permission(side):
    (old := Client(side, 4).connect("c", False)).subscribe([("a", 1)])
    old.leave()
    side.api.put(f"/permissions/{q(side.vhost)}/guest", {"configure": ".*", "write": "", "read": ".*"})
    client = Client(side).connect("c", False)
    client.socket.close()
    return client.connack["code"]


def effect(key, action, theirs, ours):
    return pytest.param(f"mqtt.{key}", action, theirs, ours, marks=pytest.mark.shows(f"mqtt.{key}"), id=key)


@pytest.mark.parametrize(("key", "action", "theirs", "ours"), [
    effect("qos-2", qos_2_publish, ("DISCONNECT", 0x9B), ("PUBREC", 0x10)),
    effect("shared-subscriptions", routed("$share/g/a", "a"), [], [["a"]]),
    effect("dots-and-stars", routed("a/b", "a.b"), [["a/b"]], []),
    effect("dots-and-stars", routed("a/*", "a/b"), [["a/b"]], []),
    effect("system-topics", routed("+/b", "$a/b"), [["$a/b"]], []),
    effect("retained-for-wildcards", wildcard_retained, [], [[b"kept"]]),
    effect("retained-subscription-id", id_of_retained, [[{}]], [[{"subscription_ids": [7]}]]),
    effect("retain-handling-of-a-replacement", replaced_subscription, [[b"kept"]], []),
    effect("own-retained-message", own_retained, [[b"own"]], []),
    effect("retained-resend", resent_retained, [], [[b"kept", True]]),
    effect("retained-delayed-will", delayed_will, [], [[b"gone"]]),
    effect("resend-id", id_of_resend, False, True),
    effect("resend-after-expiry", expired_resend, [], [[b"held", {"expiry": 0}]]),
    effect("session-without-subscriptions", empty_session, False, True),
    effect("no-matching-subscribers", own_message, 0x10, 0),
    effect("alias-of-a-dropped-message", topic_after_a_dropped_message, [["", b"small"]], [["topic", b"small"]]),
    effect("full-queue-code", full_queue, 0x83, 0x97),
    effect("session-queues", session_queues, 3_600_000, None),
    effect("reason-string", has_reason_string, (0x8C, False), (0x8C, True)),
    effect("session-upgrade", upgrade_without_write_permission, 0x87, 0),
])  # fmt: skip
def test_listed_difference(both, key, action, theirs, ours):
    both.differs(key, action, theirs, ours)


@pytest.fixture
def worlds(both):
    worlds = both.each(lambda side: World(side, "drop-head"))
    for world in worlds:
        world.clients["c"] = client = Client(world.side).connect("c")
        client.subscribe([("sync/c", 0), ("sync/c/#", 1), ("t/a", 1)])
    yield worlds
    worlds.each(World.close)


@pytest.mark.shows("mqtt.own-headers", "mqtt.stomp-headers", "mqtt.number-format", "mqtt.expiry-from-amqp")
def test_headers_between_protocols(worlds):
    def from_mqtt(world):
        world.clients["c"].start("t/a", b"", properties={"utf8": 1})
        got = world.collect(world.clients["c"].start, {})
        return got["amqp"][0]["headers"], got["stomp"][0].get("persistent")

    def from_stomp(world):
        world.send_stomp("t/a", b"\0")
        return world.collect(world.send_stomp, {})["c"][0]["properties"]

    def from_amqp(world, **properties):
        (wire := Wire.opened(world.side.amqp())).channel().publish("amq.topic", "t.a", b"", **properties)
        found = world.clients["c"].receive()["properties"]
        wire.close()
        return found

    worlds.differs("mqtt.own-headers", from_mqtt, ({}, "1"), ({"x-mqtt-utf8": True}, "1"))
    worlds.differs("mqtt.stomp-headers", from_stomp, {"user": [("content-length", "1")]}, {})
    worlds.differs("mqtt.number-format", lambda it: from_amqp(it, headers={"f": 1.5})["user"][0][1], "1.50000000000000000000e+00", "1.5")
    worlds.differs("mqtt.expiry-from-amqp", lambda it: "expiry" in from_amqp(it, expiration="3600000"), False, True)


def test_limits_of_a_virtual_host_are_quotas(both):
    def refusals(side):
        side.api.put(f"/vhost-limits/{side.vhost}/max-queues", {"value": 0})
        subscribed = Client(side).connect("first").subscribe([("a", 1)])["codes"]
        side.api.put(f"/vhost-limits/{side.vhost}/max-connections", {"value": 0})
        return subscribed, connect("second")(side, 5)[0]

    assert both.same("SUBSCRIBE and CONNECT", refusals) == ([0x97], ("CONNACK", 0x97))


def test_version_3_does_not_inherit_no_local(both):
    def resume(side):
        (earlier := Client(side).connect("device", False, HOUR)).subscribe([("a", 1 | 4)])
        earlier.leave()
        client = Client(side, 4).connect("device", False)
        client.publish("a", b"own")
        Client(side).connect("other").publish("a", b"end")
        return client.receive()["body"]

    assert both.same("the first message", resume) == b"own"


@pytest.mark.shows("mqtt.will-at-a-takeover")
def test_will_without_a_delay_at_a_takeover(both):
    def take_over(side):
        (reader := Client(side).connect("reader")).subscribe([("will", 1)])
        displaced = Client(side).connect("device", True, HOUR, will=WILL)
        successor = Client(side).connect("device", False, HOUR, will={**WILL, "body": b"later", "properties": {"will_delay": 30}})
        displaced.rest()
        if side.name == "rabbitmq":
            successor.publish("will", b"none")
        return reader.receive()["body"]

    both.differs("mqtt.will-at-a-takeover", take_over, rabbitmq=b"none", leveret=b"gone")
