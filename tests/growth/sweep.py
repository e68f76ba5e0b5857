"""Runs every operation at two sizes of one dimension. docs/internals/slices.md describes the sweep."""

import time
from collections.abc import Callable, Iterator
from functools import partial

from growth import verdict
from growth.broker import Broker
from growth.dimensions import Dimension
from growth.meter import Work, measure
from growth.operations import FIXED, Operation

# A run also counts the timers and checkpoints that fall into it. An operation that seems to exceed a limit is
# therefore run up to this often, and each function counts with its least work. That never hides work of the operation.
RUNS, BULK_RUNS = 8, 3


class Sweep:
    def __init__(self, broker: Broker, kind: type[Dimension], size: int, limits: verdict.Limits, reports: dict[str, Operation]) -> None:
        self.broker, self.kind, self.size, self.limits = broker, kind, size, limits
        self.measure = partial(measure, broker.meters)
        self.shared = FIXED | reports
        self.fixed = {"replace_oldest", *FIXED} - set(kind.grows)

    def filled(self, size: int) -> tuple[Dimension, Work]:
        dimension = self.kind(self.broker)
        self.measure(lambda: None)
        return dimension, self.measure(lambda: dimension.fill(size))

    def once(self, name: str, dimension: Dimension) -> Work:
        return self.measure(partial(self.shared[name], self.broker) if name in self.shared else getattr(dimension, name))

    def afresh(self, name: str, size: int) -> Work:
        dimension, fill = self.filled(size)
        return fill if name == "fill" else self.once(name, dimension)

    def control(self, name: str) -> Work:
        """Measures the smaller size again, in the state that the nodes reach with time and not with size."""
        dimension, fill = self.filled(self.size // 10)
        if name in self.fixed:
            # A follower resets its election timer for each entry, unless it is still quiet.
            # The larger fill can last long enough to wake it, and that work would pass for a scan.
            self.measure(self.broker.wake_followers)
        return fill if name == "fill" else self.once(name, dimension)

    def is_excessive(self, name: str, small: Work, large: Work) -> bool:
        return bool(verdict.excess(small, large, self.size, name in self.fixed, self.limits))

    def without_timers(self, name: str, small: Work, large: Work, again: Callable[[], Work], runs: int) -> Work:
        for _ in range(1, runs):
            if self.is_excessive(name, small, large):
                large = large.least(again())
        if self.is_excessive(name, small, large):
            # A timer with a short period falls into every run.
            idle = self.measure(partial(time.sleep, min(2 * large.seconds, 5)))
            large = large._replace(functions=large.functions - idle.functions)
        return large

    def run(self) -> Iterator[str]:
        """Describes each operation that exceeds a limit, and prints the counts of all."""
        repeatable, tenth = ["replace_oldest", *self.shared], self.size // 10
        first, *further = (name for name in self.kind.bulk if name != "change_leaders" or self.broker.cluster)
        dimension, fill = self.filled(tenth)
        small = {"fill": fill} | {name: self.once(name, dimension) for name in (*repeatable, first)}
        dimension, fill = self.filled(self.size)
        large = {"fill": fill}
        for name in repeatable:
            again = partial(self.once, name, dimension)
            large[name] = self.without_timers(name, small[name], again(), again, RUNS)
        large[first] = self.once(first, dimension)
        for name in further:
            small[name], large[name] = self.afresh(name, tenth), self.afresh(name, self.size)
        for name in "fill", first, *further:
            large[name] = self.without_timers(name, small[name], large[name], partial(self.afresh, name, self.size), BULK_RUNS)
        for name, work in large.items():
            control = small[name]
            if self.is_excessive(name, control, work):
                # Work that grew with the node's age, such as its history of rates, is now there at the smaller size too.
                control = control._replace(functions=control.functions | self.control(name).functions)
            print(f"{name:24} {control.functions.total():15,} {work.functions.total():15,}   slice {work.longest.instructions:13,}")
            if lines := verdict.faults(control, work, self.size, name in self.fixed, self.limits):
                yield f"{name} " + "\n".join(lines)
