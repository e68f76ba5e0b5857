"""Random steps of three connections on one stream.

The brokers may cut chunks differently, and leave different gaps between offsets. The steps therefore compare what a client library
passes on: the messages from the requested offset that match the filter.
"""

import itertools
from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from harness.stream_wire import Key, sized

from judge.brokers import Side
from judge.compare import Both, play
from judge.stream_client import FIRST, NEXT, OK, Client, at_offset, batch

REFERENCES = ["a", "b", "ü"]
# Every filter includes "end", the value of the markers. A message starts with its filter value.
FILTERS: list[list[str | None]] = [[], [], ["end", "red"], ["end", "blue", None]]


@dataclass
class Subscription:
    # The message at whose offset the subscription started.
    start: bytes | None
    values: list[str | None]

    def accepts(self, message: bytes) -> bool:
        return not self.values or message.partition(b" ")[0].decode() in map(str, self.values)


class Scenario:
    def __init__(self, both: Both[Side], seed: int) -> None:
        self.both, self.random, self.numbers = both, Random(seed), itertools.count(1)
        self.observer, *self.clients = (self.connect(node) for node in range(4))
        assert self.observer.same("create", lambda client: (client.code(Key.CREATE, "s", {}), client.subscribe())) == (OK, OK)
        # Each broker's offsets of the messages that the observer has read.
        self.offsets: dict[str, dict[bytes, int]] = {side.name: {} for side in both}
        self.subscriptions: list[dict[int, Subscription]] = [{} for _ in self.clients]
        self.references: dict[tuple[int, int], str] = {}

    def connect(self, node: int) -> Both[Client]:
        return self.both.each(lambda side: Client(side, node).opened())

    def run(self, count: int) -> None:
        for _ in range(8):
            self.declare()
        weights: dict[Callable[[], object], float] = {self.declare: 3, self.delete_publisher: 1, self.publish: 12, self.query: 4, self.store: 2}
        play(self.random, {**weights, self.subscribe: 3, self.unsubscribe: 1, self.reconnect: 0.5, self.read: 3}, count)
        self.read()

    def choose(self) -> tuple[int, int]:
        """A connection, and the id of a publisher or a subscription."""
        return self.random.randrange(3), self.random.randrange(2)

    def declare(self) -> None:
        (at, publisher), reference = self.choose(), self.random.choice(["", *REFERENCES])
        if self.clients[at].same(f"{at}: declare {publisher} as {reference!r}", lambda client: client.declare(publisher, reference)) == OK:
            self.references[at, publisher] = reference

    def delete_publisher(self) -> None:
        at, publisher = self.choose()
        self.clients[at].same(f"{at}: delete publisher {publisher}", lambda client: client.code(Key.DELETE_PUBLISHER, publisher))

    def message(self, value: str | None) -> bytes:
        return f"{value} {next(self.numbers)} ".encode() + self.random.randbytes(self.random.choice([0, 0, 9, 5000]))

    def entry(self, value: str | None) -> bytes:
        if value or self.random.random() < 0.6:
            return sized(self.message(value))
        return batch([self.message(None) for _ in range(self.random.randint(1, 4))], self.random.random() < 0.5)

    def publish(self) -> None:
        (at, publisher), value = self.choose(), self.random.choice([None, None, "red", "blue"])
        first = max(0, next(self.numbers) // 4 - self.random.randrange(12))
        if reference := self.references.get((at, publisher)):
            # Only Leveret stores an id that a publisher has skipped, so the ids have no gaps.
            _, reached = self.observer.same(f"sequence of {reference}", lambda client: client.query(Key.QUERY_PUBLISHER_SEQUENCE, reference))
            first = max(0, reached + 1 - self.random.choice([0, 0, 0, 1, 3, 8]))
        entries = {first + step: self.entry(value) for step in range(self.random.randint(1, 6))}
        step = f"{at}: publisher {publisher} sends {list(entries)} with the value {value}"
        self.clients[at].same(step, lambda client: client.publish(entries.items(), publisher, value))

    def query(self) -> None:
        (at, _), key, reference = self.choose(), self.random.choice([Key.QUERY_OFFSET, Key.QUERY_PUBLISHER_SEQUENCE]), self.random.choice(REFERENCES)
        self.clients[at].same(f"{at}: {key.name} {reference}", lambda client: client.query(key, reference))

    def store(self) -> None:
        (at, _), reference, offset = self.choose(), self.random.choice(REFERENCES), self.random.randrange(500)
        self.clients[at].same(f"{at}: store {offset} as {reference}", lambda client: client.store(reference, offset))

    def subscribe(self) -> None:
        (at, number), values, end = self.choose(), self.random.choice(FILTERS), self.random.choice([FIRST, NEXT])
        known = list(self.offsets["leveret"])
        start = self.random.choice(known) if known and self.random.random() < 0.5 else None
        properties = {f"filter.{index}": value for index, value in enumerate(values) if value}
        properties |= {"match-unfiltered": "true"} if None in values else {}

        def subscribe(client: Client) -> int:
            return client.subscribe(number, at_offset(self.offsets[client.side.name][start]) if start else end, properties)

        if self.clients[at].same(f"{at}: subscribe {number} from {start or end!r:.20} with {properties}", subscribe) == OK:
            self.subscriptions[at][number] = Subscription(start, values)

    def unsubscribe(self) -> None:
        at, number = self.choose()
        self.clients[at].same(f"{at}: unsubscribe {number}", lambda client: client.code(Key.UNSUBSCRIBE, number))
        self.clients[at].each(lambda client: client.delivered.pop(number, None))
        self.subscriptions[at].pop(number, None)

    def reconnect(self) -> None:
        at, _ = self.choose()
        self.clients[at].same(f"{at}: reconnect", Client.close)
        self.clients[at], self.subscriptions[at] = self.connect(self.random.randrange(3)), {}

    def read(self) -> None:
        marker = self.message("end")

        def observe(client: Client) -> list[bytes]:
            client.append(marker, filter_value="end")
            found = client.read_through(marker)
            self.offsets[client.side.name] |= {message: offset for offset, message in found}
            return [message for _, message in found]

        self.observer.same("read the new messages", observe)
        for at, subscriptions in enumerate(self.subscriptions):
            for number in subscriptions:
                self.compare_deliveries(at, number, marker)

    def compare_deliveries(self, at: int, number: int, marker: bytes) -> None:
        subscription = self.subscriptions[at][number]

        def read(client: Client) -> list[bytes]:
            offsets, found = self.offsets[client.side.name], client.read_through(marker, number)
            assert all(offsets[message] == offset for offset, message in found), "a message has two offsets"
            first = offsets[subscription.start] if subscription.start else 0
            return [message for offset, message in found if offset >= first and subscription.accepts(message)]

        self.clients[at].same(f"{at}: read {number}", read)
