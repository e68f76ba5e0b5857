use std::fmt::Write;

use super::facts::Finite;
use super::{Action, Finding, ROWS, decide};

pub(super) struct Row {
    pub(super) situation: &'static str,
    /// If the row needs an operator: the situation, the action and the advice, in the manual's terms.
    pub(super) operator: &'static [[&'static str; 3]],
    pub(super) matches: fn(Finding) -> bool,
    pub(super) action: Action,
}

#[test]
fn each_input_matches_exactly_one_row() {
    for finding in Finding::all() {
        let rows = ROWS.iter().filter(|row| (row.matches)(finding));
        let actions: Vec<Action> = rows.map(|row| row.action).collect();
        assert_eq!(actions, [decide(finding)], "{finding:?}");
    }
}

#[test]
fn each_row_has_an_input() {
    let findings = Finding::all();
    for row in ROWS {
        let is_reached = findings.iter().any(|finding| (row.matches)(*finding));
        assert!(is_reached, "{}", row.situation);
    }
}

/// Compares the table that starts with `head` in a page of the docs with `rows`.
#[allow(clippy::disallowed_methods, reason = "the docs are on the real disk")]
fn check_page(page: &str, head: &str, rows: &str) {
    let path = format!("{}/../docs/{page}", env!("CARGO_MANIFEST_DIR"));
    let text = std::fs::read_to_string(&path).expect("the page");
    let (before, rest) = text.split_once(head).expect("the head of the table");
    let (_, after) = rest.split_once("\n\n").expect("the end of the table");
    let columns = head.matches('|').count() - 1;
    let wanted = format!(
        "{before}{head}\n|{}\n{rows}\n{after}",
        "---|".repeat(columns)
    );
    if std::env::var_os("LEVERET_WRITE_DOCS").is_some() {
        return std::fs::write(path, wanted).expect("the page is writable");
    }
    assert!(
        text == wanted,
        "docs/{page} is outdated; run `LEVERET_WRITE_DOCS=1 cargo test -p leveret-cluster table::`"
    );
}

#[test]
fn docs_show_the_rows_that_need_an_operator() {
    let mut with_operator = String::new();
    for cells in ROWS.iter().flat_map(|row| row.operator) {
        writeln!(with_operator, "| {} |", cells.join(" | ")).unwrap();
    }
    check_page(
        "operate/damage.md",
        "| situation | what the node does | what you do |",
        &with_operator,
    );
}
