//! Adds up the bytes of the queues in the virtual hosts that have the limit. It visits only the
//! queues that have changed.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, QueueId};
use leveret_queue::{Cursor, QueueRef};
use leveret_topology::{Name, QueueInfo, Topology};
use litemap::LiteMap;
use rustc_hash::FxHashMap;

use super::account::{Figure, Figures};
use crate::Queues;
use crate::queues::GroupHandle;
use crate::queues::changes::changed_queues;

/// The queues that are measured under one hold of their group's lock.
const SLICE_QUEUES: usize = 1024;
/// The most drained queues that count in one group.
const DRAINED_MAX: usize = 4096;

/// The body bytes and the stored size of some messages.
#[derive(Clone, Copy, Default)]
struct Size {
    bodies: u64,
    stored: u64,
}

/// The queues of one virtual host in one group.
#[derive(Default)]
struct Share {
    queues: usize,
    size: Size,
    /// The empty queues that have consumers.
    drained: BTreeSet<QueueId>,
}

#[derive(Default)]
struct Group {
    cursor: Cursor,
    /// This node served the group during the last measurement.
    is_served: bool,
    /// The index of each queue's share, and the size with which it counts there.
    queues: FxHashMap<QueueId, (usize, Size)>,
    shares: Vec<Share>,
    /// The queues that were listed since the last measurement.
    added: Vec<QueueId>,
}

impl Group {
    /// Returns the number of visited queues, or `None` if this node does not serve the group.
    fn measure(&mut self, handle: GroupHandle<'_>) -> Option<usize> {
        let added = std::mem::take(&mut self.added);
        if handle.is_cut_off() {
            return None;
        }
        let mut changed = changed_queues(handle, &mut self.cursor)?;
        changed.ids.extend(added);
        if changed.is_complete || !self.is_served {
            changed.ids = self.queues.keys().copied().collect()
        } else {
            changed.ids.retain(|id| self.queues.contains_key(id))
        }
        for ids in changed.ids.chunks(SLICE_QUEUES) {
            handle.with_machine(|machine| {
                ids.iter()
                    .for_each(|id| self.count(*id, machine.queue(*id)));
            })?;
        }
        Some(changed.ids.len())
    }

    fn remove(&mut self, id: QueueId) {
        self.count(id, None);
        if let Some((share, _)) = self.queues.remove(&id) {
            self.shares[share].queues -= 1;
        }
    }

    fn count(&mut self, id: QueueId, queue: Option<QueueRef<'_>>) {
        let Some((share, counted)) = self.queues.get_mut(&id) else {
            return;
        };
        let share = &mut self.shares[*share];
        let size = queue.as_ref().map_or(Size::default(), |queue| Size {
            bodies: queue.body_bytes(),
            stored: queue.stored_bytes(),
        });
        let before = std::mem::replace(counted, size);
        share.size.bodies = share.size.bodies + size.bodies - before.bodies;
        share.size.stored = share.size.stored + size.stored - before.stored;
        let depth = queue
            .filter(|_| size.bodies == 0)
            .map(|queue| queue.depth());
        if depth.is_some_and(|depth| depth.consumers > 0 && depth.ready + depth.unacked == 0) {
            share.drained.insert(id)
        } else {
            share.drained.remove(&id)
        };
    }
}

/// The bytes of each limited virtual host in each group.
#[derive(Default)]
pub(super) struct Meter {
    groups: LiteMap<GroupId, Group>,
    /// The index of a virtual host's share in each group in which it has or had queues.
    shares: BTreeMap<Name, LiteMap<GroupId, usize>>,
}

impl Meter {
    /// Updates the list of the queues of the `limited` virtual hosts, whose names ascend. It lists
    /// all again if those hosts differ or the `changes` are unknown. Returns how many it visited.
    pub(super) fn list<'a>(
        &mut self,
        topology: &Topology,
        limited: impl Iterator<Item = &'a Name> + Clone,
        changes: Option<Vec<(QueueId, GroupId)>>,
    ) -> usize {
        let Some(changes) = changes.filter(|_| self.shares.keys().eq(limited.clone())) else {
            *self = Meter::default();
            for vhost in limited.filter_map(|name| topology.vhost(name)) {
                self.shares.insert(vhost.name().clone(), LiteMap::new());
                vhost.unsorted_queues().for_each(|queue| self.add(queue));
            }
            return self.groups.values().map(|group| group.queues.len()).sum();
        };
        for (id, group) in &changes {
            if let Some(group) = self.groups.get_mut(group) {
                group.remove(*id);
            }
            if let Some(queue) = topology.queue_by_id(*id) {
                self.add(queue);
            }
        }
        changes.len()
    }

    /// Lists a queue if its virtual host has the limit.
    fn add(&mut self, queue: &QueueInfo) {
        let Some(shares) = self.shares.get_mut(&queue.vhost) else {
            return;
        };
        let group = self.groups.entry(queue.group).or_default();
        let share = *shares.entry(queue.group).or_insert_with(|| {
            group.shares.push(Share::default());
            group.shares.len() - 1
        });
        group.queues.entry(queue.id).or_insert_with(|| {
            group.shares[share].queues += 1;
            group.added.push(queue.id);
            (share, Size::default())
        });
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

    /// A virtual host's shares that have queues, each with its group.
    fn shares_of(&self, vhost: &Name) -> impl Iterator<Item = (GroupId, &Group, &Share)> {
        self.shares
            .get(vhost)
            .into_iter()
            .flatten()
            .filter_map(|(id, share)| {
                let group = self.groups.get(id)?;
                let share = &group.shares[*share];
                (share.queues > 0).then_some((*id, group, share))
            })
    }

    /// The groups in which a virtual host has queues.
    pub(super) fn groups_of(&self, vhost: &Name) -> impl Iterator<Item = GroupId> {
        self.shares_of(vhost).map(|(id, ..)| id)
    }

    /// A virtual host's figures in the served groups. Drained queues count only while it is blocked.
    pub(super) fn figures(&self, vhost: &Name, is_blocked: bool) -> Figures {
        let drained_max = if is_blocked { DRAINED_MAX } else { 0 };
        let figure = |share: &Share| Figure {
            bytes: share.size.bodies,
            overhead: share.size.stored - share.size.bodies,
            drained: share.drained.iter().take(drained_max).copied().collect(),
        };
        let served = self
            .shares_of(vhost)
            .filter(|(_, group, _)| group.is_served);
        served.map(|(id, _, share)| (id, figure(share))).collect()
    }
}
