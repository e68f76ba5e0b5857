//! The age of the oldest message and the pause, for the queues that this node leads.

use super::queues::Named;
use super::text::{Text, labels};
use crate::api::Api;

const AGE: &str = "leveret_queue_oldest_message_age_seconds";
const PAUSED: &str = "leveret_queue_paused";

/// Writes a series for each queue that has messages or is paused. Without `is_per_queue`, it writes
/// the highest age of the queues that wait for consumers, and the number of paused queues.
pub(super) fn write(text: &mut Text, api: &Api, queues: &[Named], is_per_queue: bool) {
    let topology = api.metadata.topology();
    let info = |queue: &Named| topology.queue_by_id(queue.report.id);
    let age = |queue: &Named| queue.report.oldest_age_ms.map(|ms| ms as f64 / 1000.0);
    let paused = queues
        .iter()
        .filter(|queue| info(queue).is_some_and(|queue| queue.is_paused()));
    let labels = |queue: &Named| labels(&[("vhost", &queue.vhost), ("queue", &queue.name)]);
    text.head(AGE, "gauge", "Age of the oldest message in a queue");
    if is_per_queue {
        for (queue, seconds) in queues.iter().filter_map(|queue| Some((queue, age(queue)?))) {
            text.line(AGE, &labels(queue), seconds);
        }
    } else {
        let is_drained = |queue: &&Named| {
            info(queue).is_some_and(|queue| {
                queue.kind != leveret_topology::QueueType::Stream
                    && !leveret_topology::belongs_to_exchange(&queue.name)
            })
        };
        text.line(
            AGE,
            "",
            queues
                .iter()
                .filter(is_drained)
                .filter_map(age)
                .fold(0.0, f64::max),
        );
    }
    text.head(PAUSED, "gauge", "Queues whose deliveries are paused");
    if is_per_queue {
        paused.for_each(|queue| text.line(PAUSED, &labels(queue), 1))
    } else {
        text.line(PAUSED, "", paused.count())
    }
}
