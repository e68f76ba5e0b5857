//! The commands of the external authentication backends.

use leveret_ctl::protocol::Output;
use leveret_node::Node;
use serde_json::json;

pub fn list(node: &Node) -> super::Result {
    let columns = leveret_ctl::fixed_columns::AUTH_BACKENDS.map(str::to_owned);
    let (columns, mut rows) = (columns.into(), Vec::new());
    for report in node
        .rules()
        .auth()
        .into_iter()
        .flat_map(|auth| auth.status())
    {
        let failure = report.failure.unwrap_or_default();
        let row = json!([
            report.backend,
            report.allowed,
            report.refused,
            report.failed,
            failure
        ]);
        rows.extend(row.as_array().cloned());
    }
    Ok(Output::Rows { columns, rows }.into())
}

pub fn clear_cache(node: &Node) -> super::Result {
    node.rules().clear_auth_caches();
    Ok(Output::Done.into())
}

/// Whether `plugin` is that of a backend which the configuration enables.
pub fn is_in_use(node: &Node, plugin: &str) -> bool {
    let mut all = node
        .rules()
        .auth()
        .into_iter()
        .flat_map(|auth| auth.status());
    all.any(|report| plugin.strip_prefix("rabbitmq_auth_backend_") == Some(report.backend))
}
