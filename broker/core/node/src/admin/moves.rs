//! The operator's commands that move queues between groups. All block.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::is_durable;
use leveret_host::Age;
use leveret_queue::QueueView;
use leveret_replication::Bundle;
use leveret_topology::{
    Command, MOVE_QUEUES_MAX, MoveChange, MoveObstacle, QueueInfo, ReplicaChoice, Topology,
};

use super::Admin;
use crate::QueueReports;
use crate::membership::moves::balance::{Load, spread};
use crate::membership::moves::planner::split_weak;
use crate::membership::placement::ReplicaError;
use crate::replicas::group_majorities::risk::name_queues;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long after a move a lack of room may end by itself, as the source's space comes back.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(10);
/// The time over which `rebalance` measures the traffic.
const SAMPLE_SECONDS: u64 = 2;

/// A move that would spread the load.
#[derive(Debug)]
pub struct PlannedMove {
    /// The queue.
    pub queue: Arc<QueueInfo>,
    /// Its new group, or `None` for one that its class does not have yet.
    pub target: Option<GroupId>,
    /// The messages that it receives and delivers per second.
    pub traffic: u64,
    /// The size of its messages.
    pub bytes: u64,
    /// The index of the new group among those of its class.
    rank: usize,
}

/// The size of a queue whose leader cannot measure it.
pub(super) fn unread(view: &QueueView) -> Bundle {
    let depth = &view.depth;
    Bundle::unread(
        view.id,
        depth.ready + depth.unacked,
        depth.ready_bytes + depth.unacked_bytes,
    )
}

/// Moves queues for an operator.
pub struct QueueMoves<'a>(pub &'a Admin);

impl QueueMoves<'_> {
    fn submit(&self, change: MoveChange) -> Result<(), ReplicaError> {
        self.0
            .metadata
            .submit_and_wait(&Command::ChangeMoves(change))
            .map(drop)
            .map_err(|refusal| ReplicaError::Refused(refusal.text))
    }

    /// Records the replicas that these queues are to have.
    ///
    /// # Errors
    /// The node is standalone, or the cluster has no majority.
    pub fn choose(&self, queues: &[QueueId], choice: ReplicaChoice) -> Result<(), ReplicaError> {
        if self.0.mode.member().is_none() {
            return Err(ReplicaError::Refused(
                "nothing was done: this node is not in a cluster".to_owned(),
            ));
        }
        queues
            .chunks(MOVE_QUEUES_MAX)
            .try_for_each(|queues| self.submit(MoveChange::Choose(queues.to_vec(), choice)))
    }

    /// Waits until none of `queues` is to move.
    ///
    /// # Errors
    /// A target has no room, or `timeout` has passed. The moves stay requested.
    pub fn wait(&self, queues: &[QueueId], timeout: Duration) -> Result<(), ReplicaError> {
        let (base, begun) = (&self.0.base, leveret_host::now());
        let mut moved_at = None;
        loop {
            let topology = base.topology();
            let moves = topology.moves();
            if moves.open.iter().any(|open| open.bytes > 0) {
                moved_at = Some(leveret_host::now());
            }
            let waiting = BTreeMap::from_iter(
                queues
                    .iter()
                    .filter_map(|id| moves.wishes.get_key_value(id)),
            );
            if waiting.is_empty() {
                return Ok(());
            }
            let names = || name_queues(&topology, |queue| waiting.contains_key(&queue.id));
            let mut obstacles = waiting.values().filter_map(|wish| wish.obstacle.as_ref());
            if let Some(full) = obstacles
                .clone()
                .find(|obstacle| matches!(obstacle, MoveObstacle::NoRoom(_)))
                .filter(|_| moved_at.is_none_or(|at| at.age() >= RECLAIM_TIMEOUT))
            {
                return Err(ReplicaError::Refused(format!(
                    "{full}. These queues keep their replicas, and move once there is room:{}",
                    names()
                )));
            }
            if begun.age() >= timeout || base.stop().is_exiting() {
                let cause = obstacles.next().map_or(String::new(), |obstacle| {
                    format!(" (last attempt: {obstacle})")
                });
                return Err(ReplicaError::Unfinished(format!(
                    "these queues continue to move in the background{cause}:{}",
                    names()
                )));
            }
            drop(topology);
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The groups that may take the queues of `group`, and how many more their class may get.
    fn peers_of(&self, topology: &Topology, group: GroupId) -> (Vec<GroupId>, usize) {
        let Some(placed) = topology.placed_group(group) else {
            let all = self
                .0
                .mode
                .member()
                .into_iter()
                .flat_map(|cluster| cluster.groups.base_groups());
            let ids = all.map(|hosted| hosted.group.id());
            return (
                ids.filter(|id| is_durable(*id) == is_durable(group))
                    .collect(),
                0,
            );
        };
        // The queues of a group whose members an operator has chosen stay there.
        let all = Vec::from_iter(topology.groups_of(&placed.class, is_durable(group)));
        let plain = all
            .iter()
            .filter(|(_, other)| other.rules == leveret_topology::MemberRules::default());
        (
            plain.map(|(id, _)| *id).collect(),
            topology
                .groups_wanted(&placed.class)
                .saturating_sub(all.len()),
        )
    }

    /// The queues of one group, joined where they share many messages.
    fn bundles(&self, group: GroupId, views: &[&QueueView]) -> Vec<Bundle> {
        let ids = Vec::from_iter(views.iter().map(|view| view.id));
        let measured = (self.0.queue_mover)().and_then(|mover| mover.measure(group, &ids));
        split_weak(&measured.unwrap_or_else(|| views.iter().copied().map(unread).collect()))
    }

    /// Measures the queues, and plans moves among those that `may_move` accepts. Queues that share
    /// messages go to the same group.
    pub fn plan(
        &self,
        reports: &QueueReports,
        may_move: impl Fn(&QueueInfo) -> bool,
    ) -> Vec<PlannedMove> {
        let sample = || {
            BTreeMap::from_iter(
                reports
                    .views_everywhere()
                    .into_iter()
                    .map(|view| (view.id, view)),
            )
        };
        let events = |view: &QueueView| {
            let counters = &view.counters;
            counters.published
                + counters.delivered
                + counters.delivered_no_ack
                + counters.got
                + counters.got_no_ack
        };
        let before = sample();
        leveret_host::thread::sleep(Duration::from_secs(SAMPLE_SECONDS));
        let (after, mut groups) = (sample(), BTreeMap::<GroupId, Vec<&QueueView>>::new());
        let mut staying = BTreeMap::new();
        for (id, view) in &after {
            let topology = self.0.base.topology();
            if let Some(queue) = topology.queue_by_id(*id)
                && !topology.moves().wishes.contains_key(&queue.id)
            {
                groups.entry(queue.group).or_default().push(view);
                staying.insert(*id, Arc::clone(queue));
            }
        }
        let describe = |(id, _): &(QueueId, u64)| {
            let view = after.get(id)?;
            let earlier = before.get(id).map_or_else(|| events(view), events);
            Some(PlannedMove {
                queue: Arc::clone(staying.get(id)?),
                target: None,
                traffic: events(view).saturating_sub(earlier) / SAMPLE_SECONDS,
                bytes: view.depth.ready_bytes + view.depth.unacked_bytes,
                rank: 0,
            })
        };
        let mut classes = BTreeMap::<_, (Vec<_>, Vec<_>)>::new();
        for (id, views) in groups {
            let class = self.peers_of(&self.0.base.topology(), id);
            let Some(group) = class.0.iter().position(|peer| *peer == id) else {
                continue;
            };
            let (units, loads) = classes.entry(class).or_default();
            for bundle in self.bundles(id, &views) {
                let unit = Vec::from_iter(bundle.queues.iter().filter_map(describe));
                loads.push(Load {
                    group,
                    traffic: unit.iter().map(|planned| planned.traffic).sum(),
                    bytes: bundle.bytes,
                    may_move: unit.iter().all(|planned| may_move(&planned.queue)),
                });
                units.push(unit);
            }
        }
        let mut plan = Vec::new();
        for ((groups, missing), (mut units, loads)) in classes {
            for (at, rank) in spread(&loads, groups.len() + missing) {
                plan.extend(units[at].drain(..).map(|planned| PlannedMove {
                    target: groups.get(rank).copied(),
                    rank,
                    ..planned
                }));
            }
        }
        plan
    }

    /// Creates the groups that a plan needs, and requests its moves.
    ///
    /// # Errors
    /// The cluster has no majority.
    pub fn begin(&self, plan: &mut [PlannedMove]) -> Result<(), ReplicaError> {
        // The plan uses the new groups of a class in ascending order.
        for planned in plan.iter_mut().filter(|planned| planned.target.is_none()) {
            let (source, rank) = (planned.queue.group, planned.rank);
            let target = || {
                self.peers_of(&self.0.base.topology(), source)
                    .0
                    .get(rank)
                    .copied()
            };
            if target().is_none() {
                self.submit(MoveChange::Widen(source))?;
            }
            planned.target = target();
        }
        plan.chunks(MOVE_QUEUES_MAX).try_for_each(|moves| {
            let targets = moves
                .iter()
                .filter_map(|planned| Some((planned.queue.id, planned.target?)));
            self.submit(MoveChange::Assign(targets.collect()))
        })
    }
}
