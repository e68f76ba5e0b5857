//! `peek QUEUE POSITION`: shows a ready message without consuming it. RabbitMQ supports this only
//! for quorum queues.

use leveret_ctl::format::{Format, Style, render};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_management::Peek;
use leveret_node::Node;
use serde_json::{Map, Value, json};

use super::{Result, arg};
use crate::status::queries;

/// Bytes of the body that are shown, as in RabbitMQ.
const BODY_BYTES_MAX: usize = 64;

/// The rows of RabbitMQ's table: properties, routing keys, exchange, body and headers.
fn lines(message: &Value) -> Vec<(String, Value)> {
    let mut lines = Vec::new();
    let mut headers = Vec::new();
    for (name, value) in message["properties"].as_object().into_iter().flatten() {
        match value {
            Value::Object(fields) if name == "headers" => headers.extend(fields),
            _ => lines.push((name.clone(), value.clone())),
        }
    }
    let mut add = |name: &str, value: Value| lines.push((name.to_owned(), value));
    add("routing_keys", json!([message["routing_key"]]));
    add("exchange", message["exchange"].clone());
    if let Some(due_at) = message.get("due_at") {
        add("due_at", due_at.clone());
    }
    add("payload (max 64 bytes)", message["payload"].clone());
    let headers = headers.into_iter();
    lines.extend(headers.map(|(name, value)| (format!("header.{name}"), value.clone())));
    lines
}

pub fn peek(node: &Node, request: &Request) -> Result {
    let refused = |text: String| Failure::new(exit::UNAVAILABLE, text);
    let position = arg(request, 1)?.parse::<u64>().ok().filter(|at| *at > 0);
    let position = position.ok_or_else(|| refused("position must be a positive integer".into()))?;
    let queue = node
        .topology()
        .queue(request.vhost(), arg(request, 0)?)
        .cloned();
    let queue = queue.ok_or_else(|| {
        let vhost = request.vhost();
        refused(format!(
            "Target queue was not found in virtual host '{vhost}'"
        ))
    })?;
    let look = Peek {
        skip: position - 1,
        count: 1,
        truncate: BODY_BYTES_MAX,
        auto: true,
    };
    let found = queries::peek(node, &queue, &look);
    let found = found.ok_or_else(|| refused("the queue has no leader at the moment".into()))?;
    let Some(message) = found.first() else {
        let text = "Target queue does not have a message at that position";
        return Err(refused(text.to_owned()));
    };
    let lines = lines(message);
    let fields: Map<String, Value> = lines.iter().cloned().collect();
    let table = Output::Rows {
        columns: vec!["keys".to_owned(), "values".to_owned()],
        rows: lines
            .into_iter()
            .map(|(name, value)| vec![json!(name), value])
            .collect(),
    };
    let style = Style {
        format: Format::PrettyTable,
        headers: true,
        line_when_empty: false,
        node: node.name(),
    };
    Ok(Output::Report {
        text: render(&table, style),
        value: json!({"message": fields, "result": "ok"}),
    }
    .into())
}
