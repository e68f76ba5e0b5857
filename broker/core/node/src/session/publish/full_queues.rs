//! Names the queues that may have refused a client's publish, for a log line.
//!
//! A refusal carries no queue, so the candidates come from the connection's cached routes.

use std::collections::BTreeMap;

use leveret_topology::{Overflow, QueueInfo};

use super::Publisher;
use crate::Queues;

/// The most queues whose lengths are read.
const CANDIDATES_MAX: usize = 1024;
/// The most queues that are named.
const NAMES_MAX: usize = 10;

impl Publisher {
    /// The client's target queues that reject publishes and are at their limits. If this node leads
    /// no such queue, the result has the other targets that reject at a limit.
    #[cold]
    pub fn full_queue_names(&self) -> Vec<String> {
        let rejecting = self.routes.queues().filter(|queue| {
            let settings = &queue.settings;
            !matches!(settings.overflow, Overflow::DropHead)
                && (settings.max_length.is_some() || settings.max_length_bytes.is_some())
        });
        let by_name: BTreeMap<_, _> = rejecting
            .map(|queue| (queue.name.as_str(), queue))
            .collect();
        let (full, others): (Vec<_>, Vec<_>) = by_name
            .into_values()
            .take(CANDIDATES_MAX)
            .partition(|queue| is_full(&self.queues, queue) == Some(true));
        let named = if full.is_empty() { others } else { full };
        named
            .iter()
            .take(NAMES_MAX)
            .map(|queue| queue.name.to_string())
            .collect()
    }
}

/// Whether a further message of the average size exceeds a limit. Only the leader knows that.
fn is_full(queues: &Queues, queue: &QueueInfo) -> Option<bool> {
    let group = queues.group_handle(queue.group)?;
    let depth = group.with_machine(|machine| Some(machine.queue(queue.id)?.view().depth))??;
    let bytes = depth.ready_bytes + depth.ready_bytes / depth.ready.max(1);
    let settings = &queue.settings;
    Some(
        settings
            .max_length
            .is_some_and(|limit| depth.ready >= limit)
            || settings.max_length_bytes.is_some_and(|limit| bytes > limit),
    )
}
