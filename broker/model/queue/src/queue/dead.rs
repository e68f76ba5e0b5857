//! Pending dead letters: the in-flight limits, the waiting list and retries.
//!
//! A dead letter stays live in its source queue until its targets have it. Its body is in memory
//! only while it is in flight. At the in-flight limit, expired and overflowing messages stay in the
//! ready list ([`Queue::holds_back`]). Messages that must leave anyway, because they were rejected
//! or have expired and block a delivery, wait here without their bodies. They are sent in FIFO
//! order.

mod claims;
mod end;
mod horizon;
mod mark;
mod passed_on;
mod restored;
mod stuck;
mod sweep;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::claims::{Claim, Claims};
use self::end::End;
pub use self::mark::TargetFilter;
use self::mark::mark;
pub(crate) use self::mark::marked;
pub use self::stuck::Obstacle;
use self::stuck::{LineKey, Lines};
use super::length::Length;
use super::{Ctx, Queue};
use crate::history::{Event, report};
use crate::machine::DeadLetter;
use crate::ready::Hot;
use crate::seq_map::SeqMap;
use crate::tenant::{Budget, Budgets, Tenant, TenantCharge};
use crate::{DeadReason, HandOn, Message, Overflow, QueueId, Run, Seq, Store, StoreError, Stored};

/// The default limit on the bytes of one queue's in-flight dead letters.
const BYTES_MAX: u64 = 8 << 20;
/// The default limit on their number.
const MESSAGES_MAX: usize = 8 * 1024;
/// Limit on the dead letters that are in flight or wait for their first attempt. At the limit,
/// deliveries wait behind further expired messages.
const LETTERS_MAX: usize = 256 * 1024;
/// The memory of a queue's stuck letters from which their transient bodies are paged out. While
/// the node exceeds its memory budget, expired and overflowing messages then stay in the ready list.
const STUCK_BYTES_MAX: u64 = 16 << 20;
/// The memory of a pending letter without its body, with its share of the indexes.
const LETTER_BYTES: usize = size_of::<Letter>() + 48;
/// The most letters that one read serves.
const READ_MAX: usize = 512;
/// The poll interval of a queue that hit the node-wide limit and has no letters in flight itself.
const NODE_WAIT_MS: u64 = 20;
/// The poll interval of a queue that is held back and has letters in flight. Their arrival wakes it
/// sooner, but their target may have stalled.
const IN_FLIGHT_WAIT_MS: u64 = 1000;

/// Counts the bytes of a node's in-flight dead letters, and holds the limits on them.
#[derive(Debug)]
pub struct UnderWay {
    bytes: AtomicU64,
    bytes_max: u64,
    /// The most letters and bytes that one queue has in flight.
    queue_max: (usize, u64),
    /// The tenants that share this limit and the node's other budgets. The wrapper keeps this
    /// public type unwind safe.
    pub(crate) budgets: AssertUnwindSafe<Option<Arc<dyn Budgets>>>,
}

impl Default for UnderWay {
    fn default() -> Self {
        UnderWay::new(MESSAGES_MAX, BYTES_MAX, UnderWay::BYTES_MAX)
    }
}

impl UnderWay {
    /// Adds a node's tenants and budgets to these limits, for its [`Store::under_way`].
    pub fn with_budgets(self, budgets: Arc<dyn Budgets>) -> Arc<UnderWay> {
        let budgets = AssertUnwindSafe(Some(budgets));
        Arc::new(UnderWay { budgets, ..self })
    }

    /// The default node-wide limit on the bytes of in-flight dead letters.
    pub const BYTES_MAX: u64 = 32 << 20;

    /// Sets the limits for each queue and for the node. None may be zero. The letter that reaches a
    /// limit is still sent, whatever its size.
    pub fn new(queue_messages: usize, queue_bytes: u64, node_bytes: u64) -> UnderWay {
        UnderWay {
            bytes: AtomicU64::new(0),
            bytes_max: node_bytes,
            queue_max: (queue_messages, queue_bytes),
            budgets: AssertUnwindSafe(None),
        }
    }

    /// The bytes in flight.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether the node is at its limit, and the virtual host of `queue` has used its share.
    fn is_full(&self, queue: QueueId, store: &dyn Store) -> bool {
        let has_room = |own: Arc<Tenant>| own.is_within_share(Budget::DeadLetters, self.bytes_max);
        self.bytes() >= self.bytes_max && !store.tenant(queue).is_some_and(has_room)
    }
}

/// A dead letter's share of [`UnderWay`], until it is dropped.
#[derive(Debug, Default)]
pub struct Share(Option<(Arc<UnderWay>, u64, Option<TenantCharge>)>);

impl Share {
    fn of(queue: QueueId, message: &Message, store: &dyn Store) -> Share {
        let bytes = message.encoded_len() as u64;
        Share(store.under_way().map(|under_way| {
            under_way.bytes.fetch_add(bytes, Ordering::Relaxed);
            let charge = |tenant| TenantCharge::new(tenant, Budget::DeadLetters, bytes);
            (
                Arc::clone(under_way),
                bytes,
                store.tenant(queue).map(charge),
            )
        }))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some((under_way, bytes, _)) = self.0.take() {
            under_way.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
struct Letter {
    hot: Hot,
    reason: DeadReason,
    /// The position in send order.
    place: u64,
    /// The number of its attempt among those of the queue, while it is in flight.
    attempt: Option<NonZeroU64>,
    /// Set once it has met an obstacle.
    stuck: Option<Stuck>,
    /// Another queue has promised to keep it, and this one passes it on.
    is_taken_over: bool,
    /// The targets that have it, and a marker if the outcome of an attempt is unknown.
    done: Box<[QueueId]>,
    /// The targets that lacked it under an earlier leader.
    inherited: TargetFilter,
}

#[derive(Debug)]
struct Stuck {
    line: LineKey,
    claim: Claim,
    /// The memory that the letter counts for.
    memory: u32,
}

/// A queue's pending dead letters.
#[derive(Debug, Default)]
pub(crate) struct Dead {
    /// All letters that are still live in the source queue.
    letters: SeqMap<Letter>,
    /// Bytes of their bodies.
    bodies: u64,
    /// The number of letters in flight.
    sent: usize,
    /// The total `weight` of the letters in flight.
    bytes: u64,
    /// The letters that wait for their first attempt, by place.
    waiting: BTreeMap<u64, Seq>,
    /// The retries of the stuck letters.
    lines: Lines,
    stuck: Length,
    stuck_memory: u64,
    /// The stuck letters that may have to give way.
    claims: Claims,
    attempts: u64,
    horizon: horizon::Horizon,
    last: u64,
    /// See [`Queue::admitted_letters`].
    admitted: u64,
    end: End,
    /// When `end` last left [`End::Open`].
    ending_since_ms: u64,
    /// Work was held back, and resumes when fewer letters are in flight.
    holds: bool,
    /// The settings have changed since the letters were compared with them.
    may_have_unkept: bool,
    /// Restored messages that an earlier leader or process marked as dead letters, each with its
    /// position and mark, in reverse send order.
    marked: Vec<(u64, Seq, u32)>,
    /// An upper bound on their bodies, whose sizes are unknown until they are read.
    marked_bytes_max: u64,
}

impl Dead {
    /// All letters that are still live in the source queue.
    pub fn hot(&self) -> impl Iterator<Item = &Hot> {
        self.letters.values().map(|letter| &letter.hot)
    }

    /// The letters that a target may have got from this leader.
    pub fn possibly_arrived(&self) -> impl Iterator<Item = &Hot> {
        let letters = self.letters.values();
        let arrived = letters.filter(|letter| letter.attempt.is_some() || !letter.done.is_empty());
        arrived.map(|letter| &letter.hot)
    }

    /// The letters that have to be read before they can be sent.
    pub fn unread(&self) -> impl Iterator<Item = &Hot> {
        let unsent = self
            .letters
            .values()
            .filter(|letter| letter.attempt.is_none());
        let unsent = unsent.map(|letter| &letter.hot);
        unsent.filter(|hot| hot.message.is_none())
    }

    /// Permanently removes a letter of [`Dead::unread`].
    pub fn take_unread(&mut self, seq: Seq) -> Option<Hot> {
        let letter = self.remove(seq)?;
        self.forget(&letter);
        Some(letter.hot)
    }

    /// Permanently removes up to `max` letters that are not in flight and whose reason is `wanted`,
    /// in the order of their numbers.
    pub(super) fn take_unsent(
        &mut self,
        max: usize,
        wanted: impl Fn(DeadReason) -> bool,
    ) -> Vec<(Hot, DeadReason)> {
        let letters = self.letters.values();
        let unsent = letters.filter(|letter| letter.attempt.is_none() && wanted(letter.reason));
        let unsent: Vec<Seq> = unsent.take(max).map(|letter| letter.hot.seq).collect();
        let take = |seq| {
            let letter = self.remove(seq)?;
            self.forget(&letter);
            Some((letter.hot, letter.reason))
        };
        unsent.into_iter().filter_map(take).collect()
    }

    pub fn len(&self) -> u64 {
        self.letters.len() as u64
    }

    pub fn in_flight(&self) -> usize {
        self.sent
    }

    /// The bytes of the bodies of all letters.
    pub fn body_bytes(&self) -> u64 {
        self.bodies
    }

    /// The number of stuck letters, and the bytes of their bodies.
    pub fn stuck(&self) -> (u64, u64) {
        (self.stuck.messages, self.stuck.bytes)
    }

    /// The stuck letters from number `first` on, in the order of their numbers.
    pub fn stuck_from(&self, first: Seq) -> impl Iterator<Item = &Hot> {
        let letters = self.letters.values_from(first);
        let stuck = letters.filter(|letter| letter.stuck.is_some());
        stuck
            .take(self.stuck.messages as usize)
            .map(|letter| &letter.hot)
    }

    /// The memory of the stuck letters.
    pub fn memory_bytes(&self) -> u64 {
        self.stuck_memory
    }

    /// See [`crate::QueueRef::expendable_bytes`].
    pub fn expendable_bytes(&self) -> u64 {
        if self.lines.may_be_moving() {
            return 0;
        }
        self.claims.expendable.stored_bytes()
    }

    /// Makes the next run look for letters that the new settings do not keep.
    pub(super) fn settings_changed(&mut self) {
        self.may_have_unkept = true;
    }

    pub(super) fn is_stuck(&self, seq: Seq) -> bool {
        self.letters.get(seq).is_some_and(|it| it.stuck.is_some())
    }

    pub(super) fn is_in_flight(&self, seq: Seq) -> bool {
        self.letters.get(seq).is_some_and(|it| it.attempt.is_some())
    }

    /// See [`crate::Machine::dead_letter_state`].
    pub fn state_of(&self, seq: Seq) -> Option<(Vec<Obstacle>, TargetFilter)> {
        let letter = self.letters.get(seq)?;
        Some((
            self.lines.ahead_of(letter.place, letter.attempt?.get()),
            letter.inherited,
        ))
    }

    /// Updates the location of a relocated message.
    pub fn relocate(&mut self, seq: Seq, to: crate::Location) -> bool {
        let found = self.letters.get_mut(seq);
        found.map(|letter| letter.hot.moved(to)).is_some()
    }

    /// Whether no further letter may be sent now.
    fn is_full(&self, queue: QueueId, ctx: &Ctx<'_>) -> bool {
        let (messages_max, bytes_max) = queue_max(ctx.store);
        self.sent >= messages_max || self.bytes >= bytes_max || is_paused(queue, ctx)
    }

    /// Whether the node lacks the memory for further stuck letters. A ready message needs less.
    fn is_jammed(&self, ctx: &Ctx<'_>) -> bool {
        self.stuck_memory >= STUCK_BYTES_MAX && ctx.store.memory_tight()
    }

    /// The run of up to `max` letters from `first` on that lie in one record.
    fn run_from(&self, first: &Hot, max: usize) -> Run {
        let is_beside = |seq: &Seq| {
            self.letters
                .get(*seq)
                .is_some_and(|it| it.hot.location == first.location)
        };
        let others = (first.seq + 1..).take(max - 1).take_while(is_beside);
        Run {
            first: first.seq,
            location: first.location,
            count: 1 + others.count() as u32,
            span: 0,
        }
    }

    /// Whether a new letter has to wait for its first attempt.
    fn holds_back(&mut self, queue: QueueId, ctx: &Ctx<'_>) -> bool {
        let has_older = !self.waiting.is_empty() || !self.marked.is_empty();
        let holds = has_older || self.is_full(queue, ctx);
        self.holds |= holds;
        holds
    }

    /// Whether enough letters have arrived to make another round worthwhile.
    fn has_room(&self, ctx: &Ctx<'_>) -> bool {
        let (messages_max, bytes_max) = queue_max(ctx.store);
        self.sent <= messages_max / 2 && self.bytes <= bytes_max / 2
    }

    /// Removes a letter that is waiting or whose attempt has ended.
    fn remove(&mut self, seq: Seq) -> Option<Letter> {
        let letter = self.letters.remove(seq)?;
        self.waiting.remove(&letter.place);
        if letter.attempt.is_some() {
            self.sent -= 1;
            self.bytes -= weight(&letter.hot);
        }
        Some(letter)
    }

    fn remove_sent(&mut self, seq: Seq) -> Option<Letter> {
        self.letters.get(seq)?.attempt?;
        self.remove(seq)
    }

    /// Removes a letter from the counters before it is settled.
    fn forget(&mut self, letter: &Letter) {
        self.bodies -= u64::from(letter.hot.size);
        if let Some(stuck) = &letter.stuck {
            self.lines.remove(&stuck.line, letter.place);
            self.uncount_stuck(&letter.hot, stuck);
        }
    }

    fn count_stuck(&mut self, hot: &Hot, stuck: &Stuck) {
        self.stuck = self.stuck.plus(Length::of((1, hot.size.into())));
        self.stuck_memory += u64::from(stuck.memory);
        self.claims.add(stuck.claim, hot);
    }

    fn uncount_stuck(&mut self, hot: &Hot, stuck: &Stuck) {
        self.stuck = self.stuck.minus(Length::of((1, hot.size.into())));
        self.stuck_memory -= u64::from(stuck.memory);
        self.claims.remove(stuck.claim, hot);
    }
}

/// A letter's size for the in-flight limit: its body plus estimated overhead.
fn weight(hot: &Hot) -> u64 {
    u64::from(hot.size) + 256
}

/// The most letters and bytes that one queue has in flight.
fn queue_max(store: &dyn Store) -> (usize, u64) {
    let all = store.under_way();
    all.map_or((MESSAGES_MAX, BYTES_MAX), |all| all.queue_max)
}

/// Whether `queue` must not send: the node is at its bound, or the leader hands over.
fn is_paused(queue: QueueId, ctx: &Ctx<'_>) -> bool {
    ctx.effects.dead_letter_pause.strong_count() > 0
        || ctx.effects.notes.is_frozen
        || ctx
            .store
            .under_way()
            .is_some_and(|all| all.is_full(queue, ctx.store))
}

impl Queue {
    /// Removes a message without an ack, dead-lettering it if the queue has a dead-letter exchange.
    pub fn discard(&mut self, hot: Hot, reason: DeadReason, ctx: &mut Ctx<'_>) {
        self.count_discard(Some(reason), ctx);
        self.discard_at(None, hot, reason, ctx);
    }

    /// The delivery count that marks a rejected message in the log.
    pub fn rejected_mark() -> u32 {
        mark(DeadReason::Rejected, TargetFilter::default())
    }

    /// A delay queue passes its messages on, and a stream only forgets them.
    fn count_discard(&self, reason: Option<DeadReason>, ctx: &mut Ctx<'_>) {
        if self.stream.is_none() && !self.settings.is_delay_queue() {
            let discards = ctx.effects.discards.get_or_insert_default();
            discards.count(&self.settings, reason);
        }
    }

    /// `place` is that of a restored letter, which waits for [`Queue::send_waiting`].
    fn discard_at(&mut self, place: Option<u64>, hot: Hot, reason: DeadReason, ctx: &mut Ctx<'_>) {
        report(self.id, || Event::Discarded(hot.seq, reason.into()));
        let is_settled = matches!(reason, DeadReason::Rejected | DeadReason::DeliveryLimit);
        let holds_key = self.release_key(hot.seq, is_settled && marked(hot.returns).is_none(), ctx);
        let was_kept = marked(hot.returns).is_some() && self.settings.keeps(reason);
        if !self.settings.discards_to_letter(reason) && !was_kept {
            return self.leave(&hot, reason.into(), ctx);
        }
        if let Some(keys) = &mut self.keys {
            // The dead letter may come back to this queue before it is settled here.
            keys.release_one(hot.seq);
        }
        let mut letter = Letter {
            inherited: TargetFilter::of(hot.returns),
            hot,
            reason,
            place: 0,
            attempt: None,
            stuck: None,
            is_taken_over: false,
            done: Box::default(),
        };
        // The mark frees the key, even if the letter's target is unavailable. Without it, the next
        // leader would also take the letter for a ready message, and delete it with the queue.
        if holds_key || ctx.effects.marks_letters || self.may_end_after_failover(ctx) {
            self.note(&mut letter, TargetFilter::default(), ctx);
        }
        let dead = self.dead.get_or_insert_default();
        dead.last += 1;
        dead.bodies += u64::from(letter.hot.size);
        letter.place = place.unwrap_or(dead.last);
        if place.is_some() || dead.holds_back(self.id, ctx) {
            // Without the mark, a restart or the next leader would deliver a rejected message.
            self.note(&mut letter, TargetFilter::default(), ctx);
            self.wait(letter);
        } else {
            self.send(letter, ctx);
        }
    }

    /// Whether expired and overflowing messages must stay in the ready list for now.
    pub(super) fn holds_back(&mut self, ctx: &Ctx<'_>) -> bool {
        if self.dead.is_none() && !is_paused(self.id, ctx) {
            return false;
        }
        let is_closed = self.is_closed();
        let dead = self.dead.get_or_insert_default();
        let stays = is_closed || dead.is_jammed(ctx);
        dead.holds |= stays;
        stays || dead.holds_back(self.id, ctx)
    }

    /// Whether a later leader may delete the queue as unused, together with its ready messages.
    fn may_end_after_failover(&self, ctx: &Ctx<'_>) -> bool {
        let may_end = self.settings.auto_delete || self.settings.expires_ms.is_some();
        ctx.is_mirrored && may_end && !self.settings.is_delay_queue()
    }

    /// Journals a permanent dead-letter mark, so that the next leader does not deliver the message.
    /// The next leader applies TTLs and limits again, so their letters need a mark only if the
    /// queue may end before that. Any letter is marked if only some targets are `lacking` it.
    fn note(&mut self, letter: &mut Letter, lacking: TargetFilter, ctx: &mut Ctx<'_>) {
        let hot = &mut letter.hot;
        let is_taken_out = match letter.reason {
            DeadReason::Rejected | DeadReason::DeliveryLimit => true,
            DeadReason::Expired | DeadReason::MaxLen => self.may_end_after_failover(ctx),
        };
        let is_new = match lacking.is_set() {
            true => lacking != TargetFilter::of(hot.returns),
            false => is_taken_out && marked(hot.returns).is_none(),
        };
        if is_new && hot.location.is_journaled() {
            hot.returns = mark(letter.reason, lacking);
            self.returns.remove(&hot.seq);
            let journal = &mut ctx.effects.journal;
            journal.returned(self.id, &[(hot.seq, hot.returns)]);
        }
    }

    /// Makes a letter wait, dropping its body if that can be read again.
    fn wait(&mut self, mut letter: Letter) {
        if letter.hot.location.is_some() {
            letter.hot.message = None;
        }
        let dead = self.dead.get_or_insert_default();
        if letter.stuck.is_none() {
            dead.waiting.insert(letter.place, letter.hot.seq);
        }
        letter.attempt = None;
        dead.letters.insert(letter.hot.seq, letter);
    }

    /// Sends a letter. If it has to wait for its body or for the horizon, returns false.
    fn send(&mut self, mut letter: Letter, ctx: &mut Ctx<'_>) -> bool {
        let hot = &mut letter.hot;
        if hot.message.is_none() {
            hot.message = self.load(hot, ctx);
        }
        let waits = letter.reason == DeadReason::Expired && self.awaits_horizon(hot, ctx);
        let Some(message) = hot.message.clone().filter(|_| !waits) else {
            self.wait(letter);
            return false;
        };
        letter.is_taken_over = letter.reason == DeadReason::MaxLen
            && matches!(
                message.hand_on(),
                Some(HandOn::WhenRoom | HandOn::AtLeastOnce)
            );
        ctx.effects.dead.push(DeadLetter {
            again: message.may_be_again() || self.may_be_sent(hot, letter.reason, ctx),
            share: Share::of(self.id, &message, ctx.store),
            queue: self.id,
            seq: hot.seq,
            message: self.amended(hot.seq, message),
            reason: letter.reason,
            held: true,
            sure: self.settings.keeps(letter.reason),
            refused: letter.stuck.is_some() || letter.inherited.is_set(),
            done: std::mem::take(&mut letter.done).into(),
        });
        if hot.location.is_some() {
            hot.message = None;
        }
        let dead = self.dead.get_or_insert_default();
        dead.sent += 1;
        dead.bytes += weight(&letter.hot);
        dead.attempts += 1;
        letter.attempt = NonZeroU64::new(dead.attempts);
        if let Some(stuck) = &letter.stuck {
            dead.lines.sent(&stuck.line, letter.place, dead.attempts);
        }
        dead.letters.insert(letter.hot.seq, letter);
        true
    }

    /// Takes the restored dead letters out of the ready messages.
    pub(super) fn take_marked(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let mut loaded = 0..0;
        while let Some(dead) = &self.dead
            && let Some(&(place, seq, mark)) = dead.marked.last()
        {
            if !loaded.contains(&seq) {
                let next = dead.marked.iter().rev().zip(seq..).take(READ_MAX);
                loaded = seq..seq + next.take_while(|(it, seq)| it.1 == *seq).count() as u64;
                let (ready, refill, _) = self.refill(ctx.store);
                ready.load(&refill, &loaded, &mut { READ_MAX })?;
            }
            let mut taken = Vec::new();
            let (ready, refill, _) = self.refill(ctx.store);
            ready.take(&refill, seq, seq.saturating_add(1), &|_| true, &mut taken)?;
            self.dead.get_or_insert_default().marked.pop();
            let Some(reason) = marked(mark) else { continue };
            for mut hot in taken {
                (hot.returns, hot.redelivered) = (mark, true);
                self.discard_at(Some(place), hot, reason, ctx);
            }
        }
        Ok(())
    }

    /// Sends the letters whose retry is due, and then those that wait for their first attempt.
    pub(super) fn send_waiting(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        if self.has_marks() {
            self.take_marked(ctx)?;
        }
        let Some(dead) = &mut self.dead else {
            return Ok(());
        };
        dead.holds = false;
        let settings = self.settings;
        if !settings.dead_letter && !settings.sure_dead_letters && dead.may_have_unkept {
            // The queue has lost its dead-letter exchange, and has not promised to keep its letters.
            let left = dead.take_unsent(MESSAGES_MAX, |reason| !settings.keeps(reason));
            dead.may_have_unkept = left.len() == MESSAGES_MAX;
            if dead.may_have_unkept {
                self.ring(ctx.now_ms.saturating_add(1), ctx);
            }
            for (hot, reason) in left {
                self.leave(&hot, reason.into(), ctx);
            }
        }
        let (mut read, mut sent) = (Vec::<Stored>::new(), 0);
        while let Some(dead) = &mut self.dead {
            let retry = dead.lines.due(ctx.now_ms);
            let Some(seq) = retry.or_else(|| dead.waiting.values().next().copied()) else {
                break;
            };
            if dead.is_full(self.id, ctx) {
                dead.holds = true;
                break;
            }
            let Some(mut letter) = dead.remove(seq) else {
                break;
            };
            if letter.hot.message.is_none() && letter.hot.location.is_journaled() {
                if read.last().is_none_or(|next| next.seq != seq) {
                    // A read examines the whole record, so one read serves the following letters too.
                    let run = dead.run_from(&letter.hot, (8 * sent).clamp(1, READ_MAX));
                    read.clear();
                    // After a failure, `send` reads again and reports it.
                    let _ = ctx.store.try_read(ctx.group, self.id, run, &mut read);
                    read.reverse();
                }
                letter.hot.message = read.pop().filter(|it| it.seq == seq).map(|it| it.message);
            }
            if !self.send(letter, ctx) {
                break;
            }
            sent += 1;
        }
        Ok(())
    }

    /// Whether `LETTERS_MAX` is reached. Stuck letters may stay forever, so they do not count.
    pub(super) fn has_many_letters(&self) -> bool {
        let dead = self.dead.as_ref();
        dead.is_some_and(|dead| dead.len() - dead.stuck.messages >= LETTERS_MAX as u64)
    }

    /// Whether deliveries pause, because their rejection would add to very many dead letters or retries
    /// while memory is tight. It then sets the timer to check again.
    #[inline]
    pub(super) fn pauses_for_letters(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let letters = self.dead.as_ref().map_or(0, |dead| dead.letters.len());
        let pauses =
            (letters >= LETTERS_MAX || self.has_many_retries()) && ctx.store.memory_tight();
        if pauses {
            self.ring(ctx.now_ms.saturating_add(NODE_WAIT_MS), ctx);
        }
        pauses
    }

    /// Whether something waits for dead letters to arrive.
    pub(super) fn is_held_back(&self) -> bool {
        self.dead.as_ref().is_some_and(|dead| dead.holds)
    }

    /// The time to recheck held-back work, unless an arriving letter resumes it earlier.
    pub(super) fn held_until_ms(&self, now_ms: u64) -> u64 {
        let Some(dead) = &self.dead else {
            return u64::MAX;
        };
        let retry_at = match dead.lines.retry_at_ms() {
            // The retry is held back.
            at_ms if at_ms <= now_ms => now_ms + NODE_WAIT_MS,
            at_ms => at_ms,
        };
        match dead.holds {
            true if dead.sent == 0 && dead.stuck_memory < STUCK_BYTES_MAX => {
                retry_at.min(now_ms + NODE_WAIT_MS)
            }
            true => retry_at.min(now_ms + IN_FLIGHT_WAIT_MS),
            false => retry_at,
        }
    }

    /// Settles a dead letter that reached all its targets or has none.
    pub fn dead_lettered(&mut self, seq: Seq, reason: DeadReason, ctx: &mut Ctx<'_>) {
        let Some((dead, letter)) = self.dead.as_mut().and_then(|dead| {
            // An earlier leader may report a letter that this one has restored, but not yet sent.
            let letter = match seq < self.restored_below {
                true => dead.remove(seq)?,
                false => dead.remove_sent(seq)?,
            };
            Some((dead, letter))
        }) else {
            return self.arrived_before(seq, reason, ctx);
        };
        if let Some(stuck) = &letter.stuck {
            dead.lines.pass(&stuck.line, &[]);
        }
        dead.forget(&letter);
        let frees_line = letter.stuck.is_some() && dead.stuck.messages > 0;
        let goes_on = dead.holds && dead.has_room(ctx) || frees_line;
        let was_last = dead.letters.is_empty();
        if self.settings.sure_dead_letters {
            self.count_discard(None, ctx);
        }
        self.leave(&letter.hot, reason.into(), ctx);
        if was_last && self.is_ending() {
            self.try_end(ctx);
        }
        if goes_on {
            // Continue from the timer, so that the group's lock is released first.
            self.ring(ctx.now_ms, ctx);
        }
    }

    /// Settles a letter that an earlier leader sent and this one has not.
    fn arrived_before(&mut self, seq: Seq, reason: DeadReason, ctx: &mut Ctx<'_>) {
        if seq >= self.restored_below {
            return;
        }
        let mut taken = Vec::new();
        let (ready, refill, _) = self.refill(ctx.store);
        if let Err(error) = ready.take(&refill, seq, seq + 1, &|_| true, &mut taken) {
            ctx.effects.failure.get_or_insert(error);
        }
        for hot in taken {
            self.leave(&hot, reason.into(), ctx);
        }
    }

    /// See [`crate::Machine::dead_stuck`]. `obstacles` are sorted.
    pub fn dead_stuck(
        &mut self,
        seq: Seq,
        done: Vec<QueueId>,
        lacking: TargetFilter,
        obstacles: &[Obstacle],
        ctx: &mut Ctx<'_>,
    ) {
        let Some(dead) = &mut self.dead else { return };
        let Some(mut letter) = dead.remove_sent(seq) else {
            return;
        };
        if !self.settings.dead_letter && !self.settings.keeps(letter.reason) {
            dead.forget(&letter);
            return self.leave(&letter.hot, letter.reason.into(), ctx);
        }
        let before = letter.stuck.take();
        if let Some(before) = &before {
            dead.uncount_stuck(&letter.hot, before);
        }
        let hot = &mut letter.hot;
        if !hot.location.is_some()
            && (dead.stuck_memory >= STUCK_BYTES_MAX || ctx.store.memory_tight())
            && let Some(message) = &hot.message
            && let Ok(location) = ctx.store.page_out(self.id, seq, message)
        {
            hot.location = location;
        }
        let body = if hot.location.is_some() { 0 } else { hot.size };
        let memory = LETTER_BYTES + size_of_val(&done[..]) + body as usize;
        let from = before.as_ref().map(|before| &before.line);
        let stuck = Stuck {
            line: dead
                .lines
                .join(from, obstacles, (letter.place, seq), ctx.now_ms),
            claim: Claim::of(&letter, obstacles, &self.settings),
            memory: u32::try_from(memory).unwrap_or(u32::MAX),
        };
        dead.count_stuck(&letter.hot, &stuck);
        letter.stuck = Some(stuck);
        let at_ms = if dead.holds && dead.has_room(ctx) {
            ctx.now_ms
        } else {
            dead.lines.retry_at_ms().max(ctx.now_ms)
        };
        self.note(&mut letter, lacking, ctx);
        letter.done = done.into();
        self.wait(letter);
        self.ring(at_ms, ctx);
    }

    /// See [`crate::Machine::routes_changed`].
    pub fn routes_changed(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(dead) = &mut self.dead {
            dead.lines.unroutable.request(dead.stuck.bytes);
            let at_ms = dead.lines.retry_at_ms().max(ctx.now_ms);
            self.ring(at_ms, ctx);
        }
    }

    /// Sets the timer to `at_ms`, unless it is set to an earlier time.
    pub(super) fn ring(&mut self, at_ms: u64, ctx: &mut Ctx<'_>) {
        if at_ms < self.timer_ms {
            self.timer_ms = at_ms;
            ctx.effects.timers.push((at_ms, self.id));
        }
    }

    /// Finds the dead-letter marks among the restored delivery counts. `bytes` is the size of all
    /// restored bodies.
    pub fn restore_marks(&mut self, bytes: u64) {
        let counts = self.returns.iter().map(|(seq, returns)| (*seq, *returns));
        let mut marks: Vec<_> = counts.filter(|(_, it)| marked(*it).is_some()).collect();
        if !marks.is_empty() {
            marks.sort_unstable();
            let dead = self.dead.get_or_insert_default();
            for (seq, mark) in marks {
                dead.last += 1;
                dead.marked.push((dead.last, seq, mark));
            }
            dead.marked.reverse();
            dead.marked_bytes_max = bytes;
        }
    }

    /// Whether the ready list still has restored dead letters, which consumers must not receive.
    pub fn has_marks(&self) -> bool {
        self.dead.as_ref().is_some_and(|d| !d.marked.is_empty())
    }

    /// The restored dead letters from number `first` on that are still in the ready list although
    /// they do not count towards a limit, and an upper bound on their bytes.
    pub(super) fn uncounted_marks(&self, first: Seq) -> (u64, u64) {
        match &self.dead {
            Some(dead) if self.has_marks() && !self.counts_all_stuck() => {
                let count = dead.marked.partition_point(|it| it.1 >= first);
                (count as u64, dead.marked_bytes_max.min(self.ready.bytes()))
            }
            _ => (0, 0),
        }
    }

    fn counts_all_stuck(&self) -> bool {
        let settings = &self.settings;
        settings.sure_dead_letters
            && settings.overflow == Overflow::RejectPublish
            && !settings.separates_expired
    }

    /// The stuck letters that make a queue refuse publishes. [`Queue::limit_stuck`] bounds the
    /// others.
    pub(super) fn letters_in_length(&self) -> Length {
        match &self.dead {
            Some(dead) if self.counts_all_stuck() => dead.stuck,
            Some(dead) if self.settings.overflow != Overflow::DropHead => {
                dead.claims.backlog.length
            }
            _ => Length::default(),
        }
    }
}
