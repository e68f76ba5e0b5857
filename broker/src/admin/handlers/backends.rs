//! The commands of the external authentication backends.

use leveret_ctl::protocol::Output;
use leveret_node::Node;
use serde_json::json;

use super::Result;

pub fn list(node: &Node) -> Result {
    let all = node.auth().map(|auth| auth.status()).unwrap_or_default();
    let rows = all.into_iter().map(|it| {
        let counts = [it.allowed, it.refused, it.failed].map(|count| json!(count));
        [
            &[json!(it.backend)][..],
            &counts,
            &[json!(it.failure.unwrap_or_default())],
        ]
        .concat()
    });
    let columns = ["name", "allowed", "refused", "failed", "failure"].map(str::to_owned);
    Ok(Output::Rows {
        columns: columns.into(),
        rows: rows.collect(),
    }
    .into())
}

pub fn clear_cache(node: &Node) -> Result {
    if let Some(auth) = node.auth() {
        auth.clear_cache();
    }
    Ok(Output::Done.into())
}
