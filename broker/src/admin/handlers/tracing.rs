//! Commands for the firehose (`trace_on`, `trace_off`) and for message tracing (`trace`).

use std::collections::{BTreeMap, BTreeSet};

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::trace::TracePoll;
use leveret_topology::NodeInfo;
use leveret_trace::watch::{SECONDS_MAX, WatchRequest, parse_header};
use serde_json::{Map, Value, json};

use super::operations::{find_vhost, worded};
use super::{Result, expect_vhost};
use crate::status::query::Trace;

/// Turns the firehose of a virtual host on or off.
pub fn switch(node: &Node, request: &Request, on: bool) -> Result {
    let name = request.vhost();
    find_vhost(node, name)?.set_tracing(on).map_err(worded)?;
    let state = if on { "enabled" } else { "disabled" };
    Ok(Output::Value(format!("Trace {state} for vhost {name}")).into())
}

/// The message filter and watch duration of a request.
fn asked(node: &Node, request: &Request) -> Result<WatchRequest> {
    let vhost = request.vhost();
    expect_vhost(&node.topology(), vhost)?;
    let text = |name: &str| request.option(name).map(str::to_owned);
    let number = |name: &str| request.option(name).and_then(|n| n.parse().ok());
    let seconds: u64 = number("seconds").unwrap_or(0);
    if seconds > SECONDS_MAX {
        let text = format!("--for is at most {SECONDS_MAX} s");
        return Err(Failure::new(exit::DATA_ERROR, text));
    }
    let header = request.option("header").map(parse_header).transpose();
    Ok(WatchRequest {
        number: number("number").unwrap_or(0),
        vhost: vhost.to_owned(),
        message_id: text("message-id"),
        correlation_id: text("correlation-id"),
        header: header.map_err(|text| Failure::new(exit::DATA_ERROR, text))?,
        queue: text("queue"),
        seconds,
    })
}

/// `trace`: renews the watch and returns each node's events after its sequence number in `after`.
pub fn poll(node: &Node, request: &Request) -> Result {
    let asked = asked(node, request)?;
    let after = request.option("after").unwrap_or("{}");
    let after: BTreeMap<String, u64> = serde_json::from_str(after)
        .map_err(|_| Failure::new(exit::DATA_ERROR, "--after: not a JSON object of numbers"))?;
    let answers = node.ask_all(&Trace(TracePoll { asked, after }));
    let has_answered = |id| answers.0.iter().any(|(answering, _)| *answering == id);
    let is_silent = |info: &&NodeInfo| *info.name != *node.name() && !has_answered(info.id);
    let silent: Vec<String> = {
        let topology = node.topology();
        let silent = topology.nodes().filter(is_silent);
        silent.map(|info| info.name.to_string()).collect()
    };
    let seen = Vec::from_iter(answers.values());
    let mut ids = BTreeSet::new();
    for event in seen.iter().flat_map(|seen| &seen.page.events) {
        ids.extend(event.what.place().map(|(queue, _)| queue));
    }
    let topology = node.topology();
    let queues: Map<String, Value> = ids
        .into_iter()
        .filter_map(|id| {
            let queue = topology.queue_by_id(id)?;
            Some((
                id.to_string(),
                json!({"vhost": queue.vhost, "name": queue.name}),
            ))
        })
        .collect();
    let value = json!({"nodes": seen, "queues": queues, "silent": silent});
    let text = String::new();
    Ok(Output::Report { text, value }.into())
}
