//! The target that a planner has chosen for a move, and the facts that it chooses by.
//!
//! The planner knows the nodes' free space, which the state machine does not. The state machine
//! checks only that the plan is current and has the replicas that the queues ask for.

use std::collections::BTreeSet;

use leveret_bytes::{GroupId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

use super::Destination;
use super::change::is_durable;
use crate::placement::{PLACED_DURABLE, PLACED_TRANSIENT, ReplicaClass};
use crate::refusal::Refusal;
use crate::state::Topology;

/// The group to which queues move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveTarget {
    /// An existing group.
    Group(GroupId),
    /// A new group on these nodes, its first leader first.
    New(Vec<NodeId>),
}

/// A planner's decision to start a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePlan {
    /// The [revision](super::Moves::revision) whose reservations the planner has counted. Two
    /// planners therefore never reserve the same space.
    pub revision: u64,
    /// The target.
    pub target: MoveTarget,
    /// See [`OpenMove::bytes`](super::OpenMove::bytes).
    pub bytes: u64,
}

impl Topology {
    /// The class of the groups that can be a destination, or `None` for the base groups.
    pub fn class_at<'a>(&'a self, destination: &'a Destination) -> Option<&'a ReplicaClass> {
        match destination {
            Destination::Group(group) => self.class_in(*group),
            Destination::Everywhere => None,
            Destination::Class(class) => Some(class),
        }
    }

    /// The other groups of a class and durability that can take queues of `source`, and whether the
    /// class can get a further group.
    pub fn move_targets(
        &self,
        class: &ReplicaClass,
        durable: bool,
        source: GroupId,
    ) -> (Vec<GroupId>, bool) {
        let resized = self.resized_groups();
        let groups = self.groups_of(class, durable).map(|(id, _)| id);
        let groups = groups.filter(|id| *id != source && !resized.contains(id));
        let ids = if durable {
            PLACED_DURABLE
        } else {
            PLACED_TRANSIENT
        };
        let has_id =
            self.placed_group(GroupId(ids.end.0 - 1)).is_none() || self.unused_group(ids).is_some();
        (groups.collect(), has_id)
    }

    /// The nodes of a new group for moving queues. A node of a lower `unfitness` is preferred,
    /// unless the class names the other one.
    pub fn nodes_for_move(
        &self,
        class: &ReplicaClass,
        durable: bool,
        unfitness: &dyn Fn(NodeId) -> u8,
    ) -> Vec<NodeId> {
        self.ranked_nodes(class, durable, unfitness)
    }

    /// Checks a plan for the move `id`, and creates its target if that is new.
    pub(super) fn planned_target(
        &mut self,
        id: u64,
        source: GroupId,
        destination: &Destination,
        plan: &MovePlan,
    ) -> Result<GroupId, Refusal> {
        let outdated = || Refusal::precondition("the plan of the move is outdated");
        let moves = &self.table.moves;
        if plan.revision != moves.revision || moves.of_group(source).is_some() {
            return Err(outdated());
        }
        let class = self.class_at(destination);
        let durable = destination.is_durable(source);
        let target = match &plan.target {
            MoveTarget::Group(group) => {
                let is_free = *group != source && moves.of_group(*group).is_none();
                let is_alike = is_durable(*group) == durable;
                (is_free && is_alike && self.class_in(*group) == class).then_some(*group)
            }
            MoveTarget::New(_) => {
                let class = class.cloned();
                self.group_for(id, class.as_ref(), durable, &plan.target)
            }
        };
        target.ok_or_else(outdated)
    }

    /// The id of a target, which is created if it is new. `None` if its nodes cannot have it.
    pub(super) fn group_for(
        &mut self,
        index: u64,
        class: Option<&ReplicaClass>,
        durable: bool,
        target: &MoveTarget,
    ) -> Option<GroupId> {
        match target {
            MoveTarget::Group(group) => Some(*group),
            MoveTarget::New(nodes) => {
                let eligible = self.eligible_nodes().map(|node| node.id);
                let known = BTreeSet::from_iter(eligible.filter(|node| nodes.contains(node)));
                let class = class.filter(|_| known.len() == nodes.len())?;
                self.add_group(index, class.clone(), durable, nodes)
            }
        }
    }

    /// Applies [`MoveChange::Direct`](super::MoveChange::Direct).
    pub(super) fn direct(
        &mut self,
        index: u64,
        queues: &[QueueId],
        class: Option<&ReplicaClass>,
        target: Option<&MoveTarget>,
    ) {
        let known = queues.iter().filter_map(|id| self.queue_by_id(*id));
        let current = known.filter(|queue| {
            self.is_undirected(queue) && self.class_at(&self.destination_of(queue)) == class
        });
        let sources = Vec::from_iter(current.map(|queue| (queue.id, queue.group)));
        let Some(durable) = sources.first().map(|(_, source)| is_durable(*source)) else {
            return;
        };
        let group = target.and_then(|target| self.group_for(index, class, durable, target));
        for (id, source) in sources {
            let alike = group.filter(|group| is_durable(*group) == is_durable(source));
            if let Some(wish) = self.table.moves.wishes.get_mut(&id) {
                wish.target = alike.or(Some(source));
            }
        }
    }
}
