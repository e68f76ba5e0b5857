//! Assigns background jobs, such as shovels and federation links, to nodes.
//!
//! The technique is rendezvous hashing: of the available nodes, the one with the highest hash of
//! job and node runs the job. A node that leaves or returns therefore moves only its own jobs.
//! Each node decides from its own view, so during a failover a job may briefly run on two nodes or
//! on none.

use sha2::{Digest, Sha256};

use leveret_bytes::NodeId;

use crate::replicas::leadership::Leadership;
use crate::{Base, Presence};

/// One node's view of which nodes run jobs. Equal values assign all jobs alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Assignment {
    own: NodeId,
    /// Empty if this node serves no clients.
    available: Vec<NodeId>,
}

/// Whether this node may run jobs. `leadership` is `None` on a standalone node.
pub(crate) fn serves_jobs(base: &Base, leadership: Option<&Leadership>) -> bool {
    let state = base.serving_state();
    // Suspended listeners refuse only new clients, and jobs connect in process.
    let serves = state.is_listening() || state.is_suspended();
    let has_quorum = leadership.is_none_or(|it| !it.detector.is_cut_off());
    serves && state.presence() == Presence::Here && has_quorum
}

impl Assignment {
    /// The current assignment.
    pub(crate) fn current(base: &Base, leadership: Option<&Leadership>) -> Assignment {
        if !serves_jobs(base, leadership) {
            return Assignment::default();
        }
        let own = leadership.map_or(NodeId(0), |leadership| leadership.groups.id());
        let available = leadership.map_or_else(|| vec![own], Leadership::available_nodes);
        Assignment { own, available }
    }

    /// Whether this node runs the job that `key` identifies.
    pub fn is_mine(&self, key: &[&str]) -> bool {
        // Part of the protocol between nodes: all builds must compute the same weights.
        let weight = |node: &&NodeId| {
            let mut hash = Sha256::new_with_prefix(node.to_le_bytes());
            for part in key {
                hash.update(part);
                hash.update([0]);
            }
            hash.finalize()
        };
        self.available.iter().max_by_key(weight) == Some(&self.own)
    }
}

impl Leadership {
    /// The reachable nodes that are not drained or leaving. Nodes that decline leaderships, because
    /// they are starting, stopping or sick, count only if all do.
    fn available_nodes(&self) -> Vec<NodeId> {
        let up = self.detector.up_nodes();
        let accepts = |node: &NodeId| {
            if *node == self.groups.id() {
                self.reachability_report(&up).contains(&node.0)
            } else {
                self.detector.accepts_leadership(*node)
            }
        };
        let members = up
            .iter()
            .copied()
            .filter(|node| !self.holders.must_not_lead(*node));
        let (accepting, declining): (Vec<NodeId>, Vec<NodeId>) = members.partition(accepts);
        if accepting.is_empty() {
            declining
        } else {
            accepting
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The node that runs each of 300 jobs. Fails unless exactly one does.
    fn runners(available: &[NodeId]) -> Vec<NodeId> {
        let runner = |job: u32| {
            let runs = |own: &NodeId| {
                let (own, available) = (*own, available.to_vec());
                Assignment { own, available }.is_mine(&["/", &job.to_string()])
            };
            let runners: Vec<NodeId> = (1..=3).map(NodeId).filter(runs).collect();
            assert_eq!(runners.len(), 1, "job {job}");
            runners[0]
        };
        (0..300).map(runner).collect()
    }

    #[test]
    fn jobs_are_spread_and_only_those_of_a_lost_node_move() {
        let before = runners(&[1, 2, 3].map(NodeId));
        for node in (1..=3).map(NodeId) {
            let share = before.iter().filter(|runner| **runner == node).count();
            assert!((70..=130).contains(&share), "node {node} runs {share}");
        }
        for (before, after) in before.into_iter().zip(runners(&[1, 3].map(NodeId))) {
            assert!(before == after || before == NodeId(2));
        }
        assert!(!Assignment::default().is_mine(&["/", "job"]));
    }
}
