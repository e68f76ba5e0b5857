"""A test's figures reach the runner, and fail a run only with `--timing`."""

import pytest
from harness import benchmark, run


@pytest.mark.parametrize(("option", "failures"), [("--full", 0), ("--timing", 1)])
def test_largest_value_is_listed_and_fails_only_on_request(tmp_path, monkeypatch, capsys, option, failures):
    this_run = run.Run(run.parse([option]), tmp_path)
    monkeypatch.setenv(benchmark.VARIABLE, str(this_run.figures_file))
    for name, value in (("pause", 10), ("pause", 2), ("restart", 1)):
        benchmark.report_figure(name, value, 3)
    capsys.readouterr()
    assert this_run.list_figures().failed == failures
    listed = [line.partition("]: ")[2] for line in capsys.readouterr().out.splitlines()]
    assert listed == ["pause: 10 s (target 3, missed)", "restart: 1 s (target 3)"]
