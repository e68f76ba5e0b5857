//! Dead letters that have not arrived: how many are under way at once, which wait for their turn, which are tried again.
//!
//! A dead letter is live at its source until its targets have it. Its body is in memory only while it is under way, and of those there are few:
//! while there is no room for more, what has expired or is over a length limit stays where it is ([`Queue::holds_back`]). What has to leave
//! its place all the same (a client rejects it, or it has expired and what is behind it is wanted) waits here without its body. The first ones leave first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rustc_hash::FxHashMap;

use super::{Ctx, Queue};
use crate::machine::DeadLetter;
use crate::ready::Hot;
use crate::{DeadReason, Message, QueueId, Seq, Store, StoreError};

/// Bytes of a queue's dead letters under way that hold back the next.
const BYTES_MAX: u64 = 8 << 20;
/// The same in messages.
const MESSAGES_MAX: usize = 8 * 1024;
/// Dead letters that have left their places, under way or not, from which on a consumer waits for what is behind further ones: each costs about 150 bytes.
const LETTERS_MAX: usize = 256 * 1024;
/// Dead letters that were refused and wait for another try, at most, before no others are sent; also how many are tried at once.
const REFUSED_MAX: usize = 32;
/// How long after a refusal.
const RETRY_MS: u64 = 3000;
/// How soon a queue looks again that found the node's bound reached, and has nothing under way itself.
const NODE_WAIT_MS: u64 = 20;
/// Set in the delivery count of a message that is a dead letter for ever; its reason is beside it. So the next leader knows.
const MARK: u32 = 1 << 31;

/// Counts the bytes of all dead letters of a node that are under way.
#[derive(Debug, Default)]
pub struct UnderWay(AtomicU64);

impl UnderWay {
    /// Bytes that hold back the dead letters of all queues.
    pub const BYTES_MAX: u64 = 32 << 20;

    /// Bytes now.
    pub fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.bytes() >= Self::BYTES_MAX
    }
}

/// A dead letter's share of [`UnderWay`], until it is dropped.
#[derive(Debug, Default)]
pub struct Share(Option<(Arc<UnderWay>, u64)>);

impl Share {
    fn of(message: &Message, store: &dyn Store) -> Share {
        let bytes = message.encoded_len() as u64;
        Share(store.under_way().map(|under_way| {
            under_way.0.fetch_add(bytes, Ordering::Relaxed);
            (Arc::clone(under_way), bytes)
        }))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if let Some((under_way, bytes)) = self.0.take() {
            under_way.0.fetch_sub(bytes, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
struct Letter {
    hot: Hot,
    reason: DeadReason,
    /// Its place in the order.
    place: u64,
    /// It is under way.
    sent: bool,
    /// It was sent before, and not all targets took it.
    refused: bool,
    /// Targets that have it.
    done: Vec<QueueId>,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Dead {
    /// All that are live at their source.
    letters: FxHashMap<Seq, Letter>,
    /// Bytes of their bodies.
    bodies: u64,
    /// How many are under way.
    sent: usize,
    /// What those count for.
    bytes: u64,
    /// Wait for their first turn, in order.
    waiting: VecDeque<Seq>,
    /// Wait for another try, by place.
    refused: BTreeMap<u64, Seq>,
    /// How many were refused at least once, and are not settled.
    tried: usize,
    retry_at_ms: u64,
    last: u64,
    /// What it was when the queue expired last.
    awaited: u64,
    /// Something was held back, and goes on once there is room.
    holds: bool,
    /// Restored messages that a leader or process before this one knew to be dead letters.
    marked: Vec<(Seq, DeadReason)>,
}

impl Dead {
    /// All that are live at their source.
    pub fn hot(&self) -> impl Iterator<Item = &Hot> {
        self.letters.values().map(|letter| &letter.hot)
    }

    /// The letters that have to be read before they can be sent.
    pub fn unread(&self) -> impl Iterator<Item = &Hot> {
        let unsent = self.letters.values().filter(|letter| !letter.sent);
        let unsent = unsent.map(|letter| &letter.hot);
        unsent.filter(|hot| hot.message.is_none())
    }

    /// Removes a letter of [`Dead::unread`] for good.
    pub fn take_unread(&mut self, seq: Seq) -> Option<Hot> {
        let letter = self.remove(seq)?;
        self.forget(&letter);
        self.refused.remove(&letter.place);
        self.waiting.retain(|other| *other != seq);
        Some(letter.hot)
    }

    /// Points to where a message is now.
    pub fn relocate(&mut self, seq: Seq, to: crate::Location) -> bool {
        let found = self.letters.get_mut(&seq);
        found.map(|letter| letter.hot.moved(to)).is_some()
    }

    /// No more is to be under way.
    fn is_full(&self, ctx: &Ctx<'_>) -> bool {
        let node_is_full = ctx.store.under_way().is_some_and(|all| all.is_full());
        self.sent >= MESSAGES_MAX || self.bytes >= BYTES_MAX || node_is_full
    }

    /// Enough has arrived for the next to be worth a turn.
    fn has_room(&self) -> bool {
        self.sent <= MESSAGES_MAX / 2 && self.bytes <= BYTES_MAX / 2
    }

    /// Takes one that waits, or one that was under way and is not any more.
    fn remove(&mut self, seq: Seq) -> Option<Letter> {
        let letter = self.letters.remove(&seq)?;
        if letter.sent {
            self.sent -= 1;
            self.bytes -= weight(&letter.hot);
        }
        if self.letters.is_empty() && self.letters.capacity() > 1024 {
            self.letters = FxHashMap::default();
            self.waiting = VecDeque::new();
        }
        Some(letter)
    }

    fn remove_sent(&mut self, seq: Seq) -> Option<Letter> {
        self.letters.get(&seq).filter(|letter| letter.sent)?;
        self.remove(seq)
    }

    /// A letter is about to be settled.
    fn forget(&mut self, letter: &Letter) {
        self.bodies -= u64::from(letter.hot.size);
        self.tried -= usize::from(letter.refused);
    }
}

/// What a dead letter counts for: its body, and about what is around it.
fn weight(hot: &Hot) -> u64 {
    u64::from(hot.size) + 256
}

fn mark(reason: DeadReason) -> u32 {
    MARK | reason as u32
}

/// What a delivery count says of a message that is a dead letter.
pub(crate) fn marked(returns: u32) -> Option<DeadReason> {
    let reasons = [DeadReason::Rejected, DeadReason::DeliveryLimit];
    reasons.into_iter().find(|reason| mark(*reason) == returns)
}

impl Queue {
    /// A message leaves without acknowledgement: to the dead-letter exchange if there is one.
    pub fn discard(&mut self, hot: Hot, reason: DeadReason, ctx: &mut Ctx<'_>) {
        if !self.settings.dead_letter {
            return self.settled(&hot, reason as u8, ctx);
        }
        if let Some(keys) = &mut self.keys {
            // The dead letter may come back to this queue before it is settled here.
            keys.release_one(hot.seq);
        }
        let mut letter = Letter {
            hot,
            reason,
            place: 0,
            sent: false,
            refused: false,
            done: Vec::new(),
        };
        if letter.hot.seq == 0 {
            // Refused as it came. Its publisher knows, and whoever published more than can leave had better keep it.
            if ctx.store.under_way().is_none_or(|all| !all.is_full()) {
                self.send(letter, ctx);
            }
            return;
        }
        let holds_back = self.holds_back(ctx);
        let dead = self.dead.get_or_insert_default();
        dead.last += 1;
        dead.bodies += u64::from(letter.hot.size);
        letter.place = dead.last;
        if holds_back {
            if self.settings.sure_dead_letters {
                self.note(&mut letter, ctx);
            }
            self.wait(letter);
        } else {
            self.send(letter, ctx);
        }
    }

    /// Whether dead letters that can stay where they are have to.
    pub(super) fn holds_back(&mut self, ctx: &Ctx<'_>) -> bool {
        let node_is_full = ctx.store.under_way().is_some_and(|all| all.is_full());
        if self.dead.is_none() && !node_is_full {
            return false;
        }
        let dead = self.dead.get_or_insert_default();
        let holds = dead.is_full(ctx) || !dead.waiting.is_empty() || dead.tried >= REFUSED_MAX;
        dead.holds |= holds;
        holds
    }

    /// Writes down that a message is a dead letter for ever. What has expired does so again under the next leader; nothing else would say that this
    /// one is not to be delivered.
    fn note(&self, letter: &mut Letter, ctx: &mut Ctx<'_>) {
        let hot = &mut letter.hot;
        let is_taken_out = matches!(
            letter.reason,
            DeadReason::Rejected | DeadReason::DeliveryLimit
        );
        if is_taken_out && hot.location.is_journaled() && marked(hot.returns).is_none() {
            hot.returns = mark(letter.reason);
            let journal = &mut ctx.effects.journal;
            journal.returned(self.id, &[(hot.seq, hot.returns)]);
        }
    }

    /// Without its body, if that can be read again.
    fn wait(&mut self, mut letter: Letter) {
        if letter.hot.location.is_journaled() {
            letter.hot.message = None;
        }
        let dead = self.dead.get_or_insert_default();
        match letter.refused {
            true => drop(dead.refused.insert(letter.place, letter.hot.seq)),
            false => dead.waiting.push_back(letter.hot.seq),
        }
        letter.sent = false;
        dead.letters.insert(letter.hot.seq, letter);
    }

    /// False: it cannot be read, and waits.
    fn send(&mut self, mut letter: Letter, ctx: &mut Ctx<'_>) -> bool {
        let hot = &mut letter.hot;
        if hot.message.is_none() {
            hot.message = self.load(hot, ctx);
        }
        let Some(message) = hot.message.clone() else {
            let is_first_try = !letter.refused;
            self.wait(letter);
            if is_first_try && let Some(dead) = &mut self.dead {
                // It keeps its place before the other waiting ones.
                dead.waiting.rotate_right(1);
            }
            return false;
        };
        ctx.effects.dead.push(DeadLetter {
            again: message.may_be_again() || self.may_be_sent(hot, letter.reason, ctx),
            share: Share::of(&message, ctx.store),
            queue: self.id,
            seq: hot.seq,
            message,
            reason: letter.reason,
            held: hot.seq > 0,
            sure: self.settings.sure_dead_letters && hot.seq > 0,
            refused: letter.refused,
            done: std::mem::take(&mut letter.done),
        });
        if hot.seq > 0 {
            if hot.location.is_journaled() {
                hot.message = None;
            }
            let dead = self.dead.get_or_insert_default();
            dead.sent += 1;
            dead.bytes += weight(&letter.hot);
            letter.sent = true;
            dead.letters.insert(letter.hot.seq, letter);
        }
        true
    }

    /// Sends what waits and may go now.
    pub(super) fn send_waiting(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        let Some(dead) = &mut self.dead else {
            return Ok(());
        };
        let mut marked = std::mem::take(&mut dead.marked).into_iter();
        while let Some((seq, reason)) = marked.next() {
            let mut taken = Vec::new();
            let (ready, refill, _) = self.refill(ctx.store);
            let end = seq.saturating_add(1);
            if let Err(error) = ready.take(&refill, seq, end, &|_| true, &mut taken) {
                let left = std::iter::once((seq, reason)).chain(marked);
                self.dead.get_or_insert_default().marked = left.collect();
                return Err(error);
            }
            for mut hot in taken {
                hot.returns = mark(reason);
                hot.redelivered = true;
                self.discard(hot, reason, ctx);
            }
        }
        let Some(dead) = &mut self.dead else {
            return Ok(());
        };
        dead.holds = false;
        if !self.settings.dead_letter {
            // There is no exchange for them any more.
            let slice = dead.waiting.len().min(MESSAGES_MAX);
            let waiting: Vec<Seq> = dead.waiting.drain(..slice).collect();
            let has_more = !dead.waiting.is_empty();
            let refused = std::mem::take(&mut dead.refused).into_values();
            let left = refused.chain(waiting);
            let left: Vec<Letter> = left.filter_map(|seq| dead.remove(seq)).collect();
            left.iter().for_each(|letter| dead.forget(letter));
            for letter in left {
                self.settled(&letter.hot, letter.reason as u8, ctx);
            }
            if has_more {
                self.ring(ctx.now_ms.saturating_add(1), ctx);
            }
            return Ok(());
        }
        if dead.retry_at_ms <= ctx.now_ms && !dead.refused.is_empty() {
            // Should they be refused again, it is for as long.
            dead.retry_at_ms = ctx.now_ms.saturating_add(RETRY_MS);
            for at in 0..REFUSED_MAX {
                let Some(dead) = &mut self.dead else { break };
                if at > 0 && dead.is_full(ctx) {
                    break;
                }
                let Some((_, seq)) = dead.refused.pop_first() else {
                    break;
                };
                if let Some(letter) = dead.remove(seq) {
                    self.send(letter, ctx);
                }
            }
        }
        while let Some(dead) = &mut self.dead
            && !dead.waiting.is_empty()
        {
            if dead.is_full(ctx) || dead.tried >= REFUSED_MAX {
                dead.holds = true;
                break;
            }
            let next = dead.waiting.pop_front();
            if let Some(letter) = next.and_then(|seq| dead.remove(seq))
                && !self.send(letter, ctx)
            {
                break;
            }
        }
        Ok(())
    }

    /// Whether so many have left their places that the next had better not. Those that have to arrive may stay for ever, and nobody waits for them.
    pub(super) fn has_many_letters(&self) -> bool {
        let dead = self.dead.as_ref();
        !self.settings.sure_dead_letters && dead.is_some_and(|d| d.letters.len() >= LETTERS_MAX)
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

    /// Whether dead letters have left their places that are not at their targets, and an unused queue is to wait for them. If it has expired before, those
    /// that came since are not waited for: while somebody publishes there are always some.
    pub(super) fn has_letters(&mut self) -> bool {
        let Some(dead) = &mut self.dead else {
            return false;
        };
        let before = std::mem::replace(&mut dead.awaited, dead.last);
        let mut letters = dead.letters.values();
        letters.any(|letter| !self.expired || letter.place <= before)
    }

    /// When what is held back is to be looked at again, unless dead letters that arrive say so before.
    pub(super) fn held_until_ms(&self, now_ms: u64) -> u64 {
        let Some(dead) = &self.dead else {
            return u64::MAX;
        };
        let retry_at = match dead.refused.is_empty() {
            true => u64::MAX,
            false => dead.retry_at_ms.max(now_ms + 1),
        };
        let waits_for_node = dead.sent == 0 && dead.tried < REFUSED_MAX;
        match dead.holds && waits_for_node {
            true => retry_at.min(now_ms + NODE_WAIT_MS),
            false => retry_at,
        }
    }

    /// All its targets have a dead letter, or nobody wants it: it is settled.
    pub fn dead_lettered(&mut self, seq: Seq, reason: DeadReason, ctx: &mut Ctx<'_>) {
        let Some((dead, letter)) = self.dead.as_mut().and_then(|dead| {
            let letter = dead.remove_sent(seq)?;
            Some((dead, letter))
        }) else {
            return self.arrived_before(seq, reason, ctx);
        };
        dead.forget(&letter);
        if letter.refused {
            // There is room again for others.
            dead.retry_at_ms = ctx.now_ms;
        }
        let goes_on = dead.holds && dead.has_room() || letter.refused && !dead.refused.is_empty();
        self.settled(&letter.hot, reason as u8, ctx);
        if goes_on {
            // Others get the group first.
            self.ring(ctx.now_ms, ctx);
        }
    }

    /// An earlier leader sent it, which this one has not done yet.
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
            self.settled(&hot, reason as u8, ctx);
        }
    }

    /// Not all targets have taken a dead letter that is to be tried until they have. `done`: those that have it.
    pub fn dead_refused(&mut self, seq: Seq, done: Vec<QueueId>, ctx: &mut Ctx<'_>) {
        let Some(dead) = &mut self.dead else { return };
        let Some(mut letter) = dead.remove_sent(seq) else {
            return;
        };
        if !self.settings.dead_letter {
            dead.forget(&letter);
            return self.settled(&letter.hot, letter.reason as u8, ctx);
        }
        dead.tried += usize::from(!letter.refused);
        dead.retry_at_ms = ctx.now_ms.saturating_add(RETRY_MS);
        let others_go = dead.holds && dead.has_room() && dead.tried < REFUSED_MAX;
        let at_ms = match others_go {
            true => ctx.now_ms,
            false => dead.retry_at_ms,
        };
        self.note(&mut letter, ctx);
        letter.refused = true;
        letter.done = done;
        self.wait(letter);
        self.ring(at_ms, ctx);
    }

    /// Sets the timer to `at_ms`, unless it is set to an earlier time.
    pub(super) fn ring(&mut self, at_ms: u64, ctx: &mut Ctx<'_>) {
        if at_ms < self.timer_ms {
            self.timer_ms = at_ms;
            ctx.effects.timers.push((at_ms, self.id));
        }
    }

    /// Restored delivery counts, some of which say that a message is a dead letter.
    pub fn restore_marks(&mut self) {
        let marks = self.returns.iter();
        let mut marks: Vec<(Seq, DeadReason)> = marks
            .filter_map(|(seq, returns)| Some((*seq, marked(*returns)?)))
            .collect();
        if !marks.is_empty() {
            marks.sort_unstable_by_key(|(seq, _)| *seq);
            self.dead.get_or_insert_default().marked = marks;
        }
    }

    /// Whether restored messages wait that are dead letters: nobody else is to get them.
    pub fn has_marks(&self) -> bool {
        self.dead.as_ref().is_some_and(|d| !d.marked.is_empty())
    }

    /// Messages and bytes that count for the length limit, as they cannot leave before their targets take them, or wait for a retry.
    pub fn stuck(&self) -> (u64, u64) {
        let (messages, bytes) = self.retrying();
        match &self.dead {
            Some(dead) if self.settings.sure_dead_letters => {
                (messages + dead.letters.len() as u64, bytes + dead.bodies)
            }
            _ => (messages, bytes),
        }
    }
}
