//! Adds up the bytes of the queues in the virtual hosts that have the limit. It visits only the
//! queues that have changed, unless the metadata have changed too.

use std::collections::{BTreeMap, BTreeSet};

use leveret_cluster::GroupId;
use leveret_queue::internal::Cursor;
use leveret_queue::{QueueId, QueueRef};
use leveret_topology::{Name, Topology};
use rustc_hash::FxHashMap;

use super::account::{Figure, Figures};
use crate::Queues;
use crate::queues::GroupHandle;
use crate::queues::changes::changed_queues;

/// The queues that are measured under one hold of their group's lock.
const SLICE_QUEUES: usize = 1024;
/// The most drained queues that count in one group.
const DRAINED_MAX: usize = 4096;

/// The queues of one virtual host in one group.
#[derive(Default)]
struct Share {
    bytes: u64,
    /// The empty queues that have consumers.
    drained: BTreeSet<QueueId>,
}

#[derive(Default)]
struct Group {
    cursor: Cursor,
    /// This node served the group during the last measurement.
    is_served: bool,
    /// The index of each queue's share, and the bytes with which it counts there.
    queues: FxHashMap<QueueId, (usize, u64)>,
    shares: Vec<Share>,
}

impl Group {
    /// Returns the number of visited queues, or `None` if this node does not serve the group.
    fn measure(&mut self, handle: GroupHandle<'_>) -> Option<usize> {
        // A node in a minority may have been replaced as leader without knowing it.
        if matches!(handle, GroupHandle::Replicated(member) if member.is_cut_off()) {
            return None;
        }
        let mut changed = changed_queues(handle, &mut self.cursor)?;
        match changed.is_complete || !self.is_served {
            true => changed.ids = self.queues.keys().copied().collect(),
            false => changed.ids.retain(|id| self.queues.contains_key(id)),
        }
        for ids in changed.ids.chunks(SLICE_QUEUES) {
            handle.with_machine(|machine| {
                ids.iter()
                    .for_each(|id| self.count(*id, machine.queue(*id)));
            })?;
        }
        Some(changed.ids.len())
    }

    fn count(&mut self, id: QueueId, queue: Option<QueueRef<'_>>) {
        let Some((share, counted)) = self.queues.get_mut(&id) else {
            return;
        };
        let (share, bytes) = (
            &mut self.shares[*share],
            queue.as_ref().map_or(0, QueueRef::body_bytes),
        );
        share.bytes = share.bytes + bytes - std::mem::replace(counted, bytes);
        let depth = queue.filter(|_| bytes == 0).map(|queue| queue.depth());
        match depth.is_some_and(|depth| depth.consumers > 0 && depth.ready + depth.unacked == 0) {
            true => share.drained.insert(id),
            false => share.drained.remove(&id),
        };
    }
}

/// The bytes of each limited virtual host in each group.
#[derive(Default)]
pub(super) struct Meter {
    /// The version of the metadata from which the queues were listed.
    version: Option<u64>,
    groups: BTreeMap<GroupId, Group>,
    /// The index of a virtual host's share in each group in which it has queues.
    shares: BTreeMap<Name, BTreeMap<GroupId, usize>>,
}

impl Meter {
    /// Lists the queues again if the metadata have another `version`. Returns how many it visited.
    pub(super) fn list(&mut self, topology: &Topology, version: u64) -> usize {
        if self.version.replace(version) == Some(version) {
            return 0;
        }
        let earlier = std::mem::take(&mut self.groups);
        self.shares.clear();
        for vhost in topology
            .vhosts()
            .filter(|vhost| vhost.all_limits().max_bytes().is_some())
        {
            let shares = self.shares.entry(vhost.name().clone()).or_default();
            for queue in vhost.unsorted_queues() {
                let group = self.groups.entry(queue.group).or_insert_with(|| Group {
                    cursor: earlier
                        .get(&queue.group)
                        .map(|group| group.cursor)
                        .unwrap_or_default(),
                    ..Group::default()
                });
                let share = *shares.entry(queue.group).or_insert_with(|| {
                    group.shares.push(Share::default());
                    group.shares.len() - 1
                });
                group.queues.insert(queue.id.0, (share, 0));
            }
        }
        self.groups.values().map(|group| group.queues.len()).sum()
    }

    /// Measures the groups that this node serves. Returns how many queues it visited.
    pub(super) fn measure(&mut self, queues: &Queues) -> usize {
        let measure = |(id, group): (&GroupId, &mut Group)| {
            let visited = queues
                .group_handle(*id)
                .and_then(|handle| group.measure(handle));
            group.is_served = visited.is_some();
            visited
        };
        self.groups.iter_mut().filter_map(measure).sum()
    }

    /// The groups in which a virtual host has queues.
    pub(super) fn groups_of(&self, vhost: &Name) -> impl Iterator<Item = GroupId> {
        self.shares
            .get(vhost)
            .into_iter()
            .flat_map(BTreeMap::keys)
            .copied()
    }

    /// A virtual host's figures in the served groups. Drained queues count only while it is blocked.
    pub(super) fn figures(&self, vhost: &Name, is_blocked: bool) -> Figures {
        let of_group = |(id, share): (&GroupId, &usize)| {
            let share = &self.groups.get(id).filter(|group| group.is_served)?.shares[*share];
            let drained = share
                .drained
                .iter()
                .take(if is_blocked { DRAINED_MAX } else { 0 });
            Some((
                *id,
                Figure {
                    bytes: share.bytes,
                    drained: drained.copied().collect(),
                },
            ))
        };
        self.shares
            .get(vhost)
            .into_iter()
            .flatten()
            .filter_map(of_group)
            .collect()
    }
}
