"""Every test is in a job of the nightly workflow."""

import json
import shlex
import subprocess
import sys
from collections import Counter

import pytest
import yaml
from harness import plan, run
from harness.paths import ROOT, TESTS

WORKFLOW = yaml.safe_load((ROOT / ".github/workflows/nightly.yml").read_text())["jobs"]["tests"]
ALL_JOBS = [run.parse(shlex.split(arguments)) for arguments in WORKFLOW["strategy"]["matrix"]["arguments"]]
JOBS = [job for job in ALL_JOBS if job.server == "leveret"]
PYTHON_PARTS = [part for part in plan.PARTS if plan.files_of(part)]


class DryRun(run.Run):
    """Records the commands of a part, and starts nothing."""

    def __init__(self, options, folder):
        super().__init__(options, folder)
        self.commands = []

    def command(self, command, **_):
        self.commands.append([str(word) for word in command])
        return 0, ""

    def shared_url(self):
        return "amqp://127.0.0.1"


def commands_of(part, folder):
    for job in JOBS:
        if part in job.only:
            getattr(dry_run := DryRun(job, folder), part)()
            yield from dry_run.commands


def test_every_part_and_file_is_in_a_job():
    assert WORKFLOW["steps"][-1]["run"] == ".ci/nightly ${{ matrix.arguments }}"
    assert {part for job in JOBS for part in job.only} == set(plan.PARTS)
    files = Counter(file for job in JOBS if job.long for part in job.only for file in plan.files_of(part, job.shard))
    assert files == Counter(file for file in TESTS.rglob("test_*.py"))


def test_expectations_of_rabbitmq_are_in_a_job():
    assert any(job.server == "rabbitmq" and "spec" in job.only for job in ALL_JOBS)


def test_rust_job_has_every_test_target_the_doctests_and_the_ignored_tests(tmp_path):
    (job,) = (job for job in JOBS if "cargo" in job.only)
    commands = [*commands_of("cargo", tmp_path), *DryRun(job, tmp_path).background_checks(job.only)["cargo"]]
    metadata = json.loads(subprocess.check_output(["cargo", "metadata", "--no-deps", "--format-version=1"], cwd=ROOT))
    targets = {f"--test={target['name']}" for package in metadata["packages"] for target in package["targets"] if target["kind"] == ["test"]}
    assert {"--doc", "--lib", "--bins", *targets} <= {word for command in commands if "--ignored" not in command for word in command}
    assert any("--ignored" in command for command in commands)


@pytest.mark.parametrize(("arguments", "in_background", "in_foreground"), [([], 0, 0), (["--full"], 1, 0), (["--timing"], 0, 1)])
def test_optimised_seeds_run_once_outside_the_gate(arguments, in_background, in_foreground, tmp_path):
    options, seeds = run.parse(arguments), plan.simulation_command(long=False)
    (dry_run := DryRun(options, tmp_path)).cargo()
    background = [command for commands in dry_run.background_checks(plan.PARTS).values() for command in commands]
    assert (background.count(seeds), dry_run.commands.count(seeds)) == (in_background, in_foreground)


@pytest.mark.parametrize("part", PYTHON_PARTS)
def test_jobs_collect_every_test_once(part, tmp_path, monkeypatch):
    monkeypatch.setenv("LEVERET_SEED", "1")
    monkeypatch.setenv("LEVERET_SPEC_FLAVOUR", "leveret")

    def collect(command):
        done = subprocess.run([*command, "--collect-only"], cwd=TESTS / part, capture_output=True, text=True)
        assert done.returncode in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.stdout + done.stderr
        return Counter(line for line in done.stdout.splitlines() if ".py::" in line)

    everything = collect([sys.executable, "-m", "pytest", ".", "-q", "-p", "no:cacheprovider", *([] if part == "spec" else ["--long"])])
    assert everything
    assert sum(map(collect, commands_of(part, tmp_path)), Counter()) == everything


@pytest.mark.parametrize("text", ["0/2", "3/2", "1", "a/b"])
def test_impossible_shard_is_refused(text):
    with pytest.raises(SystemExit):
        run.parse(["--shard", text])
