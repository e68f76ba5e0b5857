//! Refuses a drain that would leave a queue group without a majority once all drained nodes stop.

use std::collections::BTreeSet;

use leveret_bytes::NodeId;

use crate::model::{NodeInfo, NodeState};
use crate::refusal::Refusal;
use crate::state::Topology;

impl Topology {
    /// Checks that each queue group of `node` keeps a majority of nodes that are not drained and for
    /// which `is_up` holds. A group without queues, or without another drained node, always passes.
    ///
    /// # Errors
    /// Names the drained nodes of the first group that does not.
    pub(crate) fn check_drained_groups(
        &self,
        node: NodeId,
        is_up: impl Fn(&NodeInfo) -> bool,
    ) -> Result<(), Refusal> {
        if !self.has_placement() {
            return Ok(());
        }
        let members = self.nodes().filter(|n| n.state != NodeState::Joining);
        let base: BTreeSet<NodeId> = members.map(|n| n.id).collect();
        let used = self
            .placed_groups()
            .filter(|(id, _)| self.queues_in(*id) > 0);
        let placed = used.map(|(id, group)| (Some(id), group.voters().collect()));
        for (group, voters) in std::iter::once((None, base)).chain(placed) {
            let others = self
                .nodes()
                .filter(|n| n.id != node && voters.contains(&n.id));
            let (drained, stay): (Vec<_>, Vec<_>) = others
                .filter(|n| is_up(n))
                .partition(|info| info.maintenance);
            if !voters.contains(&node) || drained.is_empty() || stay.len() * 2 > voters.len() {
                continue;
            }
            let names: Vec<&str> = drained.iter().map(|info| &*info.name).collect();
            let (names, count) = (names.join(", "), voters.len());
            let whole = match group {
                Some(id) => format!("the {count} replicas of group {id}"),
                None => format!("the cluster's {count} nodes"),
            };
            return Err(Refusal::precondition(format!(
                "{names} is drained too, and without both there would be no majority of {whole}: \
                 revive {names} first, or start it again"
            )));
        }
        Ok(())
    }
}
