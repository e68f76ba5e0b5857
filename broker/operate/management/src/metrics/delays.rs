//! The metrics of messages that wait in a delayed exchange, for a retry or for a dead-letter
//! target, on the queues that this node leads.

use super::queues::Named;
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
    let name = "leveret_queue_messages_stuck";
    text.head(
        name,
        "gauge",
        "Dead letters or due messages that cannot enter their targets",
    );
    for queue in queues {
        if let Some(report) = &queue.report.stuck {
            let labels = labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
            text.line(name, &labels, report.messages);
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
