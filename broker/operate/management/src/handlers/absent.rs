//! Routes for the stream protocol and Erlang internals. They answer as RabbitMQ does without data.

use serde_json::{Value, json};

use super::cluster::find as find_node;
use super::connections;
use crate::call::Call;
use crate::reply::{Failure, Reply, Result};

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
pub fn deprecated_features(call: &Call) -> Result {
    call.list(removed_features(), &["name"])
}

/// Replies with an empty list, or 404 if an object in the path does not exist.
pub fn nothing(call: &Call) -> Result {
    let topology = call.topology();
    let vhost = call.optional("vhost");
    let missing = vhost.is_some_and(|vhost| topology.vhost(vhost).is_none())
        || call
            .optional("queue")
            .is_some_and(|queue| topology.queue(call.vhost(), queue).is_none());
    match missing {
        true => Err(Failure::missing()),
        false => call.list(Vec::new(), &["name"]),
    }
}

/// Always replies 404.
pub fn missing(_: &Call) -> Result {
    Err(Failure::missing())
}

/// A connection's stream publishers or consumers. An AMQP 0-9-1 connection has none.
pub fn nothing_of_connection(call: &Call) -> Result {
    let connection = connections::find(call)?;
    match connection.vhost == call.vhost() {
        true => Ok(Reply::Json(json!([]))),
        false => Err(Failure::missing()),
    }
}

/// Stream offset tracking. Replies 503, as RabbitMQ does without a stream leader.
pub fn tracking(call: &Call) -> Result {
    nothing(call)?;
    let reason = "The stream leader is not available";
    Err(Failure::new(503, "service_unavailable", reason))
}

/// Refuses to create a super stream, which only stream protocol clients can use.
pub fn super_stream(call: &Call) -> Result {
    if call.topology().vhost(call.vhost()).is_none() {
        return Err(Failure::missing());
    }
    call.json()?;
    let reason = "super streams are not supported";
    Err(Failure::bad_request(reason))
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

pub fn processes(call: &Call) -> Result {
    top(call, "processes")
}

pub fn tables(call: &Call) -> Result {
    top(call, "ets_tables")
}

/// The memory use of ETS tables, of which Leveret has none.
pub fn memory_of_tables(call: &Call) -> Result {
    let none = match find_node(call)?.running {
        true => "no_tables",
        false => "not_available",
    };
    call.one(json!({"ets_tables_memory": none}))
}
