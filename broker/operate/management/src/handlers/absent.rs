//! Routes for Erlang internals. They answer as RabbitMQ does without data.

use serde_json::{Value, json};

use super::cluster::find as find_node;
use crate::call::Call;
use crate::reply::{Failure, Result};

/// The default row count of RabbitMQ's `top`.
const ROWS: u64 = 20;

/// The deprecated features of RabbitMQ that Leveret lacks, as RabbitMQ lists those it has removed.
/// Leveret deprecates nothing that it offers.
pub fn removed_features() -> Vec<Value> {
    vec![json!({
        "name": "ram_node_type",
        "desc": "Every node stores its metadata on disk",
        "deprecation_phase": "removed",
        "state": "denied",
        "provided_by": "rabbit",
        "doc_url": "",
    })]
}

/// Lists [`removed_features`].
pub(crate) fn deprecated_features(call: &Call) -> Result {
    call.list(removed_features(), &["name"])
}

/// Always replies 404.
pub(crate) fn missing(_: &Call) -> Result {
    Err(Failure::missing())
}

fn top(call: &Call, what: &str) -> Result {
    let node = find_node(call)?;
    let rows = call.query("row_count").and_then(|rows| rows.parse().ok());
    let mut out = json!({"node": node.name, "row_count": rows.unwrap_or(ROWS)});
    if let Some(fields) = out.as_object_mut() {
        fields.insert(what.to_owned(), Value::Array(Vec::new()));
    }
    call.one(out)
}

pub(crate) fn processes(call: &Call) -> Result {
    top(call, "processes")
}

pub(crate) fn tables(call: &Call) -> Result {
    top(call, "ets_tables")
}

/// The memory use of ETS tables, of which Leveret has none.
pub(crate) fn memory_of_tables(call: &Call) -> Result {
    let none = if find_node(call)?.running {
        "no_tables"
    } else {
        "not_available"
    };
    call.one(json!({"ets_tables_memory": none}))
}
