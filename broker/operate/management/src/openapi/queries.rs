//! The query parameters of lists, sample windows, peeks and logs.

use serde_json::{Value, json};

/// Parameters of a list. Any value but `true` turns a switch off.
pub(super) fn paging() -> Vec<Value> {
    let text = || json!({"type": "string"});
    let page = |max: usize| json!({"type": "integer", "minimum": 1, "maximum": max});
    let parameter = |name: &str, about: &str, schema: Value| json!({"name": name, "in": "query", "description": about, "schema": schema});
    vec![
        parameter("page", "The page; all items if it is not given.", page(1)),
        parameter("page_size", "Items of a page.", page(500)),
        parameter("name", "What the name has to contain.", text()),
        parameter(
            "words",
            "In place of `name`: words that it has to contain.",
            text(),
        ),
        parameter("use_regex", "`true`: `name` is a pattern.", text()),
        parameter("sort", "The column, as a path of names.", text()),
        parameter("sort_reverse", "`true`: downwards.", text()),
        parameter(
            "columns",
            "Columns to show, with commas between them.",
            text(),
        ),
    ]
}

/// The sample windows that a GET supports, by path prefix: parameter prefix and description.
pub(super) const WINDOWS: &[(&str, &[(&str, &str)])] = &[
    ("/overview", &[MESSAGES, LENGTHS]),
    ("/nodes", &[("node_stats", "memory, disk and descriptors")]),
    ("/connections", &[("data_rates", "bytes")]),
    ("/channels", &[MESSAGES]),
    ("/exchanges", &[MESSAGES]),
    ("/queues", &[MESSAGES, LENGTHS]),
    ("/vhosts", &[MESSAGES, LENGTHS]),
];
const MESSAGES: (&str, &str) = ("msg_rates", "what happened to messages");
const LENGTHS: (&str, &str) = ("lengths", "messages that wait");

/// The age and increment parameters of sample windows. They must be given together.
pub(super) fn windows(path: &str) -> Vec<Value> {
    // Match only object paths, not actions on objects.
    let is_of = |start: &str| {
        let rest = path.strip_prefix(start);
        rest.is_some_and(|rest| rest.split('/').skip(1).all(|part| part.starts_with('{')))
    };
    let found = WINDOWS.iter().find(|(start, _)| is_of(start));
    let kinds = found.map_or(&[][..], |(_, kinds)| kinds);
    let parameter = |kind: &str, end: &str, about: String, least: u64, most: u64| {
        let schema = json!({"type": "integer", "minimum": least, "maximum": most});
        json!({"name": format!("{kind}_{end}"), "in": "query", "description": about, "schema": schema})
    };
    let both = kinds.iter().flat_map(|(kind, what)| {
        let age = format!(
            "Seconds back for samples of {what}; a day is kept, and a window has at most 500 steps."
        );
        [
            parameter(kind, "age", age, 1, 86_400),
            parameter(kind, "incr", "Seconds between them.".to_owned(), 5, 86_400),
        ]
    });
    both.collect()
}

/// The parameters for peeking at a queue's messages.
pub(super) fn peeking() -> Vec<Value> {
    let number =
        |least: u64, most: u64| json!({"type": "integer", "minimum": least, "maximum": most});
    let parameter = |name: &str, about: &str, schema: Value| json!({"name": name, "in": "query", "description": about, "schema": schema});
    let encodings = json!({"type": "string", "enum": ["auto", "base64"]});
    vec![
        parameter(
            "position",
            "Where to begin; 1 is the message that is delivered next.",
            number(1, i64::MAX as u64),
        ),
        parameter(
            "count",
            "Messages at most; 1 if it is not given.",
            number(0, 1000),
        ),
        parameter(
            "truncate",
            "Bytes of each body at most.",
            number(0, i64::MAX as u64),
        ),
        parameter(
            "encoding",
            "`auto`: bodies that are texts are shown as such.",
            encodings,
        ),
    ]
}

/// The parameters that select lines of a node's recent log.
pub(super) fn log_filter() -> Vec<Value> {
    let parameter = |name: &str, about: &str, schema: Value| json!({"name": name, "in": "query", "description": about, "schema": schema});
    vec![
        parameter(
            "search",
            "Only the lines that contain these words.",
            json!({"type": "string"}),
        ),
        parameter(
            "level",
            "Only the lines of this level or a more severe one.",
            json!({"type": "string", "enum": ["debug", "info", "warning", "error"]}),
        ),
        parameter(
            "limit",
            "Only this many of the newest lines.",
            json!({"type": "integer", "minimum": 1, "maximum": crate::recent_log::LINES_MAX}),
        ),
    ]
}
