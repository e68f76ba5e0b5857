//! The queues of one group, driven by entries and by the leader's calls.
//!
//! `entries`: what an entry does; `leader`: consumers, settling, timers; `recovery`: starting from a checkpoint and a log; `lead`:
//! leading a mirrored group; `backup`: capturing and restoring messages.

mod account;
mod backup;
mod damage;
mod dead_letters;
mod dedup;
mod entries;
mod export;
mod lead;
mod leader;
mod paging;
mod recovery;
mod shed;

pub use leader::{SeqRange, Settle};
pub use recovery::FrozenQueues;
pub use shed::Shed;

use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, BinaryHeap};

use rustc_hash::FxHashMap;

use crate::account::{Account, Reason, Tally};
use crate::dedup::SeenKeys;
use crate::entry::EntryBuilder;
use crate::queue::{Ahead, Ctx, Queue, REQUEUE_MAX, ReadBudget, Staging};
use crate::{
    ConsumerView, DeadReason, Depth, Link, Message, QueueId, QueueState, QueueView, Seq, Settings,
    Share, Store, StoreError, Waiter,
};

/// A message on its way to the dead-letter exchange.
#[derive(Debug)]
pub struct DeadLetter {
    /// The queue that it leaves.
    pub queue: QueueId,
    /// Its number there.
    pub seq: Seq,
    /// The message.
    pub message: Message,
    /// Why.
    pub reason: DeadReason,
    /// An earlier leader, or this node before it started again, may have sent it there too.
    pub again: bool,
    /// It is still live at the source: call [`Machine::dead_lettered`] once it is enqueued at its targets.
    pub held: bool,
    /// If a target refuses it, or there is none, call [`Machine::dead_refused`] instead.
    pub sure: bool,
    /// It was refused before.
    pub refused: bool,
    /// Queues that took it then.
    pub done: Vec<QueueId>,
    /// To be kept for as long as a copy of the message is in memory.
    pub share: Share,
}

/// What the driver has to do after a call. Nothing in it is done by the machine.
#[derive(Debug, Default)]
pub struct Effects {
    /// What the machine settled by itself: to be journaled behind what caused it ([`Effects::take_journal`]).
    pub journal: EntryBuilder,
    /// The same, of so many queues before that one entry cannot name them all.
    full: Vec<EntryBuilder>,
    /// A delivery waits until what is in `journal` is committed.
    pub is_awaited: bool,
    /// basic.get has to wait for the disk, or for more slices of expiry or of a requeue: call [`Machine::get`] again.
    pub is_unfinished: bool,
    /// Queues of a mirrored group that are named for the first time, and their highest priority levels: to be proposed before the
    /// entry that names them ([`crate::BatchBuilder::create`]).
    pub created: Vec<(QueueId, u8)>,
    /// Queues of a mirrored group that have had a consumer, and are deleted with their last one: to be proposed
    /// ([`crate::BatchBuilder::used`]).
    pub used: Vec<QueueId>,
    /// To be routed to dead-letter exchanges, outside of the group's lock.
    pub dead: Vec<DeadLetter>,
    /// Queues that became unused (auto-delete, expires): to be proposed for deletion.
    pub unused: Vec<QueueId>,
    /// Consumers of any group that may go on: call [`Machine::resume`], outside of the group's lock.
    pub wakes: Vec<Waiter>,
    /// A body could not be read. Its queue waits until [`Machine::resume_all`].
    pub failure: Option<StoreError>,
    /// Messages came to a queue faster than its consumers take them, for long enough: who published them should rest for a moment.
    pub crowded: bool,
    /// Somebody wants to know which messages leave: [`Effects::gone`] is filled.
    pub watched: bool,
    /// Messages that left their queues since the driver looked last; of very many not all.
    pub gone: Vec<Gone>,
    pub(crate) timers: Vec<(u64, QueueId)>,
    pub(crate) reads: ReadBudget,
    /// See [`Effects::pause_dead_letters`].
    pub(crate) dead_letter_pause: std::sync::Weak<()>,
}

/// Notes in [`Effects::gone`] at most; of more is not told.
pub(crate) const GONE_MAX: usize = 64 * 1024;

/// Messages that are delivered, expire or are dropped in several queues before others get the group: a few milliseconds.
const MOVED_AT_ONCE: u64 = 4096;

/// Messages with consecutive numbers that have left a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gone {
    /// The queue.
    pub queue: QueueId,
    /// The first number.
    pub first: Seq,
    /// How many.
    pub count: u32,
    /// Why: the reason byte of an entry's Settle.
    pub reason: u8,
    /// When, milliseconds since 1970.
    pub at_ms: u64,
}

impl Effects {
    /// Takes what is to be journaled, in order: one entry, or several if it is about very many queues.
    pub fn take_journal(&mut self) -> impl Iterator<Item = EntryBuilder> {
        let last = (!self.journal.is_empty()).then(|| std::mem::take(&mut self.journal));
        std::mem::take(&mut self.full).into_iter().chain(last)
    }

    /// Another queue may be about to write into `journal`.
    #[inline]
    pub(crate) fn make_room(&mut self) {
        if !self.journal.has_slots(1) {
            self.full.push(std::mem::take(&mut self.journal));
        }
    }

    /// Notes what has left, if anybody wants to know.
    #[inline]
    pub(crate) fn note_gone(&mut self, gone: Gone) {
        if self.watched && self.gone.len() < GONE_MAX {
            self.gone.push(gone);
        }
    }
}

/// What became of the ops of an entry at admission.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Numbers of Enqueue ops that a queue refused, ascending; once for each refusing queue.
    pub refused: Vec<u32>,
    /// Queues of a mirrored group that this node does not know: messages for them are lost, if the entry is proposed.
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
    /// Times it came back, if the queue counts them.
    pub delivery_count: Option<u32>,
    /// Messages that wait behind it.
    pub remaining: u64,
}

/// What was in a queue that is gone.
#[derive(Debug)]
pub struct Removed {
    /// Its depth at the end.
    pub depth: Depth,
    /// Consumers of other queues that may go on, as [`Effects::wakes`]: places of their channels' windows came free.
    pub wakes: Vec<Waiter>,
}

/// A look at one queue's state.
#[derive(Debug)]
pub struct QueueRef<'a>(&'a Queue);

impl QueueRef<'_> {
    /// Its id.
    pub fn id(&self) -> QueueId {
        self.0.id
    }

    /// How much it holds.
    pub fn depth(&self) -> Depth {
        self.0.depth()
    }

    /// Its message account since this machine began.
    pub fn account(&self) -> Account {
        self.0.account()
    }

    /// The reason for which the last message left, and how many in a row have left for it.
    pub fn last_departures(&self) -> (Reason, u64) {
        self.0.tally.streak()
    }

    /// For listings.
    pub fn view(&self) -> QueueView {
        self.0.view()
    }

    /// Whether the queue is empty and a consumer of priority 0 or higher could take a message.
    pub fn has_demand(&self) -> bool {
        self.depth().ready == 0 && self.0.consumers.is_any_ready()
    }

    /// Its consumers, for listings.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerView> {
        self.0.consumers.views()
    }

    /// Its settings.
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// A look at messages that wait, in the order of delivery: without the first `skip`, at most `messages_max`, and none more once their
    /// bodies have `bytes_max` bytes. Nothing changes; what has just expired may still be among them.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn peek(
        &self,
        skip: u64,
        messages_max: usize,
        bytes_max: u64,
        store: &dyn Store,
    ) -> Result<Vec<GetResult>, StoreError> {
        self.0.peek(skip, messages_max, bytes_max, store)
    }

    /// The runs that [`QueueRef::peek`] reads for these arguments, so that the caller can load them
    /// before it takes the group's lock for the peek.
    pub fn runs_to_peek(&self, skip: u64, messages_max: usize) -> Vec<crate::Run> {
        self.0.ready.upcoming(skip, messages_max as u64)
    }

    /// Whether the log says that a message may have been delivered: before that, nobody is to get it.
    pub fn may_have_delivered(&self, seq: Seq) -> bool {
        self.0.ahead.covers(seq)
    }

    /// Messages that wait for a delayed retry. They are not in [`QueueRef::depth`].
    pub fn retrying(&self) -> u64 {
        self.0.retrying().0
    }

    /// When the first and the last message that waits for a delayed retry are due.
    pub fn retry_span_ms(&self) -> Option<(u64, u64)> {
        let parked = self.0.parked.as_ref().filter(|_| self.retrying() > 0);
        parked?.due_span_ms()
    }

    /// Messages that were admitted and wait to be committed.
    pub fn admitted(&self) -> u64 {
        self.0.admitted.0
    }
}

/// What the group is to this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lead {
    /// Its own: nothing is mirrored.
    Local,
    /// Mirrored, and this node is about to lead it: consumers claim what they hold, nothing is delivered.
    Armed,
    /// Mirrored, and led by this node.
    Leading,
}

/// The queues of one group.
pub struct Machine {
    group: u32,
    lead: Lead,
    queues: FxHashMap<QueueId, Box<Queue>>,
    replay: FxHashMap<QueueId, QueueState>,
    replay_keys: SeenKeys,
    /// The queues that have deduplication keys.
    keyed: BTreeSet<QueueId>,
    timers: BinaryHeap<Reverse<(u64, QueueId)>>,
    table: Vec<(QueueId, Seq)>,
    /// Deliveries that their connections have not got yet; empty between calls.
    staging: Staging,
    /// The counts of deleted queues, and of the messages that still arrived for them.
    deleted: Tally,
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
    pub fn new(group: u32) -> Self {
        Machine {
            group,
            lead: Lead::Local,
            queues: FxHashMap::default(),
            replay: FxHashMap::default(),
            replay_keys: SeenKeys::default(),
            keyed: BTreeSet::new(),
            timers: BinaryHeap::new(),
            table: Vec::new(),
            staging: Staging::default(),
            deleted: Tally::default(),
        }
    }

    /// Makes a queue. An id that is there already stays as it is.
    pub fn create(&mut self, id: QueueId, settings: Settings, now_ms: u64) {
        let Entry::Vacant(vacant) = self.queues.entry(id) else {
            return;
        };
        let queue = vacant.insert(Box::new(Queue::new(id, settings, now_ms)));
        if self.lead != Lead::Local && !settings.stream {
            queue.ahead = Ahead::from(0);
        }
        queue.consumers.kept = self.lead != Lead::Armed;
        if let Some(expires) = settings.expires_ms
            && self.lead != Lead::Armed
        {
            queue.timer_ms = now_ms.saturating_add(expires);
            self.timers.push(Reverse((queue.timer_ms, id)));
        }
    }

    /// Takes over changed settings (a policy was applied). Priority levels stay as declared. What has to leave by them does so with [`Machine::tick`]: a policy
    /// may be about thousands of queues.
    pub fn update(&mut self, id: QueueId, settings: Settings, now_ms: u64) {
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.set(settings, now_ms);
            queue.timer_ms = now_ms;
            self.timers.push(Reverse((now_ms, id)));
        }
    }

    /// Takes a queue away; its consumers are told.
    pub fn remove(&mut self, id: QueueId, store: &dyn Store) -> Option<Removed> {
        let mut queue = self.queues.remove(&id)?;
        self.keyed.remove(&id);
        let depth = queue.depth();
        queue.tally.depart(Reason::Deleted, queue.account().waiting);
        self.deleted.absorb(queue.tally.account());
        queue.release_paged(store);
        let mut wakes = Vec::new();
        for consumer in queue.consumers.iter_mut() {
            if let Some(limiter) = &consumer.spec.limiter {
                wakes.extend(limiter.settled(consumer.unacked_len));
            }
            let is_attached =
                !consumer.spec.passive && consumer.state != crate::consumer::State::Holding;
            // A session keeps those that only hold something, too.
            if is_attached || self.lead != Lead::Local {
                consumer.spec.link.cancelled(consumer.spec.handle);
            }
        }
        if depth.ready + depth.unacked > u64::from(REQUEUE_MAX) || queue.keys.is_some() {
            store.dispose(queue);
        }
        Some(Removed { depth, wakes })
    }

    /// A look at a queue.
    pub fn queue(&self, id: QueueId) -> Option<QueueRef<'_>> {
        self.queues.get(&id).map(|q| QueueRef(q))
    }

    /// All queues.
    pub fn queues(&self) -> impl Iterator<Item = QueueRef<'_>> {
        self.queues.values().map(|q| QueueRef(q))
    }

    /// Number of queues.
    pub fn len(&self) -> usize {
        self.queues.len()
    }

    /// No queue.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Whether a queue has no consumer: it may be deleted for being unused.
    pub fn is_unused(&self, id: QueueId) -> bool {
        self.queues
            .get(&id)
            .is_some_and(|q| q.consumers.attached == 0)
    }

    /// The same, and nobody has used it in another way either since it was found to be unused.
    pub fn is_still_unused(&self, id: QueueId) -> bool {
        let queue = self.queues.get(&id);
        self.is_unused(id) && queue.is_some_and(|q| q.expired || q.is_left())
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
            is_armed: self.lead == Lead::Armed,
            is_mirrored: self.lead != Lead::Local,
            now_ms,
            store,
            effects,
            staging: &mut self.staging,
        };
        let result = f(queue, &mut ctx);
        self.set_timers(effects);
        Some(result)
    }

    fn set_timers(&mut self, effects: &mut Effects) {
        self.timers.extend(effects.timers.drain(..).map(Reverse));
        // A queue whose timer moves to an earlier time and back leaves the later ones behind.
        if self.timers.len() > 2 * self.queues.len() + 64 {
            let set = self.queues.values().filter(|q| q.timer_ms != u64::MAX);
            self.timers = set.map(|q| Reverse((q.timer_ms, q.id))).collect();
        }
    }

    /// Checks what must always hold; for tests and simulation.
    ///
    /// # Errors
    /// Says what does not.
    pub fn check(&self) -> Result<(), String> {
        let mut result = self.check_lists();
        self.visit_accounts(&mut |id, account| {
            if result.is_ok() && !account.is_balanced() {
                result = Err(format!("queue {id:?}: unbalanced {account:?}"));
            }
        });
        result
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
                    "queue {}: {held} held but {} unacked",
                    q.id, q.unacked
                ));
            }
            let promised = q.consumers.iter().map(|(_, c)| u64::from(c.promised));
            if promised.sum::<u64>() != q.consumers.promised {
                return Err(format!("queue {}: not what is promised", q.id));
            }
            let parts: u64 = q
                .ready
                .parts()
                .map(|(_, hot, runs)| hot.count() as u64 + runs.len())
                .sum();
            if parts != q.ready.messages() {
                return Err(format!(
                    "queue {}: {parts} parts, {} ready",
                    q.id,
                    q.ready.messages()
                ));
            }
            if q.ready.is_empty() && q.ready.bytes() != 0 {
                return Err(format!(
                    "queue {}: empty with {} bytes",
                    q.id,
                    q.ready.bytes()
                ));
            }
            let journaled = q.count_journaled();
            if journaled != q.journaled_messages {
                return Err(format!(
                    "queue {}: {journaled} in the journal, not {}",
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
