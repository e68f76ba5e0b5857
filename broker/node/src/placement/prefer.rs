//! The `client-local` leader locator for placed groups.

use std::collections::BTreeMap;

use leveret_config::LeaderLocator;
use leveret_topology::DeclareQueue;

use crate::Node;

impl Node {
    /// Makes a client's declare prefer a placed group of its class that this node leads. The
    /// metadata machine has the last word. See [`Self::reply_queue_group`] for `is_for_replies`.
    pub fn prefer_local_group(&self, declare: &mut DeclareQueue, is_for_replies: bool) {
        let is_local = self.config().queues.leader_locator == LeaderLocator::ClientLocal
            || (is_for_replies && self.leads_reply_queues());
        let Some(cluster) = self.cluster().filter(|_| is_local) else {
            return;
        };
        let groups: Vec<(u32, u64)> = {
            let topology = self.topology();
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
        let mut led: BTreeMap<u64, Vec<(u64, u32)>> = BTreeMap::new();
        for (group, queues) in groups {
            if let Some(leader) = cluster.session(group).and_then(|session| session.leader()) {
                led.entry(leader.node).or_default().push((queues, group));
            }
        }
        // A node that has just started leads few groups, and all queues of its clients would stay
        // in those few.
        let own = led.remove(&cluster.id()).unwrap_or_default();
        let has_share = led.values().all(|other| other.len() <= own.len() + 1);
        if let Some((_, group)) = own.into_iter().min().filter(|_| has_share) {
            declare.placement.mirrored = group;
        }
    }
}
