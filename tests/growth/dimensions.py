"""The dimensions of the sweep: the kinds of objects of which a user can create many."""

from collections.abc import Iterable
from typing import Any

from harness import amqp10, stomp_wire
from harness.mqtt_wire import PUBACK, MqttWire, Will

from growth.broker import Broker, wait_until
from growth.client import Client, message, method
from growth.operations import shovel

Fields = dict[str, Any]


class Dimension:
    """Numbered objects of one kind, on a broker that is otherwise empty."""

    # The larger of the two sizes.
    size = 5000
    # The operations of `FIXED` whose job grows with the number of objects.
    grows: tuple[str, ...] = ()
    # The methods that act on all objects at once. The sweep fills the dimension again for each.
    bulk: tuple[str, ...] = ("disconnect",)
    exchange_type = "direct"
    queue_arguments: Fields = {}

    def __init__(self, broker: Broker) -> None:
        broker.reset()
        self.broker, self.client, self.ids = broker, broker.client, range(0)
        dead_letters = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "side"}
        self.client.call("exchange.declare", exchange="x", type=self.exchange_type, durable=True)
        for queue, arguments in ("q", self.queue_arguments), ("side", {}), ("expiring", dead_letters):
            self.client.call("queue.declare", queue=queue, durable=True, arguments=arguments)
        self.prepare()

    def prepare(self) -> None:
        pass

    def add(self, ids: range) -> None:
        raise NotImplementedError

    def remove(self, ids: range) -> None:
        raise NotImplementedError

    def fill(self, count: int) -> None:
        self.add(range(self.ids.stop, self.ids.start + count))
        self.ids = range(self.ids.start, self.ids.start + count)

    def replace_oldest(self) -> None:
        self.fill(len(self.ids) + 1)
        self.remove(self.ids[:1])
        self.ids = self.ids[1:]

    def remove_each(self) -> None:
        self.remove(self.ids[::-1])

    def disconnect(self) -> None:
        self.broker.drop_sockets()

    def delete_queue(self) -> None:
        self.client.call("queue.delete", queue="q")

    def delete_exchange(self) -> None:
        self.client.call("exchange.delete", exchange="x")

    def change_leaders(self) -> None:
        """Drains the other nodes in turn, so that their groups get new leaders."""
        for node in range(1, len(self.broker.nodes)):
            self.broker.ctl("drain", node=node)
            self.broker.ctl("revive", node=node)
        self.client.send(b"")

    def delete_vhost(self) -> None:
        self.broker.http("DELETE", "/vhosts/%2F")


class Declared(Dimension):
    """Objects that one method of AMQP 0-9-1 creates, and another removes."""

    methods: tuple[str, str]

    def identity(self, i: int) -> Fields:
        raise NotImplementedError

    def options(self, i: int) -> Fields:
        return {}

    def add(self, ids: range) -> None:
        self.client.each(self.methods[0], (self.identity(i) | self.options(i) for i in ids))

    def remove(self, ids: range) -> None:
        self.client.each(self.methods[1], map(self.identity, ids))


class DirectBindings(Declared):
    methods = "queue.bind", "queue.unbind"
    bulk = ("delete_queue",)

    def identity(self, i: int) -> Fields:
        return {"queue": "q", "exchange": "x", "routing_key": f"key.{i}.*"}


class TopicBindings(DirectBindings):
    exchange_type = "topic"
    bulk = ("delete_exchange",)


class HeaderBindings(DirectBindings):
    exchange_type = "headers"

    def identity(self, i: int) -> Fields:
        return {"queue": "q", "exchange": "x", "arguments": {"x-match": ("all", "any")[i % 2], "common": 1, "id": i}}


class Exchanges(Declared):
    methods = "exchange.declare", "exchange.delete"
    grows = ("set_policy",)
    bulk = ("delete_vhost",)

    def identity(self, i: int) -> Fields:
        return {"exchange": f"x{i}"}

    def options(self, i: int) -> Fields:
        return {"type": "fanout"}


class Queues(Declared):
    """Queues that are bound to one fanout exchange."""

    methods = "queue.declare", "queue.delete"
    exchange_type = "fanout"
    grows: tuple[str, ...] = "set_policy", "route"
    bulk: tuple[str, ...] = ("delete_vhost",)

    def identity(self, i: int) -> Fields:
        return {"queue": f"q{i}"}

    def add(self, ids: range) -> None:
        super().add(ids)
        self.client.each("queue.bind", ({"queue": f"q{i}", "exchange": "x", "routing_key": "1"} for i in ids))


class LimitedQueues(Queues):
    """Queues in a virtual host with the limit `max-bytes`, beside a queue with delayed retries."""

    def prepare(self) -> None:
        self.broker.http("PUT", "/vhost-limits/%2F/max-bytes", {"value": 1 << 30})
        self.client.call("queue.declare", queue="retry", arguments={"x-delayed-retry-type": "all", "x-delayed-retry-min": 1000})


class ExclusiveQueues(Queues):
    """The first message after a change of the bindings computes the hash ring."""

    exchange_type = "x-consistent-hash"
    bulk = ("disconnect",)

    def options(self, i: int) -> Fields:
        return {"exclusive": True}


class Consumers(Declared):
    """Consumers of one queue on one channel."""

    methods = "basic.consume", "basic.cancel"
    bulk: tuple[str, ...] = "disconnect", "delete_queue", "remove_each", "deliver_to_all", "change_leaders"

    def identity(self, i: int) -> Fields:
        return {"consumer_tag": f"c{i}"}

    def options(self, i: int) -> Fields:
        return {"queue": "q"}

    def deliver_to_all(self) -> None:
        self.client.exchange(message("q") * len(self.ids), "basic.deliver", len(self.ids))
        self.client.send(method("basic.ack", multiple=True))


class StandbyConsumers(Consumers):
    bulk = "disconnect", "remove_each"
    queue_arguments = {"x-single-active-consumer": True, "x-queue-type": "quorum"}


class RankedConsumers(Consumers):
    """Consumers with different priorities and one prefetch limit, on a queue with a length limit."""

    bulk = "disconnect", "remove_each"
    queue_arguments = {"x-max-length": 10, "x-overflow": "reject-publish"}

    def prepare(self) -> None:
        self.client.each("basic.qos", [{"prefetch_count": 10, "global": True}])

    def options(self, i: int) -> Fields:
        return {"queue": "q", "arguments": {"x-priority": -i}}


class StreamConsumers(Consumers):
    bulk = "disconnect", "deliver_to_all"

    def prepare(self) -> None:
        self.client.call("queue.declare", queue="stream", durable=True, arguments={"x-queue-type": "stream"})
        self.client.call("basic.qos", prefetch_count=10)

    def options(self, i: int) -> Fields:
        return {"queue": "stream"}

    def deliver_to_all(self) -> None:
        self.client.exchange(message("stream"), "basic.deliver", len(self.ids))
        self.client.send(method("basic.ack", multiple=True), "stream")


class ConsumedQueues(Consumers):
    """Auto-delete queues, each with a consumer that holds a message."""

    grows = ("set_policy",)
    bulk = "disconnect", "recover", "change_leaders"

    def options(self, i: int) -> Fields:
        return {"queue": f"q{i}"}

    def add(self, ids: range) -> None:
        self.client.each("queue.declare", ({"queue": f"q{i}", "auto_delete": True} for i in ids))
        super().add(ids)
        self.client.exchange(b"".join(message(f"q{i}") for i in ids), "basic.deliver", len(ids))

    def recover(self) -> None:
        self.client.exchange(method("basic.recover", requeue=True), "basic.deliver", len(self.ids))


class Channels(Declared):
    """Channels of one connection, each with a consumer and a confirmed publish."""

    methods = "channel.open", "channel.close"

    def identity(self, i: int) -> Fields:
        return {"channel": i + 2}

    def add(self, ids: range) -> None:
        super().add(ids)
        self.client.each("basic.consume", ({"channel": i + 2, "queue": "q"} for i in ids))
        publishes = (method("confirm.select", i + 2) + message("expiring", "amq.direct", i + 2) for i in ids)
        self.client.exchange(b"".join(publishes), "basic.ack", len(ids))


class Unacked(Dimension):
    """Messages that one consumer holds."""

    size = 300_000
    bulk: tuple[str, ...] = "disconnect", "ack_all", "requeue_all", "change_leaders"
    consumers = 1

    def prepare(self) -> None:
        self.client.each("basic.consume", ({"queue": "q", "consumer_tag": f"c{i}"} for i in range(self.consumers)))

    def add(self, ids: range) -> None:
        self.client.exchange(message("q") * len(ids), "basic.deliver", len(ids))

    def remove(self, ids: range) -> None:
        self.client.send(b"".join(method("basic.ack", delivery_tag=i + 1) for i in ids))

    def ack_all(self) -> None:
        self.client.send(method("basic.ack", multiple=True))

    def requeue_all(self) -> None:
        self.client.each("basic.cancel", ({"consumer_tag": f"c{i}"} for i in range(self.consumers)))
        self.client.send(method("basic.nack", multiple=True, requeue=True))


class UnackedOfManyConsumers(Unacked):
    consumers = 200
    queue_arguments = {"x-queue-type": "quorum"}


class UnackedOfManyQueues(Unacked):
    consumers = 200

    def prepare(self) -> None:
        self.client.each("queue.declare", ({"queue": f"q{i}", "durable": True} for i in range(self.consumers)))
        self.client.each("basic.consume", ({"queue": f"q{i}", "consumer_tag": f"c{i}"} for i in range(self.consumers)))

    def add(self, ids: range) -> None:
        messages = [message(f"q{i}") for i in range(self.consumers)]
        self.client.exchange(b"".join(messages[i % self.consumers] for i in ids), "basic.deliver", len(ids))


class MessageKeys(Unacked):
    """Keys of one queue. A consumer holds one message of each, and another message waits behind it."""

    # A change of a packed block costs more until the block is full, so even the smallest size fills one.
    size = 60_000
    queue_arguments = {"x-message-key": "routing-key", "x-key-concurrency": 1, "x-key-order": "fair"}
    bulk = "disconnect", "requeue_all", "delete_queue", "change_leaders"

    def prepare(self) -> None:
        super().prepare()
        self.client.call("queue.bind", queue="q", exchange="amq.fanout")

    def add(self, ids: range) -> None:
        self.client.exchange(b"".join(message(f"k{i}", "amq.fanout") * 2 for i in ids), "basic.deliver", len(ids))

    def remove(self, ids: range) -> None:
        self.client.exchange(b"".join(method("basic.ack", delivery_tag=i + 1) for i in ids), "basic.deliver", len(ids))


class Connections(Dimension):
    """Connections with an exclusive queue and a consumer each."""

    size = 2000
    grows = ("set_policy",)

    def prepare(self) -> None:
        self.open: dict[int, Any] = {}

    def add(self, ids: range) -> None:
        for i in ids:
            self.open[i] = self.broker.keep(Client(self.broker.port))
            self.open[i].socket.sendall(method("queue.declare", exclusive=True) + method("basic.consume"))
        for i in ids:
            self.open[i].exchange(b"", "basic.consume-ok")

    def remove(self, ids: range) -> None:
        for i in ids:
            self.open.pop(i).close()


class MqttSessions(Connections):
    """Stored sessions with a subscription and a will. Half of them are connected."""

    size = 1000

    def add(self, ids: range) -> None:
        for i in ids:
            client = self.broker.keep(MqttWire(self.broker, f"c{i}", 3600, will=Will("will", 3600))).subscribe(f"t/{i}")
            if i % 2:
                client.socket.close()

    def remove(self, ids: range) -> None:
        for i in ids:
            MqttWire(self.broker, f"c{i}").leave()


class MqttSubscriptions(Dimension):
    """Subscriptions of one session, each of which gets a retained message."""

    size = 1000

    def prepare(self) -> None:
        self.mqtt = self.broker.keep(MqttWire(self.broker, "c", 3600))

    def add(self, ids: range) -> None:
        for i in ids:
            self.mqtt.subscribe(f"t/{i}/+").start(f"t/{i}/1", b"m", retain=True)
            self.mqtt.expect(PUBACK)
            self.mqtt.receive()

    def remove(self, ids: range) -> None:
        for i in ids:
            self.mqtt.unsubscribe(f"t/{i}/+")
            self.mqtt.publish(f"t/{i}/1", b"", retain=True)


class StompSubscriptions(Dimension):
    size = 2000

    def prepare(self) -> None:
        self.client.call("queue.declare", queue="other", durable=True)
        self.stomp = self.broker.keep(stomp_wire.StompWire(self.broker.ports["stomp"])).connect(login="guest", passcode="guest")

    def add(self, ids: range) -> None:
        self.stomp.write(b"".join(stomp_wire.encode("SUBSCRIBE", id=i, destination="/amq/queue/other", ack="client") for i in ids))
        self.stomp.call("ACK", id=self.stomp.call("SEND", b"m", destination="/amq/queue/other").receive().headers["ack"])

    def remove(self, ids: range) -> None:
        for i in ids:
            self.stomp.call("UNSUBSCRIBE", id=i)


class Amqp10Links(Dimension):
    size = 2000

    def prepare(self) -> None:
        self.raw = self.broker.keep(amqp10.Raw(self.broker))
        self.raw.next(amqp10.BEGIN)

    def exchange(self, frames: Iterable[bytes], reply: int) -> None:
        self.raw.send(*(frames := list(frames)))
        for _ in frames:
            self.raw.next(reply)

    def add(self, ids: range) -> None:
        self.exchange((amqp10.attach(i, "/queues/q", i % 2 == 0) for i in ids), amqp10.ATTACH)

    def remove(self, ids: range) -> None:
        self.exchange((amqp10.frame(amqp10.DETACH, i, True) for i in ids), amqp10.DETACH)


class Amqp10Sessions(Amqp10Links):
    def add(self, ids: range) -> None:
        self.exchange((amqp10.frame(amqp10.BEGIN, None, 0, 100, 100, channel=i + 1) for i in ids), amqp10.BEGIN)

    def remove(self, ids: range) -> None:
        self.exchange((amqp10.frame(amqp10.END, channel=i + 1) for i in ids), amqp10.END)


class Defined(Dimension):
    """Objects that an operator imports as definitions, and deletes under `path`."""

    size = 900
    bulk: tuple[str, ...] = ("delete_vhost",)
    path: str

    def definitions(self, name: str) -> dict[str, Fields]:
        raise NotImplementedError

    def add(self, ids: range) -> None:
        objects = [self.definitions(f"n{i:05}") for i in ids]
        self.broker.http("POST", "/definitions", {kind: [each[kind] for each in objects] for kind in objects[0]})

    def remove(self, ids: range) -> None:
        for i in ids:
            self.broker.http("DELETE", f"{self.path}/n{i:05}")


def permission(user: str, vhost: str) -> Fields:
    return {"user": user, "vhost": vhost, "configure": ".*", "write": ".*", "read": ".*"}


class Policies(Defined):
    """A new queue or exchange, and one that loses its policy, is matched against every pattern."""

    path = "/policies/%2F"
    grows = "connect", "declare_queue", "declare_exchange", "use_mqtt", "set_policy"

    def definitions(self, name: str) -> dict[str, Fields]:
        return {"policies": {"vhost": "/", "name": name, "pattern": f"^{name}$", "definition": {"max-length": 1}}}


class VirtualHosts(Defined):
    """A user who is deleted loses its permissions in each virtual host."""

    path = "/vhosts"
    grows = ("add_user",)

    def definitions(self, name: str) -> dict[str, Fields]:
        queue = {"vhost": name, "name": "q", "durable": True, "auto_delete": False, "arguments": {}}
        return {"vhosts": {"name": name}, "permissions": permission("guest", name), "queues": queue}


class Users(Defined):
    path = "/users"

    def definitions(self, name: str) -> dict[str, Fields]:
        return {"users": {"name": name, "password_hash": "", "tags": ""}, "permissions": permission(name, "/")}


class Shovels(Defined):
    size = 500
    path = "/parameters/shovel/%2F"

    def prepare(self) -> None:
        self.client.call("queue.declare", queue="source", durable=True)

    def definitions(self, name: str) -> dict[str, Fields]:
        return {"parameters": {"vhost": "/", "component": "shovel", "name": name, "value": shovel("source")}}

    def await_running(self, count: int) -> None:
        wait_until(lambda: self.client.call("queue.declare", queue="source", passive=True)["consumer_count"] == count)

    def add(self, ids: range) -> None:
        super().add(ids)
        self.await_running(len(self.ids) + len(ids))

    def remove(self, ids: range) -> None:
        super().remove(ids)
        self.await_running(len(self.ids) - len(ids))


DIMENSIONS: list[type[Dimension]] = [
    *(DirectBindings, TopicBindings, HeaderBindings, Exchanges, Queues, LimitedQueues, ExclusiveQueues),
    *(Consumers, StandbyConsumers, RankedConsumers, StreamConsumers, ConsumedQueues, Channels, Connections),
    *(Unacked, UnackedOfManyConsumers, UnackedOfManyQueues, MessageKeys),
    *(MqttSessions, MqttSubscriptions, StompSubscriptions, Amqp10Links, Amqp10Sessions),
    *(Policies, VirtualHosts, Users, Shovels),
]
