//! The rules of the table, and the names that the web page repeats.

#![allow(clippy::disallowed_methods, reason = "the repository's files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::*;

pub(super) fn in_repository(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
    root.join(path)
}

#[test]
fn each_name_finds_its_own_row() {
    for row in Setting::arguments() {
        assert!(row.argument.starts_with("x-"), "{}", row.argument);
        let found = Setting::of_argument(row.argument.as_bytes());
        assert!(std::ptr::eq(found.unwrap(), row), "{}", row.argument);
    }
    for row in Setting::keys() {
        let found = Setting::of_key(row.key);
        assert!(std::ptr::eq(found.unwrap(), row), "{}", row.key);
    }
}

#[test]
fn rules_fit_the_form_and_the_type_of_their_row() {
    for row in ALL {
        let name = row.argument;
        let is_number = row.is_integer() || row.argument_type == Type::Rate;
        assert!(row.merge != Merge::Smaller || is_number, "{name}");
        if matches!(row.operator, Some(Operator::Lower | Operator::Higher)) {
            assert!(row.is_integer(), "{name}");
        }
        if row.form == Form::Argument {
            assert!(row.operator.is_none() && row.skips.is_empty(), "{name}");
            assert!(row.feature.is_none(), "{name}");
        }
        if row.has(Tag::Stomp) || row.has(Tag::NotCopied) {
            assert!(Setting::of_argument(name.as_bytes()).is_some(), "{name}");
        }
        if row.has(Tag::StreamCreate) {
            assert_eq!(row.form, Form::Both, "{name}");
            assert!(row.types.include(QueueType::Stream), "{name}");
        }
        // Only `dispatch` implements this rule.
        let is_dispatch = row.subject == Subject::Dispatch;
        assert_eq!(row.redeclare == Redeclare::IfGiven, is_dispatch, "{name}");
    }
}

#[test]
fn web_page_names_only_settings_of_the_table() {
    let names = |file: &str, start: &str, pattern: &str| {
        let path = in_repository("broker/operate/management/page").join(file);
        let script = fs::read_to_string(path).unwrap();
        let (_, list) = script.split_once(start).unwrap();
        let list = Vec::from_iter(list.lines().skip(1).take_while(|l| l.starts_with("  ")));
        let list = list.join("\n");
        let pattern = fancy_regex::Regex::new(pattern).unwrap();
        let found = pattern.captures_iter(list.as_str());
        let names = BTreeSet::from_iter(found.map(|name| name.unwrap()[1].to_owned()));
        assert!(!names.is_empty(), "{start}");
        names
    };
    let field = r#"([a-z-]+)"?: ""#;
    let offered = names("views/policies.js", "const KNOWN =", field);
    for key in &offered | &names("features.js", "function deliverySettings", field) {
        assert!(Setting::of_key(&key).is_some(), "{key}");
    }
    for key in names("views/policies.js", "const KNOWN_TO_OPERATORS", field) {
        assert!(Setting::of_key(&key).unwrap().operator.is_some(), "{key}");
    }
    for name in names("features.js", "const NAMES", r#"\["([a-z-]+)""#) {
        let argument = format!("x-{name}");
        let row = Setting::of_key(&name).or(Setting::of_argument(argument.as_bytes()));
        let is_of_exchange = argument == crate::delay::TYPE_ARGUMENT;
        assert!(row.is_some() || is_of_exchange, "{name}");
    }
}
