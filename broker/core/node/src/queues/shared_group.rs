//! Keeps the non-durable queues of a small cluster in one group, the *shared group*.
//!
//! An entry costs the replicas far more than a small message in it, and the queues of one group
//! share their entries. Durable queues stay spread, because they outlast the cluster's present
//! size and load. The choice is made once, when a client declares the queue.

use std::time::Duration;

use leveret_cluster::pace::{NodeTiming, Timings};
use leveret_cluster::{GroupId, MIRRORED_TRANSIENT, is_durable};

use crate::Queues;

/// The shared group takes no further queues, so that its failover stays short.
const QUEUES_MAX: u64 = 1024;
/// One leader would not keep up with the clients of more nodes.
const NODES_MAX: usize = 3;
/// A remote leader adds a hop to each reply. Close nodes can measure over 2 ms just after a start.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(3);

/// Whether the nodes are few and close, and none has a worker that runs late.
fn suits_one_leader(timings: &Timings) -> bool {
    let is_prompt = |node: &NodeTiming| !node.is_busy && node.round_trip <= ROUND_TRIP_MAX;
    timings.members <= NODES_MAX && timings.nodes.values().all(is_prompt)
}

impl Queues {
    /// The group for a client's new non-durable queue, or `None` if queues should spread.
    ///
    /// The shared group is the one with the most queues. The first queue goes to a group that its
    /// client's node leads.
    pub(crate) fn shared_group(&self) -> Option<GroupId> {
        let (cluster, explicit) = (self.cluster()?, &self.base.config.explicit);
        let groups = &cluster.groups;
        if explicit.leader_locator
            || explicit.queue_groups
            || cluster.rpc.runtime()?.metrics().num_workers() > 1
            || groups.worker_load.is_full()
            || !suits_one_leader(&cluster.rpc.peers()?.timings())
        {
            return None;
        }
        let (queues, largest) = {
            let topology = self.base.topology();
            let ids = groups.base_groups().iter().map(|base| base.group.id());
            ids.filter(|id| !is_durable(*id))
                .map(|id| (topology.queue_count(id), id))
                .max()?
        };
        match queues {
            0 => groups
                .choose_own_group(0, false, 1)
                .or(Some(MIRRORED_TRANSIENT)),
            1..QUEUES_MAX => Some(largest),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_distant_or_busy_cluster_shares_no_group() {
        let suits = |members, round_trip_us, is_busy| {
            let (mut timings, mut peer) = (Timings::default(), NodeTiming::default());
            (peer.round_trip, peer.is_busy) = (Duration::from_micros(round_trip_us), is_busy);
            timings.members = members;
            timings.nodes = [(1, NodeTiming::default()), (2, peer)].into();
            suits_one_leader(&timings)
        };
        assert!(suits(3, 300, false));
        assert!(!suits(5, 300, false));
        assert!(!suits(3, 10_000, false));
        assert!(!suits(3, 300, true));
    }
}
