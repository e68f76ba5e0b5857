"""The list of differences is complete, current and published; and the comparison notices what it should."""

import importlib
from pathlib import Path

import pytest

from judge import differences
from judge.compare import Both


def marks_of(test):
    for mark in getattr(test, "pytestmark", []):
        yield mark
        if mark.name == "parametrize":
            yield from (inner for case in mark.args[1] for inner in getattr(case, "marks", ()))


def test_every_listed_difference_has_a_test_that_shows_it():
    modules = [importlib.import_module(file.stem) for file in Path(__file__).parent.glob("test_*.py")]
    tests = [test for module in modules for name, test in vars(module).items() if name.startswith("test_")]
    shown = {key for test in tests for mark in marks_of(test) if mark.name == "shows" for key in mark.args}
    assert shown == set(differences.LISTED)


def test_compatibility_page_has_the_list():
    assert differences.PAGE.read_text() == differences.page(), "run `python3 -m judge.differences` in tests/"


def test_entry_needs_one_of_the_three_reasons():
    with pytest.raises(ValueError, match="mqtt.a: the reason is not one of"):
        differences.parse('[mqtt.a]\ncase = "c"\nrabbitmq = "r"\nleveret = "l"\nreason = "hard"\nwhy = "w"')


@pytest.mark.parametrize(("ours", "path"), [({"a": [True]}, "/a/0"), ({"a": [1, 2]}, "/a/1"), ({"a": [1], "b": None}, "/b")])
def test_unlisted_difference_fails_with_its_path_and_the_steps(ours, path):
    with pytest.raises(AssertionError, match=f"(?s)at {path}\n.*Steps:\nfirst step"):
        Both({"a": [1]}, ours).same("first step", lambda value: value)


def test_excuse_covers_only_its_paths_and_must_be_listed():
    key = next(iter(differences.LISTED))
    Both({"a": 1}, {"a": 2}).agreed({key: ["/a"]})
    assert differences.observed == {key}
    with pytest.raises(AssertionError, match="at /b"):
        Both({"a": 1, "b": 1}, {"a": 2, "b": 2}).agreed({key: ["/a"]})
    with pytest.raises(AssertionError, match="is not in differences.toml"):
        Both(1, 1).agreed({"mqtt.unlisted": ["*"]})
