"""Random declares, bindings, deletes, publishes and transactions. The few names collide, so many steps are refused."""

from random import Random
from typing import Any

from judge.amqp091 import Client, Event
from judge.brokers import Side
from judge.compare import Both, play
from judge.differences import listed

EXCHANGES = {"d": "direct", "t": "topic", "f": "fanout", "h": "headers", "ä b": "topic"}
ODD_EXCHANGES = ["", "amq.direct", "amq.topic", "amq.match", "amq.new", "missing"]
QUEUES = ["a", "b", "c", "é/ü"]
ODD_QUEUES = ["", "amq.q", "missing"]
KEYS = ["", "a", "b", "a.b", "a.b.c", "a..b", ".", "*", "#", "a.*", "a.#", "#.c", "*.*", "#.#", "a.#.c", "a*"]
VALUES = [1, ("l", 1), ("b", 1), 1.5 if listed("amqp091.numbers-in-headers") else 1.0, 2, "1", "", True, None, ["a"], {"k": 1}]
PROPERTIES: dict[str, list[Any]] = {
    "content_type": ["text/plain", ""],
    "content_encoding": ["gzip"],
    "delivery_mode": [0, 1, 2],
    "priority": [0, 5, 255],
    "correlation_id": ["c", "ü"],
    "reply_to": ["r", ""],
    "expiration": ["600000"] * 8 + ["", "-1", "1.5", "600000 "],
    "message_id": ["m"],
    "timestamp": [0, 1_700_000_000],
    "type": ["t"],
    "user_id": ["guest"] * 5 + ["other"],
    "app_id": ["app"],
    "cluster_id": ["c"],
}


class Scenario:
    def __init__(self, both: Both[Side], seed: int) -> None:
        self.random = Random(seed)
        self.clients = both.each(lambda side: Client(side, 0))
        self.transactions = both.each(lambda side: Client(side, 1, confirms=False))
        self.readers = both.each(lambda side: Client(side, 2))
        self.published = 0
        self.last_binding = self.binding()

    def run(self, steps: int) -> None:
        weights = {self.declare_exchange: 10, self.declare_queue: 8, self.bind: 20, self.unbind: 4, self.delete: 3}
        play(self.random, weights | {self.publish: 30, self.transaction: 4, self.read: 6}, steps)
        for queue in QUEUES:
            self.drain(queue)

    def sometimes(self, **chances: float) -> dict[str, Any]:
        return {flag: True for flag, chance in chances.items() if self.random.random() < chance}

    def exchange(self) -> str:
        return self.random.choice(ODD_EXCHANGES if self.random.random() < 0.2 else list(EXCHANGES))

    def queue(self) -> str:
        return self.random.choice(ODD_QUEUES if self.random.random() < 0.1 else QUEUES)

    def table(self) -> dict[str, Any]:
        return {name: self.random.choice(VALUES) for name in ("m", "n", "x-o") if self.random.random() < 0.4}

    def call(self, name: str, **fields: Any) -> Event:
        return self.clients.same(f"{name} {fields}", lambda client: client.call(name, **fields))

    def declare_exchange(self) -> None:
        name = self.exchange()
        kind = EXCHANGES.get(name, "direct") if self.random.random() < 0.9 else "topic"
        arguments = {"alternate-exchange": self.random.choice(["f", "t", "missing"])} if self.random.random() < 0.2 else {}
        flags = self.sometimes(durable=0.8, auto_delete=0.1, internal=0.05, passive=0.1, nowait=0.1)
        self.call("exchange.declare", exchange=name, type=kind, arguments=arguments, **flags)

    def declare_queue(self) -> None:
        choices: list[dict[str, Any]] = [{}, {}, {}, {"x-max-length": 2}, {"x-max-priority": 5}, {"x-unknown": 1}]
        choices += [{"x-max-length": 2, "x-overflow": "reject-publish"}]
        flags = self.sometimes(durable=0.8, auto_delete=0.1, passive=0.1, nowait=0.1)
        # A generated name would differ between the brokers.
        self.call("queue.declare", queue=self.queue() or "a", arguments=self.random.choice(choices), **flags)

    def binding(self) -> tuple[str, dict[str, Any]]:
        source, arguments = self.exchange(), {}
        if source in ("h", "amq.match"):
            modes = ["all", "any", "all-with-x", "any-with-x", "ALL", None]
            arguments = self.table() | ({"x-match": mode} if (mode := self.random.choice(modes)) else {})
        fields = {"routing_key": self.random.choice(KEYS), "arguments": arguments}
        if self.random.random() < 0.25:
            return "exchange", {"source": source, "destination": self.exchange(), **fields}
        return "queue", {"exchange": source, "queue": self.queue(), **fields}

    def bind(self) -> None:
        kind, fields = self.last_binding = self.binding()
        self.call(f"{kind}.bind", **fields, **self.sometimes(nowait=0.1))

    def unbind(self) -> None:
        kind, fields = self.last_binding
        self.call(f"{kind}.unbind", **fields)

    def delete(self) -> None:
        if self.random.random() < 0.5:
            self.call("exchange.delete", exchange=self.exchange(), **self.sometimes(if_unused=0.5))
        else:
            self.call("queue.delete", queue=self.queue(), **self.sometimes(if_unused=0.3, if_empty=0.5))

    def send(self, clients: Both[Client]) -> Event:
        self.published += 1
        exchange, key, body = self.exchange(), self.random.choice(KEYS), b"%d" % self.published
        options = {name: self.random.choice(values) for name, values in PROPERTIES.items() if self.random.random() < 0.2}
        if self.random.random() < 0.6:
            copies = {name: self.random.sample(KEYS, 2) for name in ("CC", "BCC") if self.random.random() < 0.15}
            options["headers"] = self.table() | copies
        options |= self.sometimes(mandatory=0.5)
        step = f"publish {exchange!r} {key!r} {body!r} {options}"
        return clients.same(step, lambda client: (client.publish(exchange, key, body, **options), client.take()))[0]

    def publish(self) -> None:
        self.send(self.clients)

    def transaction(self) -> None:
        self.transactions.same("tx.select", lambda client: client.call("tx.select"))
        if all("code" not in self.send(self.transactions) for _ in range(self.random.randint(0, 3))):
            end = self.random.choice(["tx.commit", "tx.commit", "tx.rollback"])
            self.transactions.same(end, lambda client: (client.call(end), client.take()))

    def drain(self, queue: str) -> None:
        self.readers.same(f"drain {queue!r}", lambda client: client.drain(queue))

    def read(self) -> None:
        queue = self.queue()
        if self.random.random() < 0.2:
            self.call("queue.purge", queue=queue)
        else:
            self.drain(queue)
