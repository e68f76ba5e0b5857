//! One attempt to move queues out of a group that this node leads: measure, plan, start, drive. All
//! of it blocks.

use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use leveret_replication::Bundle;
use leveret_topology::{
    MOVE_QUEUES_MAX, MoveChange, MoveDestination, MoveObstacle, QueueInfo, RestoreHold,
    SHARING_QUEUES_MAX, Topology,
};

use super::QueueMover;
use super::planner::{Planner, by_destination, queues_of, split_weak};

/// How an attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// Queues have moved.
    Moved,
    /// Other moves have the space or the groups.
    Deferred,
    /// No queue has a target.
    Blocked,
    /// A move was aborted.
    Failed,
}

/// The queues that are to move, unless they wait for their target or a restore holds them.
pub(super) fn wishing(topology: &Topology) -> impl Iterator<Item = &Arc<QueueInfo>> {
    let ids = topology.moves().wishes.keys();
    let queues = ids.filter_map(|id| topology.queue_by_id(*id));
    queues.filter(|queue| RestoreHold::of_queue(queue).is_none() && !topology.is_undirected(queue))
}

/// An attempt for one source group.
pub(super) struct Attempt<'a> {
    pub mover: &'a QueueMover,
    pub source: GroupId,
    pub token: u64,
    /// The number of attempts in a row that have failed.
    pub failures: u32,
}

impl Attempt<'_> {
    /// Runs the first move that the planner allows.
    pub(super) fn run(&self) -> Ending {
        let shared = &self.mover.base.topology;
        // A policy reaches its queues in slices, and queues that share messages must not be parted.
        let whole = shared.lock_metadata();
        let topology = shared.read();
        drop(whole);
        let own = wishing(&topology).filter(|queue| queue.group == self.source);
        let (misplaced, met): (Vec<_>, Vec<_>) =
            own.partition(|queue| topology.is_misplaced(queue));
        let met = Vec::from_iter(met.iter().take(MOVE_QUEUES_MAX).map(|queue| queue.id));
        let mut all = by_destination(&topology, misplaced.into_iter().map(|queue| &**queue));
        drop(topology);
        if !met.is_empty() {
            return self.end_wishes(met);
        }
        if all.is_empty() {
            return Ending::Deferred;
        }
        let first = self.token as usize % all.len();
        all.rotate_left(first);
        let mut ending = Ending::Blocked;
        for (destination, queues) in all {
            match self.try_destination(&destination, queues) {
                Ending::Blocked => {}
                Ending::Deferred => ending = Ending::Deferred,
                ended => return ended,
            }
        }
        ending
    }

    fn try_destination(&self, destination: &MoveDestination, mut queues: Vec<QueueId>) -> Ending {
        let mover = self.mover;
        let source = self.source;
        let base_groups = &mover.base_groups();
        let revision = || mover.base.topology().moves().revision;
        let decide = |bundles: Vec<Bundle>| {
            let (revision, space) = (revision(), &mover.space());
            let topology = &mover.base.topology();
            let planner = Planner {
                topology,
                space,
                base_groups,
                busy: &[],
                source,
                destination,
            };
            let mut decision = planner.decide(bundles);
            if let Some((plan, _)) = &mut decision.start {
                plan.revision = revision;
            }
            decision
        };
        // Measuring reads messages, so it waits until an empty queue would have a target.
        let mut decision = decide(Vec::from_iter(
            queues.iter().map(|id| Bundle::unread(*id, 0, 0)),
        ));
        let mut measured = Vec::new();
        if decision.start.is_some() {
            let first = self.token as usize % queues.len().div_ceil(SHARING_QUEUES_MAX);
            queues.drain(..first * SHARING_QUEUES_MAX);
            queues.truncate(SHARING_QUEUES_MAX);
            let Some(bundles) = mover.measure(source, &queues) else {
                return Ending::Deferred;
            };
            decision = decide(self.sample(split_weak(&bundles)));
            measured = bundles;
        }
        self.record(&decision.blocked);
        let Some((plan, bundles)) = decision.start else {
            if decision.blocked.len() < queues.len() {
                return Ending::Deferred;
            }
            return Ending::Blocked;
        };
        let queues = queues_of(&bundles);
        let planned_at = plan.revision;
        let bytes = plan.bytes;
        let start = MoveChange::Start {
            source,
            base: source,
            token: self.token,
            queues,
            plan: Some(plan),
        };
        match mover.drive(start, self.token, &measured, Some(bytes)) {
            None if revision() != planned_at => Ending::Deferred,
            ending => ending.unwrap_or(Ending::Failed),
        }
    }

    /// One queue that fails to move must not hold up the others, so a retry takes a random sample.
    fn sample(&self, mut bundles: Vec<Bundle>) -> Vec<Bundle> {
        if self.failures > 1 && !bundles.is_empty() {
            let first = self.token as usize % bundles.len();
            bundles.rotate_left(first);
            let count = bundles.len().min(MOVE_QUEUES_MAX) >> (self.failures - 1).min(10);
            bundles.truncate(count.max(1));
        }
        bundles
    }

    /// Ends wishes that are met already, by the start of a move without a plan.
    fn end_wishes(&self, queues: Vec<QueueId>) -> Ending {
        let topology = self.mover.base.topology();
        let first = queues.first().and_then(|id| topology.queue_by_id(*id));
        if first.is_none_or(|queue| {
            topology.is_misplaced(queue) && !topology.can_start_move(queue, self.source)
        }) {
            return Ending::Deferred;
        }
        drop(topology);
        let start = MoveChange::Start {
            source: self.source,
            base: self.source,
            token: self.token,
            queues,
            plan: None,
        };
        let ending = self.mover.drive(start, self.token, &[], None);
        ending.unwrap_or(Ending::Failed)
    }

    /// Records in the metadata why queues wait, unless they already say so.
    fn record(&self, blocked: &[(QueueId, MoveObstacle)]) {
        let topology = self.mover.base.topology();
        let wishes = &topology.moves().wishes;
        let changed = Vec::from_iter(blocked.iter().filter(|(id, obstacle)| {
            wishes
                .get(id)
                .is_some_and(|wish| wish.obstacle.as_ref() != Some(obstacle))
        }));
        drop(topology);
        for part in changed.chunks(MOVE_QUEUES_MAX) {
            let (queues, obstacle) = (Vec::from_iter(part.iter().map(|(id, _)| *id)), &part[0].1);
            tracing::info!(
                source = self.source.0,
                queues = queues.len(),
                reason = %obstacle,
                "queues wait for a target; they keep serving, and move once nodes can take them"
            );
            self.mover
                .commit(MoveChange::Wait(queues, obstacle.clone()));
        }
    }
}
