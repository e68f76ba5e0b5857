"""The gate leaves out exactly the tests of long.txt, and a missing tool cannot hide a test in CI."""

import os
import subprocess
import sys

import pytest
from harness import plan
from harness.paths import TESTS, read_list
from harness.selection import LONG_LIST, stale
from harness.switches import missing_tool

SAMPLE = """
import pytest

@pytest.mark.parametrize("size", [1, 2])
def test_slow(size): pass

def test_slow_sibling(): pass
"""


def test_every_entry_of_the_long_list_names_one_test():
    entries = read_list(LONG_LIST)
    assert stale(entries, TESTS) == []
    assert len(entries) == len(set(entries))


def test_entries_for_missing_files_and_functions_are_stale(tmp_path):
    (tmp_path / "test_a.py").write_text(SAMPLE)
    wrong = ["test_a.py::test_gone", "test_b.py::test_slow", "test_a.py"]
    assert stale(["test_a.py::test_slow", *wrong], tmp_path) == wrong


@pytest.mark.parametrize(
    ("options", "expected"),
    [(["--gate"], ["test_slow_sibling"]), ([], ["test_slow[1]", "test_slow[2]", "test_slow_sibling"])],
)
def test_only_the_gate_leaves_out_listed_tests(tmp_path, options, expected):
    (tmp_path / "test_a.py").write_text(SAMPLE)
    (tmp_path / "long.txt").write_text("# A comment.\ntest_a.py::test_slow\n")
    environment = {**os.environ, "PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "harness.selection", "--collect-only", "-q", "--rootdir=.", *options]
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=True).stdout
    assert [line.partition("::")[2] for line in output.splitlines() if "::" in line] == expected


def test_every_folder_of_tests_is_a_part():
    assert {file.parent.name for file in TESTS.glob("*/test_*.py")} <= set(plan.PARTS)


@pytest.mark.parametrize(("ci", "outcome"), [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_a_missing_tool_fails_only_in_ci(monkeypatch, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception)) as raised:
        missing_tool("there is no such tool")
    assert raised.type is outcome
