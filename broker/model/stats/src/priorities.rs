//! The figures of a quorum queue that has the priorities of RabbitMQ 4.3.

use serde_json::{Map, Value};

use crate::details::QueueDetails;

impl QueueDetails {
    /// Records the ready messages of each priority that were never requeued.
    pub fn set_ready_by_priority(&mut self, counts: Option<Vec<u64>>) {
        self.by_priority = counts;
    }

    /// The figures under RabbitMQ's names, if the queue has them. `ready` includes requeued
    /// messages.
    pub fn priority_figures(&self, ready: u64) -> Vec<(&'static str, Value)> {
        let Some(counts) = &self.by_priority else {
            return Vec::new();
        };
        let active = counts.iter().enumerate().filter(|(_, count)| **count > 0);
        let active: Map<String, Value> = active
            .map(|(priority, count)| (priority.to_string(), Value::from(*count)))
            .collect();
        let returned = counts.iter().copied().fold(ready, u64::saturating_sub);
        vec![
            ("messages_ready_returned", returned.into()),
            ("messages_active_priorities", active.len().into()),
            ("messages_by_priority", active.into()),
        ]
    }
}
