//! Metrics of the queues' waits and publishers.

use leveret_bytes::QueueId;
use leveret_stats::WaitReport;

use super::text::{Text, labels};
use crate::api::Api;

const WAIT: &str = "leveret_queue_wait_seconds";
const WAIT_HELP: &str = "Seconds from the publish of a message to its first delivery";

/// The labels of a queue, if it exists and is in `vhosts` or that is empty.
fn labels_of(api: &Api, vhosts: &[&str], id: QueueId) -> Option<String> {
    let topology = api.metadata.topology();
    let queue = topology.queue_by_id(id)?;
    (vhosts.is_empty() || vhosts.contains(&queue.vhost.as_str()))
        .then(|| labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]))
}

/// Writes one histogram for all queues.
pub(super) fn all_waits(text: &mut Text, waits: &WaitReport) {
    text.histogram(WAIT, WAIT_HELP, &waits.in_seconds());
}

/// Writes a histogram for each queue that has delivered a message.
pub(super) fn waits(text: &mut Text, api: &Api, vhosts: &[&str]) {
    let all = api.traffic.own_waits().into_iter();
    let rows =
        all.filter_map(|(id, waits)| Some((labels_of(api, vhosts, id)?, waits.in_seconds())));
    text.histogram_table(WAIT, WAIT_HELP, rows.collect());
}

/// Writes the messages of each queue's busiest users.
pub(super) fn publishers(text: &mut Text, api: &Api, vhosts: &[&str]) {
    let all = api.traffic.own_users().into_iter();
    let rows = all.filter_map(|(id, user, messages)| {
        let (queue, user) = (labels_of(api, vhosts, id)?, labels(&[("user", &user)]));
        Some((format!("{queue},{user}"), vec![messages]))
    });
    let help = "Messages that one of a queue's busiest users published through this node";
    let family = (
        "leveret_queue_user_messages_published_total",
        "counter",
        help,
    );
    text.table(std::iter::once(family), rows);
}
