"""A pytest plugin that selects the tests of the gate and seeds every test.

`tests/long.txt` names the tests that the gate leaves out. Every other test is in the gate.
"""

import ast
import random
from collections.abc import Iterable
from pathlib import Path

import pytest

from harness.paths import TESTS, read_list
from harness.switches import seed

LONG_LIST = TESTS / "long.txt"


def stale(entries: Iterable[str], folder: Path) -> list[str]:
    """The `file::function` entries that name no test function under `folder`."""
    functions: dict[str, set[str]] = {}
    missing = []
    for entry in entries:
        file, _, function = entry.partition("::")
        if file not in functions:
            source = (folder / file).read_text() if (folder / file).is_file() else ""
            functions[file] = {node.name for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)}
        if not function.startswith("test_") or function not in functions[file]:
            missing.append(entry)
    return missing


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--gate", action="store_true", help="leave out the tests that tests/long.txt names")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "alone: tests/run runs no other test of the part `http` at the same time")


# Runs first, so that `-m alone` sees the marker.
@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if "three" in getattr(item, "fixturenames", ()):
            item.add_marker(pytest.mark.alone)
    if config.getoption("--gate"):
        long = set(read_list(config.rootpath / LONG_LIST.name))
        left_out = [item for item in items if item.nodeid.partition("[")[0] in long]
        config.hook.pytest_deselected(items=left_out)
        items[:] = [item for item in items if item not in left_out]


def pytest_runtest_setup(item: pytest.Item) -> None:
    chosen = seed()
    random.seed(chosen)
    item.add_report_section("setup", "seed", f"LEVERET_SEED={chosen}")
