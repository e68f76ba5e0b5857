//! `queue_activity QUEUE`: how long a queue's messages waited, and its busiest publishers.

use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use serde_json::Value;

use super::{Result, arg, expect_vhost};
use crate::status::activity;

pub fn show(node: &Node, request: &Request) -> Result {
    let (vhost, name) = (request.vhost(), arg(request, 0)?);
    expect_vhost(&node.topology(), vhost)?;
    let id = node.topology().queue(vhost, name).map(|queue| queue.id);
    let missing = || {
        Failure::new(
            exit::DATA_ERROR,
            format!("no queue '{name}' in vhost '{vhost}'"),
        )
    };
    let activity = activity::of_queue(node, id.ok_or_else(missing)?);
    let value = activity.to_json();
    let wait = &value["wait"];
    let waits = match wait["count"].as_u64() {
        None => "Unknown, because the queue's leader has not reported.\n".to_owned(),
        Some(0) => "(none measured)\n".to_owned(),
        Some(count) => format!(
            "Messages: {count}. 50 % within {} ms, 99 % within {} ms, longest {} ms.\n{}",
            wait["p50_ms"],
            wait["p99_ms"],
            wait["max_ms"],
            table(node, &["up_to_ms", "count"], &wait["buckets"])
        ),
    };
    let columns = ["rate", "messages", "user", "client", "name", "node", "open"];
    let mut text = format!(
        "Wait from publish to first delivery\n\n{waits}\nUsers that publish most\n\n{}\n\
         Connections that publish most\n\n{}",
        table(node, &columns[..3], &value["users"]),
        table(node, &columns, &value["connections"]),
    );
    if !activity.missing_nodes.is_empty() {
        text += &format!(
            "\nIncomplete: no report from {}.\n",
            activity.missing_nodes.join(", ")
        );
    }
    Ok(Output::Report { text, value }.into())
}

/// Renders a list of objects. Empty buckets are left out.
fn table(node: &Node, columns: &[&str], list: &Value) -> String {
    let cell = |item: &Value, column: &str| match (&item[column], column) {
        (Value::Null, "up_to_ms") => "infinity".into(),
        (value, _) => value.clone(),
    };
    let items = list
        .as_array()
        .into_iter()
        .flatten()
        .filter(|item| item["count"] != 0);
    let rows: Vec<Vec<Value>> = items
        .map(|item| columns.iter().map(|column| cell(item, column)).collect())
        .collect();
    if rows.is_empty() {
        return "(none)\n".to_owned();
    }
    let columns = columns.iter().map(|column| (*column).to_owned()).collect();
    let style = Style {
        format: Format::Table,
        headers: true,
        line_when_empty: false,
        node: node.name(),
    };
    render(&Output::Rows { columns, rows }, style)
}
