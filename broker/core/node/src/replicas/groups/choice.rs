//! Chooses the base group of a new queue.

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_cluster::{MIRRORED_DURABLE, MIRRORED_TRANSIENT};
use litemap::LiteMap;

use crate::replicas::groups::Groups;

fn first_of_class(durable: bool) -> GroupId {
    if durable {
        MIRRORED_DURABLE
    } else {
        MIRRORED_TRANSIENT
    }
}

impl Groups {
    /// Chooses the group of a new queue from the hash of its name, within its durability class.
    /// With `client_local`, prefers the groups that this node leads.
    pub fn choose_group(&self, hash: u64, durable: bool, client_local: bool) -> GroupId {
        let own = client_local.then(|| self.own_groups(durable));
        let own = own.filter(|own| !own.is_empty());
        let chosen = own.map(|own| own[(hash % own.len() as u64) as usize]);
        chosen.unwrap_or_else(|| {
            let at = hash % u64::from(self.groups_per_class.max(1));
            first_of_class(durable).plus(at as u32)
        })
    }

    pub(crate) fn groups_of_class(
        &self,
        durable: bool,
    ) -> impl Iterator<Item = GroupId> + Clone + use<> {
        let first = first_of_class(durable);
        first.up_to(first.plus(self.groups_per_class.max(1)))
    }

    /// The leader of each base group that has one.
    pub(crate) fn base_leaders(&self) -> LiteMap<GroupId, NodeId> {
        let groups = self.base_groups().iter();
        let led = groups.filter_map(|base| Some((base.group.id(), base.session.leader()?.node)));
        led.collect()
    }

    /// The groups of a class that this node leads.
    ///
    /// Returns none unless the node leads its share. A node that has just started leads few
    /// groups, and all queues of its clients would stay in those few.
    pub(crate) fn own_groups(&self, durable: bool) -> Vec<GroupId> {
        let groups = self.groups_of_class(durable);
        let groups = groups.filter_map(|group| self.hosted(group));
        let (own, others): (Vec<_>, Vec<_>) =
            groups.partition(|m| m.group.leader_term() > LastingTerm(0));
        let mut led: LiteMap<NodeId, usize> = LiteMap::new();
        for leader in others.iter().filter_map(|m| m.session.leader()) {
            *led.entry(leader.node).or_default() += 1;
        }
        let has_share = led.values().all(|count| *count <= own.len() + 1);
        let own = own.iter().filter(|_| has_share);
        own.map(|hosted| hosted.group.id()).collect()
    }
}
