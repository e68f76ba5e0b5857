//! Chooses the targets of all queues that lack one, by running the planner on an [`Outlook`].
//!
//! The metadata leader records the result, and the dry run of a policy shows it. The targets thus
//! do not depend on the order in which the leaders of the sources start their moves.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_replication::Bundle;
use leveret_topology::{
    MoveChange, MoveDestination, MoveObstacle, MoveTarget, Outlook, QueueInfo, SHARING_QUEUES_MAX,
    Topology,
};
use litemap::LiteMap;

use super::QueueMover;
use super::planner::{Planner, Space, by_destination, queues_of, split_weak};

/// Why a move cannot start at once.
#[derive(Clone)]
pub(crate) enum Delay {
    /// It needs the disk space that earlier moves give back.
    EarlierMoves,
    /// No group can take the queues. Their target is the one that they would have otherwise.
    Obstacle(MoveObstacle),
}

/// Queues that move together.
pub(crate) struct RehearsedMove {
    pub source: GroupId,
    destination: MoveDestination,
    /// The planner's choice, and the id of that group.
    pub target: Option<(MoveTarget, GroupId)>,
    pub bundles: Vec<Bundle>,
    pub delay: Option<Delay>,
}

/// The queues of one source and one destination that have no target yet.
struct Pending {
    source: GroupId,
    destination: MoveDestination,
    bundles: Vec<Bundle>,
    obstacle: MoveObstacle,
}

/// One run of the planner over all sources.
pub(crate) struct Rehearsal {
    pub outlook: Outlook,
    pub moves: Vec<RehearsedMove>,
    /// The sources, destinations and queues, until they are measured.
    unmeasured: Vec<(GroupId, MoveDestination, Vec<QueueId>)>,
    /// The groups of the running moves.
    busy: Vec<GroupId>,
    base_groups: Vec<GroupId>,
    space: Space,
    /// The bytes that the moves so far have yet to free on each node.
    released: LiteMap<NodeId, u64>,
}

impl Rehearsal {
    /// Copies what the planner needs for `queues`, so that it runs without the topology's lock.
    pub(crate) fn prepare<'a>(
        topology: &Topology,
        queues: impl Iterator<Item = &'a QueueInfo>,
    ) -> Rehearsal {
        let mut sources = BTreeMap::<GroupId, Vec<&QueueInfo>>::new();
        for queue in queues {
            sources.entry(queue.group).or_default().push(queue);
        }
        let mut unmeasured = Vec::new();
        for (source, queues) in sources {
            let parts = by_destination(topology, queues.into_iter()).into_iter();
            unmeasured.extend(parts.map(|(destination, ids)| (source, destination, ids)));
        }
        let open = topology.moves().open.iter();
        Rehearsal {
            outlook: Outlook::of(topology),
            moves: Vec::new(),
            unmeasured,
            busy: open.flat_map(|open| [open.source, open.target]).collect(),
            base_groups: Vec::new(),
            space: Space::default(),
            released: LiteMap::new(),
        }
    }

    /// Plans the moves within `space`. `estimate` has the size of a queue whose leader does not
    /// answer. Blocks.
    pub(crate) fn run(
        &mut self,
        mover: &QueueMover,
        space: Space,
        estimate: &dyn Fn(&QueueId) -> Bundle,
    ) {
        (self.space, self.base_groups) = (space, mover.base_groups());
        let mut pending = Vec::new();
        for (source, destination, ids) in std::mem::take(&mut self.unmeasured) {
            pending.extend(ids.chunks(SHARING_QUEUES_MAX).map(|ids| {
                let measured = mover.measure(source, ids);
                let bundles = measured.unwrap_or_else(|| ids.iter().map(estimate).collect());
                Pending {
                    source,
                    destination: destination.clone(),
                    bundles: split_weak(&bundles),
                    obstacle: MoveObstacle::Unavailable,
                }
            }));
        }
        let mut delay = None;
        loop {
            for part in &mut pending {
                while self.move_next(part, delay.as_ref()) {}
            }
            if self.released.is_empty() {
                break;
            }
            for (node, bytes) in std::mem::take(&mut self.released) {
                if let Some(free) = self.space.free.get_mut(&node).filter(|free| **free > 0) {
                    *free += bytes;
                }
            }
            delay = Some(Delay::EarlierMoves);
        }
        let nodes = self.outlook.topology().nodes();
        self.space.free = nodes.map(|node| (node.id, u64::MAX)).collect();
        for mut part in pending {
            let delay = Some(Delay::Obstacle(part.obstacle.clone()));
            while self.move_next(&mut part, delay.as_ref()) {}
            if !part.bundles.is_empty() {
                self.moves.push(RehearsedMove {
                    source: part.source,
                    destination: part.destination,
                    target: None,
                    bundles: part.bundles,
                    delay,
                });
            }
        }
    }

    /// Runs the planner's next move of `part`. Returns whether there was one.
    fn move_next(&mut self, part: &mut Pending, delay: Option<&Delay>) -> bool {
        let source = part.source;
        let topology = self.outlook.topology();
        let planner = Planner {
            topology,
            space: &self.space,
            base_groups: &self.base_groups,
            busy: &self.busy,
            source,
            destination: &part.destination,
        };
        let Some((plan, bundles)) = planner.decide(part.bundles.clone()).start else {
            let smallest = part.bundles.iter().map(|bundle| bundle.bytes).min();
            if let Some(Err(obstacle)) = smallest.map(|bytes| planner.target(bytes)) {
                part.obstacle = obstacle;
            }
            return false;
        };
        let class = topology.class_at(&part.destination).cloned();
        let queues = queues_of(&bundles).len();
        let outlook = &mut self.outlook;
        let Some(group) = outlook.move_queues(source, queues, class.as_ref(), &plan.target) else {
            return false;
        };
        for node in outlook.topology().holders_of(group) {
            self.space.reserve(node, plan.bytes);
        }
        if plan.bytes > 0 {
            for node in outlook.topology().holders_of(source) {
                *self.released.entry(node).or_default() += plan.bytes;
            }
        }
        // No queue is in two bundles.
        let moved = BTreeSet::from_iter(bundles.iter().map(|bundle| bundle.queues.first()));
        part.bundles
            .retain(|bundle| !moved.contains(&bundle.queues.first()));
        self.moves.push(RehearsedMove {
            source,
            destination: part.destination.clone(),
            target: Some((plan.target, group)),
            bundles,
            delay: delay.cloned(),
        });
        true
    }
}

impl QueueMover {
    /// Records a target for each queue that lacks one. Blocks.
    pub(super) fn direct_queues(&self) {
        // A policy reaches its queues in slices, and the plan needs all of them.
        let whole = self.base.topology.lock_metadata();
        let topology = self.base.topology();
        drop(whole);
        let mut rehearsal = Rehearsal::prepare(&topology, topology.undirected_queues());
        drop(topology);
        if rehearsal.unmeasured.is_empty() {
            return;
        }
        rehearsal.run(self, self.space(), &|id| Bundle::unread(*id, 0, 0));
        for planned in rehearsal.moves {
            let is_blocked = matches!(planned.delay, Some(Delay::Obstacle(_)));
            let target = planned.target.filter(|_| !is_blocked);
            let class = rehearsal.outlook.topology().class_at(&planned.destination);
            let change = MoveChange::Direct {
                queues: queues_of(&planned.bundles),
                class: class.cloned(),
                target: target.map(|(target, _)| target),
            };
            // A later target may be a group that this change creates.
            if !self.commit(change) {
                return;
            }
        }
    }
}
