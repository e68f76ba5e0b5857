//! Keeps the queues for calls in one group of each durability, the *shared group*.
//!
//! An entry costs the replicas far more than a small message in it, and the queues of one group
//! share their entries. One leader has a limit, though, and a queue keeps the group that it gets at
//! its declare. Queues that may carry bulk traffic for a long time therefore spread. No rule depends
//! on the number of workers.

use std::time::Duration;

use leveret_bytes::GroupId;
use leveret_cluster::pace::{NodeTiming, Timings};
use leveret_topology::{QueueInfo, Topology};

use crate::Queues;
use crate::queues::group_choice::{QueueUse, is_reply_queue};
use crate::replicas::groups::Groups;

/// The shared group takes no further queues, so that its failover stays short.
pub(crate) const QUEUES_MAX: u64 = 1024;
/// The first queues of unknown use are led with the shared group, because a small application's
/// requests go through them.
const UNKNOWN_QUEUES_MAX: usize = 4;
/// One leader would not keep up with the clients of more nodes.
const NODES_MAX: usize = 3;
/// A remote leader adds a hop to each reply. Close nodes can measure over 2 ms just after a start.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(3);

/// Whether the nodes are few and close, and none has a worker that runs late.
fn suits_one_leader(timings: &Timings) -> bool {
    let is_prompt = |node: &NodeTiming| !node.is_busy && node.round_trip <= ROUND_TRIP_MAX;
    timings.members <= NODES_MAX && timings.nodes.values().all(is_prompt)
}

/// The base group of a durability class that has the most queues, unless all are empty.
fn largest_group(groups: &Groups, topology: &Topology, durable: bool) -> Option<GroupId> {
    let class = groups.groups_of_class(durable);
    let (queues, id) = class.map(|id| (topology.queue_count(id), id)).max()?;
    (queues > 0).then_some(id)
}

/// Whether a durability class has only a few queues other than reply queues. The work is bounded: a
/// cluster with more queues than both shared groups take counts as having many.
fn has_few_lasting_queues(topology: &Topology, durable: bool) -> bool {
    let is_lasting = |queue: &&std::sync::Arc<QueueInfo>| {
        let ends = queue.auto_delete || queue.exclusive_owner.is_some();
        queue.durable == durable && !is_reply_queue(&queue.name, ends, &queue.arguments)
    };
    let mut queues = topology.queues();
    let examined = queues.by_ref().take(2 * QUEUES_MAX as usize);
    let lasting = examined.filter(is_lasting).take(UNKNOWN_QUEUES_MAX);
    lasting.count() < UNKNOWN_QUEUES_MAX && queues.next().is_none()
}

impl Queues {
    /// The group for a client's new queue, or `None` if the queue should spread.
    ///
    /// The shared group is the one with the most queues. The two shared groups start with the same
    /// leader, so that requests and replies share their writes between the nodes.
    pub(super) fn shared_group(&self, usage: QueueUse, durable: bool) -> Option<GroupId> {
        let cluster = self.cluster()?;
        let explicit = &self.base.config.explicit;
        let groups = &cluster.groups;
        let peers = cluster.rpc.peers();
        if usage == QueueUse::Bulk
            || explicit.leader_locator
            || explicit.queue_groups
            || peers.has_loaded_node()
            || !suits_one_leader(&peers.timings())
        {
            return None;
        }
        let leaders = groups.base_leaders();
        let leader_of = |group: GroupId| leaders.get(&group).copied();
        let topology = self.base.topology();
        if usage == QueueUse::Unknown && !has_few_lasting_queues(&topology, durable) {
            return None;
        }
        let largest = largest_group(groups, &topology, durable);
        // A durable bulk load would delay the commits of its whole group, so a durable queue of
        // unknown use gets another group of the same leader. A few such queues make no shared group.
        let is_apart = durable && usage == QueueUse::Unknown;
        let queues_min = if durable { UNKNOWN_QUEUES_MAX + 1 } else { 1 };
        let shared = largest.filter(|id| topology.queue_count(*id) >= queues_min as u64);
        if let Some(shared) = shared.filter(|_| !is_apart) {
            return (topology.queue_count(shared) < QUEUES_MAX).then_some(shared);
        }
        let neighbour = shared.or_else(|| largest_group(groups, &topology, !durable));
        let leader = neighbour.or(largest).and_then(leader_of);
        let leader = leader.unwrap_or(groups.id());
        let class = groups.groups_of_class(durable);
        let led = class.clone().filter(|id| leader_of(*id) == Some(leader));
        let for_calls = shared.or(led.clone().chain(class.clone()).next())?;
        if is_apart {
            let others = led.filter(|id| *id != for_calls);
            return others.min_by_key(|id| topology.queue_count(*id));
        }
        Some(for_calls)
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::NodeId;

    use super::*;

    #[test]
    fn large_distant_or_busy_cluster_shares_no_group() {
        let suits = |members, round_trip_us, is_busy| {
            let (mut timings, mut peer) = (Timings::default(), NodeTiming::default());
            (peer.round_trip, peer.is_busy) = (Duration::from_micros(round_trip_us), is_busy);
            timings.members = members;
            timings.nodes = [(NodeId(1), NodeTiming::default()), (NodeId(2), peer)].into();
            suits_one_leader(&timings)
        };
        assert!(suits(3, 300, false));
        assert!(!suits(5, 300, false));
        assert!(!suits(3, 10_000, false));
        assert!(!suits(3, 300, true));
    }
}
