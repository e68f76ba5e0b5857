"""The check of new public paths, on a small crate, and the lists of released paths."""

import subprocess

import pytest
from list_public_paths import HERE, Crate, listing, problems
from previous_release import RELEASES
from released_paths import by_commit, changes

RELEASED = "pub struct Queue { pub name: String }"
RELEASED_LINES = {"struct sample::Queue", "field sample::Queue::name"}


def document(folder, added):
    (folder / "sample.rs").write_text(RELEASED + added)
    subprocess.run([HERE / "rustdoc-json", "--edition=2024", "--out-dir=.", "sample.rs"], cwd=folder, check=True)
    return [Crate(folder / "sample.json")]


def check(folder, added, *intended):
    return list(problems(document(folder, added), RELEASED_LINES, set(intended)))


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


@pytest.mark.parametrize(
    "added",
    [
        "#[doc(hidden)] pub mod internal { pub enum Kind { Stream } }",
        "impl Queue { #[doc(hidden)] pub fn purge(&self) {} #[doc(hidden)] pub const LIMIT: u8 = 1; }",
        "#[doc(hidden)] impl Queue { pub fn purge(&self) {} pub const LIMIT: u8 = 1; }",
    ],
)
def test_internal_items_may_be_added(tmp_path, added):
    assert check(tmp_path, added) == []


def test_hidden_method_does_not_hide_its_neighbour(tmp_path):
    added = "impl Queue { #[doc(hidden)] pub fn purge() {} /** Not `#[doc(hidden)]`. */ pub fn clear() {} }"
    assert check(tmp_path, added) == ["new public path: method sample::Queue::clear"]


@pytest.mark.parametrize("released_type", ["Queue", "old::Queue"])
def test_released_hidden_method_stays_listed(tmp_path, released_type):
    crates = document(tmp_path, "pub mod old { pub use crate::Queue; } #[doc(hidden)] impl Queue { pub fn purge() {} pub fn clear() {} }")
    lines = listing(crates, {f"method sample::{released_type}::purge"})
    assert [line for line in lines if line.startswith("method")] == ["method sample::Queue::purge"]


@pytest.mark.parametrize(
    ("added", "line"),
    [
        ("pub struct New { #[doc(hidden)] pub count: u8 }", "field sample::New::count"),
        ("pub enum New { #[doc(hidden)] Stream }", "variant sample::New::Stream"),
        ("pub trait New { #[doc(hidden)] fn purge() {} }", "method sample::New::purge"),
    ],
)
def test_hidden_field_variant_or_trait_method_is_public(tmp_path, added, line):
    assert f"new public path: {line}" in check(tmp_path, added)


@pytest.mark.parametrize("added", ["enum New {}", "struct New;", "struct New(pub u8);", "struct New { pub count: u8 }"])
def test_new_type_must_be_able_to_grow(tmp_path, added):
    assert "new type that needs #[non_exhaustive] or a private field: sample::New" in check(tmp_path, f"pub {added}")


def test_listed_path_must_exist(tmp_path):
    assert check(tmp_path, "", "fn sample::purge") == ["listed as new, but released or not public: fn sample::purge"]


def test_full_lists_are_rebuilt_from_the_changes(tmp_path):
    releases = {
        "0.8.0-c": {"struct sample::Queue", "fn sample::purge"},
        "0.9.0-b": {"type sample::Queue"},
        "0.10.0-a": {"type sample::Queue", "fn sample::purge"},
    }
    before = set()
    for name, lines in releases.items():
        (tmp_path / f"{name}.txt").write_text("\n".join(changes(before, lines)))
        before = lines
    assert (tmp_path / "0.10.0-a.txt").read_text() == "fn sample::purge"
    assert list(by_commit(tmp_path).items()) == list(zip("cba", releases.values(), strict=True))


def test_each_release_has_a_list():
    assert list(by_commit()) == [release.commit for release in RELEASES]
