//! Chooses the group of a new queue.

use std::hash::{BuildHasher, Hasher};

use leveret_bytes::{GroupId, NodeId};
use leveret_config::LeaderLocator;
use leveret_topology::{Arguments, DeclareQueue, QueueType, setting};
use litemap::LiteMap;
use rustc_hash::{FxBuildHasher, FxHasher};

use crate::Queues;
use crate::queues::shared_group::QUEUES_MAX;

/// The traffic that a new queue is expected to carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QueueUse {
    /// Replies, or other messages for the client that declares the queue.
    Replies,
    /// The requests and notifications of oslo.messaging.
    Requests,
    /// The backlog of a stored session, which outlives its client's connection.
    Bulk,
    Unknown,
}

/// Whether a queue serves only the client that declares it. `ends` says that it is exclusive or
/// auto-delete. The reply queues of oslo.messaging may lack `x-expires`.
pub(crate) fn is_reply_queue(name: &str, ends: bool, arguments: &Arguments) -> bool {
    ends || name.starts_with("reply_")
        || name.starts_with("amq.gen-")
        || arguments
            .as_table()
            .get(setting::EXPIRES.argument)
            .is_some()
}

impl Queues {
    /// Chooses the group of a queue that a client of this node declares.
    pub(crate) fn place_for_client(&self, declare: &mut DeclareQueue, usage: QueueUse) {
        let durable = declare.durable;
        let shared = || {
            self.cluster()?;
            let topology = self.base.topology();
            let vhost = topology.vhost(&declare.vhost)?;
            // A queue that becomes durable is placed like a new one.
            let existing = topology.queue(&declare.vhost, &declare.name);
            let is_new = existing.is_none_or(|queue| durable && !queue.durable);
            let is_stream = vhost.declared_type(declare) == QueueType::Stream;
            drop(topology);
            (is_new && !is_stream).then(|| self.shared_group(usage, durable))?
        };
        let is_for_replies = usage == QueueUse::Replies;
        let group = shared()
            .or_else(|| is_for_replies.then(|| self.own_group(&declare.name, durable))?)
            .unwrap_or_else(|| self.choose_group(&declare.vhost, &declare.name, durable, true));
        declare.placement.local = group;
        declare.placement.mirrored = group;
        self.prefer_local_group(declare, is_for_replies);
    }

    /// Makes a client's declare prefer a placed group of its class that this node leads. The
    /// metadata machine has the last word. See `own_group` for `is_for_replies`.
    pub(crate) fn prefer_local_group(&self, declare: &mut DeclareQueue, is_for_replies: bool) {
        let is_local = self.base.config.queues.leader_locator == LeaderLocator::ClientLocal
            || (is_for_replies && self.leads_reply_queues());
        let Some(cluster) = self.cluster().filter(|_| is_local) else {
            return;
        };
        let groups: Vec<(GroupId, u64)> = {
            let topology = self.base.topology();
            if topology.placed_groups().next().is_none()
                || topology.queue(&declare.vhost, &declare.name).is_some()
            {
                return;
            }
            let Some(class) = topology.declared_class(declare) else {
                return;
            };
            let groups = topology.groups_of(&class, declare.durable);
            groups.map(|(id, _)| (id, topology.queues_in(id))).collect()
        };
        let mut led: LiteMap<NodeId, Vec<(u64, GroupId)>> = LiteMap::new();
        for (group, queues) in groups {
            if let Some(leader) = cluster
                .groups
                .session(group)
                .and_then(|session| session.leader())
            {
                led.entry(leader.node).or_default().push((queues, group));
            }
        }
        // A node that has just started leads few groups, and all queues of its clients would stay
        // in those few.
        let own = led.remove(&cluster.groups.id()).unwrap_or_default();
        let has_share = led.values().all(|other| other.len() <= own.len() + 1);
        if let Some((_, group)) = own.into_iter().min().filter(|_| has_share) {
            declare.placement.mirrored = group;
        }
    }

    /// Chooses the group for a new queue. `by_client` says that a client of this node declares it.
    pub fn choose_group(&self, vhost: &str, name: &str, durable: bool, by_client: bool) -> GroupId {
        let mut hasher = FxHasher::default();
        hasher.write(vhost.as_bytes());
        hasher.write_u8(0);
        hasher.write(name.as_bytes());
        // Use the upper half, because FxHash's low bits are weak.
        let hash = hasher.finish() >> 32;
        let locator = self.base.config.queues.leader_locator;
        let client_local = by_client && locator == LeaderLocator::ClientLocal;
        match self.cluster() {
            Some(cluster) => cluster.groups.choose_group(hash, durable, client_local),
            None => {
                let groups = crate::base::scaling::local_groups(&self.base.config);
                GroupId(1 + (hash % u64::from(groups)) as u32)
            }
        }
    }

    /// The group for a new reply queue of one of this node's clients. Returns `None` if the queue
    /// is placed like any other.
    ///
    /// The client that declares such a queue consumes from it, so a local leader saves each message
    /// a hop. The queues use as many groups as the node's load needs workers: more would add
    /// entries and no parallelism.
    fn own_group(&self, name: &str, durable: bool) -> Option<GroupId> {
        let cluster = self.cluster().filter(|_| self.leads_reply_queues())?;
        let own = cluster.groups.own_groups(durable);
        let topology = self.base.topology();
        let own = own.into_iter().map(|id| (topology.queue_count(id), id));
        let workers = cluster.groups.worker_load.workers();
        choose_for_replies(own.collect(), workers, FxBuildHasher.hash_one(name) >> 32)
    }

    /// Whether reply queues prefer this node as their leader: no other locator is configured.
    pub(crate) fn leads_reply_queues(&self) -> bool {
        let is_chosen = self.base.config.explicit.leader_locator;
        !is_chosen || self.base.config.queues.leader_locator == LeaderLocator::ClientLocal
    }
}

/// Chooses among a node's groups, each with its number of queues. They take turns with
/// [`QUEUES_MAX`] queues each, so that a failover has no group far larger than the others.
fn choose_for_replies(mut own: Vec<(u64, GroupId)>, workers: usize, hash: u64) -> Option<GroupId> {
    own.iter_mut().for_each(|(queues, _)| *queues /= QUEUES_MAX);
    own.sort_unstable();
    let at = hash % own.len().min(workers).max(1) as u64;
    own.get(at as usize).map(|(_, group)| *group)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reply_queues_use_as_many_groups_as_the_load_needs_workers() {
        let chosen = |own: &[(u64, GroupId)], workers| {
            let choose = |hash| choose_for_replies(own.to_vec(), workers, hash);
            Vec::from_iter((0..100).filter_map(choose).collect::<BTreeSet<_>>())
        };
        let own = [(900, 513), (0, 516), (5, 519)].map(|(queues, group)| (queues, GroupId(group)));
        assert_eq!(chosen(&own, 0), [GroupId(513)]);
        assert_eq!(chosen(&own, 2), [513, 516].map(GroupId));
        assert_eq!(chosen(&own, 64), [513, 516, 519].map(GroupId));
        assert_eq!(
            chosen(
                &[
                    (1024, GroupId(513)),
                    (1023, GroupId(516)),
                    (0, GroupId(519))
                ],
                1
            ),
            [GroupId(516)]
        );
        assert!(chosen(&[], 1).is_empty());
    }
}
