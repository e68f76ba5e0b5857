//! One queue group on one node: its replica and, while the node leads, its queue machine.
//!
//! [`ReplicatedGroup`] is called by Raft (committed entries, leadership), by sessions (publishes,
//! settles, requests) and by the node (metadata, timers). All state changes happen under the group
//! lock. Side effects (replies, deliveries, dead letters, deletes, proposals) are queued under the
//! lock and passed to the group's host outside it, in order.
//!
//! An *era* is one lifetime of the leader state. A leader steps down and starts a new era within
//! its Raft term when Raft has dropped one of its proposals, or when a session with consumers
//! reconnects. Every message between a session and a leader names the term and the era, and is
//! ignored in any other.
//!
//! # Invariants
//! - A session's batches are admitted once each, in the order of their numbers.
//! - A batch is reported as committed only after this node has applied it.
//! - The queue machine exists only between [`ReplicatedGroup::become_leader`] and
//!   [`ReplicatedGroup::step_down`], for one era of one term.
//! - An era starts only when no proposal of an earlier era is in flight.
//! - A message that names a queue missing from the local metadata waits, and so does everything
//!   that its session sends afterwards.

mod accounts;
mod actions;
mod capture;
mod change;
mod check;
mod checkpoint;
mod consumers;
mod damage;
mod dedup;
mod deliveries;
mod handover;
pub(crate) mod host;
mod link;
mod loading;
mod loan;
mod lookup;
mod memory;
pub(crate) mod moves;
mod node_events;
mod outbox;
mod pending_delete;
mod pool;
mod publish;
mod raft;
mod reads;
mod reattach;
mod receive;
mod refusals;
mod repair;
mod requests;
mod rounds;
mod state;
mod storage;
mod suspects;
mod throttle;
mod transactions;
mod views;
mod window;

pub use self::change::PendingChange;
pub use handover::{DeadLetterPause, Handover};
pub use lookup::{Lookup, LookupState};
pub use outbox::{OrphanedHold, PendingItem, TransactionWork};
pub use pending_delete::DeleteStep;
pub use repair::Copies;
pub use rounds::{CONCURRENT_FLOWS, Flow};
pub use transactions::PAUSE_MS;

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_body_store::BodyStore;
use leveret_bytes::{GroupId, Location, NodeId, QueueId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::{Replica, Settings};
use parking_lot::Mutex;

use self::accounts::PastAccounts;
use self::actions::{Action, SharedActions};
pub(crate) use self::checkpoint::replica_bytes;
use self::host::GroupHost;
use self::pending_delete::PendingDelete;
use self::refusals::Refusals;
use self::state::LeaderState;
pub(crate) use self::state::uses_queue;
use super::protocol::SessionId;
use super::session::Leader;
use super::staging::Staging;
use crate::digests::RecentDigests;
use crate::slices::{TimedGuard, TimedMutex};

/// How long settles wait for a publish to share a Raft entry with, in milliseconds. Each entry costs
/// every replica an fsync.
pub const SETTLES_HELD_MS: u64 = 5;
/// That time for acks that nobody waits for, and that make room for no delivery. It leaves half of
/// the documented 200 ms for the commit.
pub const ACKS_HELD_MS: u64 = 100;
/// Size at which an entry of settles is proposed without further waiting, in bytes.
pub const SETTLES_HELD_BYTES: usize = 64 << 10;
/// Size at which an entry is proposed regardless of the limit on proposals in flight, in bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// How long a new leader waits for reachable nodes to reattach, in milliseconds. It does not wait
/// for unreachable nodes. Independent of the failure-detection timeout.
pub(crate) const REATTACH_TIMEOUT_MS: u64 = 2000;

/// One period of leadership on this node: a Raft term and an era.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LeaderEpoch {
    term: LastingTerm,
    era: u64,
}

/// The inputs of [`ReplicatedGroup::become_leader`].
#[derive(Debug)]
pub struct LeaderInit {
    /// The Raft term.
    pub term: LastingTerm,
    /// The group's queues according to the local metadata.
    pub queues: Vec<(QueueId, Settings)>,
    /// The applied index of the local metadata.
    pub metadata: u64,
    /// The metadata index at which the group was last recreated, or 0 if it has kept its log.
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
    digests: RecentDigests,
    leading: Option<Box<LeaderState>>,
    accounts: PastAccounts,
    removed: pending_delete::RemovedQueues,
    moving: moves::Moving,
    /// Copies of the replica that snapshot transfers still use.
    pinned: Vec<Weak<Replica>>,
}

/// This node's member of a queue group: always a replica, and at times the leader.
pub struct ReplicatedGroup {
    id: GroupId,
    node: NodeId,
    state: TimedMutex<State>,
    /// Lock order: `state` first.
    refusals: Mutex<Refusals>,
    actions: SharedActions,
    /// Held by the one thread that performs the queued actions.
    pumping: Mutex<()>,
    store: Arc<BodyStore>,
    gauge: Arc<MemoryGauge>,
    host: Arc<dyn GroupHost>,
    next_timer_ms: AtomicU64,
    term: AtomicU64,
    era: AtomicU64,
    /// Proposals passed to Raft that have not completed.
    in_flight: AtomicU64,
    /// The metadata index up to which this group knows all queues.
    metadata: AtomicU64,
    /// A session's messages are held back until the metadata advances.
    awaits_metadata: AtomicBool,
    /// Shared with each dead letter that waits on this node to be routed.
    unrouted_letters: Arc<()>,
    /// Deliveries, dead letters and deletes are blocked until the leader lease is valid again.
    lease_blocked: AtomicBool,
    /// A message needed for a snapshot could not be read from the local disk.
    unreadable: AtomicBool,
    /// The messages that the latest repairs found no good copy of.
    lost: Mutex<crate::transfer::LostBySegment>,
    /// Messages received from snapshots that are not installed.
    staging: Staging,
    cursors: lookup::Cursors,
    /// The first sequence number of the group's current generation.
    first_seq: AtomicU64,
}

impl std::fmt::Debug for ReplicatedGroup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReplicatedGroup({})", self.id)
    }
}

impl ReplicatedGroup {
    /// Creates a follower from a replica, usually that of a checkpoint. `node` is this node's id.
    pub fn new(
        id: GroupId,
        node: NodeId,
        replica: Replica,
        store: Arc<BodyStore>,
        host: Arc<dyn GroupHost>,
    ) -> ReplicatedGroup {
        store.reader().set_replicated();
        ReplicatedGroup {
            id,
            node,
            refusals: Mutex::new(Refusals::from_checkpoint(&replica)),
            state: TimedMutex::with_names(
                &store,
                id,
                State {
                    replica,
                    digests: RecentDigests::default(),
                    leading: None,
                    accounts: PastAccounts::default(),
                    removed: Default::default(),
                    moving: Default::default(),
                    pinned: Vec::new(),
                },
            ),
            actions: SharedActions::default(),
            pumping: Mutex::new(()),
            gauge: Arc::clone(store.gauge()),
            store,
            host,
            next_timer_ms: AtomicU64::new(u64::MAX),
            term: AtomicU64::new(0),
            era: AtomicU64::new(0),
            in_flight: AtomicU64::new(0),
            metadata: AtomicU64::new(0),
            awaits_metadata: AtomicBool::new(false),
            unrouted_letters: Arc::default(),
            lease_blocked: AtomicBool::new(false),
            unreadable: AtomicBool::new(false),
            lost: Mutex::default(),
            staging: Staging::default(),
            cursors: lookup::Cursors::default(),
            first_seq: AtomicU64::new(1),
        }
    }

    /// The group's id.
    pub fn id(&self) -> GroupId {
        self.id
    }

    /// The term in which this node leads, or 0 if it does not lead.
    pub fn leader_term(&self) -> LastingTerm {
        LastingTerm(self.term.load(Ordering::Acquire))
    }

    /// This node's id, term and era, if it leads.
    pub fn leader(&self) -> Option<Leader> {
        let state = self.state.lock();
        let epoch = state.leading.as_ref()?.epoch;
        Some(self.leader_of(epoch))
    }

    fn leader_of(&self, epoch: LeaderEpoch) -> Leader {
        Leader {
            node: self.node,
            term: epoch.term,
            era: epoch.era,
        }
    }

    /// Whether no proposal of this node is in flight. A new era may start only then.
    pub fn no_proposals_in_flight(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) == 0
    }

    /// Records that Raft has completed a proposal: it is applied, or it will not be in this term.
    pub fn proposal_ended(&self) {
        self.in_flight.fetch_sub(1, Ordering::AcqRel);
    }

    /// When [`ReplicatedGroup::tick`] is next due, or `u64::MAX` if no timer is set.
    pub fn next_timer_ms(&self) -> u64 {
        self.next_timer_ms.load(Ordering::Relaxed)
    }

    /// Ends a critical section: collects the queue machine's effects, proposes the entry if it is
    /// due, sets the timer, unlocks, and performs the queued actions.
    fn unlock_and_flush(&self, mut guard: TimedGuard<'_, State>, now_ms: u64) {
        if guard
            .leading
            .as_ref()
            .is_some_and(|leading| leading.fence.is_some())
        {
            // Nothing may follow a fence in the log.
            self.next_timer_ms.store(u64::MAX, Ordering::Relaxed);
        } else if let Some(leading) = guard.leading.as_mut() {
            debug_assert!(
                leading.machine.is_armed() || leading.leadership_proven && !leading.is_frozen,
                "group {} delivers before the first entry of {:?} is applied, or after a handover",
                self.id,
                leading.epoch
            );
            // A caller that does not know the time leaves the deliveries to the timer.
            if now_ms > 0 {
                leading.resume_pooled(&self.store, now_ms);
            }
            if leveret_host::is_simulated() {
                leading.machine.check_step();
            }
            self.collect_effects(leading, now_ms);
            self.log_counters(leading, now_ms);
            let announce = |action| self.actions.lock().push_back(action);
            leading.throttle.update(&leading.machine, now_ms, announce);
            let may_propose = leading.window.opens_ms(leading.proposals, now_ms) <= now_ms
                || !leading.flows.is_empty() && leading.window.lets_pass(leading.batch.len());
            if may_propose && leading.is_due(now_ms) && !self.hold_for_round(leading) {
                let action = leading.take_batch(&self.gauge);
                self.actions.lock().push_back(action);
            }
            let mut next = if leading.machine.is_armed() {
                leading.until_ms
            } else if leading.is_backlogged() {
                // Applying an entry sets the timer again.
                u64::MAX
            } else {
                leading.machine.next_timer_ms().unwrap_or(u64::MAX)
            };
            if !leading.deferred.is_empty() {
                next = next.min(leading.until_ms);
            }
            next = next.min(leading.load_due_ms).min(leading.suspects.due_ms());
            if now_ms == 0 && leading.pools.is_refilled() {
                next = 0;
            }
            let due_ms = if leading.batch.is_empty() || leading.is_held {
                u64::MAX
            } else {
                leading.due_ms
            };
            next = next.min(leading.window.timer_ms(leading.proposals, due_ms, now_ms));
            if self.next_timer_ms.swap(next, Ordering::Relaxed) > next {
                self.host.timer(self.id, next);
            }
        }
        self.actions.lock().close_deliveries();
        drop(guard);
        self.pump();
    }

    /// Moves the queue machine's effects into the next Raft entry and the action queue.
    fn collect_effects(&self, leading: &mut LeaderState, now_ms: u64) {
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
        let mut actions = self.actions.lock();
        actions.extend(effects.dead.drain(..).map(Action::DeadLetter));
        for queue in effects.unused.drain(..) {
            if let Entry::Vacant(entry) = leading.pending_deletes.entry(queue) {
                entry.insert(PendingDelete::default());
                actions.push_back(Action::DeleteQueue(queue));
            }
        }
        drop(actions);
        self.store.count_discards(effects);
        if let Some(failure) = effects.failure.take() {
            self.store.read_failures().report(self.id, failure);
        }
    }
}
