//! The commands that request, start, switch and abort moves.

use leveret_bytes::{ClusterFeature, GroupId, NodeId, QueueId};
use serde::{Deserialize, Serialize};

use super::{
    Destination, GroupHistory, MOVE_QUEUES_MAX, MoveObstacle, MovePlan, MoveTarget, OpenMove,
    ReplicaChoice, SHARING_QUEUES_MAX,
};
use crate::model::QueueInfo;
use crate::outcome::Outcome;
use crate::placement::{PLACED_DURABLE, PLACED_TRANSIENT, ReplicaClass};
use crate::refusal::Refusal;
use crate::state::Topology;

/// A change of the [`Moves`](super::Moves). It needs cluster version 8.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveChange {
    /// Chooses the replicas of these queues.
    Choose(Vec<QueueId>, ReplicaChoice),
    /// Sends each queue to another group of its class.
    Assign(Vec<(QueueId, GroupId)>),
    /// Gives the class of this placed group a further group, unless it has all that it may have.
    Widen(GroupId),
    /// Records the [target](super::Wish::target) of those of `queues` that lack one and ask for
    /// `class`. It needs cluster version 10.
    Direct {
        /// The queues, all of one durability.
        queues: Vec<QueueId>,
        /// The class of the target, or `None` for a base group.
        class: Option<ReplicaClass>,
        /// The target, unless no group can take the queues now.
        target: Option<MoveTarget>,
    },
    /// Opens a move for those of `queues` that have the same destination as the first.
    Start {
        /// The group of the queues.
        source: GroupId,
        /// The target if the queues are to be on every node. `source` stands for none.
        base: GroupId,
        /// See [`OpenMove::token`].
        token: u64,
        /// The queues.
        queues: Vec<QueueId>,
        /// The proposer's choice, from cluster version 9 on. Otherwise the state machine chooses.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        plan: Option<MovePlan>,
    },
    /// Records why these queues cannot start to move. It needs cluster version 9.
    Wait(Vec<QueueId>, MoveObstacle),
    /// Records [`OpenMove::percent`] for the move with this id.
    Progress(u64, u8),
    /// Closes a move, and gives its queues to the target. Both groups must have committed its fence.
    Switch {
        /// The move's id.
        id: u64,
        /// The node, the boot number and the last applied batch of each session of the source.
        cut: Vec<(NodeId, u64, u64)>,
    },
    /// Closes the move with this id, and leaves its queues in the source.
    Abort(u64, MoveObstacle),
    /// Gives queues to the group that has their messages. Only a forced recovery may propose this,
    /// before either group serves.
    Recover {
        /// The group that the metadata name.
        source: GroupId,
        /// The group that has the messages.
        target: GroupId,
        /// The queues.
        queues: Vec<QueueId>,
    },
}

pub(super) fn is_durable(group: GroupId) -> bool {
    group < PLACED_DURABLE.end
}

impl Topology {
    /// Whether a queue's destination has a group that is in no move, or can get one. `base` is as
    /// in [`MoveChange::Start`].
    pub fn can_start_move(&self, queue: &QueueInfo, base: GroupId) -> bool {
        let is_free = |group| self.table.moves.of_group(group).is_none();
        is_free(queue.group)
            && match self.destination_of(queue) {
                Destination::Group(group) => is_free(group),
                Destination::Everywhere if base == queue.group => !self.is_misplaced(queue),
                Destination::Everywhere => is_free(base),
                Destination::Class(class) => {
                    let groups = || self.groups_of(&class, is_durable(queue.group));
                    groups().count() < self.groups_wanted(&class)
                        || groups().any(|(id, _)| is_free(id))
                }
            }
    }

    pub(crate) fn apply_move_change(
        &mut self,
        index: u64,
        change: &MoveChange,
    ) -> Result<Outcome, Refusal> {
        if !self.has_moves() {
            return Err(Refusal::precondition(
                "moving queues needs a cluster whose upgrade is finalized",
            ));
        }
        let mut outcome = Outcome {
            changed: true,
            ..Outcome::default()
        };
        let closed = || Refusal::precondition("the move has ended");
        match change {
            MoveChange::Choose(queues, choice) => {
                for id in queues {
                    if let Some(queue) = self.queue_by_id(*id).cloned() {
                        self.choose_replicas(&queue, *choice);
                        self.leave_resized_group(index, &queue);
                    }
                }
            }
            MoveChange::Assign(queues) => queues
                .iter()
                .for_each(|(id, group)| self.assign(*id, *group)),
            MoveChange::Widen(group) => {
                let durable = is_durable(*group);
                if let Some(class) = self.class_in(*group).cloned()
                    && self.groups_of(&class, durable).count() < self.groups_wanted(&class)
                {
                    let nodes = self.initial_nodes(&class, durable);
                    self.add_group(index, class, durable, &nodes);
                }
            }
            MoveChange::Direct {
                queues,
                class,
                target,
            } => self.direct(index, queues, class.as_ref(), target.as_ref()),
            MoveChange::Start {
                source,
                base,
                token,
                queues,
                plan,
            } => {
                let plan = plan
                    .as_ref()
                    .filter(|_| ClusterFeature::PlannedMoves.is_on(self));
                self.start_move(index, (*source, *base), *token, queues, plan)?;
            }
            MoveChange::Wait(queues, obstacle) => {
                self.table.moves.set_obstacle(queues, Some(obstacle));
            }
            MoveChange::Progress(id, percent) => {
                let open = self.table.moves.open.iter_mut().find(|open| open.id == *id);
                let open = open.ok_or_else(closed)?;
                open.percent = *percent;
                let queues = open.queues.clone();
                self.table.moves.set_obstacle(&queues, None);
            }
            MoveChange::Switch { id, cut } => {
                let open = self.table.moves.close(*id).ok_or_else(closed)?;
                self.switch((open.source, open.target), &open.queues, cut, &mut outcome);
            }
            MoveChange::Recover {
                source,
                target,
                queues,
            } => {
                // No driver has survived. The wishes start the other moves again.
                self.table.moves.open.clear();
                self.table.moves.revision += 1;
                self.switch((*source, *target), queues, &[], &mut outcome);
            }
            MoveChange::Abort(id, obstacle) => {
                let open = self.table.moves.close(*id).ok_or_else(closed)?;
                self.table.moves.set_obstacle(&open.queues, Some(obstacle));
            }
        }
        Ok(outcome)
    }

    /// Whether two groups have the same class and durability.
    pub(super) fn are_alike(&self, group: GroupId, other: GroupId) -> bool {
        let is_placed = |id| PLACED_DURABLE.contains(&id) || PLACED_TRANSIENT.contains(&id);
        is_durable(group) == is_durable(other)
            && is_placed(group) == is_placed(other)
            && self.class_in(group) == self.class_in(other)
    }

    fn start_move(
        &mut self,
        id: u64,
        (source, base): (GroupId, GroupId),
        token: u64,
        queues: &[QueueId],
        plan: Option<&MovePlan>,
    ) -> Result<(), Refusal> {
        let busy = || Refusal::precondition("no target group is free");
        let wishes = &self.table.moves.wishes;
        let known = queues
            .iter()
            .take(plan.map_or(MOVE_QUEUES_MAX, |_| SHARING_QUEUES_MAX))
            .filter_map(|id| self.queue_by_id(*id));
        let wishing = known.filter(|queue| queue.group == source && wishes.contains_key(&queue.id));
        let (misplaced, met): (Vec<_>, Vec<_>) =
            wishing.cloned().partition(|queue| self.is_misplaced(queue));
        if let Some(first) = misplaced.first() {
            if plan.is_none() && !self.can_start_move(first, base) {
                return Err(busy());
            }
            let wanted = self.destination_of(first);
            let along = misplaced
                .iter()
                .filter(|queue| self.destination_of(queue) == wanted);
            let mut queues: Vec<QueueId> = along.map(|queue| queue.id).collect();
            queues.sort_unstable();
            queues.dedup();
            let target = match (plan, wanted) {
                (Some(plan), wanted) => {
                    let target = self.planned_target(id, source, &wanted, plan)?;
                    self.table.moves.set_obstacle(&queues, None);
                    target
                }
                (None, Destination::Group(group)) => group,
                (None, Destination::Everywhere) => base,
                (None, Destination::Class(class)) => {
                    let open = self.table.moves.open.iter();
                    let mut unfit = self.resized_groups();
                    unfit.extend(open.flat_map(|open| [open.source, open.target]));
                    self.choose_group_except(&unfit, id, class, is_durable(source), source)
                        .ok_or_else(busy)?
                }
            };
            self.history(source);
            self.history(target);
            self.table.moves.open.push(OpenMove {
                id,
                source,
                target,
                token,
                queues,
                percent: 0,
                bytes: plan.map_or(0, |plan| plan.bytes),
            });
            self.table.moves.revision += 1;
        }
        // The default count, or the name of an ending queue, has changed since the wish.
        for queue in met {
            self.table.moves.wishes.remove(&queue.id);
        }
        Ok(())
    }

    fn history(&mut self, group: GroupId) -> &mut GroupHistory {
        let generation = self.formed(group).map_or(0, |formed| formed.generation);
        self.table
            .moves
            .groups
            .entry(group)
            .or_insert(GroupHistory {
                first_range: generation,
                highest_range: generation,
                ..GroupHistory::default()
            })
    }

    fn switch(
        &mut self,
        (from, to): (GroupId, GroupId),
        queues: &[QueueId],
        cut: &[(NodeId, u64, u64)],
        outcome: &mut Outcome,
    ) {
        let source = self.history(from);
        source.switches += 1;
        source
            .cut
            .extend(cut.iter().map(|&(node, boot, batch)| (node, (boot, batch))));
        let highest_range = source.highest_range;
        let target = self.history(to);
        target.switches += 1;
        target.highest_range = target.highest_range.max(highest_range);
        for id in queues {
            let Some(before) = self
                .queue_by_id(*id)
                .filter(|queue| queue.group == from)
                .cloned()
            else {
                continue;
            };
            self.table.moves.wishes.remove(id);
            self.table.count_queue(from, -1);
            self.table.count_queue(to, 1);
            if before.auto_delete {
                self.history(from).arrived.remove(id);
                self.history(to).arrived.insert(*id);
            }
            let Some(vhost) = self.vhosts.get_mut(&before.vhost) else {
                continue;
            };
            let after = QueueInfo {
                group: to,
                ..QueueInfo::clone(&before)
            };
            if is_durable(from) || !is_durable(to) {
                vhost.replace_queue(before, after, outcome);
                continue;
            }
            let after = vhost.as_durable(&after);
            vhost.replace_queue(before, after.clone(), outcome);
            // The queue may have asked for other replicas during the move.
            self.wish(&after, None);
        }
    }

    /// A placed group that has no queue and expects none, for a class that finds no unused id.
    pub(in crate::placement) fn unused_group(
        &self,
        ids: std::ops::Range<GroupId>,
    ) -> Option<GroupId> {
        let moves = &self.table.moves;
        let is_unused = |id: &GroupId| {
            self.queues_in(*id) == 0
                && moves.of_group(*id).is_none()
                && moves
                    .wishes
                    .values()
                    .all(|wish| wish.group.or(wish.target) != Some(*id))
        };
        ids.start
            .up_to(ids.end)
            .find(is_unused)
            .filter(|_| self.has_moves())
    }
}
