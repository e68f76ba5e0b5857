//! Gathers the planner's inputs: the free space of the nodes, and the sizes of queues. All of it
//! blocks.

use std::time::Duration;

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_host::Age;
use leveret_replication::Bundle;
use leveret_topology::{ReplicaState, SHARING_QUEUES_MAX};

use super::QueueMover;
use super::planner::Space;
use super::requests::{FreeSpace, Measure};

/// How long a node may take to report its free space.
pub(super) const SPACE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader may take to measure queues.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the measured size of a group is reused.
const SIZE_LIFETIME: Duration = Duration::from_secs(2);
/// Moves leave this share of a segment to publishers, and to the compaction of the source.
const MARGIN_SHARE: u64 = 2;
/// A move of up to this share of a segment may use a part of that margin.
const SMALL_SHARE: u64 = 64;

impl QueueMover {
    /// The bytes that moves may add to this node: 0 with an alarm, and otherwise at least 1.
    pub(super) fn own_space(&self) -> Option<u64> {
        let alarms = self.base.alarms();
        if alarms.memory() || alarms.disk() {
            return Some(0);
        }
        let limit_bytes = alarms.limits().disk_bytes();
        let headroom = self.base.store().journal().headroom(limit_bytes).ok()?;
        let segment_bytes = self.base.config.journal.segment_size_bytes;
        let small = (segment_bytes / SMALL_SHARE).min(headroom / 2);
        Some(
            headroom
                .saturating_sub(segment_bytes / MARGIN_SHARE)
                .max(small)
                .max(1),
        )
    }

    /// Asks all nodes for their free space, and subtracts what running copies have reserved.
    pub(crate) fn space(&self) -> Space {
        let mut space = Space::default();
        // The reservations are read first, so that a copy that ends meanwhile is not missed.
        let mut receivers = Vec::new();
        {
            let topology = self.base.topology();
            for open in &topology.moves().open {
                let holders = topology.holders_of(open.target);
                holders
                    .iter()
                    .for_each(|node| space.reserve(*node, open.bytes));
            }
            for (group, placed) in topology.placed_groups() {
                let replicas = placed.replicas.iter();
                let adding = replicas.filter(|(_, replica)| replica.state == ReplicaState::Adding);
                receivers.extend(adding.map(|(node, _)| (*node, group)));
            }
        }
        for (node, group) in receivers {
            space.reserve(node, self.group_bytes(group));
        }
        let answers = self.rpc.nodes().ask_all(self, &FreeSpace, SPACE_TIMEOUT);
        for (node, bytes) in answers.0 {
            space.free.insert(node, bytes);
        }
        space
    }

    /// Measures queues on the leader of their group. Returns `None` if that does not answer.
    pub(crate) fn measure(&self, group: GroupId, queues: &[QueueId]) -> Option<Vec<Bundle>> {
        let leader = self.groups.session(group)?.leader()?.node;
        let mut bundles = Vec::new();
        for part in queues.chunks(SHARING_QUEUES_MAX) {
            let ids = part.to_vec();
            bundles.extend(self.ask(leader, &Measure(group, ids), MEASURE_TIMEOUT)?);
        }
        Some(bundles)
    }

    /// The space that a further replica of a group needs, or 0 if its leader does not answer.
    fn group_bytes(&self, group: GroupId) -> u64 {
        let (mut queues, incoming) = {
            let topology = self.base.topology();
            let open = topology.moves().of_group(group);
            let incoming = open
                .filter(|open| open.target == group)
                .map_or(0, |open| open.bytes);
            if topology.queue_count(group) == 0 {
                return incoming;
            }
            let mut sizes = self.group_sizes.lock();
            sizes.retain(|_, (_, measured_at)| measured_at.age() < SIZE_LIFETIME);
            if let Some((bytes, _)) = sizes.get(&group) {
                return incoming + bytes;
            }
            drop(sizes);
            let own = topology.queues().filter(|queue| queue.group == group);
            (Vec::from_iter(own.map(|queue| queue.id)), incoming)
        };
        queues.sort_unstable();
        let bundles = self.measure(group, &queues).unwrap_or_default();
        let bytes = bundles.iter().map(|bundle| bundle.bytes).sum();
        let measured = (bytes, leveret_host::now());
        self.group_sizes.lock().insert(group, measured);
        incoming + bytes
    }

    /// Whether a node has the space for a replica of a group. An unknown answer counts as yes.
    pub(crate) fn has_room_for_replica(&self, group: GroupId, node: NodeId) -> bool {
        // A queue may have arrived since the last measurement.
        self.group_sizes.lock().remove(&group);
        let bytes = self.group_bytes(group);
        let available = self.space().available(node);
        available.is_none_or(|available| available > bytes)
    }

    /// The ids of the base groups.
    pub(crate) fn base_groups(&self) -> Vec<GroupId> {
        let groups = self.groups.base_groups().iter();
        groups.map(|hosted| hosted.group.id()).collect()
    }
}
