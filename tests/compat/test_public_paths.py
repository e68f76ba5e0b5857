"""The check of new public paths, on a small crate."""

import subprocess

import pytest
from list_public_paths import HERE, Crate, problems

RELEASED = "pub struct Queue { pub name: String }"
RELEASED_LINES = {"struct sample::Queue", "field sample::Queue::name"}


def check(folder, added, *intended):
    (folder / "sample.rs").write_text(RELEASED + added)
    subprocess.run([HERE / "rustdoc-json", "--edition=2024", "--out-dir=.", "sample.rs"], cwd=folder, check=True)
    return list(problems([Crate(folder / "sample.json")], RELEASED_LINES, set(intended)))


@pytest.mark.parametrize(
    ("added", "line"),
    [
        ("pub fn purge() {}", "fn sample::purge"),
        ("#[doc(hidden)] pub fn purge() {}", "fn sample::purge"),
        ("#[doc(hidden)] pub mod internal { impl crate::Queue { pub fn purge() {} } }", "method sample::Queue::purge"),
        ("pub mod internal {}", "mod sample::internal"),
        ("pub struct Stream { _name: String }", "struct sample::Stream"),
        ("#[non_exhaustive] pub enum Kind {}", "enum sample::Kind"),
    ],
)
def test_new_path_fails_until_it_is_listed(tmp_path, added, line):
    assert check(tmp_path, added) == [f"new public path: {line}"]
    assert check(tmp_path, added, line) == []


def test_hidden_module_internal_may_grow(tmp_path):
    assert check(tmp_path, "#[doc(hidden)] pub mod internal { pub enum Kind { Stream } }") == []


@pytest.mark.parametrize("added", ["enum New {}", "struct New;", "struct New(pub u8);", "struct New { pub count: u8 }"])
def test_new_type_must_be_able_to_grow(tmp_path, added):
    assert "new type that needs #[non_exhaustive] or a private field: sample::New" in check(tmp_path, f"pub {added}")


def test_listed_path_must_exist(tmp_path):
    assert check(tmp_path, "", "fn sample::purge") == ["listed as new, but released or not public: fn sample::purge"]
