//! `list_keys QUEUE`: the blocked and the largest message keys of a queue.

use leveret_ctl::fixed_columns::MESSAGE_KEYS as COLUMNS;
use leveret_ctl::format::{Format, Style, escaped, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use serde_json::{Value, json};

use super::{Result, messages};

pub fn list(node: &Node, request: &Request) -> Result {
    let limit = request
        .option("limit")
        .map(str::parse::<std::num::NonZeroU64>);
    let limit = limit
        .transpose()
        .map_err(|_| Failure::new(exit::DATA_ERROR, "the limit must be a positive integer"))?;
    let value = messages::call(node, request, "keys", &json!({"limit": limit}).to_string())?;
    let text = match value["message_key"].as_str() {
        Some(source) => summary(source, &value) + &table(node, &value),
        None => "The queue has no message-key.\n".to_owned(),
    };
    Ok(Output::Report { text, value }.into())
}

fn summary(source: &str, listing: &Value) -> String {
    let (keys, blocked) = (&listing["keys"], &listing["blocked_keys"]);
    let text = format!(
        "Keys by {}: {keys}, of which {blocked} blocked.\n",
        escaped(source)
    );
    let state = if listing["index_full"] == true {
        "The index is full"
    } else {
        "The queue is indexing"
    };
    match listing["messages_unindexed"].as_u64() {
        Some(count @ 1..) => format!("{text}{state}. Messages not indexed yet: {count}.\n"),
        _ => text,
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The blocked keys, then the largest of the others.
fn table(node: &Node, listing: &Value) -> String {
    let blocked = || items(&listing["blocked"]);
    let others =
        items(&listing["largest"]).filter(|key| blocked().all(|other| other["key"] != key["key"]));
    let rows = Output::Rows {
        columns: COLUMNS.map(str::to_owned).into(),
        rows: blocked().chain(others).map(row).collect(),
    };
    let style = Style {
        format: Format::Table,
        headers: true,
        line_when_empty: false,
        node: node.name(),
    };
    render(&rows, style)
}

fn row(key: &Value) -> Vec<Value> {
    let state = match () {
        () if key["messages_delayed"] != 0 => "retrying",
        () if key["blocked"] == true => "blocked",
        () if key["rate_limited"] == true => "rate-limited",
        () => "running",
    };
    let holder = |consumer: &Value| {
        let parts = ["consumer_tag", "connection", "node"].map(|name| consumer[name].as_str());
        Vec::from_iter(parts.into_iter().flatten()).join(" on ")
    };
    vec![
        key["key"].clone(),
        state.into(),
        key["messages_ready"].clone(),
        key["messages_unsettled"].clone(),
        key["requeues"].clone(),
        json!(key["held_ms"].as_u64().map(|ms| ms / 1000)),
        items(&key["holders"]).map(holder).collect(),
    ]
}
