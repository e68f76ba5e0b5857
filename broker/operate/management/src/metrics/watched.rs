//! The queues that the alerts name: a bounded number of those whose messages wait for a consumer.
//!
//! The series have names of their own, so that no sum over another metric counts a queue twice. The
//! choice keeps no state, and its work is linear in the queues and the dead-letter bindings.

use std::cell::LazyCell;
use std::cmp::Reverse;

use leveret_calls::is_for_notifications;
use leveret_stats::QueueReport;
use leveret_topology::{QueueInfo, QueueType, is_lasting};

use super::dead_letter_targets::dead_letter_targets;
use super::objects::Family;
use super::queues::{NAMED_QUEUES_MAX, Named, first_by_key};
use super::text::Text;
use crate::api::Api;

const FAMILIES: &[Family<QueueReport>] = &[
    (
        "leveret_watched_queue_messages_ready",
        "gauge",
        "Ready messages of a watched queue",
        |report| report.ready,
    ),
    (
        "leveret_watched_queue_messages_unacked",
        "gauge",
        "Unacknowledged messages of a watched queue",
        |report| report.unacked,
    ),
    (
        "leveret_watched_queue_consumers",
        "gauge",
        "Consumers of a watched queue",
        |report| u64::from(report.consumers),
    ),
    (
        "leveret_watched_queue_deliveries_total",
        "counter",
        "Messages that clients have got from a watched queue",
        |report| report.stats.deliver_get,
    ),
];

/// What the leader knows of a queue's consumers. Each class has its own limit, so that many queues
/// that nobody has ever read do not hide one whose worker has died.
#[derive(Clone, Copy)]
enum Consumers {
    Present,
    Lost,
    /// None has got a message since this node took the queue over.
    NeverSeen,
}

impl Consumers {
    fn of(report: &QueueReport) -> Consumers {
        if report.consumers > 0 {
            Consumers::Present
        } else if report.stats.deliver + report.stats.deliver_no_ack > 0 {
            Consumers::Lost
        } else {
            Consumers::NeverSeen
        }
    }
}

/// The queues that have messages and should have consumers, by [`Consumers`].
fn watched<'a>(api: &Api, queues: &'a [Named]) -> [Vec<&'a Named>; 3] {
    let topology = api.metadata.topology();
    let targets = LazyCell::new(|| dead_letter_targets(&topology));
    // It is normal that nothing reads dead letters, a queue that delays messages with its TTL, or
    // OpenStack's notifications.
    let is_parked = |queue: &QueueInfo| {
        let settings = &queue.settings;
        settings.message_ttl_ms.is_some() && settings.dead_letter_exchange.is_some()
            || is_for_notifications(&queue.name)
            || targets.contains(&queue.id)
    };
    let mut classes = [Vec::new(), Vec::new(), Vec::new()];
    for queue in queues {
        let report = &queue.report;
        if report.ready + report.unacked == 0 {
            continue;
        }
        let info = topology.queue_by_id(report.id);
        let Some(info) = info.filter(|info| info.kind != QueueType::Stream) else {
            continue;
        };
        let class = Consumers::of(report);
        let is_watched = match class {
            Consumers::Present => true,
            Consumers::Lost => is_lasting(info),
            Consumers::NeverSeen => is_lasting(info) && !is_parked(info),
        };
        if is_watched {
            classes[class as usize].push(queue);
        }
    }
    classes
}

/// Writes the series of the watched queues with the oldest messages.
pub(super) fn write(text: &mut Text, api: &Api, queues: &[Named]) {
    let classes = watched(api, queues);
    let omitted = classes
        .iter()
        .map(|class| class.len().saturating_sub(NAMED_QUEUES_MAX));
    let help = "Watched queues that have no series because others have older messages";
    let name = "leveret_watched_queues_omitted";
    text.gauge(name, help, omitted.sum::<usize>());
    let oldest = |class| first_by_key(class, |queue| Reverse(queue.report.oldest_age_ms));
    let named = Vec::from_iter(classes.into_iter().flat_map(oldest));
    for (name, kind, help, value) in FAMILIES {
        text.head(name, kind, help);
        for queue in &named {
            text.line(name, &queue.labels(), value(&queue.report));
        }
    }
    let name = "leveret_watched_queue_oldest_message_age_seconds";
    text.head(name, "gauge", "Age of a watched queue's oldest message");
    for queue in &named {
        if let Some(age_ms) = queue.report.oldest_age_ms {
            text.line(name, &queue.labels(), age_ms as f64 / 1000.0);
        }
    }
}
