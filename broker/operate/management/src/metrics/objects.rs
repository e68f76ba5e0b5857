//! Metrics of this node's queues, connections and channels, aggregated or per object.

use std::collections::BTreeMap;

use leveret_stats::{ChannelReport, Channels, ConnectionReport, Numbers, QueueReport};

use super::text::{Text, labels};
use crate::api::Api;
use crate::broker::Reach;

/// A queue with the names that its series have.
pub(super) struct Named {
    pub vhost: String,
    pub name: String,
    pub report: QueueReport,
}

/// A family of a queue's series: name, kind, help, value.
pub(super) type Family<T> = (&'static str, &'static str, &'static str, fn(&T) -> u64);

pub(super) const COARSE: &[Family<QueueReport>] = &[
    (
        "queue_messages_ready",
        "gauge",
        "Messages ready to be delivered to consumers",
        |q| q.ready,
    ),
    (
        "queue_messages_unacked",
        "gauge",
        "Messages delivered to consumers but not yet acknowledged",
        |q| q.unacked,
    ),
    (
        "queue_messages",
        "gauge",
        "Sum of ready and unacknowledged messages - total queue depth",
        |q| q.ready + q.unacked,
    ),
];

pub(super) const CONSUMERS: &[Family<QueueReport>] =
    &[("queue_consumers", "gauge", "Consumers on a queue", |q| {
        u64::from(q.consumers)
    })];

pub(super) const FINE: &[Family<QueueReport>] = &[
    (
        "queue_messages_bytes",
        "gauge",
        "Size in bytes of ready and unacknowledged messages",
        |q| q.ready_bytes + q.unacked_bytes,
    ),
    (
        "queue_messages_ready_bytes",
        "gauge",
        "Size in bytes of ready messages",
        |q| q.ready_bytes,
    ),
    (
        "queue_messages_unacked_bytes",
        "gauge",
        "Size in bytes of all unacknowledged messages",
        |q| q.unacked_bytes,
    ),
    (
        "queue_messages_ram",
        "gauge",
        "Ready and unacknowledged messages stored in memory",
        |q| q.hot.min(q.ready) + q.unacked,
    ),
    (
        "queue_messages_ready_ram",
        "gauge",
        "Ready messages stored in memory",
        |q| q.hot.min(q.ready),
    ),
    (
        "queue_messages_unacked_ram",
        "gauge",
        "Unacknowledged messages stored in memory",
        |q| q.unacked,
    ),
    (
        "queue_messages_paged_out",
        "gauge",
        "Messages paged out to disk",
        |q| q.ready - q.hot.min(q.ready),
    ),
    (
        "queue_messages_persistent",
        "gauge",
        "Persistent messages",
        |q| q.journaled,
    ),
    (
        "queue_consumer_capacity",
        "gauge",
        "Consumer capacity",
        |q| u64::from(q.consumers > 0),
    ),
    (
        "queue_messages_published_total",
        "counter",
        "Total number of messages published to queues",
        |q| q.stats.publish,
    ),
    (
        "queue_messages_expired_total",
        "counter",
        "Messages that expired",
        |q| q.expired,
    ),
    (
        "queue_messages_dropped_total",
        "counter",
        "Messages dropped for a length limit",
        |q| q.dropped,
    ),
];

pub(super) fn sum(queues: &[Named], of: fn(&QueueReport) -> u64) -> u64 {
    queues.iter().map(|queue| of(&queue.report)).sum()
}

pub(super) fn aggregated(text: &mut Text, families: &[Family<QueueReport>], queues: &[Named]) {
    for (name, kind, help, of) in families {
        text.head(name, kind, help);
        text.line(name, "", sum(queues, *of));
    }
}

pub(super) fn each(text: &mut Text, families: &[Family<QueueReport>], queues: &[Named]) {
    let row = |queue: &Named| {
        let labels = labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
        let values = families.iter().map(|(.., of)| of(&queue.report));
        (labels, values.collect())
    };
    text.table(heads(families), queues.iter().map(row));
}

fn heads<T>(
    families: &[Family<T>],
) -> impl Iterator<Item = (&'static str, &'static str, &'static str)> {
    families.iter().map(|family| (family.0, family.1, family.2))
}

/// The queues that this node leads, so that a cluster reports each queue once.
pub(super) fn own_queues(api: &Api, wanted: &[&str]) -> Vec<Named> {
    let broker = api.broker();
    let mut reports = broker.queues(Reach::Here);
    let topology = broker.topology();
    let queues: Vec<_> = topology.queues().cloned().collect();
    drop(topology);
    let mut named = Vec::new();
    for queue in queues {
        if !wanted.is_empty() && !wanted.contains(&queue.vhost.as_str()) {
            continue;
        }
        if let Some(mut report) = reports.remove(&queue.id.0) {
            // A non-durable queue is journaled for replication, not for persistence.
            report.journaled *= u64::from(queue.durable);
            named.push(Named {
                vhost: queue.vhost.to_string(),
                name: queue.name.to_string(),
                report,
            });
        }
    }
    named.sort_unstable_by(|a, b| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
    named
}

/// Writes `queue_info` for each queue of which this node has a replica.
pub(super) fn queue_info(text: &mut Text, api: &Api, vhosts: &[&str]) {
    let broker = api.broker();
    let mut queues: Vec<_> = broker.topology().queues().cloned().collect();
    queues.retain(|queue| vhosts.is_empty() || vhosts.contains(&queue.vhost.as_str()));
    let mut roles = BTreeMap::new();
    let rows = queues.iter().filter_map(|queue| {
        let role = roles.entry(queue.group).or_insert_with(|| {
            let (place, own) = (broker.place(queue), broker.node_name());
            match place.leader.as_deref() == Some(own) {
                true => Some("leader"),
                false => place
                    .members
                    .iter()
                    .any(|it| it == own)
                    .then_some("follower"),
            }
        });
        let labels = labels(&[
            ("vhost", &queue.vhost),
            ("queue", &queue.name),
            (
                "queue_type",
                &format!("rabbit_{}_queue", queue.kind.as_str()),
            ),
            ("membership", (*role)?),
        ]);
        Some((labels, vec![1]))
    });
    let head = (
        "queue_info",
        "gauge",
        "The type of a queue and this node's role in it",
    );
    text.table(std::iter::once(head), rows);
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
        "connection_channels",
        "gauge",
        "Channels on a connection",
        |c| c.channels as u64,
    ),
];

/// The connections of this node.
pub(super) fn own_connections(api: &Api, vhosts: &[&str]) -> Vec<ConnectionReport> {
    let mut all = api.broker().connections(Reach::Here, None);
    all.retain(|c| vhosts.is_empty() || vhosts.contains(&c.vhost.as_str()));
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

fn channel_name(channel: &ChannelReport) -> String {
    format!("{} ({})", channel.connection, channel.number)
}

/// A family of channel counters: name, help, and key in [`Numbers`].
type OfChannel = (&'static str, &'static str, &'static str);

/// By exchange, as RabbitMQ's family `channel_exchange_metrics`.
const TO_EXCHANGES: &[OfChannel] = &[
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
const FROM_QUEUES: &[OfChannel] = &[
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
        let id = channel_name(channel);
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

/// The channels of this node.
pub(super) fn own_channels(api: &Api, vhosts: &[&str]) -> Vec<ChannelReport> {
    let mut all = api.broker().channels(Reach::Here, Channels::All, None);
    all.retain(|c| vhosts.is_empty() || vhosts.contains(&c.vhost.as_str()));
    all
}

/// Writes per-channel gauges: RabbitMQ's family `channel_metrics`.
pub(super) fn channels(text: &mut Text, all: &[ChannelReport]) {
    let families: &[Family<ChannelReport>] = &[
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
    let named = |c: &ChannelReport| labels(&[("channel", &channel_name(c))]);
    write_series(text, families, all.iter().map(|c| (named(c), c)));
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
