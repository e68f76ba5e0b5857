//! Publishes the status changes of this node's shovels and federation links to the event exchange.
//!
//! The statuses are sampled while the exchange is on, so a very short state may have no event.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_node::Node;
use serde_json::{Value, json};

use super::POLL_INTERVAL;

/// The headers of the status events, by virtual host and name or id.
type Statuses = BTreeMap<(String, String), Value>;

fn shovels(node: &Node) -> Statuses {
    let mut all = Statuses::new();
    for it in super::reports(node) {
        let mut headers = json!({"name": it.name, "vhost": it.vhost, "status": it.state});
        if it.state == "running" {
            for (end, uri) in [("src", it.src_uri), ("dest", it.dest_uri)] {
                headers[format!("{end}_uri")] = uri.into();
                headers[format!("{end}_protocol")] = "amqp091".into();
            }
            // These figures change all the time, and each change would be an event.
            let is_figure = |name: &str| name == "pending" || name.starts_with("remaining");
            for (name, value) in it.ends.into_iter().filter(|it| !is_figure(&it.0)) {
                headers[name] = value.into();
            }
        } else if !it.reason.is_empty() {
            headers["reason"] = leveret_audit::without_secrets("", &it.reason.into());
        }
        all.insert((it.vhost, it.name), headers);
    }
    all
}

fn links(node: &Node) -> Statuses {
    let mut all = Statuses::new();
    for it in leveret_federation::local_links(node) {
        let mut headers = json!({
            "id": it.id, "vhost": it.vhost, "type": it.kind, "upstream": it.upstream,
            "uri": it.uri, "status": it.state, "error": it.error,
        });
        headers[format!("upstream_{}", it.kind)] = it.upstream_name.into();
        headers[it.kind] = it.name.into();
        all.insert((it.vhost, it.id), headers);
    }
    all
}

fn emit_changes(
    node: &Node,
    [changed, removed]: [&'static str; 2],
    last: &mut Statuses,
    now: Statuses,
) {
    for (key, headers) in &now {
        let before = last.remove(key);
        if before.is_none() && headers["status"] != "starting" {
            let mut starting = headers.clone();
            starting["status"] = "starting".into();
            node.events().emit(changed, || starting);
        }
        if before.as_ref() != Some(headers) {
            node.events().emit(changed, || headers.clone());
        }
    }
    for mut headers in std::mem::replace(last, now).into_values() {
        headers["status"] = Value::Null;
        node.events().emit(removed, || headers);
    }
}

/// Never returns.
pub(super) async fn watch(node: Arc<Node>) {
    loop {
        node.events().wait_until_on().await;
        let (mut last_shovels, mut last_links) = Default::default();
        while node.events().is_on() {
            let keys = ["shovel.worker.status", "shovel.worker.removed"];
            emit_changes(&node, keys, &mut last_shovels, shovels(&node));
            let keys = ["federation.link.status", "federation.link.removed"];
            emit_changes(&node, keys, &mut last_links, links(&node));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
