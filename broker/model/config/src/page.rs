//! The reference part of `docs/reference/configuration.md`.

use std::fmt::Write;

use crate::keys::{Effect, KeySpec, all, sections};
use crate::kind::Kind;

const INTRODUCTION: &str = "\
`$name` stands for one word of your choice. Keys that share a row have the same meaning, each for its own listener, protocol or backend.
A [reload](#reloading) applies every key except those marked *Restart*.
The tables omit upper bounds above two billion; the error for an invalid value names the exact range.

| value | is written as |
|---|---|
| size | a number of bytes, with an optional [unit](#syntax) such as `MiB` |
| refused | The key [stops the start](#restrictions), whatever its value. After *only*, any other value does. |
";

/// The forms that the introduction explains once: the name of each, and a key that has it.
const NAMED_FORMS: [(&str, &str); 5] = [
    ("boolean", "proxy_protocol"),
    ("file", "ssl_options.certfile"),
    ("duration", "cluster.replace_after"),
    ("level", "log.default.level"),
    ("backend", "auth_backends.$num"),
];

/// Higher bounds are rarely more than the limit of an integer type.
const SHOWN_BOUND_MAX: u64 = 2_000_000_000;

/// The reference of all keys, as Markdown tables, one for each section.
pub fn reference() -> String {
    let mut page = INTRODUCTION.to_owned();
    let mut named_forms = Vec::new();
    for (name, example) in NAMED_FORMS {
        if let Some(key) = all().find(|key| key.name == example) {
            // Writing to a String cannot fail.
            let _ = writeln!(page, "| {name} | {} |", key.form());
            named_forms.push((name, key.form()));
        }
    }
    for (title, keys) in sections() {
        let _ = writeln!(page, "\n### {title}\n");
        if keys.iter().all(|key| key.effect == Effect::NoEffect) {
            page.push_str("| keys | why they have no effect |\n|---|---|\n");
            write_rows(&mut page, keys, |key| key.meaning.to_owned());
        } else {
            page.push_str("| keys | value | default | meaning |\n|---|---|---|---|\n");
            write_rows(&mut page, keys, |key| described(key, &named_forms));
        }
    }
    page.push('\n');
    page
}

/// Writes one row for all keys that have the same `cells`, at the place of the first of them.
fn write_rows(page: &mut String, keys: &[KeySpec], cells: impl Fn(&KeySpec) -> String) {
    let mut rows: Vec<(String, Vec<String>)> = Vec::new();
    for key in keys {
        let (text, name) = (cells(key), format!("`{}`", key.name));
        match rows.iter_mut().find(|(other, _)| *other == text) {
            Some((_, names)) => names.push(name),
            None => rows.push((text, vec![name])),
        }
    }
    for (text, names) in rows {
        let _ = writeln!(page, "| {} | {text} |", names.join(", "));
    }
}

/// The cells with a key's value, default and meaning.
fn described(key: &KeySpec, named_forms: &[(&str, String)]) -> String {
    let form = key.form();
    let value = match key.kind {
        _ if key.effect == Effect::NoEffect => "ignored".to_owned(),
        Kind::Absent([]) => "refused".to_owned(),
        Kind::Absent(_) => format!("only {form}"),
        Kind::Int(low, high, unit, _) => bounded(unit, low, high),
        Kind::IntOrInfinity(low, high, unit, _) => bounded(unit, low, high) + ", or `infinity`",
        Kind::Bytes(low, high, _) => bounded("size", low, high),
        _ => match named_forms.iter().find(|(_, other)| *other == form) {
            Some((name, _)) => (*name).to_owned(),
            None => form,
        },
    };
    let default = match key.default {
        "" => String::new(),
        default => format!("`{default}`"),
    };
    let has_setting = key.effect == Effect::Used && !matches!(key.kind, Kind::Absent(_));
    let mark = if key.needs_restart && has_setting {
        "*Restart.* "
    } else {
        ""
    };
    format!("{value} | {default} | {mark}{}", key.meaning)
}

/// The unit of a number, with its bounds.
fn bounded(unit: &str, low: u64, high: u64) -> String {
    if high <= SHOWN_BOUND_MAX {
        format!("{unit}, {low}–{high}")
    } else if low > 0 {
        format!("{unit}, from {low}")
    } else {
        unit.to_owned()
    }
}
