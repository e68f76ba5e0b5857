//! The commands that only print: `search`, `summary` and `unacked`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{Result, Tool, items, number};
use crate::format::{Format, Style, escaped, render};
use crate::messages::counted;
use crate::protocol::Output;

/// A value on one line, without the quotes of a text.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => escaped(text),
        other => other.to_string(),
    }
}

fn duration(ms: u64) -> String {
    match ms / 1000 {
        s @ ..120 => format!("{s} s"),
        s @ ..7200 => format!("{} min", s / 60),
        s @ ..172_800 => format!("{} h", s / 3600),
        s => format!("{} days", s / 86_400),
    }
}

fn now_ms() -> u64 {
    std::time::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_millis() as u64
}

/// A message in several lines. Only the first starts at the margin, so a body cannot imitate it.
fn describe(message: &Value) -> String {
    let field = |name: &str| plain(&message[name]);
    let mut text = format!(
        "Message {}: {}, {} old, {}{}\n",
        field("id"),
        field("state"),
        duration(number(&message["age_ms"])),
        counted(number(&message["payload_bytes"]), "byte"),
        if message["redelivered"] == true {
            ", redelivered"
        } else {
            ""
        },
    );
    let mut add = |name: &str, value: &Value| {
        if !value.is_null() {
            text.push_str(&format!("  {}: {}\n", escaped(name), plain(value)));
        }
    };
    for name in ["stuck", "offset", "exchange", "routing_key"] {
        add(name, &message[name]);
    }
    add(
        "due in",
        &message["due_at"]
            .as_u64()
            .map(|at| duration(at.saturating_sub(now_ms())))
            .into(),
    );
    let properties = &message["properties"];
    for (prefix, fields) in [
        ("death ", &message["death"]),
        ("oslo ", &message["oslo"]),
        ("", properties),
        ("header ", &properties["headers"]),
    ] {
        for (name, value) in fields
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(name, _)| (prefix, name.as_str()) != ("", "headers"))
        {
            add(&format!("{prefix}{name}"), value);
        }
    }
    let encoding = if message["payload_encoding"] == "base64" {
        " in base64"
    } else {
        ""
    };
    let cut = if message["truncated"] == true {
        ", truncated"
    } else {
        ""
    };
    text.push_str(&format!("  body{encoding}{cut}:\n"));
    let body = message["formatted"]
        .as_str()
        .or(message["payload"].as_str());
    text.extend(
        body.unwrap_or_default()
            .lines()
            .flat_map(|line| ["    ", line, "\n"]),
    );
    text + "\n"
}

impl Tool<'_> {
    /// Prints `rows` as JSON, or these of their fields as a table.
    pub(super) fn print_rows(&self, rows: &[Value], fields: &[&str]) -> Result {
        if self.matches.get_flag("json") || rows.is_empty() {
            return rows
                .iter()
                .try_for_each(|row| self.print(&format!("{row}\n")));
        }
        let cell = |row: &Value, field: &str| match field.rsplit('_').next() {
            Some("ms") => duration(number(&row[field])),
            Some("at") => duration(now_ms().saturating_sub(number(&row[field]))) + " ago",
            _ => plain(&row[field]),
        };
        let table = Output::Rows {
            columns: fields
                .iter()
                .map(|it| {
                    it.trim_end_matches("_ms")
                        .trim_end_matches("_at")
                        .to_owned()
                })
                .collect(),
            rows: rows
                .iter()
                .map(|row| fields.iter().map(|field| cell(row, field).into()).collect())
                .collect(),
        };
        let style = Style {
            format: Format::PrettyTable,
            headers: true,
            line_when_empty: false,
            node: "",
        };
        self.print(&render(&table, style))
    }

    pub(super) fn search(&mut self) -> Result {
        let (limit, mut found) = (self.count("limit").unwrap_or(u64::MAX), 0);
        let query = json!({"limit": limit, "truncate": self.matches.get_one::<u32>("truncate")});
        let (scanned, has_more) = self.pages("search", query, |tool, page, query| {
            for message in items(&page["messages"]) {
                found += 1;
                if tool.matches.get_flag("json") {
                    tool.print(&format!("{message}\n"))?
                } else {
                    tool.print(&describe(message))?
                }
            }
            query["limit"] = limit.saturating_sub(found).into();
            Ok(found < limit)
        })?;
        let advice = if has_more {
            " The search stopped at --limit."
        } else {
            ""
        };
        self.progress.line(&format!(
            "{found} of {} matched.{advice}",
            counted(scanned, "message")
        ));
        Ok(())
    }

    pub(super) fn summary(&mut self) -> Result {
        let mut groups: BTreeMap<[String; 2], Value> = BTreeMap::new();
        let (scanned, _) = self.pages("summary", json!({}), |_, page, _| {
            for group in items(&page["groups"]) {
                let add = |sum: &mut Value| {
                    let mut join = |field: &str, by: fn(u64, u64) -> u64| {
                        sum[field] = by(number(&sum[field]), number(&group[field])).into()
                    };
                    join("messages", u64::saturating_add);
                    join("bytes", u64::saturating_add);
                    join("oldest_at", u64::min);
                    join("newest_at", u64::max);
                };
                let key = ["origin", "reason"].map(|field| group[field].to_string());
                groups
                    .entry(key)
                    .and_modify(add)
                    .or_insert_with(|| group.clone());
            }
            Ok(true)
        })?;
        let mut groups: Vec<Value> = groups.into_values().collect();
        groups.sort_by_key(|group| std::cmp::Reverse(number(&group["messages"])));
        self.print_rows(
            &groups,
            &[
                "origin",
                "reason",
                "messages",
                "bytes",
                "oldest_at",
                "newest_at",
            ],
        )?;
        self.progress
            .line(&format!("Read {}.", counted(scanned, "message")));
        Ok(())
    }

    pub(super) fn unacked(&self) -> Result {
        let list = self.call("unacked", &json!({"limit": self.count("limit")}))?;
        let rows = items(&list["messages"]);
        self.print_rows(
            rows,
            &[
                "id",
                "unacked_ms",
                "age_ms",
                "connection",
                "client",
                "user",
                "channel",
                "consumer_tag",
            ],
        )?;
        let total = counted(number(&list["total"]), "unacknowledged message");
        self.progress
            .line(&format!("Listed {} of {total}.", rows.len()));
        Ok(())
    }
}
