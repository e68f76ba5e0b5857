//! Metrics of the queues that this node leads, summed or one by one.

use std::collections::BTreeMap;

use leveret_stats::{MessageStats, QueueParts, QueueReport, QueueSelection};

use super::objects::{Family, heads};
use super::text::{Text, labels};
use crate::api::Api;

/// A queue with the names that its series have.
pub(super) struct Named {
    pub vhost: String,
    pub name: String,
    pub report: Box<QueueReport>,
}

impl Named {
    pub fn labels(&self) -> String {
        labels(&[("vhost", &self.vhost), ("queue", &self.name)])
    }
}

/// Limit on the queues of one class that the aggregated metrics name.
pub(super) const NAMED_QUEUES_MAX: usize = 50;

/// The [`NAMED_QUEUES_MAX`] queues with the lowest keys. Their ids break ties, so that each scrape
/// names the same ones.
pub(super) fn first_by_key<K: Ord>(
    mut queues: Vec<&Named>,
    key: impl Fn(&Named) -> K,
) -> Vec<&Named> {
    if queues.len() > NAMED_QUEUES_MAX {
        queues.select_nth_unstable_by_key(NAMED_QUEUES_MAX, |queue| (key(queue), queue.report.id));
        queues.truncate(NAMED_QUEUES_MAX);
    }
    queues
}

pub(super) const COARSE: &[Family<Named>] = &[
    (
        "queue_messages_ready",
        "gauge",
        "Messages ready to be delivered to consumers",
        |q| q.report.ready,
    ),
    (
        "queue_messages_unacked",
        "gauge",
        "Messages delivered to consumers but not yet acknowledged",
        |q| q.report.unacked,
    ),
    (
        "queue_messages",
        "gauge",
        "Sum of ready and unacknowledged messages - total queue depth",
        |q| q.report.ready + q.report.unacked,
    ),
];

pub(super) const CONSUMERS: &[Family<Named>] =
    &[("queue_consumers", "gauge", "Consumers on a queue", |q| {
        u64::from(q.report.consumers)
    })];

pub(super) const FINE: &[Family<Named>] = &[
    (
        "queue_messages_bytes",
        "gauge",
        "Size in bytes of ready and unacknowledged messages",
        |q| q.report.ready_bytes + q.report.unacked_bytes,
    ),
    (
        "queue_messages_ready_bytes",
        "gauge",
        "Size in bytes of ready messages",
        |q| q.report.ready_bytes,
    ),
    (
        "queue_messages_unacked_bytes",
        "gauge",
        "Size in bytes of all unacknowledged messages",
        |q| q.report.unacked_bytes,
    ),
    (
        "queue_messages_ram",
        "gauge",
        "Ready and unacknowledged messages stored in memory",
        |q| q.report.in_memory().0,
    ),
    (
        "queue_messages_ready_ram",
        "gauge",
        "Ready messages stored in memory",
        |q| q.report.ready_in_memory.0,
    ),
    (
        "queue_messages_unacked_ram",
        "gauge",
        "Unacknowledged messages stored in memory",
        |q| q.report.unacked_in_memory.0,
    ),
    (
        "queue_messages_paged_out",
        "gauge",
        "Messages paged out to disk",
        |q| q.report.paged_out().0,
    ),
    (
        "queue_messages_persistent",
        "gauge",
        "Persistent messages",
        |q| q.report.journaled,
    ),
    (
        "queue_messages_persistent_bytes",
        "gauge",
        "Size in bytes of persistent messages",
        |q| q.report.persistent_bytes,
    ),
    (
        "queue_messages_ram_bytes",
        "gauge",
        "Size in bytes of ready and unacknowledged messages stored in memory",
        |q| q.report.in_memory().1,
    ),
    (
        "queue_messages_paged_out_bytes",
        "gauge",
        "Size in bytes of messages paged out to disk",
        |q| q.report.paged_out().1,
    ),
    (
        "queue_process_memory_bytes",
        "gauge",
        "Memory of a queue and of the message bodies that it holds",
        |q| q.report.memory,
    ),
    (
        "queue_disk_reads_total",
        "counter",
        "Messages that were read back from disk",
        |q| q.report.disk_reads,
    ),
    (
        "queue_disk_writes_total",
        "counter",
        "Messages that were written to disk",
        |q| q.report.disk_writes,
    ),
    (
        "queue_messages_expired_total",
        "counter",
        "Messages that expired",
        |q| q.report.expired,
    ),
    (
        "queue_messages_dropped_total",
        "counter",
        "Messages dropped for a length limit",
        |q| q.report.dropped,
    ),
];

pub(super) const PUBLISHED: &[Family<Named>] = &[(
    "queue_messages_published_total",
    "counter",
    "Total number of messages published to queues",
    |q| q.report.stats.publish,
)];

/// RabbitMQ's family `queue_delivery_metrics`.
pub(super) const DELIVERIES: &[Family<MessageStats>] = &[
    (
        "queue_get_ack_total",
        "counter",
        "Messages fetched with basic.get in manual acknowledgement mode",
        |stats| stats.get,
    ),
    (
        "queue_get_total",
        "counter",
        "Messages fetched with basic.get in automatic acknowledgement mode",
        |stats| stats.get_no_ack,
    ),
    (
        "queue_messages_delivered_ack_total",
        "counter",
        "Messages delivered to consumers in manual acknowledgement mode",
        |stats| stats.deliver,
    ),
    (
        "queue_messages_delivered_total",
        "counter",
        "Messages delivered to consumers in automatic acknowledgement mode",
        |stats| stats.deliver_no_ack,
    ),
    (
        "queue_messages_redelivered_total",
        "counter",
        "Messages delivered again",
        |stats| stats.redeliver,
    ),
    (
        "queue_messages_acked_total",
        "counter",
        "Messages that consumers acknowledged",
        |stats| stats.ack,
    ),
    (
        "queue_get_empty_total",
        "counter",
        "basic.get requests that found no message",
        |stats| stats.get_empty,
    ),
];

/// The two names of the consumer capacity.
const CAPACITY: [&str; 2] = ["queue_consumer_capacity", "queue_consumer_utilisation"];
const CAPACITY_HELP: &str = "Recent share of time in which a queue could deliver at once";

/// Writes the sum of the consumer capacities, as RabbitMQ does.
pub(super) fn summed_capacity(text: &mut Text, queues: &[Named]) {
    let sum = queues
        .iter()
        .fold(0.0, |sum, queue| sum + queue.report.consumer_capacity);
    for name in CAPACITY {
        text.gauge(name, CAPACITY_HELP, sum);
    }
}

/// Writes the series of each queue that are no counts: its capacity and its head's timestamp.
pub(super) fn each_measure(text: &mut Text, queues: &[Named]) {
    let rows = queues.iter();
    let rows = rows.map(|queue| {
        (
            queue.labels(),
            vec![queue.report.consumer_capacity; CAPACITY.len()],
        )
    });
    text.table(
        CAPACITY
            .into_iter()
            .map(|name| (name, "gauge", CAPACITY_HELP)),
        rows,
    );
    let help = "Timestamp of the first message in the queue, if it has one";
    let rows = queues.iter();
    let rows = rows.filter_map(|queue| Some((queue.report.head_timestamp?, queue.labels())));
    let head = std::iter::once(("queue_head_message_timestamp", "gauge", help));
    text.table(
        head,
        rows.map(|(timestamp, labels)| (labels, vec![timestamp])),
    );
}

/// Writes the stored size of each queue, or without `is_per_queue` their sum.
pub(super) fn stored_bytes(text: &mut Text, queues: &[Named], is_per_queue: bool) {
    const NAME: &str = "leveret_queue_stored_bytes";
    let help = "Stored size of a queue's messages: bodies, properties and a fixed overhead";
    text.head(NAME, "gauge", help);
    let sizes = queues
        .iter()
        .filter_map(|queue| Some((queue, queue.report.stored_bytes?)));
    if is_per_queue {
        sizes.for_each(|(queue, bytes)| text.line(NAME, &queue.labels(), bytes));
    } else {
        text.line(NAME, "", sizes.map(|(_, bytes)| bytes).sum::<u64>());
    }
}

pub(super) fn each(text: &mut Text, families: &[Family<Named>], queues: &[Named]) {
    let row = |queue: &Named| {
        let values = families.iter().map(|(.., of)| of(queue));
        (queue.labels(), values.collect::<Vec<u64>>())
    };
    text.table(heads(families), queues.iter().map(row));
}

/// Writes [`DELIVERIES`] for each queue.
pub(super) fn each_deliveries(text: &mut Text, queues: &[Named]) {
    let row = |queue: &Named| {
        let values = DELIVERIES.iter().map(|(.., of)| of(&queue.report.stats));
        (queue.labels(), values.collect::<Vec<u64>>())
    };
    text.table(heads(DELIVERIES), queues.iter().map(row));
}

/// The queues that this node leads, so that a cluster reports each queue once.
pub(super) fn own_queues(api: &Api, wanted: &[&str], parts: QueueParts) -> Vec<Named> {
    let mut reports = api.queues.reports(QueueSelection::Led, parts);
    let topology = api.metadata.topology();
    let queues: Vec<_> = topology.queues().cloned().collect();
    drop(topology);
    let mut named = Vec::new();
    for queue in queues {
        if !wanted.is_empty() && !wanted.contains(&queue.vhost.as_str()) {
            continue;
        }
        if let Some(mut report) = reports.remove(&queue.id) {
            // A non-durable queue is journaled for replication, not for persistence.
            report.journaled *= u64::from(queue.durable);
            report.persistent_bytes *= u64::from(queue.durable);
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
    let mut queues: Vec<_> = api.metadata.topology().queues().cloned().collect();
    queues.retain(|queue| vhosts.is_empty() || vhosts.contains(&queue.vhost.as_str()));
    let mut roles = BTreeMap::new();
    let rows = queues.iter().filter_map(|queue| {
        let role = roles.entry(queue.group).or_insert_with(|| {
            let (place, own) = (api.queues.place(queue), api.node.name());
            if place.leader.as_deref() == Some(own) {
                Some("leader")
            } else {
                place
                    .members
                    .iter()
                    .any(|candidate| candidate == own)
                    .then_some("follower")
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
