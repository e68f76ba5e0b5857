"""Runs one step on both brokers, compares what it returns, and reports the first difference with the steps before it."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from fnmatch import fnmatchcase
from random import Random
from typing import Any, Generic, TypeVar

from judge import differences

T = TypeVar("T")
U = TypeVar("U")

# For each listed difference, the patterns (`*` matches anything) of the paths at which it may appear.
Excuses = Mapping[str, Sequence[str]]


class Absent:
    def __repr__(self) -> str:
        return "(absent)"


ABSENT = Absent()


def mismatches(theirs: Any, ours: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yields each path, such as `/0/headers/x-death`, at which two values differ. 1, 1.0 and True all differ."""
    if isinstance(theirs, Mapping) and isinstance(ours, Mapping):
        for key in {**theirs, **ours}:
            yield from mismatches(theirs.get(key, ABSENT), ours.get(key, ABSENT), f"{path}/{key}")
    elif isinstance(theirs, list | tuple) and isinstance(ours, list | tuple):
        for at in range(max(len(theirs), len(ours))):
            left, right = (items[at] if at < len(items) else ABSENT for items in (theirs, ours))
            yield from mismatches(left, right, f"{path}/{at}")
    elif type(theirs) is not type(ours) or theirs != ours:
        yield path or "/", theirs, ours


class Both(Generic[T]):
    """One thing on each broker: a `Side` at first, then the clients that `each` makes of it."""

    def __init__(self, rabbitmq: T, leveret: T, history: list[str] | None = None) -> None:
        self.rabbitmq, self.leveret = rabbitmq, leveret
        self.history = [] if history is None else history

    def __iter__(self) -> Iterator[T]:
        return iter((self.rabbitmq, self.leveret))

    def note(self, step: str) -> None:
        """Adds a line to the history that a failure prints."""
        self.history.append(step)

    def each(self, action: Callable[[T], U]) -> "Both[U]":
        """Runs `action` on RabbitMQ and then on Leveret, without a comparison."""
        results = []
        for name, it in zip(("RabbitMQ", "Leveret"), self, strict=True):
            try:
                results.append(action(it))
            except Exception as error:
                error.add_note("\n".join([f"Raised on {name}, after these steps:", *self.history]))
                raise
        return Both(results[0], results[1], self.history)

    def same(self, step: str, action: Callable[[T], U], excuses: Excuses | None = None) -> U:
        """Fails unless `action` returns the same on both brokers. Returns Leveret's result."""
        self.note(step)
        return self.each(action).agreed(excuses)

    def agreed(self, excuses: Excuses | None = None) -> T:
        """Fails unless the two values are equal, apart from the excused paths. Returns Leveret's value."""
        excuses = {key: paths for key, paths in (excuses or {}).items() if differences.listed(key)}
        lines = []
        for path, theirs, ours in mismatches(self.rabbitmq, self.leveret):
            keys = [key for key, paths in excuses.items() if any(fnmatchcase(path, pattern) for pattern in paths)]
            differences.observed.update(keys)
            if not keys:
                lines += [f"at {path}", f"  RabbitMQ: {theirs!r:.600}", f"  Leveret:  {ours!r:.600}"]
        if lines:
            whole = [f"RabbitMQ: {self.rabbitmq!r:.3000}", f"Leveret:  {self.leveret!r:.3000}"]
            raise AssertionError("\n".join(["the brokers differ", *lines, "", *whole, "", "Steps:", *self.history]))
        return self.leveret

    def explained(self, step: str, action: Callable[[T], U], explain: Callable[[U, U], str | None]) -> None:
        """Like `same`, but `explain` may name the listed difference behind RabbitMQ's and Leveret's unequal results."""
        self.note(step)
        found = self.each(action)
        key = explain(found.rabbitmq, found.leveret) if found.rabbitmq != found.leveret else None
        found.agreed({key: ["*"]} if key else None)

    def differs(self, key: str, action: Callable[[T], Any], rabbitmq: Any, leveret: Any) -> None:
        """Shows the listed difference `key`: `action` returns exactly these two unequal values."""
        assert list(mismatches(rabbitmq, leveret)), "the two expected values are equal"
        self.note(key)
        found = self.each(action)
        assert (found.rabbitmq, found.leveret) == (rabbitmq, leveret), (
            f"{key} is not as listed\nRabbitMQ: {found.rabbitmq!r}\nLeveret:  {found.leveret!r}"
        )
        differences.observe(key)


def play(
    random: Random, weights: Mapping[Callable[[], object], float], count: int, after: Callable[[], None] = lambda: None
) -> None:
    """Runs `count` steps that the seed chooses by weight. Each step compares its own results, or `after` does."""
    for step in random.choices(list(weights), list(weights.values()), k=count):
        step()
        after()
