"""The groups of crates, the groups of the node's modules, and the modules inside a group import in one direction."""

import re
import tomllib

import pytest
from harness import layout
from harness.paths import ROOT


@pytest.mark.parametrize("source", [layout.NODE, layout.BINARY], ids=["node", "binary"])
def test_modules_form_no_import_cycle(source):
    levels = layout.imports(source)
    assert levels[()]
    if lines := [line for edges in levels.values() for line in layout.describe_cycles(edges)]:
        pytest.fail("\n".join(lines), pytrace=False)


def test_groups_of_the_node_use_only_later_rows_of_its_table():
    order = [layout.names_in(row[0])[0] for row in layout.table_rows(layout.NODE / "lib.rs")]
    order.insert(0, "streams")
    assert {*order[1:], "lib.rs"} == {entry.name for entry in layout.NODE.iterdir()}
    edges = layout.imports(layout.NODE)[()]
    assert not {edge: lines for edge, lines in edges.items() if order.index(edge[0]) > order.index(edge[1])}


def test_groups_of_crates_use_only_what_the_table_allows():
    rows = layout.table_rows(ROOT / "broker/README.md")
    allowed = {(layout.names_in(row[0])[0], used) for row in rows for used in layout.names_in(row[-1])}
    allowed.add(("cluster", "storage"))
    assert not layout.cycles(allowed)
    edges = layout.crate_groups()
    assert ("core", "model") in edges
    assert not {edge: lines for edge, lines in edges.items() if edge not in allowed}


@pytest.mark.parametrize("group", ["model", "access", "core", "protocols", "links", "operate"])
def test_readme_of_a_group_lists_its_crates(group):
    folder = ROOT / "broker" / group
    listed = [name for row in layout.table_rows(folder / "README.md") for name in layout.names_in(row[0])]
    assert sorted(listed) == sorted(manifest.parent.name for manifest in folder.glob("*/Cargo.toml"))


def test_each_file_of_integration_tests_is_compiled():
    """Cargo does not look for test files in a crate that has a `tests/main.rs`."""
    roots = [file for pattern in ("*", "broker/*/*") for file in ROOT.glob(f"{pattern}/tests/main.rs")]
    assert roots
    for root in roots:
        own_binaries = {test["name"] for test in tomllib.loads((root.parents[1] / "Cargo.toml").read_text())["test"]}
        modules = {file.stem for file in root.parent.glob("*.rs")} | {file.parent.name for file in root.parent.glob("*/mod.rs")}
        assert not [name for name in modules - own_binaries - {"main"} if f"mod {name};" not in root.read_text()], root


def test_cycle_inside_a_group_is_found_through_re_exports(tmp_path):
    (tmp_path / "group").mkdir()
    for name, code in {
        "lib.rs": "mod group; pub use group::{First, second as renamed};",
        "group/mod.rs": "mod first; pub mod second; pub use first::First;",
        "group/first.rs": "use crate::renamed::Second; pub struct First;",
        "group/second.rs": "use crate::First; pub struct Second;",
    }.items():
        (tmp_path / name).write_text(code)
    assert layout.cycles(layout.imports(tmp_path)["group",]) == [["first", "second"]]


def imports_of_crate(folder, low):
    """A crate in which `high` imports `middle`, which imports `low`. `low` has the given code."""
    (folder / "low").mkdir()
    for name, code in {
        "lib.rs": "mod high; pub mod low; mod middle; pub use high::{High, deep::Deep as Renamed};",
        "high.rs": "use crate::middle::{A, B};",
        "middle.rs": "use crate::low::{C, D};",
        "low/mod.rs": low,
        "low/child.rs": "\nuse super::super::high;",
    }.items():
        (folder / name).write_text(code)
    return layout.imports(folder)[()]


@pytest.mark.parametrize(
    "low",
    [
        "use crate::high::High;",
        "use crate::High;",
        "use crate::{low::{self, C as E}, Renamed,};",
        "use super::*;",
        "fn f<'a>(_: &'a str) { g('\"', crate::High::new()) }",
        "impl crate::High { fn f() {} }",
        "mod child;",
        "mod inline { use super::super::High; }",
        "#[cfg(test)] mod tests { fn f() {} } use crate::High;",
    ],
)
def test_upward_import_is_a_cycle(tmp_path, low):
    assert layout.cycles(imports_of_crate(tmp_path, low)) == [["high", "low", "middle"]]


@pytest.mark.parametrize(
    "low",
    [
        "/// See [`crate::High`].",
        'const A: &str = r#"" crate::High"#;',
        "#[cfg(test)] mod child;",
        "#[cfg(test)] mod tests { fn f() {} use crate::High; }",
        "mod inline { use super::*; }",
    ],
)
def test_comments_and_tests_are_ignored(tmp_path, low):
    assert layout.layers(imports_of_crate(tmp_path, low)) == [["low"], ["middle"], ["high"]]


def test_report_names_the_importing_line(tmp_path):
    _, edge, line = layout.describe_cycles(imports_of_crate(tmp_path, "mod child;"))
    assert edge.strip() == "low -> high"
    assert line.endswith("low/child.rs:2: super::super::high")


def test_each_query_has_a_row_in_the_table():
    """Without a row, only the asking node would answer."""
    text = "\n".join(file.read_text() for file in (ROOT / "broker").rglob("*.rs"))
    definitions = "".join(re.findall(r"^(?:\w+::)?queries! \{\n.*?^\}", text, re.MULTILINE | re.DOTALL))
    queries = set(re.findall(r"^    (?:pub\S* )?struct (\w+)", definitions, re.MULTILINE))
    queries |= set(re.findall(r"^impl (?:\w+::)*Query for (\w+)", text, re.MULTILINE))
    rows = "".join(re.findall(r"handlers! \{\n.*?^\};", text, re.MULTILINE | re.DOTALL))
    assert len(queries) > 50
    assert not queries - set(re.findall(r"\w+", rows))
