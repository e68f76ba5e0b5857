//! Captures the queues of a cluster from one replica of each group.
//!
//! Replicas apply their logs independently, so a dead letter can have left its source in one replica
//! before it has reached its target in another. The captures therefore start in all groups, ignore
//! settlements from then on, and end once the replicas have caught up with all that was committed
//! by then. If a message left a queue before its capture started, its copy in the target is among
//! that, and so on for the copy.
//!
//! The replicas may be on several nodes. The caller must start all captures before it finishes any.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_body_store::SegmentPin;
use leveret_bytes::{GroupId, NodeId};
use leveret_queue::capture::QueueCapture;
use leveret_queue::{EntryBuilder, NewMessage, Replica};
use leveret_replication::leader::ReplicatedGroup;
use leveret_topology::{QueueInfo, QueueType};
use parking_lot::Mutex;

use super::{BackupError, Capture, await_cluster};
use crate::Backup;
use crate::replicas::groups::HostedGroup;
use crate::replicas::mode::ClusterParts;

/// The groups that are being captured on this node. A replica has one capture at a time.
#[derive(Clone, Default)]
pub(super) struct Capturing(Arc<Mutex<BTreeSet<GroupId>>>);

/// The exclusive right to capture some replicas. Dropping it ends their captures.
struct Claim {
    groups: Vec<Arc<ReplicatedGroup>>,
    /// Each group and its number of switches when the capture began.
    switches: Vec<(GroupId, u32)>,
    capturing: Capturing,
}

impl Drop for Claim {
    fn drop(&mut self) {
        for group in &self.groups {
            group.finish_capture();
            self.capturing.0.lock().remove(&group.id());
        }
    }
}

/// Captures that have started on this node's replicas.
pub struct ReplicaCapture {
    claim: Claim,
    pin: SegmentPin,
}

impl Backup {
    /// Chooses a node for each group that has a `wanted` queue and is not among `captured`. Returns
    /// the groups by node.
    ///
    /// # Errors
    /// Fails if one of these groups, or the metadata group, has no majority.
    pub fn plan_capture(
        &self,
        wanted: impl Fn(&QueueInfo) -> bool,
        captured: &BTreeSet<GroupId>,
    ) -> Result<BTreeMap<NodeId, Vec<GroupId>>, BackupError> {
        let cluster = self.queues.cluster().ok_or(BackupError::Standalone)?;
        self.metadata.await_current_metadata()?;
        let groups = {
            let topology = self.base.topology();
            let queues = topology.queues().filter(|queue| wanted(queue));
            let groups: BTreeSet<GroupId> = queues.map(|queue| queue.group).collect();
            &groups - captured
        };
        let mut plan: BTreeMap<NodeId, Vec<GroupId>> = BTreeMap::new();
        for group in groups {
            let node = self.choose_holder(cluster, group, &plan)?;
            plan.entry(node).or_default().push(group);
        }
        Ok(plan)
    }

    /// A voter whose replica is not paused. This node comes first, and then those in the `plan`, so
    /// that the backup depends on few nodes.
    fn choose_holder(
        &self,
        cluster: &ClusterParts,
        group: GroupId,
        plan: &BTreeMap<NodeId, Vec<GroupId>>,
    ) -> Result<NodeId, BackupError> {
        if let Some(missing) = cluster.majorities.missing_voters(group) {
            return Err(BackupError::GroupInMinority(
                group,
                cluster.rpc.names_of(missing),
            ));
        }
        let mut alarmed = self.base.alarms().pausable_peers();
        alarmed.extend(
            (self.base.alarms().memory() || self.base.alarms().disk()).then(|| cluster.groups.id()),
        );
        let staying = self.base.topology().placed_group(group).cloned();
        let stays = |id: NodeId| staying.as_ref().is_none_or(|g| g.voters().any(|v| v == id));
        let rank = |id: &NodeId| {
            let is_unfit = alarmed.contains(id) || !stays(*id);
            (is_unfit, *id != cluster.groups.id(), !plan.contains_key(id))
        };
        let reachable = &cluster.holders.voters_of(group) & &cluster.detector.up_nodes();
        let best = reachable.into_iter().min_by_key(rank);
        best.ok_or(BackupError::Unreachable(group))
    }

    /// Starts to capture this node's replicas of `groups`.
    ///
    /// # Errors
    /// Fails if this node lacks one of the replicas, or a group has no majority.
    pub fn start_capture(&self, groups: &[GroupId]) -> Result<ReplicaCapture, BackupError> {
        let cluster = self.queues.cluster().ok_or(BackupError::Standalone)?;
        let ids = BTreeSet::from_iter(groups.iter().copied());
        let replicas = ids
            .iter()
            .map(|id| Ok(Arc::clone(&self.held(cluster, *id)?.group)));
        let groups = replicas.collect::<Result<Vec<_>, BackupError>>()?;
        let capturing = self.capturing.clone();
        let claimed = await_cluster(|| {
            let mut busy = capturing.0.lock();
            let is_free = busy.is_disjoint(&ids);
            busy.extend(ids.iter().filter(|_| is_free));
            is_free
        });
        claimed.map_err(|_| BackupError::Busy)?;
        let switches = ids
            .iter()
            .map(|id| (*id, self.base.topology().moves().switches(*id)))
            .collect();
        let claim = Claim {
            groups,
            switches,
            capturing,
        };
        let pin = self.base.bodies.pins().pin_all();
        // A lagging replica would contribute messages that were acknowledged long ago.
        self.catch_up(cluster, &claim)?;
        claim.groups.iter().for_each(|group| group.start_capture());
        Ok(ReplicaCapture { claim, pin })
    }

    /// Ends the captures, and returns the queues that `wanted` accepts.
    ///
    /// # Errors
    /// Fails if a group has no majority, or a replica was replaced or deleted meanwhile.
    pub fn finish_capture(
        &self,
        ReplicaCapture { claim, pin }: ReplicaCapture,
        wanted: impl Fn(&QueueInfo) -> bool,
    ) -> Result<Capture, BackupError> {
        let cluster = self.queues.cluster().ok_or(BackupError::Standalone)?;
        self.catch_up(cluster, &claim)?;
        let replicas = claim.groups.iter().map(|group| group.finish_capture());
        let replicas: Option<Vec<Replica>> = replicas.collect();
        let replicas = replicas.ok_or(BackupError::CatchingUp)?;
        let switches = claim.switches.clone();
        drop(claim);
        self.metadata.await_current_metadata()?;
        let capture = |id, replica, group| {
            let queue = self
                .base
                .topology()
                .queue_by_id(id)
                .filter(|queue| queue.group == group)
                .cloned()?;
            let is_stream = queue.kind == QueueType::Stream;
            wanted(&queue).then(|| QueueCapture::of_replica(id, replica, is_stream))?
        };
        let mut groups = Vec::new();
        for (replica, (group, _)) in replicas.iter().zip(&switches) {
            let queues = replica
                .queues()
                .filter_map(|(id, _)| capture(id, replica, *group));
            let mut queues: Vec<QueueCapture> = queues.collect();
            queues.sort_unstable_by_key(QueueCapture::id);
            groups.push(queues);
        }
        // The capture lacks a queue that has changed its group meanwhile.
        let topology = self.base.topology();
        match switches
            .iter()
            .find(|(group, before)| topology.moves().switches(*group) != *before)
        {
            Some((group, _)) => Err(BackupError::Moved(*group)),
            None => Ok(Capture { groups, pin }),
        }
    }

    /// Waits until the claimed replicas have applied everything that is committed now.
    ///
    /// It sends a message for no queue through each group, which leaders of every release accept.
    fn catch_up(&self, cluster: &ClusterParts, claim: &Claim) -> Result<(), BackupError> {
        let message = NewMessage {
            exchange: &[],
            routing_key: &[],
            properties: &[0, 0],
            body: &[],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: self.base.now_ms(),
        };
        let mut pending = Vec::new();
        for group in &claim.groups {
            let session = &self.held(cluster, group.id())?.session;
            let mut entry = EntryBuilder::default();
            entry.enqueue(&[], &message, false);
            pending.push((group, session.submit(Some(entry), &[], None, None)));
        }
        let mut deleted = None;
        await_cluster(|| {
            pending.retain(|(group, number)| {
                group.last_applied(cluster.groups.session_id()) < *number
            });
            deleted = pending
                .iter()
                .find_map(|(g, _)| self.held(cluster, g.id()).err());
            pending.is_empty() || deleted.is_some()
        })?;
        deleted.map_or(Ok(()), Err)
    }

    /// A group of which this node has a replica, or is about to start one.
    fn held<'a>(
        &self,
        cluster: &'a ClusterParts,
        group: GroupId,
    ) -> Result<&'a HostedGroup, BackupError> {
        let hosted = cluster.groups.hosted(group);
        let topology = self.base.topology();
        // A group that the local metadata lack is newer than they are.
        let placed = topology.placed_group(group);
        let is_holder = placed.is_none_or(|placed| placed.replica(cluster.groups.id()).is_some());
        hosted
            .filter(|_| is_holder)
            .ok_or(BackupError::Moved(group))
    }
}
