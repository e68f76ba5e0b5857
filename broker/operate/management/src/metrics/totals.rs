//! The series of queues, channels, exchanges and connections, summed for `/metrics`.
//!
//! A gauge is a sum over the objects that exist. A counter is the node's own, so that it does not
//! fall when an object goes, as RabbitMQ's do.

use leveret_stats::{ChannelTotals, NodeReport, NodeTotals};

use super::objects::{self, BYTES, FROM_QUEUES, Family, PACKETS, TO_EXCHANGES};
use super::queues::{COARSE, CONSUMERS, FINE, Named, PUBLISHED};
use super::text::Text;
use super::{activity, queues, rates};
use crate::api::Api;

/// The node's counter that stands for the sum of a family.
fn counter(totals: &NodeTotals, family: &str) -> Option<u64> {
    let [received, sent, reads, writes] = totals.sockets;
    Some(match family {
        "queue_messages_published_total" => totals.published,
        "queue_messages_expired_total" => totals.expired,
        "queue_messages_dropped_total" => totals.dropped,
        "queue_disk_reads_total" => totals.disk_reads,
        "queue_disk_writes_total" => totals.disk_writes,
        "connection_incoming_bytes_total" => received,
        "connection_outgoing_bytes_total" => sent,
        "connection_incoming_packets_total" => reads,
        "connection_outgoing_packets_total" => writes,
        _ => return None,
    })
}

fn sums<T>(text: &mut Text, totals: &NodeTotals, families: &[Family<T>], all: &[T]) {
    for family @ (name, kind, help, _) in families {
        match counter(totals, name) {
            Some(value) => text.counter(name, help, value),
            None => {
                debug_assert!(*kind != "counter", "{name} would fall");
                objects::summed(text, std::slice::from_ref(family), all);
            }
        }
    }
}

/// Writes the sums.
pub(super) fn write(
    text: &mut Text,
    api: &Api,
    node: &NodeReport,
    own_queues: &[Named],
    channels: &ChannelTotals,
) {
    let totals = api.traffic.totals();
    // Without a majority the totals are unknown, and 0 would look like data loss.
    if !node.alarms.minority {
        for families in [COARSE, CONSUMERS, FINE, PUBLISHED] {
            sums(text, &totals, families, own_queues);
        }
        queues::summed_capacity(text, own_queues);
    }
    activity::all_waits(text, &totals.waits);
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
    let connections = objects::own_connections(api, &[], None);
    for families in [BYTES, PACKETS] {
        sums(text, &totals, families, &connections);
    }
}
