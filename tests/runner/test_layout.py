"""The top-level modules of the node crate and of the binary import in one direction."""

import pytest
from harness import layout


@pytest.mark.parametrize("source", [layout.NODE, layout.BINARY], ids=["node", "binary"])
def test_modules_form_no_import_cycle(source):
    edges = layout.imports(source)
    assert edges
    if lines := layout.describe_cycles(edges):
        pytest.fail("\n".join(lines), pytrace=False)


def imports_of_crate(folder, low):
    """A crate in which `high` imports `middle`, which imports `low`. `low` has the given code."""
    (folder / "low").mkdir()
    for name, code in {
        "lib.rs": "mod compat; mod high; pub mod low; mod middle; pub use high::{High, deep::Deep as Renamed};",
        "compat.rs": "pub use crate::High;",
        "high.rs": "use crate::middle::{A, B};",
        "middle.rs": "use crate::low::{C, D};",
        "low/mod.rs": low,
        "low/child.rs": "\nuse super::super::high;",
    }.items():
        (folder / name).write_text(code)
    return layout.imports(folder)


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
        "pub use crate::compat::High;",
    ],
)
def test_comments_tests_and_compat_are_ignored(tmp_path, low):
    assert layout.layers(imports_of_crate(tmp_path, low)) == [["low"], ["middle"], ["high"]]


def test_report_names_the_importing_line(tmp_path):
    _, edge, line = layout.describe_cycles(imports_of_crate(tmp_path, "mod child;"))
    assert edge.strip() == "low -> high"
    assert line.endswith("low/child.rs:2: super::super::high")
