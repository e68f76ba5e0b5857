//! Cluster-wide commands: each node runs them on its own connections or replicas, and the receiving
//! node merges the outputs.

use std::io::Write;

use leveret_ctl::commands::{Property, describe};
use leveret_ctl::long_output::write_joined_rows;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::query::{Binary, Bytes, REQUEST_TIMEOUT};

use super::{Handled, Result, handle_local, replicas, version_10};

leveret_node::queries! {
    /// The JSON of the node's own output of a cluster-wide command, unless the command fails.
    pub(crate) struct CommandPart(Request);
    fn answer(&self, node: &Node) -> Option<Bytes> as Binary {
        if !describe(&self.0.verb).is(Property::ClusterWide) {
            return version_10::close_all(node, &self.0);
        }
        let mut json = Vec::new();
        handle_local(node, &self.0).ok()?.write(node, &mut json).ok()?;
        Some(json.into())
    }
}

/// Runs the command on all nodes and merges their outputs. Nodes that are down or do not answer are
/// omitted.
pub fn run(node: &Node, request: &Request) -> Result {
    // This node's part may fail with an error for the user, and is not held in memory if it is alone.
    let own = handle_local(node, request)?;
    let asked = node.nodes().send_to_peers(&CommandPart(request.clone()));
    let others = asked.wait(REQUEST_TIMEOUT);
    if own.stream.is_some() {
        if others.0.is_empty() {
            return Ok(own);
        }
        let mut json = Vec::new();
        let written = own.write(node, &mut json);
        written.map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?;
        let mut tables = vec![Bytes::from(json)];
        tables.extend(others.values());
        let write = move |_: &Node, out: &mut dyn Write| write_joined_rows(out, &tables);
        return Ok(Handled::streamed(write));
    }
    let mut output = own.output;
    for bytes in others.values() {
        if let Ok(other) = serde_json::from_slice::<Output>(&bytes) {
            output = merge(output, other);
        }
    }
    if request.verb == "quorum_status" {
        output = replicas::complete(node, request, output);
    }
    Ok(output.into())
}

fn merge(own: Output, other: Output) -> Output {
    match (own, other) {
        (Output::Rows { columns, mut rows }, Output::Rows { rows: more, .. }) => {
            rows.extend(more.into_iter().filter(|row| row.len() == columns.len()));
            Output::Rows { columns, rows }
        }
        (own, _) => own,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn merge_appends_rows() {
        let rows = |rows: &[&str]| Output::Rows {
            columns: vec!["name".to_owned()],
            rows: rows.iter().map(|name| vec![json!(name)]).collect(),
        };
        assert_eq!(
            merge(rows(&["a"]), rows(&["b", "c"])),
            rows(&["a", "b", "c"])
        );
        assert_eq!(merge(rows(&["a"]), Output::Done), rows(&["a"]));
    }
}
