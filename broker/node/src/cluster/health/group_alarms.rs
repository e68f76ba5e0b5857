//! Finds the placed groups whose majority needs a node with an alarm.

use std::collections::BTreeSet;

use leveret_cluster::GroupId;

use crate::Node;
use crate::cluster::ClusterNode;

/// Whether a group has a majority among the nodes that are `up`, but only with an `alarmed` one.
fn needs_alarmed(voters: &BTreeSet<u64>, up: &BTreeSet<u64>, alarmed: &BTreeSet<u64>) -> bool {
    let reachable = voters & up;
    reachable.len() * 2 > voters.len() && (&reachable - alarmed).len() * 2 <= voters.len()
}

impl Node {
    /// Brings the blocked groups in line with the alarms and the reachable nodes.
    pub(crate) fn review_group_alarms(&self, cluster: &ClusterNode) {
        let alarms = &self.alarms;
        if !alarms.is_raised() && alarms.groups.is_empty() {
            return;
        }
        let mut alarmed: BTreeSet<u64> = alarms.others().iter().map(|(id, ..)| *id).collect();
        alarmed.extend((alarms.memory() || alarms.disk()).then(|| cluster.id()));
        let up = cluster.up_nodes();
        let mut blocked: BTreeSet<GroupId> = {
            let topology = self.topology();
            topology.placed_groups().map(|(id, _)| id).collect()
        };
        blocked.retain(|group| needs_alarmed(&cluster.voters_of(*group), &up, &alarmed));
        self.blocker
            .set_blocked_groups(blocked, || cluster.names_of(alarmed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_is_blocked_only_if_its_majority_needs_an_alarmed_node() {
        let blocked = |voters: &[u64], up: &[u64], alarmed: &[u64]| {
            let set = |ids: &[u64]| BTreeSet::from_iter(ids.iter().copied());
            needs_alarmed(&set(voters), &set(up), &set(alarmed))
        };
        let (three, all): (&[u64], &[u64]) = (&[1, 2, 3], &[1, 2, 3, 4, 5]);
        assert!(!blocked(three, all, &[3, 4]));
        assert!(blocked(three, all, &[2, 3]));
        assert!(blocked(three, &[2, 3, 4, 5], &[3]));
        assert!(blocked(&[3], all, &[3]));
        assert!(!blocked(three, &[3, 4, 5], &[3]), "it commits nothing");
    }
}
