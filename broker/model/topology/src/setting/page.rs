//! Writes `docs/reference/arguments.md` from the table.

#![allow(clippy::disallowed_methods, reason = "the repository's files")]

use std::fmt::Write;
use std::fs;

use super::tests::in_repository;
use super::*;

const BEGIN: &str = "<!-- written by the tests of leveret-topology from its table -->\n";

/// With `LEVERET_WRITE_DOCS=1` in the environment the page is rewritten instead of compared.
#[test]
fn manual_page_is_the_table() {
    let path = in_repository("docs/reference/arguments.md");
    let page = fs::read_to_string(&path).unwrap();
    let (introduction, _) = page.split_once(BEGIN).expect("the page has the mark");
    let expected = format!("{introduction}{BEGIN}{}", reference());
    if std::env::var_os("LEVERET_WRITE_DOCS").is_some() {
        fs::write(&path, expected).unwrap();
    } else if page != expected {
        let differs = page.lines().zip(expected.lines()).find(|(a, b)| a != b);
        panic!("run this test with LEVERET_WRITE_DOCS=1; first difference: {differs:#?}");
    }
}

/// A section with one table row for each of the `rules` that `rows` have.
fn section(
    [title, rule_heading, names_heading]: [&str; 3],
    rows: impl Iterator<Item = &'static Setting>,
    rules: impl Fn(&Setting) -> Vec<String>,
) -> String {
    let mut groups: Vec<(String, Vec<String>)> = Vec::new();
    for row in rows {
        let name = match names_heading {
            "keys" => format!("`{}`", row.key),
            _ => format!("`{}`", row.argument),
        };
        for rule in rules(row) {
            match groups.iter_mut().find(|(other, _)| *other == rule) {
                Some((_, names)) => names.push(name.clone()),
                None => groups.push((rule, vec![name.clone()])),
            }
        }
    }
    let mut text = format!("\n## {title}\n\n| {rule_heading} | {names_heading} |\n|---|---|\n");
    for (rule, names) in groups {
        writeln!(text, "| {rule} | {} |", names.join(", ")).unwrap();
    }
    text
}

fn queues(queues: Queues) -> &'static str {
    match queues {
        Queues::Classic => "a classic queue",
        Queues::Stream => "a stream",
        Queues::StrictClassic => "a strict classic queue",
        Queues::StrictQuorum => "a strict quorum queue",
    }
}

fn reference() -> String {
    let mut text = "\n## Names and values\n\n| name | given as | value | effect |\n".to_owned();
    text += "|---|---|---|---|\n";
    for (row, effect) in ALL.iter().zip(table::EFFECTS) {
        let form = match row.form {
            Form::Both if row.key == row.argument => "both, and the key keeps the `x-`",
            Form::Both => "both",
            Form::Argument => "argument",
            Form::Key => "key",
            Form::Exchange => "key, or argument of an exchange",
        };
        let mut value = row.argument_type.describe("`");
        if row.key_type != row.argument_type {
            write!(value, "; in a policy {}", row.key_type.describe("`")).unwrap();
        }
        writeln!(text, "| `{}` | {form} | {value} |{effect} |", row.argument).unwrap();
    }
    let headings = ["Declares", "a declare", "arguments"];
    text += &section(headings, Setting::arguments(), |row| {
        let refusal = match row.types {
            Types::All => None,
            Types::NoStreams => Some("of a stream refuses"),
            Types::Streams => Some("of a classic or quorum queue refuses"),
        };
        let leniency = match row.checked {
            _ if row.checked == Some(row.types) => None,
            _ if matches!(row.subject, Subject::Dispatch | Subject::Deduplication) => None,
            Some(Types::NoStreams) => Some("of a stream takes any value of"),
            Some(_) => Some("of a classic or quorum queue takes any value of"),
            None => Some("takes any value of"),
        };
        let rules = refusal.into_iter().chain(leniency);
        rules.map(str::to_owned).collect()
    });
    let headings = ["Redeclares", "a redeclare fails", "arguments"];
    text += &section(headings, Setting::arguments(), |row| {
        let rule = match row.redeclare {
            Redeclare::Never => return Vec::new(),
            Redeclare::Always => "if it differs, and the queue's type takes it",
            Redeclare::BothClassic => "if it differs, and both declares are classic",
            Redeclare::BothQuorum => "if it differs, and both declares are quorum",
            Redeclare::OneStream => "if it differs, and only one of the types is `stream`",
            Redeclare::IfGiven => "if it differs, unless the redeclare omits it",
        };
        vec![rule.to_owned()]
    });
    let headings = ["An argument and a policy", "this applies", "keys"];
    text += &section(headings, Setting::keys(), |row| {
        let rule = match row.merge {
            Merge::Unused => return Vec::new(),
            Merge::Argument => "the argument",
            Merge::Policy => "the policy",
            Merge::Smaller => "the smaller value",
        };
        vec![match row.policy_wins {
            Some(special) => format!("{rule}, but in {} the policy", queues(special)),
            None => rule.to_owned(),
        }]
    });
    let headings = ["Operator policies", "if both policies set it", "keys"];
    text += &section(headings, Setting::keys(), |row| {
        let rule = row.operator.map(|rule| match rule {
            Operator::Replaces => "the operator policy applies",
            Operator::Lower | Operator::LowerRate => "the smaller value applies",
            Operator::Higher => "the larger value applies",
            Operator::StrongerMode => "`all` comes first, then `exactly`",
            Operator::LargerParams => "the larger count applies, or else the longer list",
        });
        Vec::from_iter(rule.map(str::to_owned))
    });
    let headings = ["Keys that do not fit a queue", "the queue", "keys"];
    text += &section(headings, Setting::keys(), |row| {
        Vec::from_iter(row.skips.iter().map(|skipped| queues(*skipped).to_owned()))
    });
    let headings = ["Other protocols", "protocol", "arguments"];
    text += &section(headings, Setting::arguments(), |row| {
        let rules = row.tags.iter().filter_map(|tag| match tag {
            Tag::Stomp => Some("STOMP, as headers"),
            Tag::StreamCreate => Some("the stream protocol's Create, without the `x-`"),
            _ => None,
        });
        rules.map(str::to_owned).collect()
    });
    text
}
