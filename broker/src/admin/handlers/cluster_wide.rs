//! Cluster-wide commands: each node runs them on its own connections or replicas, and the receiving
//! node merges the outputs.

use std::io::Write;
use std::time::Duration;

use leveret_ctl::long_output::write_joined_rows;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{AdminRequest, Node};

use super::connections::close_delay;
use super::{Handled, Result, handle_local, replicas, reply_timeout};

/// The text before and after the count in the output of `close_all_connections`.
const CLOSED: (&str, &str) = ("Closed ", " connections");
/// How long one peer may take to close its connections.
const PEER_TIMEOUT: Duration = Duration::from_secs(5);
/// That time with `--per-connection-delay`, if `--timeout` is absent.
const PACED_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs the command on all nodes and merges their outputs. Nodes that are down or do not answer are
/// omitted.
pub fn run(node: &Node, request: &Request) -> Result {
    let own = handle_local(node, request)?;
    let peers = node.admin().peers();
    if own.stream.is_some() {
        let others = peers.run_command_parts(request);
        if others.is_empty() {
            return Ok(own);
        }
        let mut json = Vec::new();
        let written = own.write(node, &mut json);
        written.map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?;
        let mut tables = vec![bytes::Bytes::from(json)];
        tables.extend(others.into_iter().map(|(_, table)| table));
        let write = move |_: &Node, out: &mut dyn Write| write_joined_rows(out, &tables);
        return Ok(Handled::streamed(write));
    }
    let mut output = own.output;
    if let Some(Ok(limit @ 1..)) = request.option("limit").map(str::parse) {
        return Ok(close_in_turn(node, request.clone(), limit, output).into());
    }
    if !close_delay(request).is_zero() {
        return Ok(close_in_turn(node, request.clone(), usize::MAX, output).into());
    }
    for (_, bytes) in peers.run_command_parts(request) {
        if let Ok(other) = serde_json::from_slice::<Output>(&bytes) {
            output = merge(output, other);
        }
    }
    if request.verb == "quorum_status" {
        output = replicas::complete(node, request, output);
    }
    Ok(output.into())
}

/// Asks one peer after another to close connections, until `output` counts `limit` of them.
fn close_in_turn(node: &Node, mut request: Request, limit: usize, mut output: Output) -> Output {
    let peers = node.admin().peers();
    let timeout = if close_delay(&request).is_zero() {
        PEER_TIMEOUT
    } else {
        reply_timeout(&request).unwrap_or(PACED_TIMEOUT)
    };
    let ids = Vec::from_iter(node.topology().nodes().map(|member| member.id));
    for id in ids.into_iter().filter(|id| peers.own_id() != Some(*id)) {
        // A limit of 0 would mean "all".
        let left @ 1.. = limit.saturating_sub(closed(&output)) else {
            break;
        };
        request.options.insert("limit".to_owned(), left.to_string());
        if let Ok(json) = serde_json::to_vec(&request)
            && let Some(answer) = peers.call(id, AdminRequest::CommandPart(&json), timeout)
            && let Ok(other) = serde_json::from_slice(&answer)
        {
            output = merge(output, other);
        }
    }
    output
}

fn closed(output: &Output) -> usize {
    let Output::Value(text) = output else {
        return 0;
    };
    let number = text.strip_prefix(CLOSED.0);
    let number = number.and_then(|text| text.strip_suffix(CLOSED.1));
    number.and_then(|n| n.parse().ok()).unwrap_or(0)
}

fn merge(own: Output, other: Output) -> Output {
    match (own, other) {
        (Output::Rows { columns, mut rows }, Output::Rows { rows: more, .. }) => {
            rows.extend(more.into_iter().filter(|row| row.len() == columns.len()));
            Output::Rows { columns, rows }
        }
        (own @ Output::Value(_), other @ Output::Value(_)) => {
            let sum = closed(&own) + closed(&other);
            Output::Value(format!("{}{sum}{}", CLOSED.0, CLOSED.1))
        }
        (own, _) => own,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merge_appends_rows_and_sums_counts() {
        let rows = |rows: &[&str]| Output::Rows {
            columns: vec!["name".to_owned()],
            rows: rows.iter().map(|name| vec![json!(name)]).collect(),
        };
        assert_eq!(
            merge(rows(&["a"]), rows(&["b", "c"])),
            rows(&["a", "b", "c"])
        );
        let message = |n| Output::Value(format!("Closed {n} connections"));
        assert_eq!(merge(message(2), message(5)), message(7));
        assert_eq!(merge(rows(&["a"]), Output::Done), rows(&["a"]));
    }
}
