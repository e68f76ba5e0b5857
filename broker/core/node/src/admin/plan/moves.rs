//! Describes the moves that the planners would make on a copy of the metadata.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret_bytes::{GroupId, NodeId, QueueId};
use leveret_replication::Bundle;
use leveret_stats::plan::{PlannedMove, PlannedNode};
use leveret_topology::{MoveObstacle, Name, NodeInfo, Outlook, QueueInfo, Topology};
use litemap::LiteMap;

use crate::admin::moves::unread;
use crate::membership::moves::QueueMover;
use crate::membership::moves::rehearsal::{Delay, Rehearsal};
use crate::membership::placement::{Conditions, balanced};
use crate::queues::reports::contents::QueueCensus;

/// The moves of the queues of some virtual hosts.
struct Report<'a> {
    topology: &'a Topology,
    census: &'a QueueCensus,
    vhosts: &'a BTreeSet<&'a Name>,
    moves: Vec<PlannedMove>,
    /// The bytes that the moves need on each node.
    needed: LiteMap<NodeId, u64>,
}

/// The moves that follow if `queues` of `vhosts` get other replicas, and the space that they need.
pub(super) fn predict(
    mover: &QueueMover,
    census: &QueueCensus,
    topology: &Topology,
    vhosts: &BTreeSet<&Name>,
    queues: &[Arc<QueueInfo>],
) -> (Vec<PlannedMove>, Vec<PlannedNode>) {
    let estimate = |id: &QueueId| {
        let counts = topology.queue_by_id(*id).and_then(|queue| census.of(queue));
        counts.map_or(Bundle::unread(*id, 0, 0), |counts| unread(counts.view))
    };
    let space = mover.space();
    // The real plan takes the queues in the order of their ids.
    let by_id = BTreeMap::from_iter(queues.iter().map(|queue| (queue.id, &**queue)));
    let mut rehearsal = Rehearsal::prepare(topology, by_id.values().copied());
    rehearsal.run(mover, space.clone(), &estimate);

    let full = space.free.iter().filter(|(_, free)| **free == 0);
    let conditions = Conditions {
        reachable: space.free.keys().copied().collect(),
        full: full.map(|(node, _)| *node).collect(),
    };
    let unchanged = balanced(Outlook::of(topology), &conditions);
    let changed = balanced(rehearsal.outlook, &conditions);
    let unchanged = unchanged.topology();
    let changed = changed.topology();
    let mut report = Report {
        topology,
        census,
        vhosts,
        moves: Vec::new(),
        needed: LiteMap::new(),
    };
    for planned in &rehearsal.moves {
        let target = planned.target.as_ref();
        let to = target.map_or_else(BTreeSet::new, |(_, group)| changed.holders_of(*group));
        report.reserve(&to, &planned.bundles);
        report.list(
            planned.source,
            &to,
            &planned.bundles,
            planned.delay.as_ref(),
        );
    }
    // New groups on named nodes can make the balancing move replicas of other groups.
    for (group, _) in unchanged.placed_groups() {
        let from = unchanged.holders_of(group);
        let to = changed.holders_of(group);
        if from == to {
            continue;
        }
        let stays =
            |queue: &&Arc<QueueInfo>| queue.group == group && !by_id.contains_key(&queue.id);
        let ids = Vec::from_iter(topology.queues().filter(stays).map(|queue| queue.id));
        let measured = mover.measure(group, &ids);
        let bundles = measured.unwrap_or_else(|| ids.iter().map(estimate).collect());
        report.reserve(&(&to - &from), &bundles);
        report.list(group, &to, &bundles, None);
    }
    let node = |info: &NodeInfo| PlannedNode {
        name: info.name.clone(),
        bytes_needed: report.needed.get(&info.id).copied().unwrap_or(0),
        bytes_available: space.available(info.id).unwrap_or(0),
        reachable: space.free.contains_key(&info.id),
    };
    let nodes = topology.nodes().map(node).collect();
    (report.moves, nodes)
}

fn reason(delay: &Delay) -> String {
    match delay {
        Delay::EarlierMoves => "It waits for the disk space that earlier moves give back.".into(),
        Delay::Obstacle(MoveObstacle::NoRoom(node)) => {
            format!("It waits for disk space on {node}, or for the end of its alarm.")
        }
        Delay::Obstacle(_) => "It waits for nodes that are down or drained.".into(),
    }
}

impl Report<'_> {
    fn reserve(&mut self, nodes: &BTreeSet<NodeId>, bundles: &[Bundle]) {
        let bytes: u64 = bundles.iter().map(|bundle| bundle.bytes).sum();
        for node in nodes {
            *self.needed.entry(*node).or_default() += bytes;
        }
    }

    fn list(
        &mut self,
        source: GroupId,
        target: &BTreeSet<NodeId>,
        bundles: &[Bundle],
        delay: Option<&Delay>,
    ) {
        let topology = self.topology;
        let name = |node: &NodeId| topology.node(*node).map(|info| info.name.clone());
        let from = Vec::from_iter(topology.holders_of(source).iter().filter_map(name));
        let to = Vec::from_iter(target.iter().filter_map(name));
        for bundle in bundles {
            let apart: u64 = bundle.queues.iter().map(|(_, bytes)| bytes).sum();
            for (id, own) in &bundle.queues {
                let queue = topology.queue_by_id(*id);
                // The caller may have no access to other virtual hosts.
                let Some(queue) = queue.filter(|queue| self.vhosts.contains(&queue.vhost)) else {
                    continue;
                };
                let part = u128::from(bundle.bytes) * u128::from(*own) / u128::from(apart.max(1));
                let has_leader = self.census.of(queue).is_some();
                let waits_for = if has_leader {
                    delay.map(reason)
                } else {
                    let nodes = Vec::from_iter(from.iter().map(Name::as_str)).join(", ");
                    Some(format!(
                        "It waits for a leader, because too few of its nodes answer: {nodes}."
                    ))
                };
                self.moves.push(PlannedMove {
                    vhost: Some(queue.vhost.clone()),
                    queue: queue.name.clone(),
                    from: from.clone(),
                    to: to.clone(),
                    bytes: has_leader.then_some(part as u64),
                    waits_for,
                    is_blocked: !has_leader || matches!(delay, Some(Delay::Obstacle(_))),
                });
            }
        }
    }
}
