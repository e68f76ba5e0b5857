//! Runs the planner's moves on a copy of the metadata.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_replication::Bundle;
use leveret_topology::{
    Command, MoveChange, MoveDestination, MoveObstacle, MoveTarget, Name, QueueId, QueueInfo,
    SHARING_QUEUES_MAX, Topology,
};
use litemap::LiteMap;

use super::{PreviewedMove, PreviewedNode};
use crate::admin::moves::unread;
use crate::membership::moves::QueueMover;
use crate::membership::moves::planner::{Planner, Space, by_destination, queues_of, split_weak};
use crate::queues::reports::contents::QueueCensus;

const EARLIER_MOVES: &str = "It waits for the disk space that earlier moves give back.";

impl PreviewedMove {
    /// Why the move would wait until an operator acts.
    pub fn obstacle(&self) -> Option<&str> {
        let reason = self.waits_for.as_deref();
        reason.filter(|reason| *reason != EARLIER_MOVES)
    }
}

/// The queues of one source and one destination that have not moved yet.
struct Pending {
    source: GroupId,
    destination: MoveDestination,
    bundles: Vec<Bundle>,
    obstacle: MoveObstacle,
}

struct Rehearsal {
    topology: Topology,
    index: u64,
    base_groups: Vec<GroupId>,
    space: Space,
    /// The bytes that the moves so far need on each node, and those that they have yet to free.
    needed: LiteMap<u64, u64>,
    released: LiteMap<u64, u64>,
    moves: Vec<PreviewedMove>,
}

/// The moves of `queues`, and the space that they need. `index` is that of the last command.
pub(super) fn predict(
    mover: &QueueMover,
    census: &QueueCensus,
    topology: Topology,
    index: u64,
    queues: &[Arc<QueueInfo>],
) -> (Vec<PreviewedMove>, Vec<PreviewedNode>) {
    let mut sources = BTreeMap::<GroupId, Vec<&QueueInfo>>::new();
    for queue in queues {
        sources.entry(queue.group).or_default().push(queue);
    }
    let estimate = |id: &QueueId| {
        let counts = topology.queue_by_id(*id).and_then(|queue| census.of(queue));
        counts.map_or(Bundle::unread(id.0, 0, 0), |counts| unread(counts.view))
    };
    let mut pending = Vec::new();
    for (source, queues) in sources {
        for (destination, ids) in by_destination(&topology, queues.into_iter()) {
            pending.extend(ids.chunks(SHARING_QUEUES_MAX).map(|ids| {
                let measured = mover.measure(source, ids);
                Pending {
                    source,
                    destination: destination.clone(),
                    bundles: split_weak(
                        &measured.unwrap_or_else(|| ids.iter().map(estimate).collect()),
                    ),
                    obstacle: MoveObstacle::Unavailable,
                }
            }));
        }
    }
    let space = mover.space();
    let mut rehearsal = Rehearsal {
        topology,
        index,
        base_groups: mover.base_groups(),
        space: space.clone(),
        needed: LiteMap::new(),
        released: LiteMap::new(),
        moves: Vec::new(),
    };
    rehearsal.run(&mut pending);
    let node = |info: &leveret_topology::NodeInfo| PreviewedNode {
        name: info.name.clone(),
        bytes_needed: rehearsal.needed.get(&info.id).copied().unwrap_or(0),
        bytes_available: space.available(info.id).unwrap_or(0),
        reachable: space.free.contains_key(&info.id),
    };
    let nodes = rehearsal.topology.nodes().map(node).collect();
    (rehearsal.moves, nodes)
}

impl Rehearsal {
    fn run(&mut self, pending: &mut [Pending]) {
        // Running moves keep their reservations, but free their groups in time.
        for open in self.topology.moves().open.clone() {
            self.apply(MoveChange::Abort(open.id, MoveObstacle::Interrupted));
        }
        let mut waits_for = None;
        loop {
            for part in &mut *pending {
                while self.move_next(part, waits_for) {}
            }
            if self.released.is_empty() {
                break;
            }
            for (node, bytes) in std::mem::take(&mut self.released) {
                if let Some(free) = self.space.free.get_mut(&node).filter(|free| **free > 0) {
                    *free += bytes;
                }
            }
            waits_for = Some(EARLIER_MOVES);
        }
        // The other queues get the targets that they would have with enough space.
        let nodes = self.topology.nodes().map(|node| (node.id, u64::MAX));
        self.space.free = nodes.collect();
        for part in pending {
            let reason = match &part.obstacle {
                MoveObstacle::NoRoom(node) => {
                    format!("It waits for disk space on {node}, or for the end of its alarm.")
                }
                _ => "It waits for nodes that are down or drained.".to_owned(),
            };
            while self.move_next(part, Some(&reason)) {}
            let bundles = std::mem::take(&mut part.bundles);
            self.record(part.source, &[], &bundles, Some(&reason));
        }
    }

    fn apply(&mut self, change: MoveChange) -> bool {
        self.index += 1;
        Command::ChangeMoves(change)
            .apply(&mut self.topology, self.index)
            .is_ok()
    }

    /// Runs the planner's next move of `part`. Returns whether there was one.
    fn move_next(&mut self, part: &mut Pending, waits_for: Option<&str>) -> bool {
        let source = part.source;
        let planner = Planner {
            topology: &self.topology,
            space: &self.space,
            base_groups: &self.base_groups,
            source,
            destination: &part.destination,
        };
        let decision = planner.decide(part.bundles.clone());
        let Some((plan, bundles)) = decision.start else {
            if let Some(Err(obstacle)) = part
                .bundles
                .iter()
                .map(|bundle| bundle.bytes)
                .min()
                .map(|bytes| planner.target(bytes))
            {
                part.obstacle = obstacle;
            }
            return false;
        };
        let base = match plan.target {
            MoveTarget::Group(group) => group,
            MoveTarget::New(_) => source,
        };
        let start = MoveChange::Start {
            source,
            base,
            token: 0,
            queues: queues_of(&bundles),
            plan: Some(plan),
        };
        self.apply(start);
        let Some(open) = self.topology.moves().of_group(source).cloned() else {
            return false;
        };
        let target = Vec::from_iter(self.topology.holders_of(open.target));
        let id = open.id;
        let cut = Vec::new();
        self.apply(MoveChange::Switch { id, cut });
        // No queue is in two bundles.
        let moved = std::collections::BTreeSet::from_iter(
            bundles.iter().map(|bundle| bundle.queues.first()),
        );
        part.bundles
            .retain(|bundle| !moved.contains(&bundle.queues.first()));
        self.record(source, &target, &bundles, waits_for);
        true
    }

    fn record(
        &mut self,
        source: GroupId,
        target: &[u64],
        bundles: &[Bundle],
        waits_for: Option<&str>,
    ) {
        let topology = &self.topology;
        let name = |node: &u64| topology.node(*node).map(|info| info.name.clone());
        let from = topology.holders_of(source);
        let bytes: u64 = bundles.iter().map(|bundle| bundle.bytes).sum();
        for node in target {
            self.space.reserve(*node, bytes);
            *self.needed.entry(*node).or_default() += bytes;
        }
        for node in from.iter().filter(|_| bytes > 0) {
            *self.released.entry(*node).or_default() += bytes;
        }
        let from: Vec<Name> = from.iter().filter_map(name).collect();
        let to: Vec<Name> = target.iter().filter_map(name).collect();
        for bundle in bundles {
            let apart: u64 = bundle.queues.iter().map(|(_, bytes)| bytes).sum();
            for (id, own) in &bundle.queues {
                let Some(queue) = topology.queue_by_id(QueueId(*id)) else {
                    continue;
                };
                let part = u128::from(bundle.bytes) * u128::from(*own) / u128::from(apart.max(1));
                self.moves.push(PreviewedMove {
                    queue: queue.name.clone(),
                    from: from.clone(),
                    to: to.clone(),
                    bytes: part as u64,
                    waits_for: waits_for.map(str::to_owned),
                });
            }
        }
    }
}
