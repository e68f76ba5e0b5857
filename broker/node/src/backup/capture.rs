//! Captures the messages of all queues, so that none that stays unacknowledged is missed.
//!
//! A standalone node locks all groups before it captures the first. A shovel could otherwise move a
//! message from a queue that is not captured yet to one that is, and it would be missing from both.
//!
//! `replicas` captures the queues of a cluster.

use std::sync::Arc;

use leveret_queue::capture::QueueCapture;
use leveret_replication::SegmentPin;
use leveret_topology::QueueInfo;
use parking_lot::{RwLock, RwLockReadGuard};

use super::await_cluster;
use crate::Node;
use crate::pending_reply::{PendingReply, Question};

/// The captured queues of a node or cluster.
#[derive(Debug)]
pub struct Capture {
    /// The captures of each queue group.
    pub groups: Vec<Vec<QueueCapture>>,
    /// Pins every segment. The caller drops it after pinning the segments that it will read.
    pub pin: SegmentPin,
}

/// A standalone node's capture holds the write lock. Moving a local dead letter holds a read lock.
#[derive(Default)]
struct DeadLetterLock(RwLock<()>);

impl Node {
    /// Captures the queues of a standalone node that `wanted` accepts.
    ///
    /// # Errors
    /// Fails on a cluster member, which uses [`Node::start_capture`].
    pub fn capture(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Result<Capture, String> {
        if self.cluster().is_some() {
            return Err("a cluster's queues are captured on the nodes that hold them".to_owned());
        }
        let pin = self.bodies.pins().pin_all();
        let groups = self.capture_local(wanted);
        Ok(Capture { groups, pin })
    }

    /// Makes captures wait, so that none finds a dead letter in both its source and its target.
    pub(crate) fn defer_capture(&self) -> RwLockReadGuard<'_, ()> {
        self.extension::<DeadLetterLock>().0.read()
    }

    fn capture_local(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Vec<Vec<QueueCapture>> {
        let _no_dead_letters = self.extension::<DeadLetterLock>().0.write();
        let mut queues: Vec<Arc<QueueInfo>> = self.topology().queues().cloned().collect();
        queues.retain(|queue| wanted(queue));
        queues.sort_unstable_by_key(|queue| (queue.group, queue.id));
        // Transactions lock groups in the same ascending order.
        let mut locked = Vec::new();
        for queues in queues.chunk_by(|a, b| a.group == b.group) {
            if let Some(group) = queues.first().and_then(|queue| self.group(queue.group)) {
                locked.push((group.lock_for_capture(), queues));
            }
        }
        // Each group is unlocked as soon as it is captured.
        let captures = locked.into_iter().map(|(capture, queues)| {
            let captured = queues.iter().filter_map(|queue| capture(queue.id.0));
            captured.collect()
        });
        captures.collect()
    }

    /// Waits until the local topology has every confirmed change.
    ///
    /// # Errors
    /// Fails if the cluster has no majority.
    pub fn await_current_metadata(&self) -> Result<(), String> {
        let reply = PendingReply::new(Question::Metadata, Arc::default());
        if self.metadata_is_current(self.now_ms()) || self.await_metadata(&reply).is_some() {
            return Ok(());
        }
        await_cluster(|| reply.is_answered())
    }
}
