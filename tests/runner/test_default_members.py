"""At the root, `cargo test` runs every Rust test, and `cargo run` builds only the broker."""

import json
import os
import re
import subprocess

import pytest
from harness.paths import ROOT, TESTS


def cargo(*words):
    # A developer's own setting would hide what a user gets.
    environment = {name: value for name, value in os.environ.items() if "FEATURE_UNIFICATION" not in name}
    return subprocess.check_output(["cargo", *words, "--locked"], cwd=ROOT, env=environment, text=True)


def features(*options):
    """The crates that cargo resolves, each with its features."""
    lines = cargo("tree", "--prefix=none", "--format={p}|{f}", *options).replace(" (*)", "").splitlines()
    return {tuple(line.split("|")) for line in lines if line and not line.startswith("leveret-tests ")}


@pytest.fixture(scope="module")
def metadata():
    return json.loads(cargo("metadata", "--no-deps", "--format-version=1"))


def targets(metadata, in_default_members):
    packages = [package for package in metadata["packages"] if (package["id"] in metadata["workspace_default_members"]) == in_default_members]
    return [target for package in packages for target in package["targets"]]


def test_broker_is_the_only_program_and_the_only_target_of_cargo_run(metadata):
    assert [target["name"] for target in targets(metadata, True) if target["kind"] == ["bin"]] == ["leveret"]
    assert [package["default_run"] for package in metadata["packages"] if package["default_run"]] == ["leveret"]


def test_default_members_add_no_crate_or_feature_to_the_broker():
    assert features("--edges=no-dev") == features("--edges=no-dev", "--package=leveret")


def test_each_test_target_is_in_a_default_member_or_run_by_one(metadata):
    others = {f"--{target['kind'][0]}={target['name']}" for target in targets(metadata, False) if target["test"] or target["doctest"]}
    assert others == set(re.findall(r'"(--\w+=[\w-]+)"', (TESTS / "tests/other_members.rs").read_text()))
    assert any(target["name"] == "other_members" and target["test"] for target in targets(metadata, True))


def test_other_members_run_once():
    def selected(*options):
        return "simulation-selected" in cargo("tree", "--depth=0", "--format={f}", *options)

    assert not selected()
    assert selected("--workspace")


def test_other_members_reuse_the_build_of_the_default_members():
    """If this fails, give the missing feature to a dev-dependency in tests/Cargo.toml."""
    assert features() - features("--workspace") == set()
