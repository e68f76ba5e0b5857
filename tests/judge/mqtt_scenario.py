"""Random steps of MQTT clients, beside an AMQP 0-9-1 client and a STOMP client on the same exchange.

Each step ends with markers from its own publisher. A marker follows the step's messages through every queue, so all that precedes it
can be compared.
"""

import time
from collections.abc import Callable
from random import Random
from typing import Any

import pika
from harness.federation import until
from harness.management import q
from harness.mqtt_wire import PUBACK
from harness.stomp_wire import StompWire

from judge.brokers import Side
from judge.compare import Both, play
from judge.differences import listed
from judge.mqtt_client import Client, Packet

TOPICS = ["t", "t/a", "t/b", "t/a/b", "t/a/", "t//b", "t/ü b", "t/a/b/c/d"]
WILDCARDS = ["t/#", "t/+", "t/+/b", "t/a/#", "t/+/+/#", "+/a"]
RETAINED = ["r/1", "r/2/x"]
EXPIRY_S = 3600
# The client whose queues have a length limit.
LIMITED = "limited"
NO_LOCAL = 4

CONNACK_EXCUSES = {
    "mqtt.qos-2": ["/properties/maximum_qos", "/properties/receive_maximum"],
    "mqtt.shared-subscriptions": ["/properties/has_shared"],
}
MESSAGE_EXCUSES = {
    "mqtt.expiry-from-amqp": ["/*/*/amqp_expiry"],
    "mqtt.own-headers": ["/amqp/*/headers/x-mqtt-*", "/stomp/*/x-mqtt-*"],
    "mqtt.stomp-headers": ["/stomp/*/content-length", "/stomp/*/x-correlation-id"],
    "mqtt.retained-subscription-id": ["/*/*/retained_ids"],
}


def comparable(message: Packet) -> Packet:
    """A delivery without its packet id, which the standard leaves open, and with its remaining time in whole half hours."""
    properties = dict(message["properties"])
    if "expiry" in properties:
        properties["expiry"] = round(properties["expiry"] / 1800)
    ids = {"retained_ids": properties.pop("subscription_ids", None)} if message["retain"] else {}
    expiry = {"amqp_expiry": properties.pop("expiry", None)} if message["body"].startswith(b"amqp") else {}
    return {**message, "id": None, "properties": properties, **ids, **expiry}


class World:
    """The clients of one broker."""

    def __init__(self, side: Side, overflow: str) -> None:
        self.side = side
        policy = {"pattern": f"^mqtt-subscription-{LIMITED}", "definition": {"max-length": 3, "overflow": overflow}, "apply-to": "queues"}
        assert side.api.put(f"/policies/{q(side.vhost)}/limit", policy).status < 300
        self.connection = pika.BlockingConnection(pika.URLParameters(side.url(1) + "?heartbeat=0"))
        self.amqp = self.connection.channel()
        self.amqp.confirm_delivery()
        for queue in "amqp", "stomp":
            self.amqp.queue_declare(queue, durable=True)
            for key in "t.a.#", "r.1", "sync.others":
                self.amqp.queue_bind(queue, "amq.topic", key)
        self.amqp_deliveries = self.amqp.consume("amqp", auto_ack=True, inactivity_timeout=60)
        self.stomp = StompWire(side.node(2).stomp_port).connect(host=side.vhost, login="guest", passcode="guest")
        self.stomp.call("SUBSCRIBE", destination="/amq/queue/stomp", id="s")
        self.watcher = Client(side, node=1).connect("watcher")
        self.watcher.subscribe([("will/#", 1)])
        self.clients: dict[str, Client] = {}
        self.markers = 0

    def close(self) -> None:
        self.connection.close()
        self.stomp.socket.close()
        for client in self.watcher, *self.clients.values():
            client.socket.close()

    def await_no_consumers(self, name: str, is_persistent: bool) -> None:
        def is_released(queue: str) -> bool:
            channel = self.connection.channel()
            try:
                count = channel.queue_declare(queue, passive=True).method.consumer_count
            except pika.exceptions.ChannelClosedByBroker as refusal:
                return bool(refusal.reply_code == 404)
            channel.close()
            return is_persistent and count == 0

        until(lambda: all(is_released(f"mqtt-subscription-{name}qos{qos}") for qos in (0, 1)), f"{name} has left its queues")

    def messages_of(self, name: str, held: int = 0) -> list[Packet]:
        """The deliveries before the latest marker, which comes through both queues. The first `held` stay unacknowledged."""
        client, messages, copies = self.clients[name], list[Packet](), 0
        while copies < 2:
            message = client.receive(acknowledges=False)
            is_marker = message["topic"].startswith("sync/")
            if is_marker or len(messages) >= held or message["retain"]:
                client.acknowledge(message)
            if is_marker:
                copies += message["body"] == b"%d" % self.markers
            else:
                messages.append(comparable(message))
        return messages

    def collect(self, send: Callable[[str, bytes], object], held: dict[str, int]) -> dict[str, list[Packet]]:
        """Sends markers with `send`, and returns all that each client got before them."""
        self.markers += 1
        for name in [*self.clients, "others"]:
            send(f"sync/{name}", b"%d" % self.markers)
        got = {name: self.messages_of(name, held.get(name, 0)) for name in self.clients}
        got["amqp"], got["stomp"] = [], []
        while (delivery := next(self.amqp_deliveries))[0].routing_key != "sync.others":
            method, properties, body = delivery
            properties.timestamp = properties.timestamp and abs(properties.timestamp - time.time()) < 600
            got["amqp"].append({"key": method.routing_key, "body": body, **vars(properties), "headers": properties.headers or {}})
        while (frame := self.stomp.receive()).headers["destination"] != "/topic/sync.others":
            got["stomp"].append({**frame.headers, "message-id": None, "timestamp": "timestamp" in frame.headers, "body": frame.body})
        return got

    def backlog_of(self, name: str) -> list[Packet]:
        """The deliveries of a client that has just connected. A full queue refuses markers until it has delivered."""

        def is_accepted() -> bool:
            self.markers += 1
            return self.watcher.publish(f"sync/{name}", b"%d" % self.markers) == 0

        until(is_accepted, f"the queues of {name} have room")
        return self.messages_of(name)

    def send_amqp(self, topic: str, body: bytes, **properties: Any) -> bool:
        try:
            self.amqp.basic_publish("amq.topic", topic.replace("/", "."), body, pika.BasicProperties(**properties))
        except pika.exceptions.NackError:
            return False
        return True

    def send_stomp(self, topic: str, body: bytes, **headers: Any) -> None:
        self.stomp.send("SEND", body, destination=f"/topic/{topic.replace('/', '.')}", **headers)


class Device:
    """What the scenario knows of one client id."""

    def __init__(self, name: str, random: Random) -> None:
        self.name, self.version = name, random.choice([4, 5, 5])
        # The order of two queues' messages is open, so most devices use one queue.
        self.levels = random.choice([[0], [1], [1], [0, 1]])
        self.is_connected = self.is_persistent = self.has_will = False
        self.filters: dict[str, tuple[int, int]] = {}
        self.held = 0


class Scenario:
    def __init__(self, both: Both[Side], seed: int) -> None:
        self.random = random = Random(seed)
        self.devices = [Device(name, random) for name in ("one", "two", "three", LIMITED)]
        overflow = random.choice(["reject-publish", "reject-publish", "drop-head"])
        both.note(f"{overflow}; {[(it.name, it.version, it.levels) for it in self.devices]}")
        self.worlds = both.each(lambda side: World(side, overflow))
        self.count = 0

    def run(self, steps: int) -> None:
        weights: dict[Callable[[], object], float] = {self.connect: 10, self.leave: 7, self.subscribe: 16, self.unsubscribe: 4}
        weights |= {self.publish: 40, self.publish_amqp: 8, self.publish_stomp: 5}
        try:
            play(self.random, weights, steps)
            while not all(it.is_connected for it in self.devices):
                self.connect()
            self.worlds.same("no further will", lambda world: (world.watcher.publish("will/end", b""), world.watcher.receive()["topic"]))
        finally:
            self.worlds.each(World.close)

    def some(self, choices: dict[str, list[Any]]) -> dict[str, Any]:
        return {name: self.random.choice(values) for name, values in choices.items() if self.random.random() < 0.3}

    def pick(self, is_connected: bool) -> Device | None:
        return self.random.choice([it for it in self.devices if it.is_connected == is_connected] or [None])

    def body(self) -> bytes:
        self.count += 1
        return b"%d" % self.count + self.random.choice([b"", b"", b"\0\xff", b"x" * 3000])

    def properties(self) -> dict[str, Any]:
        return self.some({
            "utf8": [0], "expiry": [EXPIRY_S], "content_type": ["text/plain", ""], "response_topic": ["re/ply"],
            "correlation": [b"abc", b"\xff\0", b"c" * 300],
            "user": [[("b", "1"), ("a", "2")], [("k", "1"), ("k", "2")], [("x-trace", "ü")], [("empty", "")]],
        })  # fmt: skip

    def in_order(self, device: Device, messages: list[Packet]) -> list[Packet]:
        def position(it: Packet) -> str:
            return repr([it["body"], it["qos"], it["retain"], it["dup"], it["properties"].get("subscription_ids")])

        return messages if len(device.levels) == 1 else sorted(messages, key=position)

    def compare_arrivals(self, send: Callable[[World], Callable[[str, bytes], object]], is_mqtt: bool = True) -> None:
        # A client holds so few messages that its window stays open.
        may_hold = [it for it in self.devices if it.name != LIMITED and it.levels == [1] and it.held < 4]
        held = {it.name: 1 for it in may_hold if self.random.random() < 0.2}

        def arrivals(world: World) -> dict[str, list[Packet]]:
            got = world.collect(send(world), held)
            # The messages between AMQP and STOMP belong to the tests of STOMP.
            others = {name: got[name] for name in ("amqp", "stomp") if is_mqtt}
            return others | {it.name: self.in_order(it, got[it.name]) for it in self.devices if it.is_connected}

        got = self.worlds.same(f"  arrivals; {list(held)} hold one", arrivals, MESSAGE_EXCUSES)
        for device in self.devices:
            device.held += device.name in held and bool(got.get(device.name))

    def connect(self) -> None:
        if not (device := self.pick(False)):
            return
        random, name = self.random, device.name
        clean = name != LIMITED and random.random() < 0.3
        lasts = not clean if device.version == 4 else name == LIMITED or random.random() < 0.8
        properties = self.some({"alias_maximum": [2, 100], "packet_maximum": [2000], "receive_maximum": [8, 1000], "user": [[("a", "b")]]})
        if "packet_maximum" in properties and listed("mqtt.alias-of-a-dropped-message"):
            properties.pop("alias_maximum", None)
        properties |= {"session_expiry": random.choice([EXPIRY_S, 0xFFFFFFFF])} if lasts else {}
        is_resumed = device.is_persistent and not clean
        will = {"topic": f"will/{name}", "body": self.body(), "qos": random.randrange(2), "properties": self.properties()}
        device.has_will, node = random.random() < 0.5, random.randrange(3)

        def connect(world: World) -> Packet:
            client = world.clients[name] = Client(world.side, device.version, node)
            return client.connect(name, clean, properties, will=will if device.has_will else None).connack

        self.worlds.same(f"{name} connects: clean {clean}, {properties}", connect, CONNACK_EXCUSES)
        device.is_connected, device.is_persistent, device.held = True, lasts, 0
        if not is_resumed:
            device.filters = {}
            self.worlds.same("  markers", lambda world: world.clients[name].subscribe([(f"sync/{name}", 0), (f"sync/{name}/#", 1)]))
        self.worlds.same("  backlog", lambda world: {name: self.in_order(device, world.backlog_of(name))}, MESSAGE_EXCUSES)

    def leave(self) -> None:
        if not (device := self.pick(True)):
            return
        says_goodbye = self.random.random() < 0.5

        def leave(world: World) -> list[Packet]:
            last = world.clients.pop(device.name).leave(says_goodbye)
            world.await_no_consumers(device.name, device.is_persistent)
            return last + ([comparable(world.watcher.receive())] if device.has_will and not says_goodbye else [])

        self.worlds.same(f"{device.name} leaves: DISCONNECT {says_goodbye}, will {device.has_will}", leave)
        device.is_connected = False

    def subscribe(self) -> None:
        if not (device := self.pick(True)):
            return
        random, filters = self.random, []
        number = random.choice([0, 0, 1, 2]) if device.version == 5 else 0
        # No wildcard matches a retained topic.
        listed("mqtt.retained-for-wildcards")
        for text in random.choices(TOPICS + WILDCARDS * 2 + RETAINED * 3, k=random.choice([1, 1, 2, 5])):
            options = random.choice(device.levels)
            if device.version == 5:
                options |= random.choice([0, 0, 0, NO_LOCAL]) | random.choice([0, 8]) | random.choice([0, 0, 1, 2]) << 4
            if text in RETAINED and listed("mqtt.own-retained-message"):
                options &= ~NO_LOCAL
            is_changed = device.filters.get(text, (options, number)) != (options, number)
            if is_changed and options >> 4 == 1 and listed("mqtt.retain-handling-of-a-replacement"):
                options &= 0x0F
            filters.append((text, options))
            device.filters[text] = options, number
        properties = {"subscription_ids": [number]} if number else {}
        self.worlds.same(f"{device.name} subscribes {filters} {properties}", lambda it: it.clients[device.name].subscribe(filters, properties))
        # Retained messages may go past the queues, but not past a ping.
        self.worlds.each(lambda world: world.clients[device.name].ping())
        self.compare_arrivals(lambda world: world.clients[device.name].start)

    def unsubscribe(self) -> None:
        if device := self.pick(True):
            filters = self.random.choices([*device.filters, "t/never"], k=self.random.choice([1, 3]))
            self.worlds.same(f"{device.name} unsubscribes {filters}", lambda world: world.clients[device.name].unsubscribe(filters))
            device.filters = {text: it for text, it in device.filters.items() if text not in filters}

    def publish(self) -> None:
        if not (device := self.pick(True)):
            return
        random, name = self.random, device.name
        for _ in range(random.choice([1, 1, 3])):
            topic, qos = random.choice(TOPICS + RETAINED * 2), random.choice([0, 1, 1])
            retain = topic in RETAINED and random.random() < 0.7
            body = b"" if random.random() < 0.1 else self.body()
            properties = self.properties() | self.some({"alias": [1, 16]})
            self.worlds.note(f"{name} publishes {topic} {body[:8]!r} of {len(body)} bytes: QoS {qos}, retain {retain}, {properties}")
            for world in self.worlds:
                world.clients[name].start(topic, body, qos, retain, properties)
            if qos and device.version == 5:
                self.compare_codes(device)
            elif qos:
                self.compare_acknowledgements(name)
            if name == LIMITED or any(it.name == LIMITED and it.is_connected for it in self.devices):
                # Whether a burst fills a queue that has a consumer depends on time.
                break
        self.compare_arrivals(lambda world: world.clients[name].start)

    def compare_codes(self, device: Device) -> None:
        acks = self.worlds.each(lambda world: world.clients[device.name].expect(PUBACK))
        codes, excuses = (acks.rabbitmq["code"], acks.leveret["code"]), dict[str, list[str]]()
        if codes == (0x83, 0x97):
            excuses["mqtt.full-queue-code"] = ["/code"]
        if codes == (0x10, 0) and any(options & NO_LOCAL for options, _ in device.filters.values()):
            excuses["mqtt.no-matching-subscribers"] = ["/code"]
        acks.agreed(excuses)

    def compare_acknowledgements(self, name: str) -> None:
        """Leveret acknowledges in order, so a later PUBACK shows whether it withholds one. A surplus one of RabbitMQ fails a later step."""
        theirs, ours = (world.clients[name] for world in self.worlds)
        ours.start("nobody", b"", 1)
        theirs.next_id()
        if (ack := ours.expect(PUBACK))["id"] != ours.last_id:
            Both(theirs.expect(PUBACK), ack, self.worlds.history).agreed()
            ours.expect(PUBACK)

    def publish_amqp(self) -> None:
        topic, body = self.random.choice(TOPICS), b"amqp" + self.body()
        headers = [{"s": "v", "n": -7, "t": True, "big": 1 << 40}, {"none": None, "table": {"a": 1}, "list": [1], "bytes": b"\xff"}]
        properties = self.some({
            "delivery_mode": [1, 2, 2], "content_type": ["a/b"], "correlation_id": ["id"], "expiration": [str(EXPIRY_S * 1000)],
            "reply_to": ["back"], "message_id": ["m"], "priority": [3], "headers": [*headers, {"x-reply-to-topic": "re.ply"}],
        })  # fmt: skip
        self.worlds.same(f"AMQP publishes {topic} {body[:8]!r} {properties}", lambda world: world.send_amqp(topic, body, **properties))
        self.compare_arrivals(lambda world: world.send_amqp, is_mqtt=False)

    def publish_stomp(self) -> None:
        topic, body = self.random.choice(TOPICS), self.body()
        # A body with a zero byte needs `content-length`.
        body = body.replace(b"\0", b"") if listed("mqtt.stomp-headers") else body
        headers = self.some({"persistent": ["true"], "content_type": ["a/b"], "correlation_id": ["id"], "custom": ["v"]})
        self.worlds.same(f"STOMP sends {topic} {body[:8]!r} {headers}", lambda world: world.send_stomp(topic, body, **headers))
        self.compare_arrivals(lambda world: world.send_stomp, is_mqtt=False)
