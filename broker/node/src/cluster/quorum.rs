//! Whether this node can reach a majority of the voters, and for how long it could not.

use std::collections::BTreeSet;
use std::time::Duration;

use leveret_cluster::raft::types::node_of;
use leveret_cluster::silence::CONNECTION_ENDS_AFTER;
use leveret_host::Age;

use crate::cluster::ClusterNode;
use crate::cluster::tick::LEASE_RENEWAL_INTERVAL;

/// A node without a majority for this long is cut off: peers may lead what it led. It keeps its
/// clients for at least this long.
const CUT_OFF_TIMEOUT: Duration = Duration::from_millis(2000);

// Disconnected clients move to other nodes. By then their requests must not still be in a socket,
// from where they would arrive once the partition heals.
const _: () = assert!(
    LEASE_RENEWAL_INTERVAL.as_millis() + CONNECTION_ENDS_AFTER.as_millis()
        < CUT_OFF_TIMEOUT.as_millis()
);

impl ClusterNode {
    /// The voters of the metadata group; empty until this node knows them.
    pub fn voters(&self) -> BTreeSet<u64> {
        let metadata = self.metadata.get();
        metadata.map_or_else(BTreeSet::new, |raft| {
            raft.membership().voter_ids().map(node_of).collect()
        })
    }

    /// Describes the missing voters if this node cannot reach a majority; `None` if it can.
    pub fn missing_majority(&self) -> Option<String> {
        let (up, voters) = (self.up_nodes(), self.voters());
        let heard = voters.intersection(&up).count();
        if heard * 2 > voters.len() {
            return None;
        }
        let missing: Vec<String> = voters
            .difference(&up)
            .map(|node| self.name_of(*node))
            .collect();
        Some(format!(
            "this node hears no majority of the cluster: {heard} of {} nodes, not {}",
            voters.len(),
            missing.join(", ")
        ))
    }

    /// How long this node has known that it lacks a majority; zero if it has one. Time for which
    /// the process was paused before it noticed does not count.
    pub fn without_majority(&self) -> Duration {
        let since = *self.minority_since.lock();
        since.map_or(Duration::ZERO, |since| since.age())
    }

    /// Whether this node has lacked a majority for so long that peers may lead what it led.
    pub fn is_cut_off(&self) -> bool {
        self.without_majority() >= CUT_OFF_TIMEOUT
    }

    /// Whether this node and its connected peers are a majority of the voters.
    pub(super) fn has_majority(&self) -> bool {
        self.are_majority(&self.up_nodes())
    }

    pub(super) fn are_majority(&self, nodes: &BTreeSet<u64>) -> bool {
        let voters = self.voters();
        nodes.intersection(&voters).count() * 2 > voters.len()
    }
}
