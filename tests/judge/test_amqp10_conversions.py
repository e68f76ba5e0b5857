"""Messages between AMQP 1.0 and each protocol, through a queue and through shovels."""

import re
from random import Random
from types import SimpleNamespace

import pytest
from harness import amqp10 as a
from harness.amqp10 import encode
from harness.management import q
from harness.mqtt_wire import MqttWire, text
from harness.stomp_wire import StompWire
from proton import symbol, uint
from wire import Wire

from judge.amqp10_messages import message, some, timeless
from judge.amqp10_peer import Peer

TOPIC = "/exchanges/amq.topic/a.b"
HEADER_VALUES = ["text", "", 7, 2**40, True, None, 1.5, [1, "a"], {"key": 1}]
FROM_MQTT = {"amqp10.from-mqtt": [f"/mqtt/*/{it}" for it in (":x-mqtt-utf8", ":x-reply-to-topic", ":x-correlation-id", "ttl", "correlation-id", "creation-time")]}


def mqtt(side, name):
    node = SimpleNamespace(host="127.0.0.1", ports={"mqtt": side.node(2).mqtt_port})
    return MqttWire(node, name, login=(side.mqtt_user, "guest"))


def stomp(side):
    return StompWire(side.node(2).stomp_port).connect(login="guest", passcode="guest", host=side.vhost)


def mqtt_properties(data):
    """The properties of a PUBLISH by their ids, and the user properties by their names."""
    found = {}

    def take(count=None):
        nonlocal data
        count = int.from_bytes(take(2)) if count is None else count
        taken, data = data[:count], data[count:]
        return taken

    while data:
        key = take(1)[0]
        key = take().decode() if key == 0x26 else key
        found[key] = take({1: 1, 2: 4}.get(key))
    # The expiry interval counts down.
    return found | ({2: 590 < int.from_bytes(found[2]) <= 600} if 2 in found else {})


def got(channel, queue):
    found = channel.get(queue)
    headers = dict(found.typed_headers) if "headers" in found.properties else None
    return {**found.properties, "headers": headers, "body": found.body, "exchange": found.exchange, "key": found.routing_key}


def basic_properties(random):
    choices = {
        "content_type": ["text/plain"], "content_encoding": ["gzip"], "delivery_mode": [1, 2], "priority": [0, 5], "correlation_id": ["c", ""],
        "reply_to": ["a b/c"], "expiration": ["600000"], "message_id": ["m", "urn:uuid:550e8400-e29b-41d4-a716-446655440000"],
        "timestamp": [1_700_000_000], "type": ["t"], "user_id": ["guest"], "app_id": ["app"],
        "headers": [{name: random.choice(HEADER_VALUES) for name in random.sample(["a", "b c", "x-a", "x-opt-b"], 3)}] * 2 + [{}],
    }  # fmt: skip
    return {name: value for name, values in choices.items() if (value := some(random, values)) is not None}


@pytest.fixture
def peers(both):
    """An AMQP 1.0 client on each side, and the queue `q`, which gets all topics."""
    peers = both.each(Peer)
    binding = {"source": "amq.topic", "destination_queue": "q", "binding_key": "#", "arguments": {}}
    peers.each(lambda peer: (peer.declare("q"), peer.request("POST", "/bindings", binding)))
    return peers


@pytest.mark.shows("amqp10.to-text", "amqp10.transient", "amqp10.expiry-for-mqtt")
@pytest.mark.seeds(gate=1, long=20)
def test_messages_to_each_protocol(both, peers, seed):
    random = Random(seed)

    def subscribe(peer):
        channel = Wire.opened(peer.side.amqp(1)).channel()
        channel.declare("basic", durable=True)
        channel.bind("basic", "amq.topic", "#")
        return peer, channel, mqtt(peer.side, "in").subscribe("a/b"), stomp(peer.side).call("SUBSCRIBE", id="s", destination="/topic/a.b")

    def exchange(clients, sent):
        peer, channel, device, browser = clients
        outcome = peer.publish_to(TOPIC, sent)
        packet, frame = device.receive(), browser.receive()
        # The id of a STOMP delivery has the broker's session in it.
        frame.headers.pop("message-id")
        (taken,), properties = peer.take("/queues/q"), mqtt_properties(packet.properties)
        values = taken.get("application", {}) | {name[1:]: it for name, it in taken["annotations"].items()}
        for_mqtt = [name for name, it in values.items() if it is None or isinstance(it, bytes) or str(it).startswith(("float:", "double:"))]
        others = [name for name, it in values.items() if not isinstance(it, str) or re.match(r"(float|double|timestamp|u?byte|u?short|uint):", it)]
        basic = got(channel, "basic")
        return {
            "transient": [basic.pop("delivery_mode", None), frame.headers.pop("persistent", None)] if "durable" not in taken["header"] else [],
            "outcome": outcome,
            "amqp10": taken,
            "as text": [properties.pop(name, None) for name in [*sorted(for_mqtt), "x-message-id"]] + [frame.headers.pop(name, None) for name in sorted(others)],
            "amqp091": basic,
            "mqtt": {"topic": packet.topic, "qos": packet.qos, "body": packet.body, "properties": properties},
            "stomp": frame._asdict(),
        }

    clients = peers.each(subscribe)
    sent = [message(random, f"m{number}", is_converted=True) for number in range(20)]
    sent.append(encode(a.HEADER, [False, None, uint(600_000)]) + encode(a.APPLICATION, {"a": 1.5}) + encode(a.DATA, b"last"))
    excuses = {"amqp10.to-text": ["*/as text/*"], "amqp10.expiry-for-mqtt": ["*/mqtt/properties/2"], "amqp10.transient": ["*/transient/*"]}
    clients.same("publish", lambda own: [exchange(own, it) for it in sent], excuses)


@pytest.mark.shows("amqp10.from-mqtt")
@pytest.mark.seeds(gate=1, long=20)
def test_messages_from_each_protocol(both, peers, seed):
    random = Random(seed)
    basic = [basic_properties(random) for _ in range(15)]
    listed = [b"\x01\x01", b"\x02" + (600).to_bytes(4), b"\x03" + text("text/plain"), b"\x08" + text("reply/here"), b"\x26" + text("a") + text("1")]
    listed += [b"\x26" + text("x-a") + text("2"), b"\x09" + random.choice([text("c"), b"\0\2\xff\0"])]
    # Each packet has a content type, and the last has all properties.
    packets = [(random.randrange(2), b"".join(it for it in listed if it[0] == 3 or random.random() < 0.4)) for _ in range(9)] + [(1, b"".join(listed))]
    named = {"persistent": "true", "content_type": "text/plain", "priority": 3, "correlation_id": "c", "reply_to": "/queue/r", "a": "1", "x_a": "2"}
    named |= {"amqp_message_id": "m", "expiration": 600_000, "type": "t", "timestamp": 1_700_000_000}
    frames = [{name: value for name, value in named.items() if random.random() < 0.4} for _ in range(10)]

    def publish(peer):
        channel, device, browser = Wire.opened(peer.side.amqp(1)).channel(), mqtt(peer.side, "out"), stomp(peer.side)
        for properties in basic:
            channel.publish("amq.topic", "a.b", b"basic", **properties)
        arrived = {"amqp091": peer.take("/queues/q", len(basic))}
        for qos, properties in packets:
            device.publish("a/b", b"mqtt", qos, properties=properties)
        arrived["mqtt"] = peer.take("/queues/q", len(packets))
        for headers in frames:
            browser.send("SEND", b"stomp", destination="/topic/a.b", **headers)
        return arrived | {"stomp": peer.take("/queues/q", len(frames))}

    peers.same(f"publish {basic} {packets} {frames}", publish, FROM_MQTT)


def shovel_end(side, end, protocol, queue):
    """The fields of one end of a shovel."""
    uri = {"local": f"amqp:///{q(side.vhost)}", "amqp091": side.url(1)}
    uri["amqp10"] = f"amqp://guest:guest@127.0.0.1:{side.node(1).amqp_port}?hostname=vhost:{side.vhost}"
    place = {f"{end}-address": f"/queues/{queue}"} if protocol == "amqp10" else {f"{end}-queue": queue}
    return {f"{end}-protocol": protocol, f"{end}-uri": uri[protocol], **place}


@pytest.mark.shows("amqp10.local-shovel-key", "amqp10.long-correlation-id")
@pytest.mark.seeds(gate=1, long=5)
def test_messages_through_shovels(both, peers, seed):
    random = Random(seed)
    sent = [message(random, f"m{number}", is_converted=True) for number in range(10)]
    sent.append(encode(a.PROPERTIES, [None] * 5 + [b"binary"]) + encode(a.DATA, b"last"))
    ways = [("amqp10", "amqp10"), ("amqp10", "amqp091"), ("amqp091", "amqp10"), ("local", "amqp10"), ("amqp10", "local"), ("local", "local")]
    options = [{"ack-mode": random.choice(["on-confirm", "on-publish", "no-ack"])} for _ in ways]
    # RabbitMQ's local source has no prefetch count.
    options = [it | ({} if way[0] == "local" else {"src-prefetch-count": random.choice([3, 1000])}) for way, it in zip(ways, options, strict=True)]
    # These destinations confirm transient messages ahead of durable ones. RabbitMQ's AMQP 1.0 source then settles a range that ends before it
    # begins, its session crashes, and the shovel stalls in the state `running`.
    for way, it in zip(ways, options, strict=True):
        if way in (("amqp10", "amqp091"), ("amqp10", "local")) and it["ack-mode"] == "on-confirm":
            it["ack-mode"] = "on-publish"

    def move(peer, way, more):
        side, name = peer.side, "-".join(way)
        source, target = peer.declare(f"from-{name}"), peer.declare(f"to-{name}")
        peer.publish_to(source, *sent)
        value = shovel_end(side, "src", way[0], f"from-{name}") | shovel_end(side, "dest", way[1], f"to-{name}") | more
        value |= {"dest-add-forward-headers": way[1] == "amqp10"}
        assert (answer := side.api.put(f"/parameters/shovel/{side.vhost}/{name}", {"value": value})).status < 300, answer
        arrived = peer.take(target, len(sent))
        side.api.delete(f"/parameters/shovel/{side.vhost}/{name}")
        for it in arrived:
            it.setdefault("properties", {})
            # Each broker has its own name.
            it["annotations"][":x-opt-shovelled-by"] = ":x-opt-shovelled-by" in it["annotations"]
        return timeless(arrived)

    excuses = {"amqp10.local-shovel-key": ["/*-local/*/:x-routing-key"], "amqp10.long-correlation-id": ["/*amqp091*/correlation-id"]}
    peers.same(f"shovel {options}", lambda peer: {"-".join(way): move(peer, way, more) for way, more in zip(ways, options, strict=True)}, excuses)


def test_invalid_shovels(both):
    ends = {"src-protocol": "amqp10", "src-uri": "amqp://127.0.0.1", "src-address": "a"}
    ends |= {"dest-protocol": "amqp10", "dest-uri": "amqp://127.0.0.1", "dest-address": "b"}
    changes = [{"src-address": None}, {"dest-address": None}, {"src-address": 5}, {"src-queue": "a"}, {"dest-exchange": "x"}]
    changes += [{"src-delete-after": "queue-length"}, {"src-delete-after": 5, "ack-mode": "no-ack"}, {"dest-properties": {"to": 5}}]

    def put(side, change):
        value = {key: it for key, it in (ends | change).items() if it is not None}
        answer = side.api.put(f"/parameters/shovel/{side.vhost}/s", {"value": value})
        return answer.status, answer.json

    both.same("put", lambda side: {str(change): put(side, change) for change in changes})


@pytest.mark.shows("amqp10.footer")
def test_footer_after_a_value(peers):
    value, footer = encode(a.VALUE, "v"), encode(a.FOOTER, {symbol("x-sum"): 1})

    def body(peer):
        peer.publish_to("/queues/q", value + footer)
        return Wire.opened(peer.side.amqp()).channel().get("q").body

    peers.differs("amqp10.footer", body, value + footer, value)
