"""One message and one call stay within their budgets."""

import json
import platform

import pytest
from harness.servers import have
from harness.switches import missing_tool

from growth import budgets

pytestmark = [pytest.mark.leveret_only, pytest.mark.timeout(1800)]
ADVICE = "If the change is intended, run `../target/test-env/bin/python -m growth.budgets --write` in the folder `tests`, and commit the result."


@pytest.fixture(scope="module")
def counts():
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        pytest.skip("the budgets are counted on x86-64 Linux")
    if not have("readelf") or not budgets.SIMULATE.exists():
        missing_tool("the budgets need readelf and `cargo build --workspace --bin=simulate`")
    return budgets.count_without_instructions(budgets.SIMULATE)


def check(counts, kind):
    stored = json.loads(budgets.FILE.read_text())
    is_same_compiler = stored["compiler"] == budgets.compiler_of(budgets.SIMULATE)
    if kind in budgets.OF_COMPILER and not is_same_compiler:
        pytest.skip(f"the budgets of {kind} are those of Rust {stored['compiler']}")
    assert all(counted[kind] > 0 for load, counted in counts.items() if load.startswith("three nodes"))
    has_other_inlining = kind == "instructions" and stored["incremental"] != budgets.is_incremental(budgets.SIMULATE)
    growth_max = budgets.GROWTH_MAX if is_same_compiler and not has_other_inlining else budgets.OTHER_BUILD_GROWTH_MAX
    if faults := budgets.faults(counts, stored["loads"], kind, growth_max):
        pytest.fail("\n".join([*faults, ADVICE]), pytrace=False)


@pytest.mark.parametrize("kind", ["allocations", "system_calls", "peer_frames"])
def test_work_is_within_its_budget(counts, kind):
    check(counts, kind)


@pytest.mark.usefixtures("counts")
def test_instructions_are_within_their_budget():
    if not all(map(have, ("valgrind", "pkg-config", "cc"))):
        missing_tool("counting instructions needs Valgrind, pkg-config and a C compiler")
    check(budgets.count(budgets.SIMULATE), "instructions")


@pytest.mark.parametrize("workers", [4, 16])
def test_budgets_of_larger_hosts_are_those_of_one_worker(workers):
    loads = json.loads(budgets.FILE.read_text())["loads"]
    title = f"three nodes with {workers} workers"
    larger = {load: budget for load, budget in loads.items() if load.startswith(title)}
    assert len(larger) == 4
    for load, budget in larger.items():
        usual = loads[load.replace(title, "three nodes")]
        assert all(budget[kind] <= usual[kind] * 1.25 for kind in budgets.KINDS), load


@pytest.mark.parametrize(("counted", "is_fault"), [(1029, False), (1031, True), (910, False), (890, True)])
def test_growth_and_an_outdated_budget_are_faults(counted, is_fault):
    assert bool(budgets.faults({"call": {"allocations": counted}}, {"call": {"allocations": 1000}}, "allocations")) == is_fault
