//! Captures the messages of all queues, so that none that stays unacknowledged is missed.
//!
//! A standalone node locks all groups before it captures the first. A shovel could otherwise move a
//! message from a queue that is not captured yet to one that is, and it would be missing from both.
//!
//! `replicas` captures the queues of a cluster.

use std::sync::Arc;

use leveret_body_store::SegmentPin;
use leveret_queue::capture::QueueCapture;
use leveret_topology::QueueInfo;

use super::BackupError;
use crate::Backup;

/// The captured queues of a node or cluster.
#[derive(Debug)]
pub struct Capture {
    /// The captures of each queue group.
    pub groups: Vec<Vec<QueueCapture>>,
    /// Pins every segment. The caller drops it after pinning the segments that it will read.
    pub pin: SegmentPin,
}

impl Backup {
    /// Captures the queues of a standalone node that `wanted` accepts.
    ///
    /// # Errors
    /// Fails on a cluster member, which uses [`Self::start_capture`].
    pub fn capture(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Result<Capture, BackupError> {
        if self.queues.is_replicated() {
            return Err(BackupError::Clustered);
        }
        let pin = self.base.bodies.pins().pin_all();
        let groups = self.capture_local(wanted);
        Ok(Capture { groups, pin })
    }

    fn capture_local(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Vec<Vec<QueueCapture>> {
        let _no_dead_letters = self.queues.dead_letters().pause();
        let mut queues: Vec<Arc<QueueInfo>> = self.base.topology().queues().cloned().collect();
        queues.retain(|queue| wanted(queue));
        queues.sort_unstable_by_key(|queue| (queue.group, queue.id));
        // Transactions lock groups in the same ascending order.
        let mut locked = Vec::new();
        for queues in queues.chunk_by(|a, b| a.group == b.group) {
            if let Some(group) = queues
                .first()
                .and_then(|queue| self.queues.group(queue.group))
            {
                locked.push((group.lock_for_capture(), queues));
            }
        }
        // Each group is unlocked as soon as it is captured.
        let captures = locked.into_iter().map(|(capture, queues)| {
            let captured = queues.iter().filter_map(|queue| capture(queue.id));
            captured.collect()
        });
        captures.collect()
    }
}
