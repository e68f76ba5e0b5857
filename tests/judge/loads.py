"""Kinds of load after which both brokers must report the same. Each ends in a state that the seed determines, with its clients connected."""

import time
from collections.abc import Callable, Sized
from contextlib import ExitStack, suppress
from random import Random
from typing import Any

import pika
import stomp
from harness.management import DEADLINE_S, q
from paho.mqtt import client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from proton import Message
from proton.reactor import Container
from proton.utils import BlockingConnection

from judge.brokers import Side


class Clients:
    """The connections of one load on one broker."""

    def __init__(self, side: Side, seed: int, stack: ExitStack) -> None:
        self.side, self.random, self.stack = side, Random(seed), stack
        self.count = 0
        # Proton closes a link whose object is dropped.
        self.links: list[object] = []

    def channel(self, name: str, confirms: bool = True) -> Any:
        """The only channel of a new connection, on the next node."""
        parameters = pika.URLParameters(self.side.url(self.count) + "?heartbeat=0")
        parameters.client_properties = {"connection_name": name}
        self.count += 1
        channel = self.stack.enter_context(pika.BlockingConnection(parameters)).channel()
        if confirms:
            channel.confirm_delivery()
        return channel

    def fill(self, channel: Any, exchange: str, key: str, count: int, **properties: Any) -> None:
        for at in range(count):
            given = {"delivery_mode": 2, "timestamp": 1000 + at, **properties}
            channel.basic_publish(exchange, key, b"x" * self.random.choice((0, 7, 150, 2000)), pika.BasicProperties(**given))


def declare(channel: Any, name: str, kind: str, **arguments: object) -> None:
    named = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
    channel.queue_declare(name, durable=True, arguments={"x-queue-type": kind, **named})


def until(channel: Any, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not holds():
        assert time.monotonic() < deadline, "the load did not reach its state"
        channel.connection.process_data_events(0.01)


def await_count(channel: Any, items: Sized, count: int) -> None:
    until(channel, lambda: len(items) == count)


def await_ready(channel: Any, queue: str, count: int) -> None:
    until(channel, lambda: channel.queue_declare(queue, passive=True).method.message_count == count)


def consume(channel: Any, queue: str, tag: str, **options: Any) -> list[int]:
    """The delivery tags, which grow while the channel waits."""
    tags: list[int] = []
    channel.basic_consume(queue, lambda _, method, *__: tags.append(method.delivery_tag), consumer_tag=tag, **options)
    return tags


def backlogs(clients: Clients) -> None:
    """A queue of each type, whose consumer acks some messages and then stalls with a full window."""
    random, publisher = clients.random, clients.channel("publisher")
    vhost = q(clients.side.vhost)
    policy = {"pattern": "^classic-backlog", "definition": {"max-length": 1000}, "apply-to": "queues"}
    assert clients.side.api.put(f"/policies/{vhost}/bounded", policy).status == 201
    assert clients.side.api.put(f"/operator-policies/{vhost}/aging", {**policy, "definition": {"message-ttl": 3_600_000}}).status == 201
    publisher.exchange_declare("shop", "topic", durable=True)
    for kind in ("classic", "quorum", "stream"):
        declare(publisher, f"{kind}-backlog", kind)
        publisher.queue_bind(f"{kind}-backlog", "shop", "order.#", {"region": "eu"} if kind == "classic" else None)
    clients.fill(publisher, "shop", "order.new", random.randint(15, 30))
    clients.fill(publisher, "shop", "lost", random.randint(1, 3))
    with suppress(pika.exceptions.UnroutableError):
        publisher.basic_publish("shop", "lost", b"", mandatory=True)
    for kind in ("classic", "quorum", "stream"):
        channel, prefetch = clients.channel(f"{kind}-worker", confirms=False), random.randint(2, 5)
        channel.basic_qos(prefetch_count=prefetch)
        arguments = {"x-stream-offset": "first"} if kind == "stream" else {"x-priority": random.randint(1, 9), "team": "billing"}
        tags = consume(channel, f"{kind}-backlog", kind, arguments=arguments)
        await_count(channel, tags, prefetch)
        channel.basic_ack(tags[-1], multiple=True)
        await_count(channel, tags, 2 * prefetch)


def fetches(clients: Clients) -> None:
    """basic.get in both modes, on empty queues too, and messages that return."""
    random, channel = clients.random, clients.channel("fetcher")
    for kind in ("classic", "quorum"):
        queue = f"{kind}-fetched"
        declare(channel, queue, kind)
        for _ in range(random.randint(1, 3)):
            assert channel.basic_get(queue)[0] is None
        clients.fill(channel, "", queue, random.randint(8, 12))
        clients.fill(channel, "", queue, random.randint(3, 5), priority=7)
        channel.basic_get(queue, auto_ack=True)
        channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
        held = [channel.basic_get(queue)[0].delivery_tag for _ in range(2)]
        channel.basic_reject(held[-1], requeue=True)


def sole_consumers(clients: Clients) -> None:
    """An exclusive queue with an exclusive consumer, single active consumers, and a queue without a declared type."""
    channel = clients.channel("owner")
    channel.queue_declare("classic-exclusive", exclusive=True)
    channel.queue_declare("classic-untyped", durable=True)
    tags = consume(channel, "classic-exclusive", "only", exclusive=True, auto_ack=True)
    clients.fill(channel, "", "classic-exclusive", count := clients.random.randint(1, 5), delivery_mode=1)
    await_count(channel, tags, count)
    for kind in ("classic", "quorum"):
        declare(channel, f"{kind}-single", kind, single_active_consumer=True, consumer_timeout=600_000)
        consume(channel, f"{kind}-single", f"{kind}-first")
        consume(clients.channel(f"{kind}-standby", confirms=False), f"{kind}-single", f"{kind}-second")


def dead_letters(clients: Clients) -> None:
    """Messages that are rejected, expire or overflow, with a dead-letter exchange and without."""
    random, channel, dead = clients.random, clients.channel("killer"), 0
    declare(channel, "classic-dead", "classic")
    for kind, strategy in (("classic", "disabled"), ("classic", "at-most-once"), ("quorum", "disabled"), ("quorum", "at-most-once")):
        queue = f"{kind}-{strategy}"
        target = {} if strategy == "disabled" else {"dead_letter_exchange": "", "dead_letter_routing_key": "classic-dead"}
        if target and kind == "quorum":
            target["dead_letter_strategy"] = strategy
        declare(channel, queue, kind, max_length=3, **target)
        clients.fill(channel, "", queue, count := random.randint(5, 9))
        await_ready(channel, queue, 3)
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
        declare(channel, f"{queue}-brief", kind, message_ttl=1, **target)
        clients.fill(channel, "", f"{queue}-brief", brief := random.randint(1, 3))
        dead += (count - 2 + brief) * bool(target)
        await_ready(channel, "classic-dead", dead)


def transactions(clients: Clients) -> None:
    """A transaction that is committed, one that is rolled back, and one that stays open."""
    random, channel = clients.random, clients.channel("banker", confirms=False)
    declare(channel, "classic-ledger", "classic")
    channel.tx_select()
    clients.fill(channel, "", "classic-ledger", random.randint(3, 6))
    clients.fill(channel, "amq.direct", "lost", random.randint(1, 3))
    channel.tx_commit()
    clients.fill(channel, "", "classic-ledger", random.randint(1, 3))
    channel.tx_rollback()
    channel.basic_ack(channel.basic_get("classic-ledger")[0].delivery_tag)
    clients.fill(channel, "", "classic-ledger", random.randint(1, 3))
    channel.queue_declare("classic-ledger", passive=True)


def replies(clients: Clients) -> None:
    """Calls with direct reply-to."""
    caller, server = clients.channel("caller", confirms=False), clients.channel("server", confirms=False)
    declare(server, "classic-calls", "classic")
    answers = consume(caller, "amq.rabbitmq.reply-to", "answers", auto_ack=True)
    calls: list[str] = []
    server.basic_consume("classic-calls", lambda _, __, properties, ___: calls.append(properties.reply_to), auto_ack=True, consumer_tag="calls")
    clients.fill(caller, "", "classic-calls", count := clients.random.randint(2, 5), reply_to="amq.rabbitmq.reply-to", delivery_mode=1)
    await_count(server, calls, count)
    for address in calls:
        server.basic_publish("", address, b"answer")
    await_count(caller, answers, count)


def other_protocols(clients: Clients) -> None:
    """A client of AMQP 1.0, of MQTT 5 and of STOMP. Each publishes, and holds what it receives."""
    side, channel, count = clients.side, clients.channel("helper"), clients.random.randint(2, 5)
    for name in ("amqp10", "stomp"):
        declare(channel, f"classic-{name}", "classic")
    address = f"amqp://guest:guest@127.0.0.1:{side.node(1).amqp_port}"
    container = Container()
    container.container_id = "amqp10"
    proton = BlockingConnection(address, timeout=DEADLINE_S, virtual_host=f"vhost:{side.vhost}", container=container)
    clients.stack.callback(proton.close)
    sender = proton.create_sender("/queues/classic-amqp10", name="out")
    for _ in range(count):
        sender.send(Message(body=b"x", inferred=True, durable=True))
    receiver = proton.create_receiver("/queues/classic-amqp10", name="in")
    receiver.receive(DEADLINE_S)
    clients.links += [sender, receiver]

    received: list[object] = []
    device = mqtt.Client(CallbackAPIVersion.VERSION2, "device", protocol=mqtt.MQTTv5, manual_ack=True)
    device.username_pw_set(side.mqtt_user, "guest")
    device.on_message = lambda *it: received.append(it)
    device.connect("127.0.0.1", side.node(2).mqtt_port, 600)
    device.subscribe("room/#", 1)
    device.loop_start()
    clients.stack.callback(device.loop_stop)
    clients.stack.callback(device.disconnect)
    for _ in range(count):
        device.publish("room/1", b"21", 1).wait_for_publish(DEADLINE_S)
    await_count(channel, received, count)

    browser, frames = stomp.Connection12([("127.0.0.1", side.node().stomp_port)], vhost=side.vhost), stomp.listener.StatsListener()
    browser.set_listener("", frames)
    browser.connect("guest", "guest", wait=True)
    clients.stack.callback(browser.disconnect)
    browser.subscribe("/amq/queue/classic-stomp", "s", ack="client")
    for _ in range(count):
        browser.send("/amq/queue/classic-stomp", "x", persistent="true")
    until(channel, lambda: frames.messages == count)
