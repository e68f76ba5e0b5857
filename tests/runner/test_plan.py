"""`tests/run` builds only what the chosen tests need."""

import pytest
from harness import plan
from harness.paths import TESTS, read_list


def targets(parts, *chosen):
    (command,) = plan.builds(parts, full=False, needs_binary=True, chosen=[plan.locate(test) for test in chosen])
    return [word for word in command if word.startswith("--bin")]


def test_part_builds_the_load_generator_only_if_a_test_starts_it():
    assert targets(["spec"]) == ["--bin=leveret"]
    assert targets(["protocols"]) == ["--bin=leveret", "--bin=leveret-bench"]
    assert targets(["protocols"], "protocols/test_stomp.py") == ["--bin=leveret"]


@pytest.mark.parametrize("full", (False, True))
def test_only_the_part_with_the_course_builds_its_programs(full):
    assert "--example=course" in plan.builds(["cluster"], full, needs_binary=True)[-1]
    assert "--example=course" not in plan.builds(["spec"], full, needs_binary=True)[-1]


@pytest.mark.parametrize(
    ("parts", "full", "suites", "beside"),
    [
        (plan.PARTS, False, ["oslo"], ["spec", "settings", "interop"]),
        (plan.PARTS, True, ["growth", "judge"], ["spec", "settings", "interop", "protocols", "compat"]),
        (["spec", "judge", "cluster"], True, ["judge"], ["spec"]),
        (["judge", "growth"], True, (), ()),
        (["cluster"], False, (), ()),
        (["spec"], False, (), ()),
    ],
)
def test_suite_leaves_its_turn_only_if_a_part_runs_beside_it(parts, full, suites, beside):
    assert plan.side(parts, full) == (suites, beside)


def test_test_is_named_from_the_root_or_from_the_tests_folder(monkeypatch):
    monkeypatch.chdir(TESTS.parent)
    for name in ("tests/spec/test_ack.py::test_a[b::c]", "spec/test_ack.py::test_a[b::c]"):
        assert plan.locate(name) == f"{TESTS}/spec/test_ack.py::test_a[b::c]"
        assert plan.part_of(plan.locate(name)) == "spec"


@pytest.mark.parametrize("name", ["spec/test_missing.py", "harness/plan.py", "spec"])
def test_name_of_no_test_file_is_refused(name):
    with pytest.raises(ValueError, match="not a Python test file"):
        plan.locate(name)


def test_every_line_of_the_quick_list_names_files_of_a_part():
    for pattern in read_list(plan.QUICK_LIST):
        assert [plan.locate(str(file)) for file in TESTS.glob(pattern)], pattern


def test_subject_of_the_cluster_tests_belongs_to_their_part():
    assert {plan.part_of(plan.locate(name)) for name in ("cluster/storage", "cluster/storage/test_rot.py")} == {"cluster"}
