//! A group on one of its mirrors: the replica, and, while this node leads, the machine.
//!
//! Called by Raft (committed entries, leadership), by sessions (what connections want) and by the node (metadata, timers).
//! Everything happens under the group's lock; what it leads to outside (answers to sessions, dead letters, unused queues, a proposal)
//! leaves the lock first, in order.
//!
//! Invariants: a batch of a session is admitted once and in the order of its numbers; what a session is told to be committed has
//! been applied here; a machine exists only between [`MirrorGroup::lead`] and [`MirrorGroup::step_down`], for one era of one term;
//! an era begins when nothing that an earlier one proposed is on its way; a session that names a queue which the metadata here does
//! not have yet waits with everything behind that.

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
use super::message::{Down, SessionId};
use super::session::Leader;
use super::staging::Staging;
use crate::BodyStore;
use crate::digests::Noted;

/// Proposals under way at most; what comes meanwhile is gathered into the next.
const PROPOSALS_MAX: usize = 4;
/// Milliseconds that settles wait for a message to share an entry with: nobody waits for an acknowledgement to be committed, and an
/// entry costs each mirror an fsync.
pub const SETTLES_HELD_MS: u64 = 5;
/// Bytes of settles that do not wait.
pub const SETTLES_HELD_BYTES: usize = 64 << 10;
/// A batch is not gathered any further past this many bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a new leader waits for the sessions of nodes that are up; those that are silent are not. It does not grow with the silence.
pub const CLAIMS_WAIT_MS: u64 = 2000;
/// What one thread does of what left the lock before another one goes on: while many use the group, there is always more.
const DONE_MAX: u32 = 256;

/// What a group needs of its surroundings.
pub trait Surroundings: Send + Sync {
    /// Proposes an entry to Raft, in the order of the calls; it is applied here, or the node stops leading.
    fn propose(&self, group: GroupId, term: u64, payload: Bytes);
    /// Tells a session, in the order of the calls.
    fn tell(&self, to: SessionId, group: GroupId, from: Leader, down: Down);
    /// A message is to be dead-lettered.
    fn dead_letter(&self, group: GroupId, dead: DeadLetter);
    /// A queue is to be deleted if [`MirrorGroup::is_to_go`] still says so; then [`MirrorGroup::left`] is to be called, whatever came of it.
    fn unused(&self, group: GroupId, queue: QueueId);
    /// Whether a majority follows this leader at this moment: nobody else can lead then.
    fn is_sure(&self, group: GroupId) -> bool;
    /// How far this node's clock is ahead of that of a session's process; `None`: not known.
    fn ahead_ms(&self, _of: SessionId) -> Option<i64> {
        None
    }
    /// The group's next timer has moved.
    fn timer(&self, group: GroupId, at_ms: u64);
    /// Has [`MirrorGroup::pump`] called soon, on another turn. `false`: nobody can, and who asks goes on himself.
    fn relieve(&self, _group: GroupId) -> bool {
        false
    }
    /// A committed entry is about to be applied on this node; whoever watches messages wants to know.
    fn applied(&self, _group: GroupId, _index: u64, _payload: &Bytes, _now_ms: u64) {}
}

/// One leadership of this node: Raft's term, and which beginning in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reign {
    term: u64,
    era: u64,
}

/// What a leader begins with.
#[derive(Debug)]
pub struct Beginning {
    /// Raft's term.
    pub term: u64,
    /// What the metadata here has in this group.
    pub queues: Vec<(QueueId, Settings)>,
    /// The metadata's index.
    pub metadata: u64,
    /// Where the metadata say that the group was formed anew; 0: it was not.
    pub formed: u64,
    /// Nodes and the present life of each, as the metadata has them.
    pub lives: Vec<SessionId>,
    /// Those of them that do not count as down.
    pub up: Vec<SessionId>,
    /// The journal's end.
    pub end: Location,
    /// Milliseconds since 1970.
    pub now_ms: u64,
}

struct State {
    replica: Replica,
    /// What it was at the last checks.
    noted: Noted,
    leading: Option<Box<Leading>>,
    /// What is on its way to other mirrors.
    lent: Vec<Weak<Replica>>,
}

/// See the module.
pub struct MirrorGroup {
    id: GroupId,
    node: u64,
    state: Mutex<State>,
    /// Taken under the lock of `state`.
    refusals: Mutex<Refusals>,
    out: Outgoing,
    pumping: Mutex<()>,
    store: Arc<BodyStore>,
    gauge: Arc<MemoryGauge>,
    surroundings: Arc<dyn Surroundings>,
    next_timer_ms: AtomicU64,
    term: AtomicU64,
    era: AtomicU64,
    /// Proposals that Raft has and has not answered.
    in_flight: AtomicU64,
    /// Index up to which the metadata's queues are known here.
    metadata: AtomicU64,
    /// A session waits for a queue.
    waits: AtomicBool,
    /// Deliveries, dead letters, and what is unused wait until a majority is heard.
    unsure: AtomicBool,
    /// A message that another mirror lacks cannot be read here.
    unreadable: AtomicBool,
    /// What came of snapshots that were not installed.
    staging: Staging,
    /// The first number of a message in this generation of the group.
    first: AtomicU64,
}

impl std::fmt::Debug for MirrorGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "MirrorGroup({})", self.id)
    }
}

impl MirrorGroup {
    /// A mirror of a group, as its checkpoint has it. `node`: this node's id.
    pub fn new(
        id: GroupId,
        node: u64,
        replica: Replica,
        store: Arc<BodyStore>,
        surroundings: Arc<dyn Surroundings>,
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

    /// Its number.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The term in which this node leads; 0 if it does not.
    pub fn leads(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// This node as the leader, if it leads.
    pub fn leader(&self) -> Option<Leader> {
        let state = self.state.lock();
        let reign = state.leading.as_ref()?.reign;
        Some(self.leader_of(reign))
    }

    fn leader_of(&self, reign: Reign) -> Leader {
        Leader {
            node: self.node,
            term: reign.term,
            era: reign.era,
        }
    }

    /// Whether everything that this node proposed to the group was answered: only then may it begin to lead.
    pub fn is_quiet(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Raft has answered a proposal: it is applied, or it never will be in this term.
    pub fn proposal_ended(&self) {
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }

    /// When [`MirrorGroup::tick`] is due; `u64::MAX` if it is not.
    pub fn next_timer_ms(&self) -> u64 {
        self.next_timer_ms.load(Ordering::Relaxed)
    }

    /// Takes what the machine did by itself, proposes what there is, and lets everything out that is to leave the lock.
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

    /// Looks again whether what waits for a majority may go.
    pub fn retry(&self) {
        if self.unsure.load(Ordering::Acquire) {
            self.pump();
        }
    }

    /// Does what left the lock, in order: whoever comes while somebody else is at it leaves his to him.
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
                                | Done::Tell(_, _, Down::Got { .. })
                                | Done::Tell(_, _, Down::Attached { next: Some(_), .. })
                        )
                    };
                    if out.front().is_some_and(is_to_be_sure) {
                        let is_sure = self.surroundings.is_sure(self.id);
                        self.unsure.store(!is_sure, Ordering::Release);
                        if !is_sure {
                            // Another may have given the same to somebody else, have sent it as a dead letter, have a consumer of the queue, or more of
                            // the stream. It goes when a majority is heard, or never.
                            return;
                        }
                    }
                    let next = out.pop_front();
                    if let Some(Done::Propose(..)) = next {
                        // Under the lock: who clears what is left knows what is not.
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
            // Something may have come between the last look and the unlock.
            if self.out.lock().front().is_none_or(is_open) {
                return;
            }
            // Who does it may hold the metadata's lock, for which all declares wait.
            if left == 0 && self.surroundings.relieve(self.id) {
                return;
            }
        }
    }
}
