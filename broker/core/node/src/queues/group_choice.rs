//! Chooses the group of a new queue.

use std::hash::{BuildHasher, Hasher};

use leveret_cluster::GroupId;
use leveret_config::LeaderLocator;
use leveret_topology::DeclareQueue;
use litemap::LiteMap;
use rustc_hash::{FxBuildHasher, FxHasher};

use crate::Queues;

impl Queues {
    /// Makes a client's declare prefer a placed group of its class that this node leads. The
    /// metadata machine has the last word. See [`Self::reply_queue_group`] for `is_for_replies`.
    pub fn prefer_local_group(&self, declare: &mut DeclareQueue, is_for_replies: bool) {
        let is_local = self.base.config.queues.leader_locator == LeaderLocator::ClientLocal
            || (is_for_replies && self.leads_reply_queues());
        let Some(cluster) = self.cluster().filter(|_| is_local) else {
            return;
        };
        let groups: Vec<(u32, u64)> = {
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
        let mut led: LiteMap<u64, Vec<(u64, u32)>> = LiteMap::new();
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
                1 + (hash % u64::from(crate::base::scaling::local_groups(&self.base.config)))
                    as GroupId
            }
        }
    }

    /// The group for a new reply queue of one of this node's clients, if it is not durable.
    /// Returns `None` if the queue is placed like any other.
    ///
    /// The client that declares such a queue consumes from it, so a local leader saves each message
    /// a hop. More groups than workers would add entries and no parallelism.
    pub fn reply_queue_group(&self, name: &str) -> Option<GroupId> {
        self.own_group(name, false)
    }

    /// Like [`Self::reply_queue_group`], for either durability.
    pub(crate) fn own_group(&self, name: &str, durable: bool) -> Option<GroupId> {
        let cluster = self.cluster().filter(|_| self.leads_reply_queues())?;
        let workers = cluster.rpc.runtime()?.metrics().num_workers();
        cluster
            .groups
            .choose_own_group(FxBuildHasher.hash_one(name) >> 32, durable, workers)
    }

    /// Whether reply queues prefer this node as their leader: no other locator is configured.
    pub(crate) fn leads_reply_queues(&self) -> bool {
        let is_chosen = self.base.config.explicit.leader_locator;
        !is_chosen || self.base.config.queues.leader_locator == LeaderLocator::ClientLocal
    }
}
