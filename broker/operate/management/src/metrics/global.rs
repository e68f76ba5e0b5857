//! Counters since the node's start, by protocol and queue type, and the totals of its channels.

use leveret_stats::{ChannelTotals, MessageStats, NodeReport};

use super::text::{Text, labels};
use crate::api::Api;

/// A counter's name without its prefix, its help and its value.
type Counter<T> = (&'static str, &'static str, fn(&T) -> u64);

const OF_PUBLISHERS: &[Counter<NodeReport>] = &[
    (
        "received",
        "Total number of messages received from publishers",
        |report| report.stats.publish,
    ),
    (
        "received_confirm",
        "Total number of messages received from publishers using publisher confirms",
        |report| report.received_confirm,
    ),
    (
        "confirmed",
        "Total number of messages confirmed to publishers",
        |report| report.stats.confirm,
    ),
    (
        "routed",
        "Total number of messages routed to queues or streams",
        |report| report.routed,
    ),
    (
        "unroutable_dropped",
        "Total number of messages published as non-mandatory into an exchange and dropped as unroutable",
        |report| report.stats.drop_unroutable,
    ),
    (
        "unroutable_returned",
        "Total number of messages published as mandatory into an exchange and returned to the publisher as unroutable",
        |report| report.stats.return_unroutable,
    ),
];

const OF_CONSUMERS: &[Counter<MessageStats>] = &[
    (
        "delivered",
        "Total number of messages delivered to consumers",
        |stats| stats.deliver_get,
    ),
    (
        "delivered_consume_auto_ack",
        "Total number of messages delivered to consumers using basic.consume with automatic acknowledgment",
        |stats| stats.deliver_no_ack,
    ),
    (
        "delivered_consume_manual_ack",
        "Total number of messages delivered to consumers using basic.consume with manual acknowledgment",
        |stats| stats.deliver,
    ),
    (
        "delivered_get_auto_ack",
        "Total number of messages delivered to consumers using basic.get with automatic acknowledgment",
        |stats| stats.get_no_ack,
    ),
    (
        "delivered_get_manual_ack",
        "Total number of messages delivered to consumers using basic.get with manual acknowledgment",
        |stats| stats.get,
    ),
    (
        "get_empty",
        "Total number of times basic.get operations fetched no message",
        |stats| stats.get_empty,
    ),
    (
        "redelivered",
        "Total number of messages redelivered to consumers",
        |stats| stats.redeliver,
    ),
    (
        "acknowledged",
        "Total number of message acknowledgements received from consumers",
        |stats| stats.ack,
    ),
];

fn queue_type(kind: &str) -> String {
    format!("rabbit_{kind}_queue")
}

/// Writes RabbitMQ's global counters.
pub(super) fn write(text: &mut Text, api: &Api, channels: &ChannelTotals) {
    let protocols = api.traffic.protocol_reports();
    let label = |protocol: &str| labels(&[("protocol", protocol)]);
    for (name, help, of) in OF_PUBLISHERS {
        let name = format!("global_messages_{name}_total");
        text.head(&name, "counter", help);
        for (protocol, report) in &protocols {
            text.line(&name, &label(protocol), of(report));
        }
    }
    let deliveries = api.traffic.deliveries_by_queue_type();
    for (name, help, of) in OF_CONSUMERS {
        let name = format!("global_messages_{name}_total");
        text.head(&name, "counter", help);
        for (protocol, kind, stats) in &deliveries {
            let labels = labels(&[("protocol", protocol), ("queue_type", &queue_type(kind))]);
            text.line(&name, &labels, of(stats));
        }
    }
    discards(text, api);
    let sizes = protocols.iter();
    text.histograms(
        "message_size_bytes",
        "Size of messages received from publishers",
        sizes.map(|(protocol, report)| (label(protocol), &report.message_bytes)),
    );
    text.head("global_consumers", "gauge", "Current number of consumers");
    for (protocol, _) in &protocols {
        let count = channels.consumers.get(*protocol).unwrap_or(&0);
        text.line("global_consumers", &label(protocol), count);
    }
    text.head("global_publishers", "gauge", "Current number of publishers");
    for (protocol, report) in &protocols {
        text.line("global_publishers", &label(protocol), report.publishers);
    }
}

/// As in RabbitMQ, the strategy `disabled` counts the messages that had no dead-letter exchange.
fn discards(text: &mut Text, api: &Api) {
    for counts in api.messages.discards().chunk_by(|a, b| a.0[0] == b.0[0]) {
        let Some(([event, ..], _)) = counts.first() else {
            continue;
        };
        let help = match *event {
            "confirmed" => "Dead letters that their target queues have confirmed".to_owned(),
            reason => {
                format!("Messages that were dead-lettered or dropped for the reason {reason}")
            }
        };
        let name = format!("global_messages_dead_lettered_{event}_total");
        text.head(&name, "counter", &help);
        for ([_, kind, strategy], count) in counts {
            let kind = queue_type(kind);
            let labels = labels(&[("queue_type", &kind), ("dead_letter_strategy", strategy)]);
            text.line(&name, &labels, count);
        }
    }
}
