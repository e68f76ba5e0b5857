//! Rebuilds a durable placed group from its last replica, after the operator has forgotten so many
//! of its nodes that it can never commit again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use leveret_cluster::{GroupId, is_durable};
use leveret_topology::{NodeState, PlacementChange, ReplicaState, Topology};

use crate::cluster::ClusterNode;

/// How long such a group must have had no leader. This outlasts several elections.
const LEADERLESS_DELAY: Duration = Duration::from_secs(10);

/// Per group, since when it has lacked both a leader and the nodes for a majority.
#[derive(Default)]
pub(crate) struct LostMajorities(BTreeMap<GroupId, Instant>);

/// The change that continues a durable placed group from one running voter, if half of its voters
/// or more are down and being removed from the cluster.
pub fn survivor(topology: &Topology, group: GroupId) -> Option<PlacementChange> {
    let placed = topology.placed_group(group).filter(|_| is_durable(group))?;
    let may_vote = |node: &u64| {
        placed
            .replica(*node)
            .is_some_and(|r| r.state != ReplicaState::Adding)
    };
    let voters = || {
        placed
            .holders()
            .filter(may_vote)
            .filter_map(|id| topology.node(id))
    };
    let lost = voters().filter(|node| node.state == NodeState::Leaving && !node.up);
    if lost.count() * 2 < voters().count() {
        return None;
    }
    let node = voters().find(|node| node.state == NodeState::Member && node.up)?;
    Some(PlacementChange::Inherit {
        group,
        revision: placed.revision,
        node: node.id,
    })
}

impl ClusterNode {
    /// On the metadata leader, continues each group that is due from its surviving replica.
    pub(crate) fn rescue_groups(&self, lost: &mut LostMajorities) {
        let Some(node) = self.node().filter(|_| self.metadata_leader().is_some()) else {
            return lost.0.clear();
        };
        let mut due: BTreeMap<GroupId, PlacementChange> = {
            let topology = node.topology();
            let groups = topology.placed_groups();
            let of = |(group, _)| Some((group, survivor(&topology, group)?));
            groups.filter_map(of).collect()
        };
        due.retain(|group, _| self.session(*group).is_some_and(|s| s.leader().is_none()));
        lost.0.retain(|group, _| due.contains_key(group));
        for (group, change) in due {
            let since = *lost.0.entry(group).or_insert_with(Instant::now);
            if since.elapsed() >= LEADERLESS_DELAY {
                lost.0.remove(&group);
                tracing::warn!(
                    group,
                    "the majority of a group was on forgotten nodes; rebuilding it from one \
                     surviving replica. Messages that were confirmed without that replica are lost"
                );
                self.report_placement(change);
            }
        }
    }
}
