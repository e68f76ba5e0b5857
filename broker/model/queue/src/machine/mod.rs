//! The queues of one group, driven by entries and by the leader's calls.
//!
//! The methods of [`Machine`] are spread over this folder by subject:
//!
//! | subject | files |
//! |---|---|
//! | admitting and applying entries | `entries`, `dedup`, `tracking` |
//! | transactions | `refusals`, `holds` |
//! | consumers, settles and timers | `leader`, `settles`, `amend`, `dead_letters`, `streams` |
//! | starting from a checkpoint and a log | `recovery`, `bounds`, `damage` |
//! | leading a replicated group | `lead`, `handover`, `late_reattach`, `export` |
//! | memory | `paging`, `shed`, `made_durable` |
//! | listings and tools | `queue_ref`, `account`, `changes`, `picks`, `backup` |

mod account;
mod amend;
mod backup;
pub(crate) mod bounds;
mod changes;
mod damage;
mod dead_letters;
mod dedup;
mod deletion;
mod entries;
mod export;
pub(crate) mod handover;
mod holds;
mod late_reattach;
mod lead;
mod leader;
mod made_durable;
mod paging;
mod picks;
mod queue_ref;
mod recovery;
mod refusals;
mod settles;
mod shed;
pub(crate) mod streams;
mod tracking;

pub use queue_ref::QueueRef;
pub use recovery::FrozenQueues;
pub use settles::Settle;
pub use shed::Shed;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, BinaryHeap};

use leveret_bytes::{GroupId, QueueId};
use rustc_hash::FxHashMap;

use crate::account::Tally;
use crate::activity::Totals;
use crate::amendment::Amendments;
use crate::dedup::SeenKeys;
use crate::entry::EntryBuilder;
use crate::handover::GroupNotes;
use crate::history::{Hold, report_hold};
use crate::queue::{Ahead, Ctx, Queue, REQUEUE_MAX, ReadBudget, RequeueBudget, Staging};
use crate::{
    DeadReason, Depth, Link, Message, Progress, QueueState, Seq, Settings, Share, Store,
    StoreError, Waiter,
};

/// A message in flight to the dead-letter exchange. It is still live at its source, until
/// [`Machine::dead_lettered`] says that its targets have it.
#[derive(Debug)]
pub struct DeadLetter {
    /// The source queue.
    pub queue: QueueId,
    /// The sequence number in the source queue.
    pub seq: Seq,
    /// The message.
    pub message: Message,
    /// The reason for dead-lettering.
    pub reason: DeadReason,
    /// An earlier leader, or this node before a restart, may already have sent it.
    pub again: bool,
    /// At-least-once: call [`Machine::dead_stuck`] instead if a target refuses it or none exists.
    pub sure: bool,
    /// It was refused before.
    pub refused: bool,
    /// The result of the earlier attempts.
    pub progress: Progress,
    /// The letter's share of the in-flight limit. Keep it while a copy of the message is in memory.
    pub share: Share,
}

/// Actions that the driver must perform after a call. The machine performs none of them.
#[derive(Debug, Default)]
pub struct Effects {
    /// The machine's own settles, to be journaled after the entry that caused them
    /// ([`Effects::take_journal`]).
    pub journal: EntryBuilder,
    /// Earlier `journal` entries whose queue tables filled up.
    full: Vec<EntryBuilder>,
    /// A delivery is waiting for `journal` to be committed.
    pub is_awaited: bool,
    /// basic.get has to wait for the disk, or for more slices of expiry or of a requeue: call [`Machine::get`] again.
    pub is_unfinished: bool,
    /// Queues that are new to a replicated group's log, with their highest priority levels. Propose
    /// them before the entry that refers to them ([`crate::BatchBuilder::create`]).
    pub created: Vec<(QueueId, u8)>,
    /// Replicated auto-delete queues that have had a consumer, to be proposed with
    /// [`crate::BatchBuilder::used`].
    pub used: Vec<QueueId>,
    /// To be routed to dead-letter exchanges, outside of the group's lock.
    pub dead: Vec<DeadLetter>,
    /// Queues that became unused (auto-delete, expires): to be proposed for deletion.
    pub unused: Vec<QueueId>,
    /// Consumers of any group to wake with [`Machine::resume`], outside the group's lock.
    pub wakes: Vec<Waiter>,
    /// A body could not be read. Its queue waits until [`Machine::resume_all`].
    pub failure: Option<StoreError>,
    /// A queue is congested: its consumers lag behind, so the publisher should be throttled
    /// briefly.
    pub crowded: bool,
    /// Enables recording of removed messages in [`Effects::gone`].
    pub watched: bool,
    /// Messages removed since the driver last took this list, up to `GONE_MAX` ranges.
    pub gone: Vec<Gone>,
    pub(crate) timers: Vec<(u64, QueueId)>,
    pub(crate) reads: ReadBudget,
    pub(crate) notes: handover::NoteLog,
    pub(crate) full_tables: crate::streams::tracking::FullTables,
    pub(crate) bounds: bounds::BoundLog,
    pub(crate) requeues: RequeueBudget,
    pub(crate) discards: Option<Box<crate::Discards>>,
    /// See [`Effects::pause_dead_letters`].
    pub(crate) dead_letter_pause: std::sync::Weak<()>,
    /// Set while a transaction's settles are applied. The log then marks each rejected message as a
    /// dead letter, so that no restart and no later leader delivers it again.
    pub marks_letters: bool,
}

/// The maximum length of [`Effects::gone`]. Further removals are not reported.
pub(crate) const GONE_MAX: usize = 64 * 1024;

/// Messages delivered, expired or dropped across queues in one slice: a few milliseconds of work.
const MOVED_AT_ONCE: u64 = 4096;

/// Messages with consecutive numbers that have left a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The queue.
    pub queue: QueueId,
    /// The first number.
    pub first: Seq,
    /// The number of messages.
    pub count: u32,
    /// The reason byte of the Settle op.
    pub reason: u8,
    /// The time of removal in Unix milliseconds.
    pub at_ms: u64,
}

impl Effects {
    /// Takes the entries to journal, in order. There are several only if a queue table filled up.
    pub fn take_journal(&mut self) -> impl Iterator<Item = EntryBuilder> {
        let last = (!self.journal.is_empty()).then(|| std::mem::take(&mut self.journal));
        std::mem::take(&mut self.full)
            .into_iter()
            .chain(last)
            .map(|mut entry| {
                entry.keep_watermark();
                entry
            })
    }

    /// Takes the counts of the messages that were discarded since the last call.
    #[inline]
    pub fn take_discards(&mut self) -> Option<Box<crate::Discards>> {
        self.discards.take()
    }

    /// Ensures that `journal` can refer to one more queue.
    #[inline]
    pub(crate) fn make_room(&mut self) {
        if !self.journal.has_slots(1) {
            self.full.push(std::mem::take(&mut self.journal));
        }
    }

    /// Records removed messages if `watched` is set.
    #[inline]
    pub(crate) fn note_gone(&mut self, gone: Gone) {
        if self.watched && self.gone.len() < GONE_MAX {
            self.gone.push(gone);
        }
    }
}

/// The result of admitting an entry.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Numbers of Enqueue ops that a queue refused, ascending; once for each refusing queue.
    pub refused: Vec<u32>,
    /// Queues of a replicated group that this node does not know. They store no message.
    pub unknown: Vec<QueueId>,
}

/// The answer to basic.get.
#[derive(Debug, Clone)]
pub struct GetResult {
    /// The message.
    pub message: Message,
    /// Its number in the queue.
    pub seq: Seq,
    /// The holder's number for it, if it is to be acknowledged.
    pub number: u64,
    /// It may have been delivered before.
    pub redelivered: bool,
    /// The number of requeues, if the queue counts them.
    pub delivery_count: Option<u32>,
    /// The number of ready messages after this one.
    pub remaining: u64,
}

/// The result of removing a queue.
#[derive(Debug)]
pub struct Removed {
    /// The queue's final depth.
    pub depth: Depth,
    /// Consumers of other queues to wake, as in [`Effects::wakes`], because shared prefetch slots
    /// were freed.
    pub wakes: Vec<Waiter>,
}

/// This node's role in the group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lead {
    /// The group is not replicated.
    Local,
    /// This node is a new leader: consumers reattach, and nothing is delivered yet.
    Armed,
    /// This node leads the replicated group.
    Leading,
}

/// The queues of one group.
pub struct Machine {
    group: GroupId,
    lead: Lead,
    queues: crate::table::QueueTable<Box<Queue>>,
    replay: FxHashMap<QueueId, QueueState>,
    replay_keys: SeenKeys,
    replay_notes: GroupNotes,
    replay_amendments: Amendments,
    /// The queues that have deduplication keys.
    keyed: BTreeSet<QueueId>,
    /// It includes the queues that have stuck letters.
    stuck: BTreeSet<QueueId>,
    timers: BinaryHeap<Reverse<(u64, QueueId)>>,
    table: Vec<(QueueId, Seq)>,
    /// Deliveries not yet passed to their connections; empty between calls.
    staging: Staging,
    totals: Totals,
    /// The counts of deleted queues, and of the messages that still arrived for them.
    deleted: Tally,
    unconditional_deletes: deletion::UnconditionalDeletes,
    /// The duplicates in the entry that is being admitted, if the queues are observed.
    duplicates: Vec<(u32, usize)>,
    holds: holds::Holds,
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Machine(group {}, {} queues)",
            self.group,
            self.queues.len()
        )
    }
}

impl Machine {
    /// An empty group.
    pub fn new(group: GroupId) -> Self {
        Machine {
            group,
            lead: Lead::Local,
            queues: Default::default(),
            replay: FxHashMap::default(),
            replay_keys: SeenKeys::default(),
            replay_notes: GroupNotes::default(),
            replay_amendments: Amendments::default(),
            keyed: BTreeSet::new(),
            stuck: BTreeSet::new(),
            timers: BinaryHeap::new(),
            table: Vec::new(),
            staging: Staging::default(),
            totals: Default::default(),
            deleted: Tally::default(),
            unconditional_deletes: Default::default(),
            duplicates: Vec::new(),
            holds: Default::default(),
        }
    }

    /// Creates a queue unless it exists.
    pub fn create(&mut self, id: QueueId, settings: Settings, now_ms: u64) {
        let Entry::Vacant(vacant) = self.queues.entry(id) else {
            return;
        };
        let queue = vacant.insert(Box::new(Queue::new(id, settings, now_ms)));
        if self.lead != Lead::Local && !settings.stream {
            queue.ahead = Ahead::from(0);
        }
        queue.consumers.kept = self.lead != Lead::Armed;
        report_hold((self.lead == Lead::Armed).then_some(id), Hold::Paused);
        if let Some(expires) = settings.expires_ms
            && self.lead != Lead::Armed
        {
            queue.timer_ms = now_ms.saturating_add(expires);
            self.timers.push(Reverse((queue.timer_ms, id)));
        }
    }

    /// Applies changed settings, except for priority levels. Any resulting expiry or overflow is
    /// left to [`Machine::tick`], because a policy may affect thousands of queues.
    pub fn update(&mut self, id: QueueId, settings: Settings, now_ms: u64) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.set(settings, now_ms);
            queue.timer_ms = now_ms;
            self.timers.push(Reverse((now_ms, id)));
        }
    }

    /// Removes a queue and cancels its consumers.
    pub fn remove(&mut self, id: QueueId, store: &dyn Store) -> Option<Removed> {
        let mut queue = self.queues.remove(&id)?;
        self.keyed.remove(&id);
        self.stuck.remove(&id);
        self.holds.remove_queue(id);
        if !queue.has_conditional_delete {
            self.note_unconditional_delete(id);
        }
        let depth = queue.depth();
        queue.depart_deleted();
        self.deleted.absorb(queue.tally.account());
        queue.release_paged(store);
        let mut wakes = Vec::new();
        for (index, consumer) in queue.consumers.iter() {
            if let Some(limiter) = &consumer.spec.limiter {
                wakes.extend(limiter.settled(consumer.unacked_len));
            }
            let is_attached =
                !consumer.spec.passive && consumer.state != crate::consumer::State::Holding;
            let is_member = queue
                .stream
                .as_ref()
                .is_some_and(|stream| stream.groups.has_member(index));
            // A session also tracks passive and cancelled consumers.
            if is_attached || self.lead != Lead::Local || is_member {
                consumer.spec.link.cancelled(consumer.spec.handle);
            }
        }
        if queue.account().waiting > u64::from(REQUEUE_MAX) || queue.keys.is_some() {
            store.dispose(queue);
        }
        Some(Removed { depth, wakes })
    }

    /// A read-only view of a queue.
    pub fn queue(&self, id: QueueId) -> Option<QueueRef<'_>> {
        self.queues.get(&id).map(|q| QueueRef(q))
    }

    /// All queues.
    pub fn queues(&self) -> impl Iterator<Item = QueueRef<'_>> {
        self.queues.values().map(|q| QueueRef(q))
    }

    /// The work that the machine has done since it was built.
    pub fn totals(&self) -> &Totals {
        &self.totals
    }

    /// The number that a queue gives its next message.
    pub fn next_seq(&self, id: QueueId) -> Option<Seq> {
        Some(self.queues.get(&id)?.next_seq)
    }

    /// Number of queues.
    pub fn len(&self) -> usize {
        self.queues.len()
    }

    /// Whether the group has no queues.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether a queue has no consumer: it may be deleted for being unused.
    pub fn is_unused(&self, id: QueueId) -> bool {
        self.queues
            .get(&id)
            .is_some_and(|q| q.consumers.attached == 0)
    }

    /// Restarts the idle time for `x-expires`. Unlike [`Machine::touch`], it does not keep an
    /// auto-delete queue.
    pub fn restart_expiry(&mut self, id: QueueId, now_ms: u64) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.used(now_ms);
        }
    }

    /// Whether a queue has no consumer and has not been used since it was reported as unused.
    pub fn is_still_unused(&self, id: QueueId) -> bool {
        self.queues.get(&id).is_some_and(|q| q.is_unused())
    }

    /// Whether an unused queue has waited so long for stuck letters that it is to become an ending
    /// queue. It appears in [`Effects::unused`] until then.
    pub fn is_overdue(&self, id: QueueId, now_ms: u64) -> bool {
        self.queues.get(&id).is_some_and(|q| q.is_overdue(now_ms))
    }

    /// Declines the deletion of an unused queue. It appears in [`Effects::unused`] again: soon if
    /// it has lost its last consumer, and otherwise after another `x-expires`.
    pub fn postpone_end(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.postpone_end(ctx)
        });
    }

    fn with<R>(
        &mut self,
        id: QueueId,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
        f: impl FnOnce(&mut Queue, &mut Ctx<'_>) -> R,
    ) -> Option<R> {
        let queue = self.queues.get_mut(&id)?;
        effects.make_room();
        let mut ctx = Ctx {
            group: self.group,
            is_armed: self.lead == Lead::Armed || queue.awaits_reattach,
            is_mirrored: self.lead != Lead::Local,
            now_ms,
            store,
            effects,
            staging: &mut self.staging,
            totals: &mut self.totals,
        };
        let result = f(queue, &mut ctx);
        self.set_timers(effects);
        Some(result)
    }

    fn set_timers(&mut self, effects: &mut Effects) {
        if !effects.timers.is_empty() {
            self.timers.extend(effects.timers.drain(..).map(Reverse));
        }
        // Rescheduled timers leave stale heap entries, so rebuild the heap when they accumulate.
        if self.timers.len() > 2 * self.queues.len() + 64 {
            let set = self.queues.values().filter(|q| q.timer_ms != u64::MAX);
            self.timers = set.map(|q| Reverse((q.timer_ms, q.id))).collect();
        }
    }

    /// Checks the invariants, for tests and simulation.
    ///
    /// # Errors
    /// Describes the violated invariant.
    pub fn check(&self) -> Result<(), String> {
        let mut result = self.check_lists();
        self.visit_accounts(&mut |id, account| {
            if result.is_ok() && !account.is_balanced() {
                result = Err(format!("queue {id:?}: unbalanced {account:?}"));
            }
        });
        result
    }

    /// Checks the invariants after a step of the simulation. That reads every queue, so a group with
    /// over 100 is checked only at a handover.
    ///
    /// # Panics
    /// An invariant is violated.
    pub fn check_step(&self) {
        if self.queues.len() <= 100 {
            assert_eq!(self.check(), Ok(()), "group {}", self.group);
        }
    }

    /// The part of [`Machine::check`] that also holds after entries with arbitrary sequence numbers.
    pub(crate) fn check_lists(&self) -> Result<(), String> {
        for q in self.queues.values() {
            let held: u64 = q
                .consumers
                .iter()
                .map(|(_, c)| u64::from(c.unacked_len))
                .sum();
            if held != q.unacked {
                return Err(format!(
                    "queue {}: its consumers hold {held} messages, but it counts {} unacked",
                    q.id, q.unacked
                ));
            }
            let promised = q.consumers.iter().map(|(_, c)| u64::from(c.promised));
            if promised.sum::<u64>() != q.consumers.promised {
                return Err(format!(
                    "queue {}: its count of reserved messages differs from the sum over its consumers",
                    q.id
                ));
            }
            let parts: u64 = q
                .ready
                .parts()
                .map(|(_, hot, runs)| hot.count() as u64 + runs.len())
                .sum();
            if parts != q.ready.messages() {
                return Err(format!(
                    "queue {}: its ready lists hold {parts} messages, but it counts {}",
                    q.id,
                    q.ready.messages()
                ));
            }
            if q.ready.is_empty() && q.ready.bytes() != 0 {
                return Err(format!(
                    "queue {}: it has no ready messages, but counts {} ready bytes",
                    q.id,
                    q.ready.bytes()
                ));
            }
            if let Some(index) = q.ready.key_index()
                && !index.is_consistent(q.ready.messages(), q.key_holders())
            {
                return Err(format!(
                    "queue {}: the key index differs from the messages",
                    q.id
                ));
            }
            let journaled = q.count_journaled();
            if journaled != q.journaled_messages {
                return Err(format!(
                    "queue {}: {journaled} of its messages are in the journal, but it counts {}",
                    q.id, q.journaled_messages
                ));
            }
        }
        Ok(())
    }
}

/// A connection whose consumers never get anything: for passive holders in tests.
impl Link for () {
    fn room(&self) -> usize {
        0
    }

    fn deliver(&self, deliveries: &mut Vec<crate::Delivery>) {
        deliveries.clear();
    }

    fn wait_room(&self, _: Waiter) -> bool {
        true
    }

    fn cancelled(&self, _: u64) {}
}
