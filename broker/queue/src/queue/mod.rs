//! One queue: what waits, who consumes, what is unacknowledged.
//!
//! `deliver`: from what waits to consumers; `ahead`: how far that may go; `expiry`: what leaves undelivered; `dead`: what of that has to arrive
//! elsewhere; `consumers`: attach, release, what comes back; `stream`: what is read and stays; `reading`: reads that do not
//! wait for the disk; `requeue`: large requeues in slices; `purge`: dropping all ready messages; `parked`: messages
//! that wait for a time, in a `delay_queue` or for a `retry`.

mod ahead;
mod consumers;
mod dead;
mod delay_queue;
mod deliver;
mod delivery_limit;
mod expiry;
mod leave;
mod parked;
mod purge;
mod reading;
mod requeue;
mod retry;
mod stream;

use rustc_hash::FxHashMap;

pub(crate) use self::ahead::Ahead;
use self::dead::Dead;
pub use self::dead::{Obstacle, Share, TargetFilter, UnderWay};
pub(crate) use self::deliver::{Place, Staging};
use self::expiry::{Expire, Quota, Ttls};
use self::parked::Parked;
pub(crate) use self::reading::ReadBudget;
use self::reading::Reading;
pub(crate) use self::requeue::REQUEUE_MAX;
use self::requeue::Returning;
pub(crate) use self::stream::Stream;
use crate::account::{Reason, Tally};
use crate::consumer::Consumers;
use crate::dedup::QueueKeys;
use crate::machine::{Effects, GetResult, Settle};
use crate::ready::{Hot, Ready, Refill};
use crate::{DeadReason, Location, QueueId, Run, Seq, Settings, Store, StoreError};

/// How many messages a queue holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Depth {
    /// Waiting.
    pub ready: u64,
    /// Delivered and not acknowledged.
    pub unacked: u64,
    /// Bytes of waiting bodies.
    pub ready_bytes: u64,
    /// Bytes of unacknowledged bodies.
    pub unacked_bytes: u64,
    /// Attached consumers.
    pub consumers: u32,
}

/// What has happened in a queue since it was made on this node.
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

/// A look at one queue, for listings.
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
    /// Messages in the journal, settled or not yet.
    pub journaled_messages: u64,
}

/// In the order in which a message needs it: with thousands of queues, each line of it that is touched comes from memory.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Queue {
    pub id: QueueId,
    pub next_seq: Seq,
    pub unacked: u64,
    pub unacked_bytes: u64,
    /// Deliveries so far.
    pub turn: u64,
    /// Numbers up to here may have been delivered (exclusive).
    pub delivered_end: Seq,
    pub ahead: Ahead,
    /// When its timer is set to; `u64::MAX` if not.
    pub timer_ms: u64,
    /// Numbers from here on came with the entry that is being applied; `u64::MAX` otherwise.
    pub fresh_from: Seq,
    /// How many deliveries there were when it was crowded last.
    crowded_turn: u64,
    /// A message with its own expiration may be in it.
    pub has_expiration: bool,
    /// Its replica has it: nothing is admitted before.
    pub announced: bool,
    pub had_consumer: bool,
    /// Its replica knows that it had one.
    pub use_noted: bool,
    /// What it has besides if it is a stream.
    pub stream: Option<Box<Stream>>,
    /// Its deduplication keys, once it has had one.
    pub keys: Option<Box<QueueKeys>>,
    /// Set while its backlog is read from the disk.
    reading: Option<Box<Reading>>,
    /// Messages that wait for a time.
    pub parked: Option<Box<Parked>>,
    /// Unacked messages that are being requeued in slices.
    returning: Vec<Returning>,
    ttls: Ttls,
    /// Until then what has just expired waits for who is about to get it.
    offered_until_ms: u64,
    pub last_used_ms: u64,
    /// It was not used for as long as it may be, nor since.
    pub expired: bool,
    pub settings: Settings,
    pub ready: Ready,
    pub consumers: Consumers,
    pub tally: Tally,
    pub counters: Counters,
    /// Live persistent messages, settled or not yet: what a checkpoint keeps.
    pub journaled_messages: u64,
    /// Bytes of their bodies.
    pub journaled_bytes: u64,
    /// Messages that were admitted and not applied yet, and bytes of their bodies; only of a mirrored queue.
    pub admitted: (u64, u64),
    /// Taken out to be dead-lettered; still live until that is done. `None`: there was none yet.
    pub dead: Option<Box<Dead>>,
    /// Delivery counts of restored messages.
    pub returns: FxHashMap<Seq, u32>,
    /// Restored messages below this number count as delivered before.
    pub redelivered_below: Seq,
    /// Messages below this number were there when this leader or process began; whoever was before it may have sent their dead letters.
    pub restored_below: Seq,
    pub began_ms: u64,
}

/// What a queue's methods need from outside.
pub(crate) struct Ctx<'a> {
    pub group: u32,
    /// The leader has not begun yet: nothing is delivered, expires or is dropped.
    pub is_armed: bool,
    /// Sessions pass on what is delivered, and settle what has arrived and needs no acknowledgement.
    pub is_mirrored: bool,
    pub now_ms: u64,
    pub store: &'a dyn Store,
    pub effects: &'a mut Effects,
    /// Deliveries that their connections have not got yet.
    pub staging: &'a mut Staging,
}

impl Queue {
    pub fn new(id: QueueId, settings: Settings, now_ms: u64) -> Self {
        Queue {
            id,
            ready: Ready::new(settings.max_priority),
            stream: settings.stream.then(|| Box::new(Stream::new(1))),
            settings,
            ttls: Ttls::new(settings.message_ttl_ms, settings.stream),
            keys: None,
            reading: None,
            parked: None,
            returning: Vec::new(),
            next_seq: 1,
            admitted: (0, 0),
            announced: false,
            consumers: Consumers::default(),
            unacked: 0,
            unacked_bytes: 0,
            journaled_messages: 0,
            journaled_bytes: 0,
            dead: None,
            delivered_end: 0,
            ahead: Ahead::UNLIMITED,
            redelivered_below: 0,
            restored_below: 0,
            began_ms: now_ms,
            returns: FxHashMap::default(),
            last_used_ms: now_ms,
            expired: false,
            had_consumer: false,
            use_noted: false,
            turn: 0,
            crowded_turn: 0,
            has_expiration: false,
            fresh_from: Seq::MAX,
            offered_until_ms: 0,
            timer_ms: u64::MAX,
            tally: Tally::default(),
            counters: Counters::default(),
        }
    }

    /// Its time without use begins anew.
    pub fn used(&mut self, now_ms: u64) {
        self.last_used_ms = now_ms;
        self.expired = false;
    }

    pub fn depth(&self) -> Depth {
        // What consumers of a stream hold is there besides.
        let (unacked, unacked_bytes) = match self.stream {
            Some(_) => (0, 0),
            None => (self.unacked, self.unacked_bytes),
        };
        let returning = self.returning_messages().min(unacked);
        let (parked, parked_bytes) = self.parked_ready();
        Depth {
            ready: self.ready.messages() + returning + parked,
            unacked: unacked - returning,
            ready_bytes: self.ready.bytes() + parked_bytes,
            unacked_bytes,
            consumers: self.consumers.attached,
        }
    }

    /// Messages that wait, and about as many bytes of their bodies, before the leader goes: without those that consumers may be about to claim.
    pub fn surely_ready(&self) -> (u64, u64) {
        let (messages, bytes) = (self.ready.messages(), self.ready.bytes());
        let surely = messages.saturating_sub(self.ready.claimable(self.redelivered_below));
        // How large each one is, is not known.
        let share = u128::from(bytes) * u128::from(surely);
        let share = share.checked_div(messages.into()).unwrap_or(0);
        (surely, u64::try_from(share).unwrap_or(bytes))
    }

    #[inline]
    pub fn enqueue(&mut self, hot: Hot, store: &dyn Store) {
        self.counters.published += 1;
        if hot.location.is_journaled() {
            self.journaled_messages += 1;
            self.journaled_bytes += u64::from(hot.size);
        }
        self.ready.push(self.id, hot, store);
    }

    /// Much waits although there are consumers who take messages: they have taken some since this was last true. A queue
    /// without consumers, or with one that is stuck, is never crowded; neither is a stream, where everything stays.
    pub fn is_crowded(&mut self) -> bool {
        /// What keeps fast consumers busy for longer than a publisher rests, and is far from what leaves memory.
        const BYTES: u64 = 16 << 20;
        const MESSAGES: u64 = 64 * 1024;
        let is_short = self.ready.bytes() < BYTES && self.ready.messages() < MESSAGES;
        if is_short || self.stream.is_some() {
            return false;
        }
        std::mem::replace(&mut self.crowded_turn, self.turn) != self.turn
    }

    /// Splits `self` into the ready list, what reading it back needs, and when its messages expire.
    fn refill<'a>(&'a mut self, store: &'a dyn Store) -> (&'a mut Ready, Refill<'a>, &'a Ttls) {
        let refill = Refill {
            queue: self.id,
            store,
            redelivered_below: self.redelivered_below,
            returns: &self.returns,
        };
        (&mut self.ready, refill, &self.ttls)
    }

    /// Takes over changed settings. Priority levels stay as declared.
    pub fn set(&mut self, settings: Settings, now_ms: u64) {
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

    /// As [`Self::run`], but the deliveries stay on their stages.
    /// Returns `true` if it stopped at a deferred read or in a requeue; the timer is set then.
    pub fn run_staged(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if ctx.is_armed {
            return false;
        }
        if !self.returning.is_empty() && !self.requeue_slice(ctx) {
            self.ring(ctx.now_ms.saturating_add(1), ctx);
            return true;
        }
        if self.settings.is_held() {
            // No consumer will read the recent messages.
            if let Some(stream) = &mut self.stream {
                stream.forget();
            }
            return false;
        }
        let (result, is_deferred) = self.bounded(ctx, Queue::try_run);
        if let Err(error) = result
            && !error.is_deferred()
        {
            ctx.effects.failure.get_or_insert(error);
        }
        is_deferred
    }

    fn try_run(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        self.send_waiting(ctx)?;
        if self.settings.is_delay_queue() {
            return self.run_delay_queue(ctx);
        }
        if self.parked.is_some() && !self.run_retries(ctx)? {
            return Ok(());
        }
        let mut finished = match self.stream {
            Some(_) => self.read_out(ctx)?,
            None => self.deliver(ctx)?,
        };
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

    /// Does something, and answers how many messages it delivers, lets expire or drops.
    pub fn moved_by(&mut self, f: impl FnOnce(&mut Queue)) -> u64 {
        let moved = |of: &Queue| of.turn + of.counters.expired + of.counters.dropped;
        let before = moved(self);
        f(self);
        moved(self) - before
    }

    /// Whether an earlier leader, or this node before it started again, may have sent a dead letter already.
    fn may_be_sent(&self, hot: &Hot, reason: DeadReason, ctx: &Ctx<'_>) -> bool {
        /// What an earlier leader was about to do by its clock, this one does within this time.
        const MARGIN_MS: u64 = 10_000;
        let until_ms = self.began_ms.saturating_add(MARGIN_MS);
        if hot.seq == 0 {
            // Refused as it came.
            return hot.redelivered;
        }
        // Doubt makes a deadline later, and the earlier leader may have had none.
        let (mut clock, now_ms) = (ctx.store.clock(), ctx.now_ms);
        clock.doubt_ms = 0;
        hot.seq < self.restored_below
            && match reason {
                // One that was held all the time is rejected for the first time: what was rejected before is not held.
                DeadReason::Rejected | DeadReason::DeliveryLimit => hot.redelivered,
                DeadReason::Expired if self.settings.is_delay_queue() => {
                    let message = hot.message.as_ref();
                    message.is_none_or(|message| message.leaves_lane_ms(&clock, now_ms) <= until_ms)
                }
                DeadReason::Expired => self
                    .ttls
                    .deadline(hot, &clock, now_ms)
                    .is_none_or(|at| at <= until_ms),
                DeadReason::MaxLen => now_ms <= until_ms,
            }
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

    /// What was taken from consumers, or from what waits, is done with or comes back.
    /// An ack counts under `ack_reason`.
    pub fn settle(&mut self, taken: Vec<Hot>, how: Settle, ack_reason: Reason, ctx: &mut Ctx<'_>) {
        if self.stream.is_some() {
            self.counters.acked += taken.len() as u64;
            return self.let_go(&taken);
        }
        match how {
            Settle::Ack => {
                for hot in &taken {
                    self.unacked = self.unacked.saturating_sub(1);
                    self.unacked_bytes = self.unacked_bytes.saturating_sub(u64::from(hot.size));
                    self.counters.acked += 1;
                    self.leave(hot, ack_reason, ctx);
                }
            }
            Settle::Drop => {
                for mut hot in taken {
                    // The log has counted this delivery, so a checkpoint of the dead letter does too.
                    hot.returns = self.returns_if_lost(&hot);
                    self.unacked = self.unacked.saturating_sub(1);
                    self.unacked_bytes = self.unacked_bytes.saturating_sub(u64::from(hot.size));
                    self.discard(hot, DeadReason::Rejected, ctx);
                }
            }
            Settle::Requeue => self.come_back(taken, false, ctx),
        }
    }

    /// Removes expired messages and reads the first other one. Returns `false` if more have expired
    /// than one slice removes.
    fn load_front(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        self.take_marked(ctx)?;
        if self.parked.is_some() && !self.run_retries(ctx)? {
            return Ok(false);
        }
        if self.expires() && !self.expire(ctx, Expire::ForGet, &mut Quota::expired())? {
            return Ok(false);
        }
        let (ready, refill, _) = self.refill(ctx.store);
        ready.front(&refill)?;
        Ok(true)
    }

    /// Takes the first waiting message for basic.get; of a stream there is none to take.
    pub fn get(&mut self, ctx: &mut Ctx<'_>) -> Result<Option<Hot>, StoreError> {
        if self.stream.is_some() || self.settings.is_held() || self.settings.is_delay_queue() {
            return Ok(None);
        }
        self.used(ctx.now_ms);
        let is_at_front = self.returning.is_empty()
            && match self.bounded(ctx, Queue::load_front).0 {
                Err(error) if error.is_deferred() => false,
                loaded => loaded?,
            };
        if !is_at_front {
            ctx.effects.is_unfinished = true;
            // Its dead letters are to leave meanwhile.
            self.run(ctx);
            return Ok(None);
        }
        if self.ready.is_empty() {
            self.counters.got_empty += 1;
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
        self.delivered_end = self.delivered_end.max(hot.seq.saturating_add(1));
        self.keep_ahead(hot.seq, ctx.now_ms, ctx.effects);
        if hot.redelivered {
            self.counters.redelivered += 1;
        }
        Ok(Some(hot))
    }

    /// A look at what waits: see [`Ready::peek`].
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
            redelivered_below: self.redelivered_below,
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
                message: hot.message?,
                seq: hot.seq,
                number: 0,
                redelivered: hot.redelivered,
                delivery_count: (counts && hot.returns > 0).then_some(hot.returns),
                remaining: behind(at),
            })
        });
        Ok(shown.collect())
    }

    /// Messages in the journal that are not waiting.
    fn held(&self) -> impl Iterator<Item = &Hot> {
        let held = self.consumers.iter().flat_map(|(_, c)| c.held());
        held.chain(self.aside())
            .filter(|hot| hot.location.is_journaled())
    }

    /// The live messages that are neither ready nor with a consumer: dead letters and parked ones.
    pub fn aside(&self) -> impl Iterator<Item = &Hot> {
        let dead = self.dead.iter().flat_map(|dead| dead.hot());
        dead.chain(self.parked_hot())
    }

    pub fn parked_hot(&self) -> impl Iterator<Item = &Hot> {
        self.parked.iter().flat_map(|parked| parked.hot())
    }

    /// Messages in the journal, one by one: what `journaled_messages` has to be.
    pub fn count_journaled(&self) -> u64 {
        let waiting = self.ready.parts().map(|(_, hot, tail)| {
            hot.filter(|hot| hot.location.is_journaled()).count() as u64 + tail.journaled_len()
        });
        self.held().count() as u64 + waiting.sum::<u64>()
    }

    /// Points to where a message is now. `false`: a consumer holds it, if anybody does.
    pub fn relocate(&mut self, seq: Seq, to: Location) -> bool {
        if let Some(stream) = &mut self.stream {
            // What was read from the place before would keep its file. Consumers hold nothing that could move.
            stream.forget();
            self.ready.relocate(seq, to);
            return true;
        }
        self.ready.relocate(seq, to)
            || self.dead.as_mut().is_some_and(|d| d.relocate(seq, to))
            || self.parked.as_mut().is_some_and(|p| p.relocate(seq, to))
    }

    /// The same for messages that consumers may hold, in order.
    pub fn relocate_held(&mut self, seqs: &[Seq], to: Location) {
        let (Some(first), Some(last)) = (seqs.first(), seqs.last()) else {
            return;
        };
        let held = self.consumers.iter_mut().flat_map(|c| c.held_mut());
        // Most lie beside them.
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
            active_consumer: single.and_then(|i| {
                self.consumers
                    .iter()
                    .find(|(at, _)| *at == i)
                    .map(|(_, c)| c.spec.handle)
            }),
            hot_messages: self
                .ready
                .parts()
                .map(|(_, hot, _)| hot.count() as u64)
                .sum(),
            journaled_messages: self.journaled_messages,
        }
    }
}
