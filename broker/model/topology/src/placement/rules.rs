//! An operator's choices for the members of one placed group.
//!
//! They leave the group's class alone, so the class needs no further group, and they move no
//! replica: the planner reads them.

use std::collections::BTreeSet;

use leveret_bytes::NodeId;
use serde::{Deserialize, Serialize};

use super::{GroupTable, PlacedGroup};

/// The changes to a group requested by `add_member`, `delete_member`, `grow` and `shrink`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRules {
    /// The number of replicas beyond those of the class.
    pub extra: u8,
    /// The nodes that are to hold a replica.
    pub pinned: BTreeSet<NodeId>,
    /// The nodes that are to hold none.
    pub excluded: BTreeSet<NodeId>,
}

impl MemberRules {
    pub(super) fn is_empty(&self) -> bool {
        *self == MemberRules::default()
    }
}

impl PlacedGroup {
    /// The number of replicas that the group is to have, if the cluster has enough nodes.
    pub fn replicas_wanted(&self) -> usize {
        usize::from(self.class.count) + usize::from(self.rules.extra)
    }

    /// The nodes that have a replica that stays, or that an operator has asked to get one.
    fn intended(&self) -> BTreeSet<NodeId> {
        let all = self.targets().chain(self.rules.pinned.iter().copied());
        all.filter(|node| !self.rules.excluded.contains(node))
            .collect()
    }

    /// Whether an operator has left the group with fewer replicas than its class has.
    pub(super) fn is_reduced(&self) -> bool {
        !self.rules.excluded.is_empty() && self.intended().len() < usize::from(self.class.count)
    }

    /// Asks for an extra replica on `node`. A group that lacks a replica merely admits the node
    /// again, because a needless pin would keep the replica from ever moving.
    pub(super) fn pin(&mut self, node: NodeId) {
        let intended = self.intended();
        if !intended.contains(&node) && intended.len() >= self.replicas_wanted() {
            self.rules.extra = self.rules.extra.saturating_add(1);
            self.rules.pinned.insert(node);
        }
        self.rules.excluded.remove(&node);
    }

    /// Keeps `node` out of the group. Its replica is replaced, unless the group has an extra one.
    pub(super) fn exclude(&mut self, node: NodeId) {
        self.release(node);
        self.rules.excluded.insert(node);
    }

    /// Gives up an extra replica, if there is one, for the replica that `node` is about to lose.
    fn release(&mut self, node: NodeId) {
        if self.intended().contains(&node) {
            self.rules.extra = self.rules.extra.saturating_sub(1);
        }
        self.rules.pinned.remove(&node);
    }
}

impl GroupTable {
    /// Sets whether a node is to hold no placed replica.
    pub(super) fn set_vacated(&mut self, node: NodeId, vacated: bool) {
        let settings = self.nodes.entry(node).or_default();
        if vacated && !settings.vacated {
            let groups = self.groups.values_mut();
            groups.for_each(|group| group.release(node));
        }
        settings.vacated = vacated;
    }

    /// Ends the absence of a node that has announced itself.
    pub(crate) fn mark_present(&mut self, node: NodeId) {
        if let Some(settings) = self.nodes.get_mut(&node) {
            settings.absent = false;
        }
    }
}
