//! Moves queues between groups while they serve; see `docs/internals/moves.md`.
//!
//! This module starts the moves out of the groups that the node leads, and aborts those that have
//! lost their driver. `driver` runs one move, and `requests` is the target's side. `balance`
//! plans the moves of `rebalance`.

pub(crate) mod balance;
mod driver;
mod pace;
mod requests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_cluster::raft::group::Role;
use leveret_cluster::{GroupId, is_durable};
use leveret_host::Age;
use leveret_replication::leader::DeadLetterPause;
use leveret_topology::internal::{
    Command, MOVE_QUEUES_MAX, MoveChange, MoveDestination, MoveObstacle, Moves, OpenMove,
    RestoreHold,
};
use leveret_topology::{QueueId, Topology};
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Base;
use crate::replicas::groups::Groups;
use crate::replicas::rpc::PeerRpc;

/// The interval of the checks while any queue is to move.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Their interval otherwise, unless the metadata change.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a command may take to commit.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a target waits for a source that has fenced it, or that has no leader.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay before a group's next attempt. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(16);

/// This node's attempts to move queues out of one group.
#[derive(Default)]
struct Attempts {
    /// The token of the running driver.
    token: Option<u64>,
    /// The consecutive failures, and the time of the last one.
    failures: Option<(u32, Instant)>,
}

/// A node's part in moving queues.
pub(crate) struct QueueMover {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    attempts: Mutex<LiteMap<GroupId, Attempts>>,
    /// The groups that send no dead letters because of a move, by its id.
    pauses: Mutex<LiteMap<(u64, GroupId), DeadLetterPause>>,
    /// When the catch-up rate allows this node's next step.
    next_step: Mutex<Instant>,
}

impl QueueMover {
    pub(crate) fn new(base: Arc<Base>, groups: Arc<Groups>, rpc: Arc<PeerRpc>) -> Arc<QueueMover> {
        Arc::new(QueueMover {
            base,
            groups,
            rpc,
            attempts: Mutex::default(),
            pauses: Mutex::default(),
            next_step: Mutex::new(leveret_host::now()),
        })
    }

    /// Runs until the groups stop.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut stalled = LiteMap::new();
        while !self.groups.is_stopping() {
            let changed = self.base.topology.changed.notified();
            let (open, has_wishes) = {
                let topology = self.base.topology();
                let moves = Moves::of(&topology);
                (moves.open.clone(), !moves.wishes.is_empty())
            };
            let is_open = |id: u64| open.iter().any(|open| open.id == id);
            self.pauses.lock().retain(|(id, _), _| is_open(*id));
            stalled.retain(|id, _| is_open(*id));
            for open in &open {
                if self.is_abandoned(open, &mut stalled) {
                    leveret_host::reached("a move without a driver is aborted");
                    self.submit(MoveChange::Abort(open.id, MoveObstacle::Interrupted))
                        .await;
                }
            }
            self.pass_lost_moves().await;
            if has_wishes {
                self.start_drivers();
            } else if open.is_empty() {
                let _ = tokio::time::timeout(IDLE_INTERVAL, changed).await;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the change was accepted in time.
    async fn submit(&self, change: MoveChange) -> bool {
        self.groups
            .submit(&Command::ChangeMoves(change), COMMAND_TIMEOUT)
            .await
            .is_ok()
    }

    /// Whether this node leads a group in Raft, with or without an era.
    fn leads(&self, group: GroupId) -> bool {
        let raft = self
            .groups
            .mirrored(group)
            .and_then(|mirrored| mirrored.raft.get());
        self.groups.is_ready()
            && raft.is_some_and(|raft| matches!(raft.role(), Role::Leading { .. }))
    }

    /// Whether this node should abort a move. An abort is safe at any time.
    fn is_abandoned(&self, open: &OpenMove, stalled: &mut LiteMap<u64, Instant>) -> bool {
        if self.leads(open.source) {
            return self
                .attempts
                .lock()
                .get(&open.source)
                .and_then(|attempts| attempts.token)
                != Some(open.token);
        }
        let Some(target) = self
            .groups
            .mirrored(open.target)
            .filter(|_| self.leads(open.target))
        else {
            return false;
        };
        let is_leaderless = self
            .groups
            .session(open.source)
            .is_none_or(|session| session.leader().is_none());
        match (target.group.is_fenced(), is_leaderless) {
            (true, true) => true,
            (false, false) => {
                stalled.remove(&open.id);
                false
            }
            _ => {
                stalled
                    .entry(open.id)
                    .or_insert_with(leveret_host::now)
                    .age()
                    >= SOURCE_TIMEOUT
            }
        }
    }

    /// Advances the metadata past a move that a log names and that a forced recovery has lost.
    async fn pass_lost_moves(&self) {
        let waits = || {
            let mut idle = self
                .groups
                .all_groups()
                .filter(|mirrored| mirrored.group.leader_term() == 0);
            idle.any(|mirrored| {
                self.leads(mirrored.group.id())
                    && mirrored.group.required_metadata() > self.base.topology.latest_command()
            })
        };
        while waits()
            && self
                .groups
                .submit(&Command::NoOp, COMMAND_TIMEOUT)
                .await
                .is_ok()
        {}
    }

    /// The base group with the fewest queues among those that `source` can move queues to now.
    fn emptiest_base(&self, topology: &Topology, source: GroupId) -> GroupId {
        let ids = self
            .groups
            .base_groups()
            .iter()
            .map(|mirrored| mirrored.group.id());
        // Sources that start at the same time break a tie differently.
        let rank = |id: &GroupId| {
            (
                Moves::of(topology).of_group(*id).is_some(),
                topology.queue_count(*id),
                id ^ source,
            )
        };
        ids.filter(|id| is_durable(*id) == is_durable(source))
            .min_by_key(rank)
            .unwrap_or(source)
    }

    /// Starts a driver for each group that this node serves, and that has queues to move.
    fn start_drivers(self: &Arc<Self>) {
        let topology = self.base.topology();
        let moves = Moves::of(&topology);
        let mut attempts = self.attempts.lock();
        let mut ready = BTreeMap::new();
        for group in self.groups.all_groups().map(|mirrored| &mirrored.group) {
            let Attempts { token, failures } = attempts.entry(group.id()).or_default();
            let is_due = failures.is_none_or(|(count, at)| {
                at.age() >= BACKOFF_MAX.min(BACKOFF_MIN * (1 << count.min(8)) / 2)
            });
            if is_due
                && token.is_none()
                && group.leader_term() > 0
                && moves.of_group(group.id()).is_none()
            {
                ready.insert(group.id(), Vec::new());
            }
        }
        for queue in moves
            .wishes
            .keys()
            .filter_map(|id| topology.queue_by_id(*id))
        {
            if let Some(queues) = ready
                .get_mut(&queue.group)
                .filter(|_| RestoreHold::of_queue(queue).is_none())
            {
                queues.push(queue);
            }
        }
        for (source, mut queues) in ready.into_iter().filter(|(_, queues)| !queues.is_empty()) {
            let (own, token) = (
                attempts.entry(source).or_default(),
                leveret_host::random::fast(),
            );
            // One queue that cannot move must not hold up the others: a retry takes a smaller sample.
            let failures = own.failures.map_or(0, |(count, _)| count);
            let first = token as usize % queues.len();
            queues.rotate_left(first);
            queues.truncate(
                (queues.len().min(MOVE_QUEUES_MAX) >> failures.saturating_sub(1).min(10)).max(1),
            );
            let base = match topology.destination_of(queues[0]) {
                MoveDestination::Everywhere => self.emptiest_base(&topology, source),
                MoveDestination::Group(_) | MoveDestination::Class(_) => source,
            };
            if !topology.can_start_move(queues[0], base) || self.groups.is_shutting_down() {
                continue;
            }
            own.token = Some(token);
            let queues: Vec<QueueId> = queues.iter().map(|queue| queue.id).collect();
            let mover = Arc::clone(self);
            leveret_host::spawn_blocking(move || {
                let has_failed = mover
                    .drive(
                        MoveChange::Start {
                            source,
                            base,
                            token,
                            queues,
                        },
                        token,
                    )
                    .is_err();
                let failures = has_failed.then(|| (failures + 1, leveret_host::now()));
                mover.attempts.lock().insert(
                    source,
                    Attempts {
                        token: None,
                        failures,
                    },
                );
            });
        }
    }
}
