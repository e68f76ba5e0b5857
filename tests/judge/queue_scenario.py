"""Sends one seeded sequence of operations to RabbitMQ and Leveret, and compares all that they answer.

After each operation the brokers must agree on replies, deliveries, properties and queue lengths. A comment that starts with
"Differs" marks what the generator avoids or ignores; each has a row in docs/compatibility.md.
"""

import random
import time
import uuid
from typing import Any

from admin import HttpAdmin
from wire import DEADLINE_S, Broker, Message, Method, Refused, Wire, replies


def comparable(event: Method) -> dict[str, Any]:
    seen = {"name": event.name, **event.fields}
    if event.name == "basic.ack":
        del seen["multiple"]
    # Differs: a quorum queue counts an unsettled basic.get, and a cancelled consumer with messages, as a consumer.
    seen.pop("consumer_count", None)
    if isinstance(event, Message):
        headers = event.typed_headers if "headers" in event.properties else {}
        for _, death in headers.get("x-death", ("A", []))[1]:
            del death["time"]
        seen |= {**event.properties, "headers": headers, "body": event.body}
    return seen


class Side:
    """One broker, and its answers since the last comparison."""

    def __init__(self, broker: Broker, admin: HttpAdmin) -> None:
        self.wire, self.admin, self.vhost = Wire.opened(broker), admin, broker.vhost
        self.channel = self.wire.channel()
        self.seen: list[dict[str, Any]] = []

    def ask(self, name: str, **fields: Any) -> dict[str, Any]:
        """Returns the reply, and records the events that precede it."""
        self.channel.send(name, **fields)
        while (event := self.channel.next()).name not in replies(name):
            self.seen.append(comparable(event))
        return comparable(event)

    def state(self, queues: list[str]) -> list[dict[str, Any]]:
        counts = [self.ask("queue.declare", queue=queue, passive=True) for queue in queues * 2]
        # The protocol does not order a confirm or a reply with a delivery.
        return sorted(self.seen, key=lambda event: event["name"]) + counts[len(queues) :]


class Run:
    """One seed: a queue with random arguments, and a queue for its dead letters."""

    def __init__(self, seed: int, rabbitmq: Side, leveret: Side) -> None:
        self.seed, self.random, self.sides = seed, random.Random(seed), (rabbitmq, leveret)
        self.queue = f"q{uuid.uuid4().hex[:8]}"
        self.dead = f"{self.queue}-dead"
        self.is_quorum = seed % 3 > 0
        self.arguments = self.random_arguments()
        self.is_single = "x-single-active-consumer" in self.arguments
        self.definition: dict[str, int] = {}
        self.history: list[str] = []
        # The consumer of each unsettled delivery, and the priority of each consumer.
        self.unacked: dict[int, str | None] = {}
        self.consumers: dict[str, int] = {}
        # The number of the message of each delivery tag.
        self.numbers: dict[int, int] = {}

    def random_arguments(self) -> dict[str, Any]:
        optional: dict[str, list[Any]] = {"x-max-length": [3, 8], "x-single-active-consumer": [True]}
        if self.is_quorum:
            # Differs: a quorum queue with reject-publish exceeds its limit.
            optional |= {"x-delivery-limit": [-1, 0, 2]}
        else:
            optional |= {"x-max-priority": [2, 9], "x-overflow": ["reject-publish", "reject-publish-dlx"]}
        return {
            "x-queue-type": "quorum" if self.is_quorum else "classic",
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": self.dead,
            **{key: self.random.choice(values) for key, values in optional.items() if self.random.random() < 0.3},
        }

    def run(self, steps: int) -> None:
        weights = {self.publish: 30, self.get: 14, self.get_dead: 6, self.settle: 30, self.consume: 5, self.cancel: 5}
        weights |= {self.policy: 2, self.redeclare: 2, self.purge: 1, self.reopen: 2}
        try:
            self.call("confirm.select")
            self.call("queue.declare", queue=self.dead, durable=True)
            self.call("queue.declare", queue=self.queue, durable=True, arguments=self.arguments)
            for operation in self.random.choices(list(weights), list(weights.values()), k=steps):
                operation()
                self.compare()
        finally:
            for side in self.sides:
                channel = side.wire.channel()
                channel.delete(self.queue)
                channel.delete(self.dead)
                side.wire.close()

    def compare(self) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while True:
            theirs, ours = (side.state([self.queue, self.dead]) for side in self.sides)
            if theirs == ours:
                break
            if time.monotonic() > deadline:
                raise AssertionError("\n".join([*self.history, f"seed {self.seed}: {self.arguments}", f"RabbitMQ: {theirs}", f"Leveret: {ours}"]))
            time.sleep(0.01)
        for event in ours:
            if "body" in event and event["routing_key"] == self.queue:
                self.unacked[event["delivery_tag"]] = event.get("consumer_tag")
                self.numbers[event["delivery_tag"]] = int(event["body"])
                self.history.append(f"  tag {event['delivery_tag']}: {event['body']} to {event.get('consumer_tag')}")
        for side in self.sides:
            side.seen.clear()

    def call(self, name: str, **fields: Any) -> None:
        self.history.append(f"{name} {fields}")
        for side in self.sides:
            reply = side.ask(name, **fields)
            side.seen.append(reply)

    def publish(self) -> None:
        body = b"%d" % len(self.history)
        optional: dict[str, Any] = {"headers": {"a": 1}, "expiration": "600000", "delivery_mode": 2, "priority": self.random.randrange(11)}
        properties = {key: value for key, value in optional.items() if self.random.random() < 0.7}
        self.history.append(f"publish {body!r} {properties}")
        for side in self.sides:
            side.channel.publish("", self.queue, body, **properties)
            while not any(event["name"] in ("basic.ack", "basic.nack") for event in side.seen):
                side.seen.append(comparable(side.channel.next()))

    def get(self) -> None:
        # Differs: a quorum queue with a single active consumer refuses basic.get.
        if not (self.is_quorum and self.is_single):
            self.call("basic.get", queue=self.queue)

    def get_dead(self) -> None:
        self.call("basic.get", queue=self.dead, no_ack=True)

    def requeues_alike(self) -> bool:
        if self.is_quorum:
            # Differs: a quorum queue without a delivery limit requeues at its back.
            return {self.arguments.get("x-delivery-limit"), self.definition.get("delivery-limit")} - {None} != {-1}
        # Differs: a full classic queue drops a requeued message that a consumer could take.
        return not (self.consumers and any("max-length" in key for key in [*self.arguments, *self.definition]))

    def die_alike(self, tags: list[int]) -> bool:
        # Differs: messages that exceed the delivery limit at once are dead-lettered in the order of their deliveries.
        limit = max(self.arguments.get("x-delivery-limit", -1), self.definition.get("delivery-limit", -1))
        return not self.is_quorum or limit < 0 or tags == sorted(tags, key=self.numbers.__getitem__)

    def settle(self) -> None:
        if not self.unacked:
            return
        tag, name = self.random.choice(list(self.unacked)), self.random.choice(["basic.ack", "basic.nack", "basic.reject"])
        fields = {} if name == "basic.ack" else {"requeue": self.random.random() < 0.8 and self.requeues_alike()}
        covered = [earlier for earlier in self.unacked if earlier <= tag]
        # Differs: the order of messages that several consumers give back at once.
        if name != "basic.reject" and len({self.unacked[it] for it in covered}) == 1 and self.unacked[tag]:
            fields["multiple"] = self.random.random() < 0.5 and (not fields.get("requeue") or self.die_alike(covered))
        for settled in covered if fields.get("multiple") else [tag]:
            del self.unacked[settled]
        self.history.append(f"{name} {tag} {fields}")
        for side in self.sides:
            side.channel.send(name, delivery_tag=tag, **fields)

    def consume(self) -> None:
        # Differs: the turns among consumers of equal priority.
        free = [priority for priority in range(3) if priority not in self.consumers.values()]
        if free:
            tag = f"c{len(self.history)}"
            self.consumers[tag] = self.random.choice(free)
            self.call("basic.qos", prefetch_count=self.random.randint(1, 3))
            self.call("basic.consume", queue=self.queue, consumer_tag=tag, arguments={"x-priority": self.consumers[tag]})

    def cancel(self) -> None:
        if self.consumers:
            tag = self.random.choice(list(self.consumers))
            # Differs: a single active consumer that yields stays paused although its successor has cancelled.
            if self.is_quorum and self.is_single and any(self.consumers[it] < self.consumers[tag] for it in self.consumers if it in self.unacked.values()):
                return
            del self.consumers[tag]
            self.call("basic.cancel", consumer_tag=tag)

    def policy(self) -> None:
        definition = self.random.choice([{"max-length": 5}, {"max-length-bytes": 20}, {"delivery-limit": 1}, {"delivery-limit": -1}])
        self.definition = definition
        self.history.append(f"policy {definition}")
        for side in self.sides:
            side.admin.set_policy(side.vhost, "differential", f"^{self.queue}$", definition, apply_to="queues")

    def redeclare(self) -> None:
        change = self.random.choice([{}, {"x-max-length": 4}, {"x-message-ttl": 9}, {"x-unknown": 1}])
        self.history.append(f"redeclare {change}")
        for side in self.sides:
            try:
                side.seen.append(comparable(side.wire.channel().declare(self.queue, durable=True, arguments={**self.arguments, **change})))
            except Refused as refusal:
                side.seen.append({"name": str(refusal)})

    def purge(self) -> None:
        self.call("queue.purge", queue=self.queue)

    def reopen(self) -> None:
        """Closes the channel, which requeues the messages of its one consumer."""
        if len({*self.unacked.values(), *self.consumers}) > 1 or None in self.unacked.values() or not self.die_alike(list(self.unacked)):
            return
        self.call("channel.close", reply_code=200)
        self.unacked, self.consumers = {}, {}
        for side in self.sides:
            side.channel = side.wire.channel()
        self.call("confirm.select")
