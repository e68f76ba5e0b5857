"""Rust code that was written against a release still compiles. Collected only with `--long`."""

import subprocess

import pytest
from public_api import ROOT, Workspace, default_target_dir
from released_paths import by_commit

# The first run checks every dependency of the workspace.
pytestmark = pytest.mark.timeout(3600)


@pytest.fixture(scope="module", params=list(by_commit()))
def result(request):
    return Workspace(request.param, ROOT, default_target_dir(ROOT)).check()


def test_released_examples_benches_and_tests_compile(result):
    assert not result.program_errors, "\n".join(result.program_errors)


def test_released_public_paths_resolve(result):
    assert not result.broken_paths, "\n".join(result.broken_paths)


def test_released_feature_of_the_node_compiles():
    subprocess.run(["cargo", "check", "--workspace", "--locked", "--features=leveret-node/compat"], cwd=ROOT, check=True)
