//! The series of channels, exchanges and connections, summed for `/metrics`.
//!
//! Unlike RabbitMQ's, the message counters do not drop when a channel closes or an exchange goes.

use leveret_stats::{ChannelTotals, NodeReport};

use super::objects::{self, BYTES, FROM_QUEUES, PACKETS, TO_EXCHANGES};
use super::text::Text;
use super::{queues, rates};
use crate::api::Api;

/// Writes the sums.
pub(super) fn write(text: &mut Text, api: &Api, node: &NodeReport, channels: &ChannelTotals) {
    let gauges = [
        channels.consumers.values().sum(),
        channels.unacknowledged,
        channels.unconfirmed,
        channels.uncommitted.0,
        channels.uncommitted.1,
        channels.prefetch.0,
        channels.prefetch.1,
    ];
    for ((name, _, help, _), value) in objects::CHANNELS.iter().zip(gauges) {
        text.gauge(name, help, value);
    }
    let counters = leveret_stats::MessageStats::NAMES.iter();
    let counters: Vec<_> = counters.zip(node.stats.values()).collect();
    for (name, help, number) in TO_EXCHANGES.iter().chain(FROM_QUEUES) {
        if let Some((_, value)) = counters.iter().find(|counter| counter.0 == number) {
            text.counter(name, help, value);
        }
    }
    let stats = [node.stats];
    objects::summed(text, rates::PUBLISHES, &stats);
    objects::summed(text, queues::DELIVERIES, &stats);
    objects::summed(text, rates::ROUTED, &[node.routed]);
    let connections = objects::own_connections(api, &[]);
    for families in [BYTES, PACKETS] {
        objects::summed(text, families, &connections);
    }
}
