//! Decides whether a node can stop, and whether a group has all its replicas. It is pure.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, NodeId};
use litemap::LiteMap;

/// Why a voter does not count towards a majority. An operator is told about the lowest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Obstacle {
    Unreachable,
    /// The node may be far behind, and publishers are blocked once it is needed.
    Alarm,
    /// The node has been told that it is safe to stop.
    Drained,
    /// The replica lags, recovers from a loss of data, or has not shown that it is current.
    Behind,
}

/// The replicas of one group, by node id.
#[derive(Clone, Debug, Default)]
pub(crate) struct GroupView {
    pub(crate) id: GroupId,
    /// The voters. During a change, the old and the new ones each need a majority (Raft paper,
    /// section 6).
    pub(crate) configs: Vec<BTreeSet<NodeId>>,
    /// The nodes that get a vote as soon as they have caught up.
    pub(super) arriving: BTreeSet<NodeId>,
    /// The nodes that may lose their vote at any time.
    pub(super) departing: BTreeSet<NodeId>,
    pub(super) obstacles: LiteMap<NodeId, Obstacle>,
    /// The reachable voters that lack committed entries.
    pub(super) behind: BTreeSet<NodeId>,
    /// The reachable voters that have lost their log in a power cut.
    pub(crate) lost_logs: BTreeSet<NodeId>,
    /// The number of voters that the group can and should have in this cluster.
    pub(super) wanted: usize,
    /// The group is placed, has no queue, and is not the target of a move.
    pub(super) is_unused: bool,
    /// The group's queues asked for one replica, so no other node can stand in.
    pub(super) is_unreplicated: bool,
}

/// The voters of a group that would be no majority without a node.
pub(super) struct Shortfall<'a> {
    pub(super) group: &'a GroupView,
    pub(super) voters: usize,
    /// The other voters that do not count.
    pub(super) missing: Vec<(Obstacle, NodeId)>,
    /// The majority needs only replicas that are catching up.
    pub(super) is_transient: bool,
}

impl GroupView {
    pub(crate) fn has_voter(&self, node: NodeId) -> bool {
        self.configs.iter().any(|voters| voters.contains(&node))
    }

    /// The voters that remain when the pending removals are done.
    fn staying(&self) -> BTreeSet<NodeId> {
        let last = self.configs.last();
        last.map_or_else(BTreeSet::new, |voters| voters - &self.departing)
    }

    /// Whether the nodes for which `counts` holds are a majority.
    pub(crate) fn has_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let mut configs = self.configs.iter();
        configs.all(|voters| voters.iter().filter(|id| counts(**id)).count() * 2 > voters.len())
    }

    /// Whether the group has all its voters, and the reachable ones are current and a majority.
    pub(super) fn is_synchronised(&self) -> bool {
        let is_reachable = |id| self.obstacles.get(&id) != Some(&Obstacle::Unreachable);
        self.configs.len() == 1
            && self.staying().len() >= self.wanted
            && self.behind.is_empty()
            && self.has_majority(is_reachable)
    }

    /// Returns `None` if the group can spare `node`. Every check and command that calls a node
    /// safe to stop asks this function.
    ///
    /// A pending change of the voters can commit just before the node stops, so the voters after
    /// that change need a majority too.
    pub(super) fn shortfall_without(&self, node: NodeId) -> Option<Shortfall<'_>> {
        if self.is_unused || !(self.has_voter(node) || self.arriving.contains(&node)) {
            return None;
        }
        let mut future = self.staying();
        future.extend(self.arriving.get(&node));
        let future = Some(&future).filter(|voters| !voters.is_empty());
        let shortfalls = self.configs.iter().chain(future).filter_map(|voters| {
            let others = || voters.iter().filter(|id| **id != node);
            let missing = others().filter_map(|id| Some((*self.obstacles.get(id)?, *id)));
            let missing: Vec<(Obstacle, NodeId)> = missing.collect();
            let available = others().count() - missing.len();
            let behind = missing.iter().filter(|(why, _)| *why == Obstacle::Behind);
            let is_transient = (available + behind.count()) * 2 > voters.len();
            (available * 2 <= voters.len()).then_some(Shortfall {
                group: self,
                voters: voters.len(),
                missing,
                is_transient,
            })
        });
        shortfalls.min_by_key(|shortfall| shortfall.is_transient)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(configs: &[&[NodeId]]) -> GroupView {
        let voters = |ids: &&[NodeId]| ids.iter().copied().collect();
        GroupView {
            configs: configs.iter().map(voters).collect(),
            wanted: 3,
            ..GroupView::default()
        }
    }

    fn needed(group: &GroupView) -> Vec<NodeId> {
        Vec::from_iter(
            (1..=5)
                .map(NodeId)
                .filter(|node| group.shortfall_without(*node).is_some()),
        )
    }

    #[test]
    fn voter_with_an_obstacle_makes_the_others_needed() {
        let mut three = group(&[&[1, 2, 3].map(NodeId)]);
        assert!(needed(&three).is_empty() && three.is_synchronised());
        for obstacle in [Obstacle::Unreachable, Obstacle::Drained, Obstacle::Behind] {
            three.obstacles.insert(NodeId(3), obstacle);
            assert_eq!(needed(&three), [1, 2].map(NodeId));
            let is_transient = three.shortfall_without(NodeId(1)).unwrap().is_transient;
            assert_eq!(is_transient, obstacle == Obstacle::Behind);
        }
    }

    #[test]
    fn voters_before_and_after_a_change_need_a_majority() {
        let joint = group(&[&[1, 2].map(NodeId), &[1, 2, 3].map(NodeId)]);
        let mut shrinking = group(&[&[1, 2, 3].map(NodeId)]);
        shrinking.departing.insert(NodeId(3));
        let mut growing = group(&[&[NodeId(1)]]);
        growing.arriving.insert(NodeId(2));
        for changing in [joint, shrinking, growing] {
            assert_eq!(needed(&changing), [1, 2].map(NodeId), "{changing:?}");
            assert!(!changing.is_synchronised());
        }
    }
}
