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

fn finding_of(row: &Row) -> &'static str {
    let finding = Finding::all().into_iter().find(|it| (row.matches)(*it));
    match finding.expect("each row has an input") {
        Finding::Gap(_) => "gap in a log at the start",
        Finding::UnreadableEntry(_) => "unreadable log entry",
        Finding::Message(_) => "unreadable message",
        Finding::Member(_) => "Raft request or election",
        Finding::Voters(_) => "check of the voters",
        Finding::Roster(_) => "list of members from a peer",
    }
}

fn words_of(action: Action) -> &'static str {
    match action {
        Action::Continue => "Continues.",
        Action::Wait => "Waits, and changes nothing.",
        Action::Cut => "Cuts its log before the gap, and recovers.",
        Action::GiveUp => "Replaces the entry with a filler, and records the loss.",
        Action::Restart => "Exits; its next start cuts the log.",
        Action::HandOver => "Transfers the leadership to that voter.",
        Action::Purge => "Purges its log, so that followers get a snapshot.",
        Action::SetAside => "Records the loss, and sets the message aside.",
        Action::Refuse => "Refuses the request.",
        Action::Follow => "Follows, but does not vote.",
        Action::VoteAboveFloor => "Votes only for candidates that reach the floor.",
        Action::Vote => "Votes, but starts no election.",
        Action::Campaign => "Votes and starts elections.",
        Action::Recover => "Starts to recover.",
        Action::Inherit => "Records the loss; the group continues from the most recent log.",
        Action::CatchUp => "Connects to the new members, and catches up.",
        Action::Rejoin => "Moves its data to `set-aside`, and gets the cluster's.",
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
fn docs_show_the_table() {
    let (mut all, mut with_operator) = (String::new(), String::new());
    for row in ROWS {
        let (finding, action) = (finding_of(row), words_of(row.action));
        writeln!(all, "| {finding} | {} | {action} |", row.situation).unwrap();
        for cells in row.operator {
            writeln!(with_operator, "| {} |", cells.join(" | ")).unwrap();
        }
    }
    let head = "| finding | situation | what the node does |";
    check_page("internals/repair.md", head, &all);
    check_page(
        "operate/damage.md",
        "| situation | what the node does | what you do |",
        &with_operator,
    );
}
