//! The reference part of `docs/reference/configuration.md`.

use std::fmt::Write;

use crate::keys::{Effect, KeySpec, all, sections};
use crate::kind::Kind;

/// A family of at least this many ignored keys is shown as `family.*`.
const FAMILY_KEYS_MIN: usize = 4;

/// The reference of all keys, as Markdown tables, one for each section.
pub fn reference() -> String {
    let mut page = String::new();
    for (title, keys) in sections() {
        // Writing to a String cannot fail.
        let _ = writeln!(page, "### {title}\n");
        match keys.iter().all(|key| key.effect == Effect::NoEffect) {
            true => ignored(&mut page, keys),
            false => described(&mut page, keys),
        }
        page.push('\n');
    }
    page
}

fn described(page: &mut String, keys: &[KeySpec]) {
    page.push_str("| key | value | default | effect | meaning |\n|---|---|---|---|---|\n");
    for key in keys {
        let effect = match (key.effect, key.kind) {
            (_, Kind::Absent([])) => "refused",
            (_, Kind::Absent(_)) => "other values are refused",
            (Effect::Used, _) => "used",
            (Effect::NoEffect, _) => "none",
        };
        let default = match key.default {
            "" => String::new(),
            default => format!("`{default}`"),
        };
        let (name, form, meaning) = (key.name, key.form(), key.meaning);
        let _ = writeln!(
            page,
            "| `{name}` | {form} | {default} | {effect} | {meaning} |"
        );
    }
}

/// Writes one row for each reason.
fn ignored(page: &mut String, keys: &[KeySpec]) {
    page.push_str("| keys | why they have no effect |\n|---|---|\n");
    for group in keys.chunk_by(|a, b| a.meaning == b.meaning) {
        let mut names: Vec<String> = group.iter().map(shortened).collect();
        names.dedup();
        let why = group.first().map_or("", |key| key.meaning);
        let _ = writeln!(page, "| {} | {why} |", names.join(", "));
    }
}

/// The key's name, or the largest family around it whose keys are all ignored for the same reason.
fn shortened(key: &KeySpec) -> String {
    let prefixes = key.name.match_indices('.');
    let mut prefixes = prefixes.filter_map(|(end, _)| key.name.get(..=end));
    let family = prefixes.find(|prefix| {
        let members = || all().filter(|other| other.name.starts_with(prefix));
        members().all(|other| other.meaning == key.meaning) && members().count() >= FAMILY_KEYS_MIN
    });
    family.map_or_else(
        || format!("`{}`", key.name),
        |prefix| format!("`{prefix}*`"),
    )
}
