//! The metrics of the queues with a `message-key` that this node leads. No label names a key.

use leveret_stats::KeyTotals;

use super::queues::Named;
use super::text::{Text, labels};
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api, queues: &[Named]) {
    let all = api.queues.key_totals();
    let mut gauge = |name: &str, help: &str, value: fn(&KeyTotals) -> u64| {
        text.head(name, "gauge", help);
        for queue in queues {
            if let Some(totals) = all.get(&queue.report.id) {
                let labels = labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
                text.line(name, &labels, value(totals));
            }
        }
    };
    gauge(
        "leveret_queue_keys",
        "Message keys in the index",
        |totals| totals.keys,
    );
    gauge(
        "leveret_queue_keys_blocked",
        "Keys at their concurrency limit, with messages waiting",
        |totals| totals.blocked_keys,
    );
    gauge(
        "leveret_queue_messages_unindexed",
        "Ready messages that are not in the key index yet",
        |totals| totals.messages_unindexed,
    );
    gauge(
        "leveret_queue_key_index_full",
        "1 if the key index is at its memory limit",
        |totals| totals.index_full.into(),
    );
}
