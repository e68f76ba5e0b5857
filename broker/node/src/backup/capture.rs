//! Captures the messages of all queues, so that none that stays unacknowledged is missed.
//!
//! A standalone node locks all groups before it captures the first. A shovel could otherwise move a
//! message from a queue that is not captured yet to one that is, and it would be missing from both.
//!
//! A cluster member captures its own replicas. They apply their logs independently, so a dead
//! letter can have left its source in one replica before it has reached its target in another. The
//! captures therefore start in all groups, ignore settlements from then on, and end once the
//! replicas have caught up with all that was committed by then. If a message left a queue before
//! its capture started, its copy in the target is among that, and so on for the copy.

use std::sync::Arc;

use leveret_queue::capture::QueueCapture;
use leveret_queue::{EntryBuilder, NewMessage, Replica};
use leveret_replication::SegmentPin;
use leveret_topology::{QueueId, QueueInfo, QueueType};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::await_cluster;
use crate::Node;
use crate::cluster::ClusterNode;
use crate::pending_reply::{PendingReply, Question};

/// The captured queues of a node or cluster.
#[derive(Debug)]
pub struct Capture {
    /// The captures of each queue group.
    pub groups: Vec<Vec<QueueCapture>>,
    /// Pins every segment. The caller drops it after pinning the segments that it will read.
    pub pin: SegmentPin,
}

/// Serializes the captures of one node.
#[derive(Default)]
struct CaptureLock(Mutex<()>);

/// A standalone node's capture holds the write lock. Moving a local dead letter holds a read lock.
#[derive(Default)]
struct DeadLetterLock(RwLock<()>);

impl Node {
    /// Captures the queues that `wanted` accepts. The topology is up to date on return.
    ///
    /// # Errors
    /// Fails if the cluster has no majority, or a replica is replaced during the capture.
    pub fn capture(&self, wanted: impl Fn(&QueueInfo) -> bool) -> Result<Capture, String> {
        let _only_capture = self.extension::<CaptureLock>().0.lock();
        let pin = self.bodies.pins().pin_all();
        let groups = match self.cluster() {
            Some(cluster) => self.capture_replicas(cluster, wanted)?,
            None => self.capture_local(wanted),
        };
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

    fn capture_replicas(
        &self,
        cluster: &ClusterNode,
        wanted: impl Fn(&QueueInfo) -> bool,
    ) -> Result<Vec<Vec<QueueCapture>>, String> {
        // A lagging replica would contribute messages that were acknowledged long ago.
        self.catch_up(cluster)?;
        let groups = || cluster.groups().iter().map(|member| &member.group);
        groups().for_each(|group| group.start_capture());
        let reached = self.catch_up(cluster);
        // End every capture before any error is returned.
        let replicas: Vec<Option<Replica>> = groups().map(|g| g.finish_capture()).collect();
        reached?;
        self.await_current_metadata()?;
        let capture = |(id, state)| {
            let queue = self.topology().queue_by_id(QueueId(id)).cloned()?;
            let is_stream = queue.kind == QueueType::Stream;
            wanted(&queue).then(|| QueueCapture::of_state(id, state, is_stream))
        };
        let mut captures = Vec::new();
        for replica in &replicas {
            let replica = replica.as_ref();
            let replica = replica.ok_or("this node is catching up with the cluster")?;
            let mut queues: Vec<QueueCapture> = replica.queues().filter_map(capture).collect();
            queues.sort_unstable_by_key(QueueCapture::id);
            captures.push(queues);
        }
        Ok(captures)
    }

    /// Waits until the local replicas have applied everything that is committed now.
    ///
    /// It sends a message for no queue through each group, which leaders of every release accept.
    fn catch_up(&self, cluster: &ClusterNode) -> Result<(), String> {
        let message = NewMessage {
            exchange: &[],
            routing_key: &[],
            properties: &[0, 0],
            body: &[],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: self.now_ms(),
        };
        let mut pending = Vec::new();
        for member in cluster.groups() {
            let mut entry = EntryBuilder::default();
            entry.enqueue(&[], &message, false);
            let number = member.session.submit(Some(entry), &[], None, None);
            pending.push((&member.group, number));
        }
        await_cluster(|| {
            pending.retain(|(group, number)| group.last_applied(cluster.session_id()) < *number);
            pending.is_empty()
        })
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
