//! The metrics of messages that wait in a delayed exchange, for a retry or for a dead-letter
//! target, on the queues that this node leads.

use std::cmp::Reverse;

use super::queues::{Named, first_by_key};
use super::text::{Text, labels};
use crate::api::Api;

pub(super) fn write(text: &mut Text, api: &Api, queues: &[Named]) {
    let topology = api.metadata.topology();
    let name = "leveret_exchange_messages_delayed";
    text.head(name, "gauge", "Messages that wait in a delayed exchange");
    for queue in queues {
        let info = topology.queue_by_id(queue.report.id);
        if let Some(exchange) = info.and_then(|info| info.delayed_exchange()) {
            let labels = labels(&[("vhost", &queue.vhost), ("exchange", exchange)]);
            text.line(name, &labels, queue.report.ready);
        }
    }
    let name = "leveret_queue_messages_delayed";
    text.head(name, "gauge", "Messages that wait for a delayed retry");
    for queue in queues {
        if let Some(report) = &queue.report.retries {
            let labels = labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
            text.line(name, &labels, report.messages);
        }
    }
}

/// Writes the stuck messages of each queue that has some. Without `is_per_queue`, only the queues
/// with the most are named, and a series without labels keeps the sum right.
pub(super) fn stuck(text: &mut Text, queues: &[Named], is_per_queue: bool) {
    let name = "leveret_queue_messages_stuck";
    let help = "Dead letters or due messages that cannot enter their targets";
    text.head(name, "gauge", help);
    let count = |queue: &Named| queue.report.stuck.as_ref().map(|stuck| stuck.messages);
    let mut named = Vec::from_iter(queues.iter().filter(|queue| count(queue).is_some()));
    let mut unnamed: u64 = queues.iter().filter_map(count).sum();
    if !is_per_queue {
        named = first_by_key(named, |queue| Reverse(count(queue)));
    }
    for queue in named {
        let messages = count(queue).unwrap_or_default();
        unnamed -= messages;
        text.line(name, &queue.labels(), messages);
    }
    if unnamed > 0 {
        text.line(name, "", unnamed);
    }
}
