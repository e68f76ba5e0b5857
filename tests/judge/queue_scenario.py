"""Random publishes, consumers, settlements, policies and reconnects on one queue with random arguments.

Every message that leaves the queue without an ack or a purge arrives in a second queue. A step is therefore over when all
messages are accounted for, and no message waits beside a consumer that has room.
"""

import time
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

from harness.management import DEADLINE_S

from judge.amqp091 import Client, Event
from judge.brokers import Side
from judge.compare import Both, play
from judge.differences import listed


class Consumer(NamedTuple):
    priority: int
    prefetch: int


class Scenario:
    policies = ({"max-length": 5}, {"max-length-bytes": 20}, {"delivery-limit": 1}, {"delivery-limit": -1})

    def __init__(self, both: Both[Side], seed: int) -> None:
        self.both, self.random = both, Random(seed)
        self.clients = both.each(lambda side: Client(side, seed))
        self.is_quorum = seed % 3 > 0
        self.arguments = self.random_arguments()
        self.is_single = "x-single-active-consumer" in self.arguments
        self.definition: dict[str, int] = {}
        self.consumers: dict[str, Consumer] = {}
        # The consumer of each unsettled delivery, and the number of its message.
        self.unacked: dict[int, str | None] = {}
        self.numbers: dict[int, int] = {}
        # The messages that are in either queue, or unsettled.
        self.total = 0

    def random_arguments(self) -> dict[str, Any]:
        optional: dict[str, list[Any]] = {"x-max-length": [3, 8], "x-single-active-consumer": [True]}
        if self.is_quorum and listed("amqp091.quorum-queue-exceeds-its-limit"):
            optional |= {"x-delivery-limit": [-1, 0, 2]}
        else:
            optional |= {"x-max-priority": [2, 9], "x-overflow": ["reject-publish", "reject-publish-dlx"]}
        return {
            "x-queue-type": "quorum" if self.is_quorum else "classic",
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": "dead",
            **{key: self.random.choice(values) for key, values in optional.items() if self.random.random() < 0.3},
        }

    def run(self, steps: int) -> None:
        self.clients.same("declare dead", lambda client: client.declare("dead"))
        self.call("queue.declare", queue="q", durable=True, arguments=self.arguments)
        weights: dict[Callable[[], object], float] = {self.publish: 30, self.get: 14, self.get_dead: 6, self.settle: 30, self.consume: 5, self.cancel: 5}
        weights |= {self.policy: 2, self.purge: 1, self.reopen: 2, self.recover: 1}
        play(self.random, weights, steps, after=self.compare)

    def has_room(self, holders: list[str | None]) -> bool:
        """Whether a consumer must get a ready message."""
        busy = [tag for tag in self.consumers if tag in holders] if self.is_single else []
        if busy and self.is_quorum and self.consumers[busy[0]].priority < max(self.consumers.values()).priority:
            return False
        return any(holders.count(tag) < self.consumers[tag].prefetch for tag in busy or self.consumers)

    def at_rest(self, client: Client) -> dict[str, Any]:
        deadline, before = time.monotonic() + DEADLINE_S / 6, None
        while True:
            counts = [client.declare(queue, passive=True) for queue in ("q", "dead")]
            ready, dead = (it["message_count"] for it in counts)
            holders = [*self.unacked.values(), *(it["consumer_tag"] for it in client.events)]
            is_complete = ready + dead + len(holders) == self.total and not (ready and self.has_room(holders))
            # The counts are read at different moments, so they must hold twice.
            if is_complete and before == (ready, dead, holders):
                return {"counts": counts, "deliveries": client.take()}
            assert time.monotonic() < deadline, f"{self.total} messages, but {ready=}, {dead=}, {holders=}"
            before = ready, dead, holders

    def compare(self) -> None:
        state = self.clients.each(self.at_rest)
        if self.is_quorum and listed("amqp091.consumer-count"):
            for it in state:
                del it["counts"][0]["consumer_count"]
        for event in state.agreed()["deliveries"]:
            self.hold(event)

    def hold(self, event: Event) -> None:
        tag = event["delivery_tag"]
        self.unacked[tag], self.numbers[tag] = event.get("consumer_tag"), int(event["body"])
        self.both.note(f"  tag {tag}: {event['body']} to {event.get('consumer_tag')}")

    def call(self, name: str, **fields: Any) -> Event:
        return self.clients.same(f"{name} {fields}", lambda client: client.call(name, **fields))

    def publish(self) -> None:
        body = b"%d" % len(self.both.history)
        optional: dict[str, Any] = {"headers": {"a": 1}, "expiration": "600000", "delivery_mode": 2}
        optional["priority"] = self.random.randrange(11)
        properties = {key: value for key, value in optional.items() if self.random.random() < 0.7}
        reply = self.clients.same(f"publish {body!r} {properties}", lambda it: it.publish("", "q", body, **properties))
        self.total += reply["name"] == "basic.ack" or self.arguments.get("x-overflow") == "reject-publish-dlx"

    def get(self) -> None:
        if self.is_quorum and self.is_single and listed("amqp091.get-with-single-active-consumer"):
            return
        if "body" in (reply := self.call("basic.get", queue="q")):
            self.hold(reply)

    def get_dead(self) -> None:
        self.total -= "body" in self.call("basic.get", queue="dead", no_ack=True)

    def requeues_alike(self) -> bool:
        if self.is_quorum:
            limits = {self.arguments.get("x-delivery-limit"), self.definition.get("delivery-limit")} - {None}
            return not (limits == {-1} and listed("amqp091.requeue-without-delivery-limit"))
        is_limited = any("max-length" in key for key in [*self.arguments, *self.definition])
        return not (self.consumers and is_limited and listed("amqp091.requeue-into-full-queue"))

    def return_alike(self, tags: list[int]) -> bool:
        """Whether both brokers order these messages alike if they return at once."""
        holders = {self.unacked[tag] for tag in tags}
        if len(tags) > 1 and (len(holders | set(self.consumers)) > 1 or None in holders):
            return not listed("amqp091.order-of-joint-requeues")
        limit = max(self.arguments.get("x-delivery-limit", -1), self.definition.get("delivery-limit", -1))
        is_mixed = self.is_quorum and limit >= 0 and tags != sorted(tags, key=self.numbers.__getitem__)
        return not (is_mixed and listed("amqp091.order-of-joint-requeues"))

    def settle(self) -> None:
        if not self.unacked:
            return
        tag, name = self.random.choice(list(self.unacked)), self.random.choice(["basic.ack", "basic.nack", "basic.reject"])
        fields = {} if name == "basic.ack" else {"requeue": self.random.random() < 0.8 and self.requeues_alike()}
        covered = [earlier for earlier in self.unacked if earlier <= tag]
        if name != "basic.reject":
            fields["multiple"] = self.random.random() < 0.5 and self.return_alike(covered)
        for settled in covered if fields.get("multiple") else [tag]:
            del self.unacked[settled]
            self.total -= name == "basic.ack"
        self.call(name, delivery_tag=tag, **fields)

    def recover(self) -> None:
        if self.requeues_alike() and self.return_alike(list(self.unacked)):
            self.unacked = {}
            self.call("basic.recover", requeue=True)

    def consume(self) -> None:
        listed("amqp091.turns-of-equal-consumers")
        if free := sorted({0, 1, 2} - {it.priority for it in self.consumers.values()}):
            tag = f"c{len(self.both.history)}"
            consumer = self.consumers[tag] = Consumer(self.random.choice(free), self.random.randint(1, 3))
            self.call("basic.qos", prefetch_count=consumer.prefetch)
            self.call("basic.consume", queue="q", consumer_tag=tag, arguments={"x-priority": consumer.priority})

    def cancel(self) -> None:
        if not self.consumers:
            return
        tag = self.random.choice(list(self.consumers))
        busy = [it for name, it in self.consumers.items() if name in self.unacked.values()]
        is_successor = self.is_quorum and self.is_single and any(it.priority < self.consumers[tag].priority for it in busy)
        if not (is_successor and listed("amqp091.successor-cancels")):
            del self.consumers[tag]
            self.call("basic.cancel", consumer_tag=tag)

    def policy(self) -> None:
        definition = self.random.choice(self.policies)
        if "delivery-limit" in definition and not self.is_quorum:
            # Only Leveret applies this key to a classic queue that has a dead-letter exchange.
            return
        self.definition = definition
        body = {"pattern": "^q$", "definition": self.definition, "apply-to": "queues"}
        self.both.same(f"policy {self.definition}", lambda side: side.api.put(f"/policies/{side.vhost}/p", body).status)

    def purge(self) -> None:
        self.total -= self.call("queue.purge", queue="q")["message_count"]

    def reopen(self) -> None:
        """Closes the channel or the connection, which requeues the messages of its one consumer."""
        if len({*self.unacked.values(), *self.consumers}) > 1 and listed("amqp091.order-of-joint-requeues"):
            return
        if self.return_alike(list(self.unacked)):
            self.unacked, self.consumers = {}, {}
            if self.random.random() < 0.5:
                self.call("channel.close", reply_code=200)
            else:
                self.clients.same("reconnect", Client.reconnect)
            self.clients.each(self.await_no_consumer)

    def await_no_consumer(self, client: Client) -> None:
        while client.declare("q", passive=True)["consumer_count"]:
            pass
