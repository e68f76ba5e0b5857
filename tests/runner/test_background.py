"""Checks that run in the background report every outcome, failures included."""

import io
import time

from harness import plan
from harness.background import Background


def test_every_command_is_reported_once_with_its_exit_code():
    background = Background({"one": [["nice"], ["sh", "-c", "echo broken; exit 3"]], "two": [["no-such-program"]]})
    background.start()
    background.start()
    outcomes = background.finish()
    assert [(outcome.part, outcome.code) for outcome in outcomes] == [("one", 0), ("one", 3), ("two", 127)]
    assert [outcome.output for outcome in outcomes[:2]] == ["19\n", "broken\n"]
    assert background.finish() == []


def test_commands_that_were_never_started_run_at_the_finish():
    assert [outcome.code for outcome in Background({"one": [["false"]]}).finish()] == [1]


def test_a_cancelled_command_counts_as_failed():
    background = Background({"one": [["sleep", "600"], ["true"]]})
    background.start()
    background.cancel()
    assert [outcome.code != 0 for outcome in background.finish()] == [True, True]


def test_each_rust_test_binary_runs_in_the_foreground_or_in_the_background():
    kinds = {"core": "lib", "seeds": "test", "wire": "test", "stages": "bench"}
    targets = [{"name": name, "kind": [kind], "test": True} for name, kind in kinds.items()]
    metadata = {"packages": [{"targets": [*targets, {"name": "demo", "kind": ["example"], "test": False}]}]}
    assert plan.foreground_targets(metadata) == ["--lib", "--bins", "--bench=stages", "--test=wire"]
    assert "--test=seeds" in plan.background_checks(["cargo"], full=False)["cargo"][0]


def test_failure_is_printed_while_later_commands_run(monkeypatch):
    monkeypatch.setattr("sys.stdout", printed := io.StringIO())
    background = Background({"one": [["sh", "-c", "echo broken; exit 3"]], "two": [["sleep", "600"]]}, niceness=0)
    background.start()
    try:
        while "broken\n== one FAILED" not in printed.getvalue():
            time.sleep(0.01)
    finally:
        background.cancel()
    background.finish()
