//! Chooses the base group of a new queue.

use std::ops::Range;

use leveret_cluster::{GroupId, MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use litemap::LiteMap;

use crate::replicas::groups::Groups;

impl Groups {
    /// Chooses the group of a new queue from the hash of its name, within its durability class.
    /// With `client_local`, prefers the groups that this node leads.
    pub fn choose_group(&self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        let own = client_local.then(|| self.choose_own_group(hash, durable, usize::MAX));
        own.flatten().unwrap_or_else(|| {
            let groups = self.groups_of_class(durable);
            groups.start + (hash % groups.len() as u64) as GroupId
        })
    }

    pub(crate) fn groups_of_class(&self, durable: bool) -> Range<GroupId> {
        let first = match durable {
            true => MIRRORED_DURABLE,
            false => MIRRORED_TRANSIENT,
        };
        first..first + self.groups_per_class.max(1)
    }

    /// Chooses among the first `count` groups of a class that this node leads.
    ///
    /// Returns `None` unless the node leads its share. A node that has just started leads few
    /// groups, and all queues of its clients would stay in those few.
    pub(crate) fn choose_own_group(
        &self,
        hash: u64,
        durable: bool,
        count: usize,
    ) -> Option<GroupId> {
        let groups = self.groups_of_class(durable);
        let groups = groups.filter_map(|group| self.mirrored(group));
        let (own, others): (Vec<_>, Vec<_>) = groups.partition(|m| m.group.leader_term() > 0);
        let mut led: LiteMap<u64, usize> = LiteMap::new();
        for leader in others.iter().filter_map(|m| m.session.leader()) {
            *led.entry(leader.node).or_default() += 1;
        }
        let has_share = led.values().all(|count| *count <= own.len() + 1);
        let at = hash % own.len().min(count).max(1) as u64;
        let chosen = own.get(at as usize).filter(|_| has_share)?;
        Some(chosen.group.id())
    }
}
