//! Metrics of this node's connections and channels.

use std::collections::BTreeMap;

use leveret_stats::{ChannelReport, Channels, ConnectionReport, Numbers, pid};

use super::text::{Text, labels};
use crate::api::Api;
use crate::login::Caller;
use crate::subjects::Reach;

/// A family of series: name, kind, help, value.
pub(super) type Family<T> = (&'static str, &'static str, &'static str, fn(&T) -> u64);

pub(super) fn heads<T>(
    families: &[Family<T>],
) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    families.iter().map(|family| (family.0, family.1, family.2))
}

/// Writes one series for each family, with the sum over `all`.
pub(super) fn summed<T>(text: &mut Text, families: &[Family<T>], all: &[T]) {
    for (name, kind, help, of) in families {
        text.head(name, kind, help);
        text.line(name, "", all.iter().map(of).sum::<u64>());
    }
}

/// Writes one series per object. Objects with equal labels are summed, because a new connection may
/// reuse the name of one that is closing.
pub(super) fn write_series<'a, T: 'a>(
    text: &mut Text,
    families: &[Family<T>],
    all: impl Iterator<Item = (String, &'a T)>,
) {
    let mut series: BTreeMap<String, Vec<&T>> = BTreeMap::new();
    for (labels, one) in all {
        series.entry(labels).or_default().push(one);
    }
    let rows = series.into_iter().map(|(labels, ones)| {
        let sum = |family: &Family<T>| ones.iter().map(|one| family.3(one)).sum::<u64>();
        (labels, families.iter().map(sum).collect())
    });
    text.table(heads(families), rows);
}

/// RabbitMQ's family `connection_coarse_metrics`.
pub(super) const BYTES: &[Family<ConnectionReport>] = &[
    (
        "connection_incoming_bytes_total",
        "counter",
        "Total number of bytes received on a connection",
        |c| c.received_bytes.count,
    ),
    (
        "connection_outgoing_bytes_total",
        "counter",
        "Total number of bytes sent on a connection",
        |c| c.sent_bytes.count,
    ),
];

/// RabbitMQ's family `connection_metrics`.
pub(super) const PACKETS: &[Family<ConnectionReport>] = &[
    (
        "connection_incoming_packets_total",
        "counter",
        "Total number of packets received on a connection",
        |c| c.reads,
    ),
    (
        "connection_outgoing_packets_total",
        "counter",
        "Total number of packets sent on a connection",
        |c| c.writes,
    ),
    (
        "connection_pending_packets",
        "gauge",
        "Bytes of deliveries that wait for a connection's socket",
        |c| c.pending_bytes,
    ),
    (
        "connection_channels",
        "gauge",
        "Channels on a connection",
        |c| c.channels as u64,
    ),
];

/// The connections of this node. A connection's name has its client's address, so without a
/// `caller` its pid takes the name's place.
pub(super) fn own_connections(
    api: &Api,
    vhosts: &[&str],
    caller: Option<&Caller>,
) -> Vec<ConnectionReport> {
    let mut all = api.connections.list(Reach::Here, None);
    all.retain(|c| vhosts.is_empty() || vhosts.contains(&c.vhost.as_str()));
    if caller.is_none() {
        for connection in &mut all {
            connection.name = pid(&connection.node, connection.id, 0);
        }
    }
    all
}

pub(super) fn connections(
    text: &mut Text,
    families: &[Family<ConnectionReport>],
    all: &[ConnectionReport],
) {
    let named = |c: &ConnectionReport| labels(&[("channel", &c.name)]);
    write_series(text, families, all.iter().map(|c| (named(c), c)));
}

/// A family of channel counters: name, help, and key in [`Numbers`].
type OfChannel = (&'static str, &'static str, &'static str);

/// By exchange, as RabbitMQ's family `channel_exchange_metrics`.
pub(super) const TO_EXCHANGES: &[OfChannel] = &[
    (
        "channel_messages_published_total",
        "Total number of messages published into an exchange on a channel",
        "publish",
    ),
    (
        "channel_messages_confirmed_total",
        "Total number of messages published into an exchange and confirmed on the channel",
        "confirm",
    ),
    (
        "channel_messages_unroutable_dropped_total",
        "Total number of messages published as non-mandatory into an exchange and dropped as unroutable",
        "drop_unroutable",
    ),
    (
        "channel_messages_unroutable_returned_total",
        "Total number of messages published as mandatory into an exchange and returned to the publisher as unroutable",
        "return_unroutable",
    ),
];

/// By queue, as RabbitMQ's family `channel_queue_metrics`.
pub(super) const FROM_QUEUES: &[OfChannel] = &[
    (
        "channel_messages_delivered_total",
        "Total number of messages delivered to consumers in automatic acknowledgement mode",
        "deliver_no_ack",
    ),
    (
        "channel_messages_delivered_ack_total",
        "Total number of messages delivered to consumers in manual acknowledgement mode",
        "deliver",
    ),
    (
        "channel_messages_redelivered_total",
        "Total number of messages redelivered to consumers",
        "redeliver",
    ),
    (
        "channel_messages_acked_total",
        "Total number of messages acknowledged by consumers",
        "ack",
    ),
    (
        "channel_get_total",
        "Total number of messages fetched with basic.get in automatic acknowledgement mode",
        "get_no_ack",
    ),
    (
        "channel_get_ack_total",
        "Total number of messages fetched with basic.get in manual acknowledgement mode",
        "get",
    ),
    (
        "channel_get_empty_total",
        "Total number of times basic.get operations fetched no message",
        "get_empty",
    ),
];

/// Series with the labels `channel`, `vhost` and `kind`.
fn counted<'a>(
    text: &mut Text,
    families: &[OfChannel],
    kind: &str,
    parts: impl Iterator<Item = (&'a ChannelReport, &'a str, &'a Numbers)>,
) {
    // A redeclared queue continues the series of the deleted one.
    let mut series: BTreeMap<String, Vec<&Numbers>> = BTreeMap::new();
    for (channel, name, numbers) in parts {
        let id = channel.name();
        let pairs = [("channel", &*id), ("vhost", &channel.vhost), (kind, name)];
        series.entry(labels(&pairs)).or_default().push(numbers);
    }
    let rows = series.into_iter().map(|(labels, numbers)| {
        let sum = |(.., number): &OfChannel| {
            let own = numbers.iter().flat_map(|numbers| numbers.iter());
            let own = own.filter(|(name, _)| name == number);
            own.map(|(_, counted)| counted.count).sum::<u64>()
        };
        (labels, families.iter().map(sum).collect())
    });
    let heads = families
        .iter()
        .map(|family| (family.0, "counter", family.1));
    text.table(heads, rows);
}

/// The channels of this node, whose connections are named as in [`own_connections`].
pub(super) fn own_channels(
    api: &Api,
    vhosts: &[&str],
    caller: Option<&Caller>,
) -> Vec<ChannelReport> {
    let mut all = api.connections.channels(Reach::Here, Channels::All, None);
    all.retain(|c| vhosts.is_empty() || vhosts.contains(&c.vhost.as_str()));
    if caller.is_none() {
        for channel in &mut all {
            let named = channel.connection_id.map(|id| pid(&channel.node, id, 0));
            channel.connection = named.unwrap_or_default();
        }
    }
    all
}

/// RabbitMQ's family `channel_metrics`.
pub(super) const CHANNELS: &[Family<ChannelReport>] = &[
    (
        "channel_consumers",
        "gauge",
        "Consumers on a channel",
        |c| c.consumers.len() as u64,
    ),
    (
        "channel_messages_unacked",
        "gauge",
        "Delivered but not yet acknowledged messages",
        |c| c.unacknowledged,
    ),
    (
        "channel_messages_unconfirmed",
        "gauge",
        "Published but not yet confirmed messages",
        |c| c.unconfirmed,
    ),
    (
        "channel_messages_uncommitted",
        "gauge",
        "Messages received in a transaction but not yet committed",
        |c| c.uncommitted.0,
    ),
    (
        "channel_acks_uncommitted",
        "gauge",
        "Message acknowledgements in a transaction not yet committed",
        |c| c.uncommitted.1,
    ),
    (
        "consumer_prefetch",
        "gauge",
        "Limit of unacknowledged messages for each consumer",
        |c| u64::from(c.prefetch_count),
    ),
    (
        "channel_prefetch",
        "gauge",
        "Total limit of unacknowledged messages for all consumers on a channel",
        |c| u64::from(c.global_prefetch_count),
    ),
];

/// Writes per-channel gauges.
pub(super) fn channels(text: &mut Text, all: &[ChannelReport]) {
    let named = |c: &ChannelReport| labels(&[("channel", &c.name())]);
    write_series(text, CHANNELS, all.iter().map(|c| (named(c), c)));
}

/// Writes each channel's publishes by exchange.
pub(super) fn publishes(text: &mut Text, all: &[ChannelReport]) {
    let parts = all.iter().flat_map(|channel| {
        let to = channel.publishes.iter();
        to.map(move |(exchange, numbers)| (channel, exchange.as_str(), numbers))
    });
    counted(text, TO_EXCHANGES, "exchange", parts);
}

/// Writes each channel's deliveries by queue.
pub(super) fn deliveries(text: &mut Text, all: &[ChannelReport]) {
    let parts = all.iter().flat_map(|channel| {
        let from = channel.deliveries.iter();
        from.map(move |(_, queue, numbers)| (channel, queue.as_str(), numbers))
    });
    counted(text, FROM_QUEUES, "queue", parts);
}
