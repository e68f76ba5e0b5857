//! One queue group on one node: its replica and, while the node leads, its queue machine.
//!
//! [`MirrorGroup`] is called by Raft (committed entries, leadership), by sessions (publishes,
//! settles, requests) and by the node (metadata, timers). All state changes happen under the group
//! lock. Side effects (replies, deliveries, dead letters, deletes, proposals) are queued under the
//! lock and passed to the [`GroupHost`] outside it, in order.
//!
//! An *era* is one lifetime of the leader state. A leader steps down and starts a new era within
//! its Raft term when Raft has dropped one of its proposals, or when a session with consumers
//! reconnects. Every message between a session and a leader names the term and the era, and is
//! ignored in any other.
//!
//! # Invariants
//! - A session's batches are admitted once each, in the order of their numbers.
//! - A batch is reported as committed only after this node has applied it.
//! - The queue machine exists only between [`MirrorGroup::lead`] and [`MirrorGroup::step_down`],
//!   for one era of one term.
//! - An era starts only when no proposal of an earlier era is in flight.
//! - A message that names a queue missing from the local metadata waits, and so does everything
//!   that its session sends afterwards.

mod check;
mod claims;
mod keep;
mod leading;
mod leaving;
mod link;
mod nodes;
mod refusals;
mod requests;
mod term;

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use leveret_cluster::GroupId;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{DeadLetter, Location, QueueId, Replica, Settings};
use parking_lot::{Mutex, MutexGuard};

use self::leading::Leading;
use self::leaving::Leaving;
use self::link::{Done, Outgoing};
use self::refusals::Refusals;
use super::message::{FromLeader, SessionId};
use super::session::Leader;
use super::staging::Staging;
use crate::BodyStore;
use crate::digests::Noted;

/// Limit on proposals in flight. Batches that arrive meanwhile are merged into the next proposal.
const PROPOSALS_MAX: usize = 4;
/// How long settles wait for a publish to share a Raft entry with, in milliseconds. No client waits
/// for an ack to commit, and each entry costs every replica an fsync.
pub const SETTLES_HELD_MS: u64 = 5;
/// Size at which an entry of settles is proposed without further waiting, in bytes.
pub const SETTLES_HELD_BYTES: usize = 64 << 10;
/// Size at which an entry is proposed regardless of the limit on proposals in flight, in bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a new leader waits for reachable nodes to reattach, in milliseconds. It does not wait
/// for unreachable nodes. Independent of the failure-detection timeout.
pub const CLAIMS_WAIT_MS: u64 = 2000;
/// Actions that one thread performs before it hands over to another task. In a busy group the queue
/// of actions never runs empty.
const DONE_MAX: u32 = 256;

/// The services that a group needs from its node.
pub trait GroupHost: Send + Sync {
    /// Proposes an entry to Raft, preserving call order. Either this node applies the entry, or it
    /// stops leading.
    fn propose(&self, group: GroupId, term: u64, payload: Bytes);
    /// Sends a message to a session, preserving call order.
    fn tell(&self, to: SessionId, group: GroupId, from: Leader, down: FromLeader);
    /// Routes a dead letter to its target queues.
    fn dead_letter(&self, group: GroupId, dead: DeadLetter);
    /// Deletes a queue if [`MirrorGroup::is_to_go`] still returns `true`. The host must then call
    /// [`MirrorGroup::left`], whatever the outcome.
    fn unused(&self, group: GroupId, queue: QueueId);
    /// Whether the leader lease is valid, so that no other node can be leading.
    fn is_sure(&self, group: GroupId) -> bool;
    /// How far this node's clock is ahead of the session's, in milliseconds; `None` if unknown.
    fn ahead_ms(&self, _of: SessionId) -> Option<i64> {
        None
    }
    /// Schedules [`MirrorGroup::tick`] for `at_ms`, which is earlier than the previous deadline.
    fn timer(&self, group: GroupId, at_ms: u64);
    /// Asks another task to call [`MirrorGroup::pump`] soon. Returns `false` if there is none, in
    /// which case the caller continues itself.
    fn relieve(&self, _group: GroupId) -> bool {
        false
    }
    /// Called before this node applies a committed entry, for message tracing.
    fn applied(&self, _group: GroupId, _index: u64, _payload: &Bytes, _now_ms: u64) {}
}

/// One period of leadership on this node: a Raft term and an era.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderEpoch {
    term: u64,
    era: u64,
}

/// The inputs of [`MirrorGroup::lead`].
#[derive(Debug)]
pub struct Beginning {
    /// The Raft term.
    pub term: u64,
    /// The group's queues according to the local metadata.
    pub queues: Vec<(QueueId, Settings)>,
    /// The applied index of the local metadata.
    pub metadata: u64,
    /// The metadata index at which the group was last recreated, or 0 if it never was.
    pub formed: u64,
    /// The current session of each node, according to the metadata.
    pub lives: Vec<SessionId>,
    /// The sessions in `lives` whose nodes are not marked down.
    pub up: Vec<SessionId>,
    /// The end of the journal.
    pub end: Location,
    /// The current time, in milliseconds since the Unix epoch.
    pub now_ms: u64,
}

struct State {
    replica: Replica,
    /// The replica's digests at the most recent checks.
    noted: Noted,
    leading: Option<Box<Leading>>,
    /// Copies of the replica that snapshot transfers still use.
    lent: Vec<Weak<Replica>>,
}

/// This node's member of a queue group: always a replica, and at times the leader.
pub struct MirrorGroup {
    id: GroupId,
    node: u64,
    state: Mutex<State>,
    /// Lock order: `state` first.
    refusals: Mutex<Refusals>,
    out: Outgoing,
    pumping: Mutex<()>,
    store: Arc<BodyStore>,
    gauge: Arc<MemoryGauge>,
    surroundings: Arc<dyn GroupHost>,
    next_timer_ms: AtomicU64,
    term: AtomicU64,
    era: AtomicU64,
    /// Proposals passed to Raft that have not completed.
    in_flight: AtomicU64,
    /// The metadata index up to which this group knows all queues.
    metadata: AtomicU64,
    /// A session's messages are held back until the metadata advances.
    waits: AtomicBool,
    /// Deliveries, dead letters and deletes are blocked until the leader lease is valid again.
    unsure: AtomicBool,
    /// A message needed for a snapshot could not be read from the local disk.
    unreadable: AtomicBool,
    /// Messages received from snapshots that are not installed.
    staging: Staging,
    /// The first sequence number of the group's current generation.
    first: AtomicU64,
}

impl std::fmt::Debug for MirrorGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MirrorGroup({})", self.id)
    }
}

impl MirrorGroup {
    /// Creates a follower from a replica, usually that of a checkpoint. `node` is this node's id.
    pub fn new(
        id: GroupId,
        node: u64,
        replica: Replica,
        store: Arc<BodyStore>,
        surroundings: Arc<dyn GroupHost>,
    ) -> MirrorGroup {
        MirrorGroup {
            id,
            node,
            refusals: Mutex::new(Refusals::behind(&replica)),
            state: Mutex::new(State {
                replica,
                noted: Noted::default(),
                leading: None,
                lent: Vec::new(),
            }),
            out: Outgoing::default(),
            pumping: Mutex::new(()),
            gauge: Arc::clone(store.gauge()),
            store,
            surroundings,
            next_timer_ms: AtomicU64::new(u64::MAX),
            term: AtomicU64::new(0),
            era: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            metadata: AtomicU64::new(0),
            waits: AtomicBool::new(false),
            unsure: AtomicBool::new(false),
            unreadable: AtomicBool::new(false),
            staging: Staging::default(),
            first: AtomicU64::new(1),
        }
    }

    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The term in which this node leads, or 0 if it does not lead.
    pub fn leads(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// This node's id, term and era, if it leads.
    pub fn leader(&self) -> Option<Leader> {
        let state = self.state.lock();
        let reign = state.leading.as_ref()?.reign;
        Some(self.leader_of(reign))
    }

    fn leader_of(&self, reign: LeaderEpoch) -> Leader {
        Leader {
            node: self.node,
            term: reign.term,
            era: reign.era,
        }
    }

    /// Whether no proposal of this node is in flight. A new era may start only then.
    pub fn is_quiet(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Records that Raft has completed a proposal: it is applied, or it will not be in this term.
    pub fn proposal_ended(&self) {
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }

    /// When [`MirrorGroup::tick`] is next due, or `u64::MAX` if no timer is set.
    pub fn next_timer_ms(&self) -> u64 {
        self.next_timer_ms.load(Ordering::Relaxed)
    }

    /// Ends a critical section: collects the queue machine's effects, proposes the entry if it is
    /// due, sets the timer, unlocks, and performs the queued actions.
    fn finish(&self, mut guard: MutexGuard<'_, State>, now_ms: u64) {
        if let Some(leading) = guard.leading.as_mut() {
            self.collect(leading, now_ms);
            let may_propose = leading.proposals < PROPOSALS_MAX;
            if may_propose && leading.is_due(now_ms) {
                let done = leading.take_batch(&self.gauge);
                self.out.lock().push_back(done);
            }
            let mut next = match leading.machine.is_armed() {
                true => leading.until_ms,
                false => leading.machine.next_timer_ms().unwrap_or(u64::MAX),
            };
            if !leading.deferred.is_empty() {
                next = next.min(leading.until_ms);
            }
            if may_propose && !leading.batch.is_empty() {
                next = next.min(leading.due_ms);
            }
            if self.next_timer_ms.swap(next, Ordering::Relaxed) > next {
                self.surroundings.timer(self.id, next);
            }
        }
        self.out.lock().close_deliveries();
        drop(guard);
        self.pump();
    }

    fn collect(&self, leading: &mut Leading, now_ms: u64) {
        let effects = &mut leading.effects;
        if !effects.created.is_empty() || !effects.used.is_empty() {
            leading.due_ms = 0;
        }
        for (queue, levels) in effects.created.drain(..) {
            leading.batch.create(queue, levels);
        }
        for queue in effects.used.drain(..) {
            leading.batch.used(queue);
        }
        for journal in effects.take_journal() {
            leading.due_ms = leading.due_ms.min(now_ms + SETTLES_HELD_MS);
            leading.batch.own(journal);
        }
        if std::mem::take(&mut effects.is_awaited) {
            leading.due_ms = 0;
        }
        let mut out = self.out.lock();
        out.extend(effects.dead.drain(..).map(Done::Dead));
        for queue in effects.unused.drain(..) {
            if let Entry::Vacant(leaving) = leading.leaving.entry(queue) {
                leaving.insert(Leaving::default());
                out.push_back(Done::Unused(queue));
            }
        }
        drop(out);
        if let Some(failure) = effects.failure.take() {
            self.store.failed(&failure);
        }
    }

    /// Retries the actions that are blocked on the leader lease.
    pub fn retry(&self) {
        if self.unsure.load(Ordering::Acquire) {
            self.pump();
        }
    }

    /// Performs the queued actions in order. Returns at once if another thread is doing so, since
    /// that thread also picks up the new ones.
    pub fn pump(&self) {
        let is_open = |done: &Done| matches!(done, Done::Deliver(staged) if staged.is_open);
        loop {
            let Some(pumping) = self.pumping.try_lock() else {
                return;
            };
            let mut left = DONE_MAX;
            while left > 0 {
                let next = {
                    let mut out = self.out.lock();
                    if out.front().is_some_and(is_open) {
                        break;
                    }
                    let is_to_be_sure = |done: &Done| {
                        matches!(
                            done,
                            Done::Deliver(_)
                                | Done::Dead(_)
                                | Done::Unused(_)
                                | Done::Tell(_, _, FromLeader::Got { .. })
                                | Done::Tell(_, _, FromLeader::Attached { next: Some(_), .. })
                        )
                    };
                    if out.front().is_some_and(is_to_be_sure) {
                        let is_sure = self.surroundings.is_sure(self.id);
                        self.unsure.store(!is_sure, Ordering::Release);
                        if !is_sure {
                            // Without the lease another leader may exist. It may have delivered or
                            // dead-lettered the same message, or have a consumer on the queue or a
                            // longer stream. The action runs when the lease is renewed, or never.
                            return;
                        }
                    }
                    let next = out.pop_front();
                    if let Some(Done::Propose(..)) = next {
                        // Count under the lock, so that a proposal is always either in the queue,
                        // where a step-down discards it, or in `in_flight`.
                        self.in_flight.fetch_add(1, Ordering::AcqRel);
                    }
                    next
                };
                let Some(done) = next else { break };
                match done {
                    Done::Tell(reign, session, down) => {
                        let from = self.leader_of(reign);
                        self.surroundings.tell(session, self.id, from, down);
                    }
                    Done::Deliver(staged) => {
                        let (from, session) = (self.leader_of(staged.reign), staged.session);
                        for down in staged.messages() {
                            self.surroundings.tell(session, self.id, from, down);
                        }
                    }
                    Done::Propose(term, payload) => {
                        self.surroundings.propose(self.id, term, payload);
                    }
                    Done::Dead(dead) => self.surroundings.dead_letter(self.id, dead),
                    Done::Unused(queue) => self.surroundings.unused(self.id, queue),
                }
                left -= 1;
            }
            drop(pumping);
            // An action may have been queued between the last check and the unlock.
            if self.out.lock().front().is_none_or(is_open) {
                return;
            }
            // Hand over: this thread may hold the metadata lock, which blocks all declares.
            if left == 0 && self.surroundings.relieve(self.id) {
                return;
            }
        }
    }
}
