"""The figures of the tests that are also benchmarks.

A figure depends on the machine, so its test reports it and does not assert it. `tests/run` lists all figures at its end.
The Rust tests append to the same file, with their `report_duration`.
"""

import os
from pathlib import Path
from typing import NamedTuple

# Names a file with one line for each figure: the fields of `Figure`, separated by tabs.
VARIABLE = "LEVERET_TEST_FIGURES"


class Figure(NamedTuple):
    test: str
    name: str
    value: float
    # The value that a release build stays below on an idle machine.
    target: float
    unit: str

    @property
    def is_missed(self) -> bool:
        return self.value >= self.target

    def __str__(self) -> str:
        verdict = ", missed" if self.is_missed else ""
        return f"{self.test}: {self.name}: {self.value:.3g} {self.unit} (target {self.target:.3g}{verdict})"


def report_figure(name: str, value: float, target: float, unit: str = "s") -> None:
    """Prints a figure of the current test, and records it for `tests/run`."""
    figure = Figure(os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0], name, value, target, unit)
    print(figure)
    if path := os.environ.get(VARIABLE):
        with open(path, "a") as file:
            file.write("\t".join(map(str, figure)) + "\n")


def read_figures(path: Path) -> list[Figure]:
    """The recorded figures. Of a figure that one test reported several times, only the largest value is returned."""
    rows = (line.split("\t") for line in (path.read_text().splitlines() if path.exists() else []))
    figures = sorted(Figure(test, name, float(value), float(target), unit) for test, name, value, target, unit in rows)
    return list({(figure.test, figure.name): figure for figure in figures}.values())
