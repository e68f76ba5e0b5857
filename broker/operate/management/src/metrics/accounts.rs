//! Metrics of the message accounts. A node reports what it has counted as a leader.

use leveret_stats::AccountReport;

use super::objects::Family;
use super::text::{Text, labels};
use crate::api::Api;

const TERMS: [Family<AccountReport>; 4] = [
    (
        "received_total",
        "counter",
        "Messages that arrived, once for each queue, whether they entered it or not",
        |account| account.received,
    ),
    (
        "inherited_total",
        "counter",
        "Messages that this node found at its start or on becoming the leader",
        |account| account.inherited,
    ),
    (
        "waiting",
        "gauge",
        "Messages that are ready, unacknowledged or delayed, or wait to be dead-lettered",
        |account| account.waiting,
    ),
    (
        "handed_over_total",
        "counter",
        "Messages that this node left to the next leader",
        |account| account.handed_over,
    ),
];
const LEFT_HELP: &str = "Messages that left a queue or did not enter one, by reason";

/// Writes the node's total.
pub(super) fn total(text: &mut Text, api: &Api) {
    let account = api.messages.own_account();
    for (term, kind, help, value) in TERMS {
        let name = format!("leveret_messages_{term}");
        text.head(&name, kind, help);
        text.line(&name, "", value(&account));
    }
    let name = "leveret_messages_left_total";
    text.head(name, "counter", LEFT_HELP);
    for (reason, count) in account.reasons() {
        text.line(name, &labels(&[("reason", reason)]), count);
    }
}

/// Writes the accounts of the queues in `vhosts`, or of all queues if it is empty. Reasons that
/// have not occurred are left out, because they would add up to eleven series to each queue.
pub(super) fn queues(text: &mut Text, api: &Api, vhosts: &[&str]) {
    let accounts = api.messages.own_queue_accounts().into_iter();
    let topology = api.metadata.topology();
    let mut rows = Vec::from_iter(accounts.filter_map(|(id, account)| {
        let queue = topology.queue_by_id(id)?;
        let is_wanted = vhosts.is_empty() || vhosts.contains(&queue.vhost.as_str());
        let labels = labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
        is_wanted.then_some((labels, account))
    }));
    drop(topology);
    rows.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let left = rows.iter().flat_map(|(labels, account)| {
        let reasons = account.reasons().filter(|(_, count)| *count > 0);
        reasons.map(move |(reason, count)| (format!("{labels},reason=\"{reason}\""), vec![count]))
    });
    let family = ("leveret_queue_messages_left_total", "counter", LEFT_HELP);
    text.table(std::iter::once(family), left);
    let names = TERMS.map(|(term, ..)| format!("leveret_queue_messages_{term}"));
    let families = names.iter().zip(TERMS);
    let values = |account| TERMS.map(|(.., value)| value(&account)).to_vec();
    text.table(
        families.map(|(name, (_, kind, help, _))| (name.as_str(), kind, help)),
        rows.into_iter()
            .map(|(labels, account)| (labels, values(account))),
    );
}
