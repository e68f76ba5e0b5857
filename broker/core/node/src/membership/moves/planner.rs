//! Decides which queues of a group move now, and to which group. It is pure.
//!
//! Every move passes through here, whether a policy, a command or `rebalance` has asked for it.
//! `rehearsal` calls it to choose the target, and `attempt` to check that choice before the start.

#[cfg(test)]
mod tests;

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_cluster::is_durable;
use leveret_replication::Bundle;
use leveret_topology::{
    MOVE_QUEUES_MAX, MoveDestination, MoveObstacle, MovePlan, MoveTarget, QueueInfo, Topology,
};
use litemap::LiteMap;

/// Queues stay together only if that saves this many bytes, and this share of their space.
const SAVED_BYTES_MIN: u64 = 64 << 10;
const SAVED_SHARE_MIN: u64 = 8;

/// The disk space that moves may use, by node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Space {
    /// The answers of the reachable nodes. A node with an alarm has 0, and any other at least 1.
    pub free: LiteMap<NodeId, u64>,
    /// The part of that space which running copies may still take.
    pub reserved: LiteMap<NodeId, u64>,
}

impl Space {
    pub(crate) fn reserve(&mut self, node: NodeId, bytes: u64) {
        let reserved = self.reserved.entry(node).or_default();
        *reserved = reserved.saturating_add(bytes);
    }

    /// The bytes that a further move may use. `None` if the node has not answered.
    pub(crate) fn available(&self, node: NodeId) -> Option<u64> {
        let free = *self.free.get(&node)?;
        let reserved = self.reserved.get(&node).copied().unwrap_or(0);
        Some(free.saturating_sub(reserved).max(free.min(1)))
    }
}

/// How well a node suits a copy. The best comes first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fitness {
    Ready,
    /// The node is down or drained. A target may have it if no other node can take its place.
    Away,
    Full,
}

/// The result of planning the queues that have one source and one destination.
#[derive(Debug, Default)]
pub(crate) struct Decision {
    /// The move to start now, and its queues.
    pub start: Option<(MovePlan, Vec<Bundle>)>,
    /// The queues that would have no target even after the running moves have ended. All have the
    /// same obstacle.
    pub blocked: Vec<(QueueId, MoveObstacle)>,
}

/// The ids of the queues in some bundles.
pub(crate) fn queues_of(bundles: &[Bundle]) -> Vec<QueueId> {
    let all = bundles.iter().flat_map(|bundle| &bundle.queues);
    all.map(|(id, _)| *id).collect()
}

/// Splits the bundles whose queues share too little to wait for each other.
pub(crate) fn split_weak(bundles: &[Bundle]) -> Vec<Bundle> {
    let mut strong = Vec::new();
    for bundle in bundles {
        let apart: u64 = bundle.queues.iter().map(|(_, bytes)| bytes).sum();
        let saved = apart.saturating_sub(bundle.bytes);
        if saved >= SAVED_BYTES_MIN.max(bundle.bytes / SAVED_SHARE_MIN) {
            strong.push(bundle.clone());
            continue;
        }
        strong.extend(bundle.queues.iter().map(|&(id, bytes)| Bundle {
            queues: vec![(id, bytes)],
            bytes,
        }));
    }
    strong
}

/// Groups queues by their destination.
pub(crate) fn by_destination<'a>(
    topology: &Topology,
    queues: impl Iterator<Item = &'a QueueInfo>,
) -> Vec<(MoveDestination, Vec<QueueId>)> {
    let mut all: Vec<(MoveDestination, Vec<QueueId>)> = Vec::new();
    for queue in queues {
        let destination = topology.destination_of(queue);
        match all.iter_mut().find(|(known, _)| *known == destination) {
            Some((_, ids)) => ids.push(queue.id),
            None => all.push((destination, vec![queue.id])),
        }
    }
    all
}

/// Plans the moves out of one group to one destination.
#[derive(Clone, Copy)]
pub(crate) struct Planner<'a> {
    pub topology: &'a Topology,
    pub space: &'a Space,
    /// The ids of all base groups.
    pub base_groups: &'a [GroupId],
    /// Groups that are to be chosen last, because they are in moves that `topology` omits.
    pub busy: &'a [GroupId],
    pub source: GroupId,
    pub destination: &'a MoveDestination,
}

impl Planner<'_> {
    /// Starts as many of `bundles` as fit. A bundle that does not fit holds up no other.
    pub(crate) fn decide(&self, mut bundles: Vec<Bundle>) -> Decision {
        bundles.sort_by_key(|bundle| bundle.bytes);
        let unreserved = Space {
            free: self.space.free.clone(),
            ..Space::default()
        };
        let later = Planner {
            space: &unreserved,
            ..*self
        };
        let mut decision = Decision::default();
        let possible = bundles.partition_point(|bundle| later.target(bundle.bytes).is_ok());
        if let Some(Err(obstacle)) = bundles.get(possible).map(|next| later.target(next.bytes)) {
            let blocked = queues_of(&bundles.split_off(possible)).into_iter();
            decision
                .blocked
                .extend(blocked.map(|id| (id, obstacle.clone())));
        }
        // The bytes of each batch that begins with the smallest bundle.
        let (mut sums, mut queues) = (Vec::new(), 0);
        for bundle in &bundles {
            queues += bundle.queues.len();
            if queues > MOVE_QUEUES_MAX && !sums.is_empty() {
                break;
            }
            sums.push(
                bundle
                    .bytes
                    .saturating_add(sums.last().copied().unwrap_or(0)),
            );
        }
        let fitting = sums.partition_point(|bytes| matches!(self.target(*bytes), Ok(Some(_))));
        if let Some(&bytes) = sums[..fitting].last()
            && let Ok(Some(target)) = self.target(bytes)
        {
            bundles.truncate(fitting);
            let revision = self.topology.moves().revision;
            let plan = MovePlan {
                revision,
                target,
                bytes,
            };
            decision.start = Some((plan, bundles));
        }
        decision
    }

    /// The target for a copy of `bytes`, or `None` if all suitable groups are in other moves.
    ///
    /// # Errors
    /// Too few nodes can take the copy now.
    pub(crate) fn target(&self, bytes: u64) -> Result<Option<MoveTarget>, MoveObstacle> {
        let topology = self.topology;
        let source = self.source;
        let durable = self.destination.is_durable(source);
        let is_free = |group: &GroupId| topology.moves().of_group(*group).is_none();
        let chosen = match self.destination {
            MoveDestination::Group(group) => Some(*group),
            MoveDestination::Everywhere | MoveDestination::Class(_) => None,
        };
        // Sources that start at the same time break a tie differently.
        let emptiest = |groups: &[GroupId]| {
            let free = groups.iter().copied().filter(is_free);
            free.min_by_key(|id| {
                (
                    self.busy.contains(id),
                    topology.queue_count(*id),
                    id.0 ^ source.0,
                )
            })
        };
        let Some(class) = topology.class_at(self.destination) else {
            self.count_away(topology.nodes().map(|node| node.id), bytes)?;
            let mut groups = chosen.map_or_else(|| self.base_groups.to_vec(), |group| vec![group]);
            groups.retain(|id| is_durable(*id) == durable);
            return Ok(emptiest(&groups).map(MoveTarget::Group));
        };
        let nodes =
            topology.nodes_for_move(class, durable, &|node| self.fitness(node, bytes) as u8);
        let fewest_away = self.count_away(nodes.iter().copied(), bytes);
        let (mut groups, has_id) = topology.move_targets(class, durable, source);
        let is_complete = groups.len() >= topology.groups_wanted(class);
        groups.retain(|group| {
            let away = self.count_away(topology.holders_of(*group).into_iter(), bytes);
            match (away, &fewest_away) {
                (Ok(away), Ok(fewest)) => away <= *fewest || !has_id,
                // No node is left for a new group if `shrink` has vacated all.
                (Ok(_), Err(_)) => nodes.is_empty(),
                (Err(_), _) => false,
            }
        });
        if let Some(group) = chosen.filter(|group| groups.contains(group)) {
            return Ok(emptiest(&[group]).map(MoveTarget::Group));
        }
        let can_create = has_id && fewest_away.is_ok();
        if groups.is_empty() && !can_create {
            return Err(fewest_away.err().unwrap_or(MoveObstacle::Unavailable));
        }
        let existing = emptiest(&groups);
        let has_empty = existing
            .is_some_and(|group| topology.queue_count(group) == 0 && !self.busy.contains(&group));
        if can_create && (groups.is_empty() || !is_complete && !has_empty) {
            return Ok(Some(MoveTarget::New(nodes)));
        }
        Ok(existing.map(MoveTarget::Group))
    }

    fn fitness(&self, node: NodeId, bytes: u64) -> Fitness {
        let serves = self
            .topology
            .node(node)
            .is_some_and(|info| info.up && !info.maintenance);
        match self.space.available(node) {
            Some(available) if available <= bytes => Fitness::Full,
            Some(_) if serves => Fitness::Ready,
            Some(_) | None => Fitness::Away,
        }
    }

    /// The number of `nodes` that are down or drained.
    ///
    /// # Errors
    /// One of the nodes is full, or the ready ones are no majority.
    fn count_away(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        bytes: u64,
    ) -> Result<usize, MoveObstacle> {
        let (mut ready, mut away) = (0, 0);
        for node in nodes {
            match self.fitness(node, bytes) {
                Fitness::Ready => ready += 1,
                Fitness::Away => away += 1,
                Fitness::Full => {
                    let name = self.topology.node(node).map(|info| info.name.to_string());
                    return Err(MoveObstacle::NoRoom(name.unwrap_or_default()));
                }
            }
        }
        (ready > away)
            .then_some(away)
            .ok_or(MoveObstacle::Unavailable)
    }
}
