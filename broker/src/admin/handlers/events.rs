//! `list_events`: the cluster's audit trail.

use leveret_audit::{Entry, Query};
use leveret_ctl::fixed_columns::EVENTS as COLUMNS;
use leveret_ctl::protocol::{Failure, Request, exit};
use leveret_node::Node;

use super::{Result, rows};

pub(super) fn list(node: &Node, request: &Request) -> Result {
    let query = Query::parse(|name| request.option(name));
    let query = query.map_err(|why| Failure::new(exit::USAGE, why))?;
    let columns = if request.args.is_empty() {
        COLUMNS.to_vec()
    } else {
        request.args.iter().map(String::as_str).collect()
    };
    if let Some(unknown) = columns.iter().find(|column| !COLUMNS.contains(column)) {
        let text = format!("unknown column '{unknown}'. Use: {}", COLUMNS.join(", "));
        return Err(Failure::new(exit::USAGE, text));
    }
    let row = |entry: &Entry| {
        let fields = leveret_management::audit_json(entry);
        columns.iter().map(|name| fields[name].clone()).collect()
    };
    let entries = node.admin().audit().list(&query);
    rows(&columns, entries.iter().map(row).collect())
}
