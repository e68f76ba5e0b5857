//! Decides which queues are to move. Only a change of a queue's request or durability, or an
//! operator, moves it.

use std::sync::Arc;

use leveret_bytes::{ClusterFeature, GroupId, QueueId};
use serde::{Deserialize, Serialize};

use super::Wish;
use super::change::is_durable;
use crate::model::{Arguments, Marks, QueueInfo};
use crate::ops::ending::is_ownerless;
use crate::placement::{ReplicaClass, ReplicaRequest};
use crate::policy::Effective;
use crate::setting::TARGET_GROUP_SIZE;
use crate::state::Topology;

/// An operator's choice for one queue. It holds until a policy changes the queue's request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaChoice {
    /// The replicas that the queue's arguments and policies ask for.
    Policy,
    /// A replica on every node.
    All,
    /// This many replicas.
    Count(u8),
}

/// Where a queue is to be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Destination {
    /// In this group.
    Group(GroupId),
    /// In any base group.
    Everywhere,
    /// In any group of this class.
    Class(ReplicaClass),
}

impl Destination {
    /// Whether the groups to which queues of `source` move for this destination are durable.
    pub fn is_durable(&self, source: GroupId) -> bool {
        match self {
            Destination::Group(group) => is_durable(*group),
            Destination::Everywhere | Destination::Class(_) => is_durable(source),
        }
    }
}

impl Topology {
    /// Whether a queue of a cluster is not at its [`Topology::destination_of`].
    pub fn is_misplaced(&self, queue: &QueueInfo) -> bool {
        self.has_placement() && !self.is_at(queue.group, &self.destination_of(queue))
    }

    /// Whether a queue's group has fewer replicas than the queue asks for, or none on a node that
    /// it names. Only a move changes that.
    pub fn lacks_replicas(&self, queue: &QueueInfo) -> bool {
        // Before cluster version 11 an ownerless queue loses its policies, and stays in its group.
        if is_ownerless(queue.policy_name()) {
            return false;
        }
        if self.class_in(queue.group).is_none() || !self.is_misplaced(queue) {
            return false;
        }
        let (destination, holders) = (self.destination_of(queue), self.holders_of(queue.group));
        let (own, wanted) = (Destination::Group(queue.group), self.class_at(&destination));
        let named = wanted.map_or(&[][..], |class| &class.nodes);
        let mut others = self
            .eligible_nodes()
            .filter(|node| !holders.contains(&node.id));
        wanted != self.class_in(queue.group)
            && (self.replica_count(&destination) > self.replica_count(&own)
                || others.any(|node| named.contains(&node.name)))
    }

    /// The number of replicas that a queue has at a destination.
    pub fn replica_count(&self, destination: &Destination) -> usize {
        let wanted = match destination {
            Destination::Group(group) => self
                .placed_group(*group)
                .map(|placed| placed.replicas_wanted()),
            Destination::Class(class) => Some(class.count.into()),
            Destination::Everywhere => None,
        };
        wanted.unwrap_or(usize::MAX).min(self.nodes.len())
    }

    /// Where a queue is to be.
    pub fn destination_of(&self, queue: &QueueInfo) -> Destination {
        let wish = self.table.moves.wishes.get(&queue.id);
        // If `shrink` has vacated every node, the queue goes to a base group, as a new queue does.
        let can_have_group = |class: &ReplicaClass| {
            let mut groups = self.groups_of(class, is_durable(queue.group));
            self.eligible_nodes().next().is_some()
                || groups.any(|(id, group)| id == queue.group || !group.is_reduced())
        };
        if let Some(group) = wish.and_then(|wish| wish.group) {
            return Destination::Group(group);
        }
        let requested = self
            .class_for(self.requested_replicas(queue))
            .filter(can_have_group)
            .map_or(Destination::Everywhere, Destination::Class);
        let target = wish.and_then(|wish| wish.target);
        target
            .filter(|target| self.is_at(*target, &requested))
            .map_or(requested, Destination::Group)
    }

    /// Whether a queue is to move, and waits for the metadata leader to plan its target.
    pub fn is_undirected(&self, queue: &QueueInfo) -> bool {
        let moves = &self.table.moves;
        let wish = moves.wishes.get(&queue.id);
        wish.is_some_and(|wish| wish.group.or(wish.target).is_none())
            && ClusterFeature::DirectedMoves.is_on(self)
            && moves.of_queue(queue.id).is_none()
            && self.is_misplaced(queue)
    }

    /// The queues for which [`Topology::is_undirected`] holds, in the order of their ids.
    pub fn undirected_queues(&self) -> impl Iterator<Item = &QueueInfo> {
        let ids = self.table.moves.wishes.keys();
        let queues = ids.filter_map(|id| Some(&**self.queue_by_id(*id)?));
        queues.filter(|queue| self.is_undirected(queue))
    }

    /// The replicas that a queue asks for, if any: by an operator's choice, its policies or its
    /// arguments.
    pub fn requested_replicas(&self, queue: &QueueInfo) -> Option<ReplicaRequest> {
        match self.table.moves.choices.get(&queue.id) {
            Some(ReplicaChoice::All) => Some(ReplicaRequest::All),
            Some(ReplicaChoice::Count(count)) => Some(ReplicaRequest::Count((*count).into())),
            Some(ReplicaChoice::Policy) | None => self.policy_request(queue),
        }
    }

    pub(crate) fn has_moves(&self) -> bool {
        !self.nodes.is_empty() && ClusterFeature::QueueMoves.is_on(self)
    }

    pub(super) fn class_in(&self, group: GroupId) -> Option<&ReplicaClass> {
        self.placed_group(group).map(|placed| &placed.class)
    }

    pub(super) fn is_at(&self, group: GroupId, destination: &Destination) -> bool {
        match destination {
            Destination::Group(chosen) => group == *chosen,
            Destination::Everywhere => self.class_in(group).is_none(),
            Destination::Class(class) => self.class_in(group) == Some(class),
        }
    }

    /// Raises `request` to the largest `target-group-size` of `policies`.
    fn with_target_size(
        &self,
        policies: Effective<'_>,
        request: Option<ReplicaRequest>,
    ) -> Option<ReplicaRequest> {
        let both =
            [false, true].map(|is_operator| policies.unmerged(TARGET_GROUP_SIZE, is_operator));
        let sizes = both.into_iter().filter_map(|size| size?.as_u64());
        // A standalone node's queues take the size along into a cluster.
        let applies = self.nodes.is_empty() || self.has_moves();
        match (request, sizes.max().filter(|_| applies)) {
            (None, size) => size.map(ReplicaRequest::Count),
            (Some(ReplicaRequest::Count(count)), Some(size)) => {
                Some(ReplicaRequest::Count(count.max(size)))
            }
            (request, _) => request,
        }
    }

    /// The request of a queue with `arguments` and `marks` under `policies`.
    pub(crate) fn request_under(
        &self,
        policies: Effective<'_>,
        arguments: &Arguments,
        marks: Marks,
    ) -> Option<ReplicaRequest> {
        let ha_mode = policies.ha_mode();
        self.with_target_size(
            policies,
            ReplicaRequest::of(arguments, marks, ha_mode.as_ref()),
        )
    }

    pub(crate) fn policy_request(&self, queue: &QueueInfo) -> Option<ReplicaRequest> {
        let vhost = self.vhost(&queue.vhost)?;
        if queue.marks.has_strict_policies {
            let policies = vhost.replica_policies(queue.policy_name(), queue.declared().class());
            return self.request_under(policies, &queue.arguments, queue.marks);
        }
        let policies = vhost.whole_policies_of(queue);
        self.with_target_size(policies, queue.requested_replicas())
    }

    /// Moves the queues whose request a policy has changed. `before` has their earlier requests.
    pub(crate) fn move_if_changed(
        &mut self,
        before: Vec<(Arc<QueueInfo>, Option<ReplicaRequest>)>,
    ) {
        for (queue, request) in before {
            if let Some(queue) = self.queue(&queue.vhost, &queue.name).cloned()
                && self
                    .policy_request(&queue)
                    .map(|new| self.class_for(Some(new)))
                    != request.map(|old| self.class_for(Some(old)))
            {
                self.choose_replicas(&queue, ReplicaChoice::Policy);
            }
        }
    }

    pub(super) fn choose_replicas(&mut self, queue: &QueueInfo, choice: ReplicaChoice) {
        match choice {
            ReplicaChoice::Policy => self.table.moves.choices.remove(&queue.id),
            _ => self.table.moves.choices.insert(queue.id, choice),
        };
        self.wish(queue, None);
    }

    /// The groups to which `add_member` or `delete_member` has given another size than their class has.
    pub(super) fn resized_groups(&self) -> Vec<GroupId> {
        let resized = self
            .placed_groups()
            .filter(|(_, group)| group.rules.extra > 0 || group.is_reduced());
        resized.map(|(id, _)| id).collect()
    }

    /// Sends a queue to another group of its class if its own does not have the size of that class.
    pub(super) fn leave_resized_group(&mut self, index: u64, queue: &QueueInfo) {
        let resized = self.resized_groups();
        if resized.contains(&queue.group)
            && let Destination::Class(class) = self.destination_of(queue)
            && self.class_in(queue.group) == Some(&class)
            && let Some(group) = self.choose_group_except(
                &resized,
                index,
                class,
                is_durable(queue.group),
                queue.group,
            )
        {
            self.wish(queue, Some(group));
        }
    }

    /// Sends a queue that is not moving to another group of its class and durability.
    pub(super) fn assign(&mut self, id: QueueId, group: GroupId) {
        if let Some(queue) = self.queue_by_id(id).cloned()
            && !self.table.moves.wishes.contains_key(&id)
            && self.are_alike(queue.group, group)
        {
            self.wish(&queue, Some(group));
        }
    }

    /// Whether a queue waits for its move from a non-durable group to a durable one.
    pub fn is_becoming_durable(&self, queue: &QueueInfo) -> bool {
        let wish = self.table.moves.wishes.get(&queue.id);
        !is_durable(queue.group) && wish.and_then(|wish| wish.group).is_some_and(is_durable)
    }

    /// Sends a non-durable queue to the group that a new durable queue with its replicas would get.
    pub(crate) fn request_durable_group(&mut self, index: u64, queue: &QueueInfo, base: GroupId) {
        if self.is_becoming_durable(queue) {
            return;
        }
        let class = self.class_for(self.requested_replicas(queue));
        let placed = class.and_then(|class| self.choose_placed_group(index, class, true, base));
        self.wish(queue, Some(placed.unwrap_or(base)));
    }

    /// Replaces a queue's wish, and aborts its move if that leads elsewhere. A queue that is
    /// becoming durable keeps its wish, and follows its request again after the switch.
    pub(super) fn wish(&mut self, queue: &QueueInfo, group: Option<GroupId>) {
        if self.is_becoming_durable(queue) {
            return;
        }
        let wish = Wish {
            group,
            ..Wish::default()
        };
        self.table.moves.wishes.insert(queue.id, wish);
        let destination = self.destination_of(queue);
        let open = self.table.moves.of_queue(queue.id);
        let is_met = self.is_at(queue.group, &destination);
        let astray = open.filter(|open| is_met || !self.is_at(open.target, &destination));
        if let Some(id) = astray.map(|open| open.id) {
            self.table.moves.close(id);
        }
        if is_met {
            self.table.moves.wishes.remove(&queue.id);
        }
    }
}
