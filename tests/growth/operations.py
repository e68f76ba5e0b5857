"""The operations that the sweep runs beside every dimension. Each leaves the node as it found it.

They use the connection, the channel, the queue `q` and the exchange `x` that the dimension fills.
"""

from collections.abc import Callable
from typing import Any

from harness import amqp10
from harness.mqtt_wire import MqttWire
from harness.stomp_wire import StompWire

from growth.broker import Broker
from growth.client import Client, message, method

Operation = Callable[[Broker], object]
# The highest channel number, which no dimension uses.
SPARE = 65535


def shovel(name: str) -> dict[str, Any]:
    return {"src-uri": "amqp://", "src-queue": name, "dest-uri": "amqp://", "dest-queue": "side"}


def connect(broker: Broker) -> None:
    client = Client(broker.port)
    client.call("queue.declare", queue="", exclusive=True)
    client.close()


def open_channel(broker: Broker) -> None:
    broker.client.call("channel.open", channel=SPARE)
    broker.client.call("basic.qos", channel=SPARE, prefetch_count=10)
    broker.client.call("basic.consume", channel=SPARE, queue="q")
    broker.client.call("channel.close", channel=SPARE)


def declare_queue(broker: Broker) -> None:
    broker.client.each("queue.declare", [{"queue": "new", "durable": True}] * 2)
    broker.client.call("queue.delete", queue="new")


def declare_exchange(broker: Broker) -> None:
    broker.client.call("exchange.declare", exchange="new", type="topic")
    broker.client.call("queue.bind", queue="q", exchange="new")
    broker.client.call("exchange.delete", exchange="new")


def bind(broker: Broker) -> None:
    for name in ("queue.bind", "queue.bind", "queue.unbind"):
        broker.client.call(name, queue="q", exchange="x", routing_key="2", arguments={"id": "new"})


def route(broker: Broker) -> None:
    # A change of the bindings empties the connection's cache of routes.
    broker.client.call("queue.bind", queue="side", exchange="x", routing_key="1", arguments={"id": "side"})
    broker.client.send(message("1", "x", headers={"id": "side"}), "side")
    broker.client.call("queue.unbind", queue="side", exchange="x", routing_key="1", arguments={"id": "side"})
    broker.client.call("queue.purge", queue="side")


def deliver(broker: Broker) -> None:
    """Publishes a message, which any consumer of `q` requeues once and then acks."""
    client = broker.client
    client.call("basic.consume", queue="q", consumer_tag="new")
    got = client.exchange(message("q"), "basic.deliver")
    got = client.exchange(method("basic.reject", got["channel"], delivery_tag=got["delivery_tag"], requeue=True), "basic.deliver")
    client.send(method("basic.ack", got["channel"], delivery_tag=got["delivery_tag"]))
    client.call("basic.cancel", consumer_tag="new")


def get(broker: Broker) -> None:
    broker.client.exchange(message("side") + method("basic.get", queue="q"), "basic.get-empty")
    tag = broker.client.call("basic.get", queue="side")["delivery_tag"]
    broker.client.send(method("basic.ack", delivery_tag=tag), "side")


def confirm_and_commit(broker: Broker) -> None:
    for select, commit, reply in ("confirm.select", b"", "basic.ack"), ("tx.select", method("tx.commit", SPARE), "tx.commit-ok"):
        broker.client.call("channel.open", channel=SPARE)
        broker.client.exchange(method(select, SPARE) + message("side", channel=SPARE) + commit, reply)
        broker.client.call("channel.close", channel=SPARE)
    broker.client.call("queue.purge", queue="side")


def dead_letter(broker: Broker) -> None:
    broker.client.call("basic.consume", queue="side", consumer_tag="new", no_ack=True)
    broker.client.exchange(message("expiring", expiration="0"), "basic.deliver")
    broker.client.call("basic.cancel", consumer_tag="new")


def use_mqtt(broker: Broker) -> None:
    client = MqttWire(broker, "new", 60).subscribe("new/+")
    client.publish("new/1", b"m", retain=True)
    client.receive()
    client.leave()
    MqttWire(broker, "new").leave()


def use_stomp(broker: Broker) -> None:
    with StompWire(broker.ports["stomp"]).connect(login="guest", passcode="guest") as client:
        client.call("SUBSCRIBE", id=1, destination="/amq/queue/side").call("SEND", b"m", destination="/amq/queue/side").receive()
        client.call("DISCONNECT")


def use_amqp10(broker: Broker) -> None:
    with amqp10.Raw(broker, amqp10.START + amqp10.attach(0, "/queues/q", True)) as client:
        client.next(amqp10.ATTACH)
        client.send(amqp10.frame(amqp10.CLOSE))
        client.next(amqp10.CLOSE)


def put_and_delete(path: str, body: object) -> Operation:
    return lambda broker: (broker.http("PUT", path, body), broker.http("DELETE", path))


def read(path: str) -> Operation:
    return lambda broker: broker.http("GET", path)


def command(*words: str) -> Operation:
    return lambda broker: broker.ctl(*words)


def import_definitions(broker: Broker) -> None:
    broker.http("POST", "/definitions", broker.http("GET", "/definitions").body)


# The job of these operations has a fixed size, unless a dimension says otherwise.
FIXED: dict[str, Operation] = {
    **{each.__name__: each for each in (connect, open_channel, declare_queue, declare_exchange, bind, route, deliver, get)},
    **{each.__name__: each for each in (confirm_and_commit, dead_letter, use_mqtt, use_stomp, use_amqp10)},
    "set_policy": put_and_delete("/policies/%2F/new", {"pattern": "", "priority": 1, "definition": {"message-ttl": 10**9}}),
    "add_vhost": put_and_delete("/vhosts/new", {}),
    "add_user": put_and_delete("/users/new", {"password_hash": "", "tags": ""}),
    "show_queue": read("/queues/%2F/expiring"),
}
# These operations report on the whole node, so their job grows with every dimension.
REPORTS: dict[str, Operation] = {
    **{f"GET {path}": read(path) for path in ("/overview", "/metrics", "/metrics/per-object", "/doctor", "/queues/%2F/q")},
    **{f"GET /{kind}": read(f"/{kind}") for kind in ("queues", "exchanges", "bindings", "connections", "channels", "consumers")},
    **{f"GET /{kind}": read(f"/{kind}") for kind in ("vhosts", "users", "permissions", "policies", "shovels", "nodes")},
    **{name: command(name) for name in ("status", "list_queues", "list_connections", "list_channels", "list_consumers")},
    "check_health": read("/health/checks/alarms"),
    "import_definitions": import_definitions,
}
