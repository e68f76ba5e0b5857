//! Moves queues between groups while they serve; see `docs/internals/moves.md`.
//!
//! This module starts the moves out of the groups that the node leads, and aborts those that have
//! lost their driver.
//!
//! - `planner` decides which queues move now, and where to. `space` gathers its inputs.
//! - `rehearsal` chooses the targets of all sources at once, on the metadata leader.
//! - `attempt` starts what the planner decides, and `driver` runs that move.
//! - `requests` is the target's side.
//! - `balance` chooses the queues that `rebalance` asks to move.

mod attempt;
pub(crate) mod balance;
mod driver;
mod pace;
pub(crate) mod planner;
pub(crate) mod rehearsal;
pub(crate) mod requests;
mod space;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use leveret_bytes::GroupId;
use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::types::LastingTerm;
use leveret_host::Age;
use leveret_replication::leader::DeadLetterPause;
use leveret_topology::{Command, MoveChange, MoveObstacle, OpenMove};
use litemap::LiteMap;
use parking_lot::Mutex;

use self::attempt::{Attempt, Ending, wishing};
use self::pace::Fences;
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
/// The delay before the queues of a group that have no target are planned again.
const BLOCKED_INTERVAL: Duration = Duration::from_secs(1);
/// An attempt that starts nothing is followed by a pause of this many times its duration.
const PLANNING_REST_FACTOR: u32 = 10;

/// This node's attempts to move queues out of one group.
#[derive(Default)]
struct Attempts {
    /// The token of the running driver.
    token: Option<u64>,
    /// The consecutive failures.
    failures: u32,
    /// No attempt starts before this time.
    due: Option<Instant>,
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
    fences: Fences,
    /// Whether this node is planning the targets of queues.
    is_directing: AtomicBool,
    /// The recently measured size of each group, and the time of that measurement.
    group_sizes: Mutex<LiteMap<GroupId, (u64, Instant)>>,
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
            fences: Fences::default(),
            is_directing: AtomicBool::new(false),
            group_sizes: Mutex::default(),
        })
    }

    /// Runs until the groups stop.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut stalled = LiteMap::new();
        // The groups that have queues to move, and the metadata index at which they were listed.
        let (mut sources, mut listed_at) = (BTreeSet::new(), None);
        let mut has_undirected = false;
        while !self.groups.is_stopping() {
            let changed = self.base.topology.changed.notified();
            let (open, has_wishes) = {
                let topology = self.base.topology();
                let moves = topology.moves();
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
                let index = self.base.topology.latest_command();
                let latest = Some((index, self.base.topology().moves().wishes.len()));
                if std::mem::replace(&mut listed_at, latest) != latest {
                    sources.clear();
                    let topology = self.base.topology();
                    sources.extend(wishing(&topology).map(|queue| queue.group));
                    has_undirected = topology.undirected_queues().next().is_some();
                }
                if has_undirected {
                    self.start_directing();
                }
                sources
                    .iter()
                    .for_each(|source| self.start_attempt(*source));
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
            .hosted(group)
            .and_then(|hosted| hosted.raft.get());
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
            .hosted(open.target)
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
                .filter(|hosted| hosted.group.leader_term() == LastingTerm(0));
            idle.any(|hosted| {
                self.leads(hosted.group.id())
                    && hosted.group.required_metadata() > self.base.topology.latest_command()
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

    /// Starts to plan the targets of queues, if this node leads the metadata group.
    fn start_directing(self: &Arc<Self>) {
        let may_direct = self.groups.is_ready()
            && self.groups.metadata_leader().is_some()
            && !self.groups.is_shutting_down();
        if may_direct && !self.is_directing.swap(true, Ordering::AcqRel) {
            let mover = Arc::clone(self);
            leveret_host::spawn_blocking(move || {
                mover.direct_queues();
                mover.is_directing.store(false, Ordering::Release);
            });
        }
    }

    /// Starts an attempt for a group that has queues to move, if this node serves it.
    fn start_attempt(self: &Arc<Self>, source: GroupId) {
        let hosted = self.groups.hosted(source);
        if hosted.is_none_or(|hosted| hosted.group.leader_term() == LastingTerm(0))
            || self.base.topology().moves().of_group(source).is_some()
            || self.groups.is_shutting_down()
        {
            return;
        }
        let mut attempts = self.attempts.lock();
        let own = attempts.entry(source).or_default();
        let begun = leveret_host::now();
        if own.token.is_some() || own.due.is_some_and(|due| begun < due) {
            return;
        }
        let (token, failures) = (
            *own.token.insert(leveret_host::random::fast()),
            own.failures,
        );
        drop(attempts);
        let mover = Arc::clone(self);
        leveret_host::spawn_blocking(move || {
            let attempt = Attempt {
                mover: &mover,
                source,
                token,
                failures,
            };
            let ending = attempt.run();
            let rest = begun.age() * PLANNING_REST_FACTOR;
            let (failures, delay) = match ending {
                Ending::Moved => (0, Duration::ZERO),
                Ending::Deferred => (failures, rest.min(BLOCKED_INTERVAL)),
                Ending::Blocked => (failures, rest.clamp(BLOCKED_INTERVAL, BACKOFF_MAX)),
                Ending::Failed => (
                    failures + 1,
                    BACKOFF_MAX.min(BACKOFF_MIN * (1 << failures.min(8))),
                ),
            };
            let next = Attempts {
                token: None,
                failures,
                due: Some(leveret_host::now() + delay),
            };
            mover.attempts.lock().insert(source, next);
        });
    }
}
