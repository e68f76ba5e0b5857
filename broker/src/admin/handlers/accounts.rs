//! `check_message_accounts`.

use leveret_ctl::protocol::{Output, Request};
use leveret_node::Node;
use leveret_stats::AccountReport;
use serde_json::json;

use super::{Result, checks};

/// The most accounts that a failure lists.
const LISTED_MAX: usize = 100;

pub fn check(node: &Node, request: &Request) -> Result {
    let (name, total) = (node.name(), node.admin().accounts().node_total());
    let unbalanced = node.admin().accounts().unbalanced();
    if unbalanced.is_empty() {
        let text = format!(
            "Node {name} accounts for every message: {}\n",
            terms(&total)
        );
        let value = json!({"result": "ok", "message_account": total});
        return Ok(Output::Report { text, value }.into());
    }
    let visibility = checks::Visibility::of(request);
    let topology = node.topology();
    let lines = Vec::from_iter(unbalanced.iter().take(LISTED_MAX).map(|(id, account)| {
        let terms = terms(account);
        match id.and_then(|id| topology.queue_by_id(id)) {
            Some(queue) if !visibility.shows(&queue.vhost) => {
                format!("a queue of another virtual host: {terms}")
            }
            Some(queue) => {
                let (name, vhost) = (queue.name.escape_debug(), queue.vhost.escape_debug());
                format!("queue '{name}' in vhost '{vhost}': {terms}")
            }
            None => format!("deleted queues: {terms}"),
        }
    }));
    let text = format!(
        "The message accounts of node {name} do not balance, so messages may be lost or repeated. \
         Report this as a bug.\n{}",
        lines.join("\n")
    );
    let value = json!({"result": "error", "message_account": total, "unbalanced": lines});
    Err(checks::failed(text, value))
}

/// Lists the terms of an account, without the reasons that have not occurred.
fn terms(account: &AccountReport) -> String {
    let terms = [
        ("received", account.received),
        ("inherited", account.inherited),
        ("waiting", account.waiting),
        ("handed over", account.handed_over),
    ];
    let reasons = account.reasons().filter(|(_, count)| *count > 0);
    let all = terms.into_iter().chain(reasons);
    Vec::from_iter(all.map(|(name, count)| format!("{count} {name}"))).join(", ")
}
