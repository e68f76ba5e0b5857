//! One queue: its ready messages, consumers and unacked messages.
//!
//! `deliver`: delivery to consumers; `ahead`: the delivery watermark; `expiry`: TTLs and overflow;
//! `dead`: pending dead letters; `consumers`: attach, release and requeue; `stream`:
//! non-destructive reads; `reading`: reads that do not wait for the disk; `requeue`: large requeues
//! in slices; `purge`: dropping all ready messages; `parked`: messages that wait for a time, in a
//! `delay_queue` or for a `retry`; `reserved`: messages that an operator moves; `length`: what
//! counts towards a length limit; `waiting`: messages that wait for the broker; `usage`:
//! measurements for operators; `amend`: failed deliveries and annotations; `rules`: message keys
//! and rates; `handover`: the state for the next leader; `ledger`: the rates' part of that;
//! `bounds`: the limits on a standalone node's deliveries.

mod ahead;
mod amend;
mod bounds;
mod consumers;
mod counts;
mod dead;
mod delay_queue;
mod deliver;
mod delivery_limit;
mod expiry;
mod gap;
mod handover;
mod leave;
mod ledger;
mod length;
mod parked;
mod purge;
mod reading;
mod requeue;
mod reserved;
mod restored;
mod retry;
mod rules;
mod set_aside;
pub(crate) mod stream;
mod usage;
mod waiting;

pub(crate) use self::ahead::Ahead;
use self::dead::Dead;
pub(crate) use self::dead::marked;
pub use self::dead::{Share, StuckLetters, TargetFilter, UnderWay};
pub(crate) use self::deliver::{Place, Staging};
use self::expiry::{Expire, Quota, Ttls};
use self::parked::Parked;
pub(crate) use self::reading::ReadBudget;
use self::reading::Reading;
use self::requeue::Requeues;
pub(crate) use self::requeue::{REQUEUE_MAX, RequeueBudget};
pub(crate) use self::stream::Stream;
pub use self::usage::Measurements;
use self::usage::Usage;
use self::waiting::Waiting;
use leveret_bytes::{GroupId, Location, QueueId};

use crate::account::{Reason, Tally};
use crate::activity::Totals;
use crate::amendment::QueueAmendments;
use crate::consumer::Consumers;
use crate::dedup::QueueKeys;
use crate::handover::{Delivered, Inherited, Planned};
use crate::history::{Event, report};
use crate::machine::{Effects, GetResult, Settle};
use crate::overhead::Overhead;
use crate::ready::{Hot, Ready, Refill};
use crate::{DeadReason, Run, RunSet, Seq, Settings, Store, StoreError};

/// How many messages a queue holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// Ready for delivery.
    pub ready: u64,
    /// Delivered and not acknowledged.
    pub unacked: u64,
    /// Bytes of ready bodies.
    pub ready_bytes: u64,
    /// Bytes of unacknowledged bodies.
    pub unacked_bytes: u64,
    /// Attached consumers.
    pub consumers: u32,
}

/// A queue's event counters. They continue after a restart or a change of leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Enqueued.
    pub published: u64,
    /// Delivered to consumers with acknowledgement.
    pub delivered: u64,
    /// Delivered to consumers without acknowledgement.
    pub delivered_no_ack: u64,
    /// Fetched by basic.get with acknowledgement.
    pub got: u64,
    /// Fetched by basic.get without acknowledgement.
    pub got_no_ack: u64,
    /// basic.get on the empty queue.
    pub got_empty: u64,
    /// Deliveries of messages that had been delivered before.
    pub redelivered: u64,
    /// Acknowledged.
    pub acked: u64,
    /// Expired.
    pub expired: u64,
    /// Dropped for a length limit.
    pub dropped: u64,
}

/// A statistics snapshot of one queue, for listings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueView {
    /// Its id.
    pub id: QueueId,
    /// Its depth.
    pub depth: Depth,
    /// Its counters.
    pub counters: Counters,
    /// When it was last used, for `x-expires`; `None` while it has consumers.
    pub idle_since_ms: Option<u64>,
    /// The handle of the single active consumer, if there is one.
    pub active_consumer: Option<u64>,
    /// Messages in memory.
    pub hot_messages: u64,
    /// Live messages in the journal, ready or not.
    pub journaled_messages: u64,
}

/// A queue. The fields are in the order in which a message uses them: with thousands of queues,
/// every cache line touched is a miss.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Queue {
    pub id: QueueId,
    pub next_seq: Seq,
    pub unacked: u64,
    pub unacked_bytes: u64,
    /// Deliveries so far.
    pub turn: u64,
    /// No message from this number on has been delivered.
    pub delivered_end: Seq,
    /// The messages that this machine has delivered, and the `inherited` ones.
    pub delivered: Delivered,
    pub ahead: Ahead,
    /// Set while the queue of a standalone node has a backlog.
    pub bounds: Option<Box<bounds::Bounds>>,
    /// The timer's deadline; `u64::MAX` if unset.
    pub timer_ms: u64,
    /// See [`crate::table::Tracked`].
    pub changed_in: u64,
    /// Numbers from here on came with the entry that is being applied; `u64::MAX` otherwise.
    pub fresh_from: Seq,
    /// The value of `turn` when the queue was last congested.
    congested_turn: u64,
    /// A message with a per-message TTL has arrived since the queue was created or restored.
    pub has_expiration: bool,
    /// The queue was restored without reading its messages, so any of them may have a TTL.
    pub may_have_restored_expiration: bool,
    /// The queue was announced to the replica, which precedes any admission.
    pub announced: bool,
    pub had_consumer: bool,
    /// The replica records that the queue has had a consumer.
    pub use_recorded: bool,
    /// An operator has paused the deliveries.
    pub is_paused: bool,
    /// The queue stays armed after its group has resumed.
    /// See [`crate::Machine::await_late_reattach`].
    pub awaits_reattach: bool,
    /// See [`crate::Machine::set_conditional_delete`].
    pub has_conditional_delete: bool,
    /// After the last run, messages waited while no consumer could take one.
    is_blocked: bool,
    /// The store may have other rules for the queue than it last loaded.
    has_stale_rules: bool,
    has_loaded_rules: bool,
    /// The queue has run since its counters were logged.
    has_unlogged_counters: bool,
    /// The log has a horizon for the queue's expired dead letters.
    has_horizon: bool,
    /// The queue has become durable. A publisher may have routed a message to it before that.
    pub was_transient: bool,
    /// The delivery limit has come or gone since the counts of the unacked messages were logged.
    has_stale_counts: bool,
    /// `x-expires` has elapsed, and the queue has not been used since.
    pub expired: bool,
    /// The additional state of a stream.
    pub stream: Option<Box<Stream>>,
    /// Its deduplication keys, once it has had one.
    pub keys: Option<Box<QueueKeys>>,
    /// What consumers have added to its messages, while any message has an amendment.
    pub amendments: Option<Box<QueueAmendments>>,
    /// Only a failed delivery raises a message's count, as in RabbitMQ 4.3.
    counts_only_failures: bool,
    /// Set while its backlog is read from the disk.
    reading: Option<Box<Reading>>,
    /// Messages that wait for a time.
    pub parked: Option<Box<Parked>>,
    pub reserved: Option<Box<reserved::Reserved>>,
    /// Unacked messages that are being requeued in slices.
    returning: Option<Box<Requeues>>,
    ttls: Ttls,
    waiting: Waiting,
    /// The time of the last run.
    active_ms: u64,
    pub last_used_ms: u64,
    pub settings: Settings,
    pub ready: Ready,
    pub consumers: Consumers,
    pub tally: Tally,
    pub counters: Counters,
    pub overhead: Overhead,
    /// Live journaled messages, ready or not, which a checkpoint keeps.
    pub journaled_messages: u64,
    /// Bytes of their bodies.
    pub journaled_bytes: u64,
    /// Messages that have arrived through the journal.
    pub journal_writes: u64,
    /// The count and body bytes of messages admitted but not yet applied. Replicated queues only.
    pub admitted: (u64, u64),
    /// Pending dead letters, which stay live until they arrive. Allocated on first use.
    pub dead: Option<Box<Dead>>,
    /// Delivery counts of restored messages.
    pub returns: counts::RestoredCounts,
    pub inherited: Inherited,
    /// The state from a planned handover, until the queue has resumed its turns.
    pub planned: Option<Box<Planned>>,
    /// Set in a queue with a delivery rate.
    ledger: Option<Box<ledger::Ledger>>,
    /// Messages below this number predate this leader or process.
    pub restored_below: Seq,
    /// Allocated on first use.
    pub usage: Option<Box<Usage>>,
}

/// The context that a queue's methods run in.
pub(crate) struct Ctx<'a> {
    pub group: GroupId,
    /// The new leader has not resumed yet: nothing is delivered, expired or dropped.
    pub is_armed: bool,
    /// The group is replicated: sessions forward deliveries, and settle no-ack ones on arrival.
    pub is_mirrored: bool,
    pub now_ms: u64,
    pub store: &'a dyn Store,
    pub effects: &'a mut Effects,
    /// Deliveries not yet passed to their connections.
    pub staging: &'a mut Staging,
    pub totals: &'a mut Totals,
}

impl Queue {
    pub fn new(id: QueueId, settings: Settings, now_ms: u64) -> Self {
        let counts_only_failures = settings.is_rabbitmq_43();
        let (settings, priorities) = settings.unmarked();
        let (settings, is_paused) = settings.split_pause();
        report(id, || Event::Began);
        Queue {
            id,
            ready: Ready::new(settings.max_priority).with_order(priorities),
            stream: settings.stream.then(|| Box::new(Stream::new(1))),
            settings,
            ttls: Ttls::new(settings.message_ttl_ms, settings.stream),
            keys: None,
            amendments: None,
            counts_only_failures,
            reading: None,
            parked: None,
            reserved: None,
            is_paused,
            awaits_reattach: false,
            has_conditional_delete: false,
            is_blocked: false,
            has_stale_rules: true,
            has_loaded_rules: false,
            has_stale_counts: false,
            active_ms: now_ms,
            journal_writes: 0,
            usage: None,
            returning: None,
            next_seq: 1,
            admitted: (0, 0),
            announced: false,
            consumers: Consumers::default(),
            unacked: 0,
            unacked_bytes: 0,
            overhead: Overhead::NOT_STARTED,
            journaled_messages: 0,
            journaled_bytes: 0,
            dead: None,
            delivered_end: 0,
            ahead: Ahead::UNLIMITED,
            bounds: None,
            delivered: Delivered::default(),
            inherited: Inherited::default(),
            planned: None,
            ledger: None,
            has_unlogged_counters: false,
            has_horizon: false,
            was_transient: false,
            restored_below: 0,
            returns: Default::default(),
            last_used_ms: now_ms,
            expired: false,
            had_consumer: false,
            use_recorded: false,
            turn: 0,
            congested_turn: 0,
            has_expiration: false,
            may_have_restored_expiration: false,
            fresh_from: Seq::MAX,
            waiting: Waiting::NONE,
            timer_ms: u64::MAX,
            changed_in: 0,
            tally: Tally::default(),
            counters: Counters::default(),
        }
    }

    /// Restarts the idle time for `x-expires`.
    pub fn used(&mut self, now_ms: u64) {
        self.last_used_ms = now_ms;
        self.expired = false;
        if let Some(planned) = &mut self.planned {
            planned.idle_ms = 0;
        }
    }

    pub fn depth(&self) -> Depth {
        // A stream's unacked messages are still counted as ready.
        let (unacked, unacked_bytes) = match self.stream {
            Some(_) => (0, 0),
            None => (self.unacked, self.unacked_bytes),
        };
        let returning = self.returning_messages().min(unacked);
        let (parked, parked_bytes) = self.parked_ready();
        let (reserved, reserved_bytes) = self.reserved_depth();
        // A restore counts what it has sent, and has sent its dead letters like any message.
        let held = self.dead.as_ref().filter(|_| self.settings.is_held());
        let restored = held.map_or(0, |dead| dead.length().messages - dead.stuck().messages);
        Depth {
            ready: self.ready.messages() + returning + parked + reserved + restored,
            unacked: unacked - returning,
            ready_bytes: self.ready.bytes() + parked_bytes + reserved_bytes,
            unacked_bytes,
            consumers: self.consumers.attached,
        }
    }

    #[inline]
    pub fn enqueue(&mut self, hot: Hot, store: &dyn Store, totals: &mut Totals) {
        self.counters.published += 1;
        totals.published += 1;
        if hot.location.is_journaled() {
            self.journaled_messages += 1;
            self.journal_writes += 1;
            totals.disk_writes += 1;
            self.journaled_bytes += u64::from(hot.size);
        }
        let paged = match self.ready.key_index() {
            Some(_) => self.ready.push_keyed(self.id, hot, store),
            None => self.ready.push(self.id, hot, store),
        };
        if paged > 0 {
            self.usage.get_or_insert_default().paged += paged;
            totals.disk_writes += paged;
        }
    }

    /// Whether the queue is congested: it has a large backlog, and has delivered since this last
    /// returned true. Streams, and queues with no consumer or a stalled one, are never congested.
    pub fn is_congested(&mut self) -> bool {
        /// Enough to keep fast consumers busy while a publisher is throttled, and well below the
        /// paging threshold.
        const BYTES: u64 = 16 << 20;
        const MESSAGES: u64 = 64 * 1024;
        let is_short = self.ready.bytes() < BYTES && self.ready.messages() < MESSAGES;
        if is_short || self.stream.is_some() || self.ready.is_limited() {
            return false;
        }
        std::mem::replace(&mut self.congested_turn, self.turn) != self.turn
    }

    /// Splits `self` into the ready list, its read context and the TTLs.
    fn refill<'a>(&'a mut self, store: &'a dyn Store) -> (&'a mut Ready, Refill<'a>, &'a Ttls) {
        let refill = Refill {
            queue: self.id,
            store,
            inherited: &self.inherited,
            returns: &self.returns,
        };
        (&mut self.ready, refill, &self.ttls)
    }

    /// Applies changed settings. Priority levels stay as declared.
    pub fn set(&mut self, settings: Settings, now_ms: u64) {
        let (settings, _) = settings.unmarked();
        let (settings, is_paused) = settings.split_pause();
        self.is_paused = is_paused;
        self.has_stale_rules = true;
        if let Some(dead) = &mut self.dead {
            dead.settings_changed(&self.settings, &settings);
        }
        self.was_transient |= settings.durable && !self.settings.durable;
        if settings.delivery_limit.is_some() != self.settings.delivery_limit.is_some() {
            self.mark_counts_stale();
        }
        if settings.expires_ms != self.settings.expires_ms {
            self.used(now_ms);
        }
        self.ttls.set(settings.message_ttl_ms, self.next_seq);
        if settings.single_active_consumer != self.settings.single_active_consumer {
            self.consumers.set_single(settings.single_active_consumer);
        }
        self.settings = Settings {
            max_priority: self.settings.max_priority,
            ..settings
        };
    }

    /// Does all that is due: delivers, expires, drops, sets the timer.
    pub fn run(&mut self, ctx: &mut Ctx<'_>) {
        self.run_staged(ctx);
        ctx.staging.flush();
    }

    /// Like [`Self::run`], but does not flush the staged deliveries. Returns `true`, with the timer
    /// set, if it stopped at a deferred read or in a requeue.
    pub fn run_staged(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if ctx.is_armed {
            return false;
        }
        self.follow_rules(ctx);
        self.note_activity(ctx);
        if self.has_stale_counts {
            self.log_held_counts(ctx);
        }
        self.observe_consumers(ctx.now_ms);
        if self.returning.is_some() && !self.requeue_slice(ctx) {
            self.ring(ctx.now_ms.saturating_add(1), ctx);
            return true;
        }
        if self.consumers.has_late()
            && let Some(at_ms) = self
                .consumers
                .follow_late(self.settings.single_active_consumer, ctx.now_ms)
        {
            self.ring(at_ms, ctx);
        }
        if self.settings.is_held() {
            // No consumer will read the recent messages.
            if let Some(stream) = &mut self.stream {
                stream.forget();
            }
            self.prepare_capacity(ctx);
            return false;
        }
        let (result, is_deferred) = self.bounded(ctx, Queue::try_run);
        self.maintain_bounds(ctx);
        self.observe_length(ctx.now_ms);
        self.observe_usage(ctx.now_ms);
        if let Err(error) = result
            && !error.is_deferred()
        {
            ctx.effects.failure.get_or_insert(error);
        }
        is_deferred
    }

    fn try_run(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        self.resume_turns(ctx)?;
        if self.reserved.is_some() {
            self.expire_reservations(ctx.now_ms, ctx);
        }
        if self.dead.is_some() {
            self.take_marked(ctx)?;
            self.send_waiting(ctx);
        }
        if self.settings.is_delay_queue() {
            return self.run_delay_queue(ctx);
        }
        if self.parked.is_some() && !self.run_retries(ctx)? {
            return Ok(());
        }
        let mut finished = match self.stream {
            _ if self.ready.dispatch.is_some() => self.deliver_by_rules(ctx)?,
            _ if self.is_paused => true,
            Some(_) => self.read_out(ctx)?,
            None => self.deliver(ctx)?,
        };
        self.observe_consumers(ctx.now_ms);
        if self.expires() {
            finished &= self.expire(ctx, Expire::InTime, &mut Quota::expired())?;
        }
        if self.settings.overflow == crate::Overflow::DropHead {
            finished &= self.drop_excess(ctx)?;
        }
        if self.stream.is_some() {
            self.forget_gone();
        }
        self.set_timer(ctx, !finished)
    }

    /// Runs `f` and returns the number of messages that it delivered, expired, dropped or indexed.
    pub fn moved_by(&mut self, f: impl FnOnce(&mut Queue)) -> u64 {
        let moved = |of: &Queue| {
            let indexed = of.ready.key_index().map_or(0, |it| it.scanned);
            of.turn + of.counters.expired + of.counters.dropped + indexed
        };
        let before = moved(self);
        f(self);
        moved(self).saturating_sub(before)
    }

    fn load(&self, hot: &Hot, ctx: &mut Ctx<'_>) -> Option<crate::Message> {
        let mut out = Vec::with_capacity(1);
        let run = Run {
            first: hot.seq,
            location: hot.location,
            count: 1,
            span: 0,
        };
        match ctx.store.try_read(ctx.group, self.id, run, &mut out) {
            Ok(_) if out.is_empty() => {
                let text = format!("message {} of queue {} cannot be read", hot.seq, self.id);
                ctx.effects.failure.get_or_insert(StoreError(text));
                None
            }
            Ok(_) => out.pop().map(|s| s.message),
            Err(error) if error.is_deferred() => None,
            Err(error) => {
                ctx.effects.failure.get_or_insert(error);
                None
            }
        }
    }

    /// Settles or requeues messages taken from consumers or the ready list. An ack counts under
    /// `ack_reason`.
    pub fn settle(&mut self, taken: Vec<Hot>, how: Settle, ack_reason: Reason, ctx: &mut Ctx<'_>) {
        if self.stream.is_some() {
            self.counters.acked += taken.len() as u64;
            return self.let_go(&taken);
        }
        match how {
            Settle::Ack => {
                for (at, hot) in taken.iter().enumerate() {
                    if let Some(index) = self.ready.key_index()
                        && at.is_multiple_of(crate::prefetch::BATCH_MESSAGES)
                    {
                        index.prefetch_settled(&taken[at..]);
                    }
                    self.uncount_unacked(hot);
                    self.counters.acked += 1;
                    self.leave(hot, ack_reason, ctx);
                }
            }
            Settle::Drop => {
                for mut hot in taken {
                    // The log has counted this delivery, so a checkpoint of the dead letter does too.
                    hot.returns = self.returns_if_lost(&hot);
                    self.uncount_unacked(&hot);
                    self.discard(hot, DeadReason::Rejected, ctx);
                }
            }
            Settle::Requeue => self.come_back(taken, false, ctx),
        }
    }

    /// Takes a message out of the counts of unacked messages.
    #[inline(always)]
    fn uncount_unacked(&mut self, hot: &Hot) {
        debug_assert!(
            self.unacked > 0 && self.unacked_bytes >= u64::from(hot.size),
            "queue {} settles message {} of {} bytes, but counts {} unacked ones of {} bytes",
            self.id,
            hot.seq,
            hot.size,
            self.unacked,
            self.unacked_bytes
        );
        self.unacked = self.unacked.saturating_sub(1);
        self.unacked_bytes = self.unacked_bytes.saturating_sub(u64::from(hot.size));
    }

    /// Removes expired messages and reads the first other one. Returns `false` if more have expired
    /// than one slice removes.
    fn load_front(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        self.resume_turns(ctx)?;
        self.take_marked(ctx)?;
        if self.parked.is_some() && !self.run_retries(ctx)? {
            return Ok(false);
        }
        self.index_for_get(ctx)?;
        if self.expires() && !self.expire(ctx, Expire::ForGet, &mut Quota::expired())? {
            return Ok(false);
        }
        if self.ready.available() == 0 {
            // A consumer would take each message that a commit frees.
            return Ok(!self.expects_delivery(self.consumers.attached == 0));
        }
        let (ready, refill, _) = self.refill(ctx.store);
        ready.front(&refill)?;
        Ok(true)
    }

    /// Takes the first ready message for basic.get. A stream returns none.
    pub fn get(&mut self, ctx: &mut Ctx<'_>) -> Result<Option<Hot>, StoreError> {
        if self.stream.is_some() || self.settings.is_held() || self.settings.is_delay_queue() {
            return Ok(None);
        }
        self.used(ctx.now_ms);
        if self.is_paused {
            self.counters.got_empty += 1;
            return Ok(None);
        }
        self.follow_rules(ctx);
        let is_at_front = self.returning.is_none()
            && match self.bounded(ctx, Queue::load_front).0 {
                Err(error) if error.is_deferred() => false,
                loaded => loaded?,
            };
        if !is_at_front {
            ctx.effects.is_unfinished = true;
            // Continue a requeue, and send pending dead letters meanwhile.
            ctx.effects.requeues = RequeueBudget::default();
            self.run(ctx);
            return Ok(None);
        }
        if self.ready.available() == 0 {
            self.counters.got_empty += 1;
            return Ok(None);
        }
        if self
            .ready
            .next_seq()
            .is_some_and(|seq| self.awaits_bound(seq, ctx))
        {
            ctx.effects.is_unfinished = true;
            return Ok(None);
        }
        let Some(mut hot) = self.ready.pop() else {
            return Ok(None);
        };
        if self.is_over_delivery_limit(&hot) {
            self.discard(hot, DeadReason::DeliveryLimit, ctx);
            ctx.effects.is_unfinished = true;
            self.run(ctx);
            return Ok(None);
        }
        hot.claimable = false;
        self.note_delivery(hot.seq, ctx);
        self.cover(hot.seq, ctx);
        if hot.redelivered {
            self.counters.redelivered += 1;
        }
        self.count_wait(&hot, ctx);
        Ok(Some(hot))
    }

    /// Reads ready messages without changing them; see [`Ready::peek`].
    fn peek_ready(
        &self,
        skip: u64,
        messages_max: usize,
        bytes_max: u64,
        store: &dyn Store,
    ) -> Result<Vec<GetResult>, StoreError> {
        let refill = Refill {
            queue: self.id,
            store,
            inherited: &self.inherited,
            returns: &self.returns,
        };
        let found = self
            .ready
            .peek(&refill, skip, messages_max, bytes_max)?
            .into_iter();
        let counts = self.settings.count_deliveries;
        let behind = |at: u64| self.ready.messages().saturating_sub(skip + at);
        let shown = (1..).zip(found).filter_map(|(at, hot)| {
            Some(GetResult {
                message: self.amended(hot.seq, hot.message?),
                seq: hot.seq,
                number: 0,
                redelivered: hot.redelivered,
                delivery_count: (counts && hot.returns > 0).then_some(hot.returns),
                remaining: behind(at),
            })
        });
        Ok(shown.collect())
    }

    /// Journaled messages outside the ready list.
    fn held(&self) -> impl Iterator<Item = &Hot> {
        let held = self.consumers.iter().flat_map(|(_, c)| c.held());
        held.chain(self.aside())
            .filter(|hot| hot.location.is_journaled())
    }

    /// The messages that are in runs: the tails of the ready list, and the lines of dead letters.
    pub fn runs(&self) -> impl Iterator<Item = &RunSet> {
        let tails = self.ready.parts().map(|(_, _, tail)| tail);
        tails.chain(self.letter_runs())
    }

    pub fn letter_runs(&self) -> impl Iterator<Item = &RunSet> {
        self.dead.iter().flat_map(|dead| dead.runs())
    }

    /// The live messages that are neither ready, in a run nor with a consumer: dead letters and
    /// parked ones.
    pub fn aside(&self) -> impl Iterator<Item = &Hot> {
        let dead = self.dead.iter().flat_map(|dead| dead.hot());
        dead.chain(self.parked_hot())
    }

    /// The parked and the reserved messages.
    pub fn parked_hot(&self) -> impl Iterator<Item = &Hot> {
        let reserved = self.reserved.iter().flat_map(|reserved| reserved.hot());
        self.parked
            .iter()
            .flat_map(|parked| parked.hot())
            .chain(reserved)
    }

    /// Recounts the journaled messages, to verify `journaled_messages`.
    pub fn count_journaled(&self) -> u64 {
        let ready = self.ready.parts().flat_map(|(_, hot, _)| hot);
        let ready = ready.filter(|hot| hot.location.is_journaled());
        let in_runs: u64 = self.runs().map(RunSet::journaled_len).sum();
        ready.chain(self.held()).count() as u64 + in_runs
    }

    /// Updates a relocated message's location. Returns `false` if it is held by a consumer or gone.
    pub fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        if let Some(stream) = &mut self.stream {
            // Cached messages would pin the old segment. Stream consumers hold no locations.
            stream.forget();
            self.ready.relocate(seq, to);
            return true;
        }
        let barrier = self.ready.barrier();
        self.ready.relocate(seq, to)
            || self
                .dead
                .as_mut()
                .is_some_and(|dead| dead.relocate(seq, to, barrier))
            || self.parked.as_mut().is_some_and(|p| p.relocate(seq, to))
            || self.reserved.as_mut().is_some_and(|r| r.relocate(seq, to))
    }

    /// Updates the locations of unacked messages. `seqs` must be sorted.
    pub fn relocate_held(&mut self, seqs: &[Seq], to: Location) {
        let (Some(first), Some(last)) = (seqs.first(), seqs.last()) else {
            return;
        };
        let held = self.consumers.iter_mut().flat_map(|c| c.held_mut());
        // The range check skips most messages without a search.
        for hot in held.filter(|hot| (*first..=*last).contains(&hot.seq)) {
            if seqs.binary_search(&hot.seq).is_ok() {
                hot.moved(to);
            }
        }
    }

    pub fn view(&self) -> QueueView {
        let single = self.consumers.single;
        QueueView {
            id: self.id,
            depth: self.depth(),
            counters: self.counters,
            idle_since_ms: (self.consumers.attached == 0).then_some(self.last_used_ms),
            active_consumer: single.and_then(|i| Some(self.consumers.at(i)?.spec.handle)),
            hot_messages: self
                .ready
                .parts()
                .map(|(_, hot, _)| hot.count() as u64)
                .sum(),
            journaled_messages: self.journaled_messages,
        }
    }
}
