//! Connects a queue to its [`Dispatch`](crate::dispatch::Dispatch): follows the rules, builds the
//! key index, releases keys and sets the timer.

use leveret_bytes::Location;

use super::{Ahead, Ctx, Queue};
use crate::dispatch::{KeyIndex, Rules};
use crate::ready::{Hot, read_run};
use crate::{Run, Seq, StoreError};

/// The messages outside the ready list that one slice indexes.
const SLICE_MESSAGES: usize = 8192;
/// The messages that are read ahead for an index that waits for the disk.
const AHEAD_MESSAGES: u64 = 16 * 1024;
/// How often a full index checks whether another queue has freed memory.
const FULL_POLL_MS: u64 = 1000;

impl Queue {
    /// Brings the rules and their clock up to date. Call it before anything is delivered.
    #[inline]
    pub(super) fn follow_rules(&mut self, ctx: &mut Ctx<'_>) {
        if self.has_stale_rules {
            self.load_rules(ctx);
        }
        if let Some(dispatch) = &mut self.ready.dispatch {
            dispatch.advance(ctx.now_ms);
            if let Some(index) = &mut dispatch.index {
                index.follow_budget(ctx.store);
            }
            self.maintain_ledger(ctx);
        }
    }

    #[cold]
    fn load_rules(&mut self, ctx: &mut Ctx<'_>) {
        self.has_stale_rules = false;
        if let Some(restored) = &mut self.keys {
            restored.charge_tenant(self.id, ctx.store);
        }
        let rules = if self.stream.is_some() || self.settings.is_delay_queue() {
            Rules::default()
        } else {
            ctx.store.dispatch_rules(self.id)
        };
        let bucket = self.follow_rates(&rules, ctx);
        self.has_loaded_rules = true;
        if rules == Rules::default() {
            if let Some(unused) = self.ready.dispatch.take() {
                ctx.store.dispose(unused);
            }
            return;
        }
        let dispatch = self.ready.dispatch.get_or_insert_default();
        let before = std::mem::replace(&mut dispatch.rules, rules);
        dispatch.bucket = bucket;
        let keys = dispatch.rules.keys.as_ref();
        if before.keys.as_ref() == keys {
            return;
        }
        if ctx.is_mirrored
            && self.delivered_end > 0
            && keys.is_some_and(|it| it.concurrency == Some(1))
        {
            // Earlier settles may hold no key. They commit before the watermark that is now needed.
            self.ahead = Ahead::from(0);
        }
        let kept = dispatch.index.as_mut().zip(keys);
        if !kept.is_some_and(|(index, keys)| index.change_rules(keys, ctx.now_ms)) {
            self.reset_key_index(ctx);
        }
    }

    /// Starts the index again, if the queue has keys.
    pub(super) fn reset_key_index(&mut self, ctx: &Ctx<'_>) {
        let (max_level, normal_levels) = (self.settings.max_priority, self.ready.normal_levels());
        let Some(dispatch) = &mut self.ready.dispatch else {
            return;
        };
        let index = dispatch.rules.keys.clone().map(|rules| {
            let tenant = ctx.store.tenant(self.id);
            let mut index = Box::new(KeyIndex::new(rules, max_level, normal_levels, tenant));
            if let Some(ledger) = &self.ledger {
                index.inherit_tokens(&ledger.tokens, ctx.store.clock(), ctx.now_ms);
            }
            if let Some(planned) = &self.planned {
                index.inherit_turns(&planned.turns.keys);
            }
            index
        });
        if let Some(unused) = std::mem::replace(&mut dispatch.index, index) {
            if unused.settling > 0 {
                // Its settles commit before the watermark that is now needed.
                self.ahead = Ahead::from(0);
            }
            ctx.store.dispose(unused);
        }
    }

    /// The messages outside the ready list that hold their keys.
    pub fn key_holders(&self) -> u64 {
        self.unacked + self.retrying().0 + self.reserved_depth().0
    }

    /// Does one slice of indexing.
    pub(super) fn index_keys(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        if !self.index_holders(ctx)? {
            return Ok(());
        }
        let (ready, refill, _) = self.refill(ctx.store);
        let result = ready.index_slice(&refill);
        if result.as_ref().is_err_and(StoreError::is_deferred)
            && let Some((_, from)) = ready.key_index().and_then(KeyIndex::scan_from)
        {
            let runs = ready.runs_to_load(&(from..from.saturating_add(AHEAD_MESSAGES)));
            ctx.store.read_ahead(ctx.group, self.id, runs);
        }
        result
    }

    /// Indexes messages that left the ready list before the index reached them. Returns `true` if
    /// none is left.
    fn index_holders(&mut self, ctx: &Ctx<'_>) -> Result<bool, StoreError> {
        let Some(index) = self.ready.key_index().filter(|it| !it.knows_holders) else {
            return Ok(true);
        };
        let held = self.consumers.iter().flat_map(|(_, it)| it.held());
        let unknown = held
            .chain(self.parked_hot())
            .filter(|it| index.key_of(it.seq).is_none());
        let mut unknown: Vec<Hot> = unknown.take(SLICE_MESSAGES).cloned().collect();
        unknown.sort_unstable_by_key(|hot| hot.seq);
        let Some(index) = self.ready.key_index_mut() else {
            return Ok(true);
        };
        let run_of = |hot: &Hot| Run::single(hot.seq, hot.location);
        for (at, hot) in unknown.iter().enumerate() {
            index.scanned += 1;
            let read = || read_run(ctx.store, self.id, &run_of(hot), Location::NONE, 1);
            let message = match hot.message.is_none().then(read) {
                None => hot.message.clone(),
                Some(Ok(mut stored)) => stored.pop().map(|it| it.message),
                Some(Err(error)) if error.is_deferred() => {
                    let rest = unknown[at..].iter().filter(|it| it.message.is_none());
                    ctx.store
                        .read_ahead(ctx.group, self.id, rest.map(run_of).collect());
                    return Err(error);
                }
                Some(Err(error)) if ctx.is_mirrored => return Err(error),
                // A standalone node has no other copy, and would wait until the message is settled.
                Some(Err(_)) => None,
            };
            index.add_out(hot.seq, hot.level, message.as_ref());
        }
        index.knows_holders = unknown.len() < SLICE_MESSAGES;
        Ok(index.knows_holders)
    }

    /// Stops deliveries if the index lacks a message that holds a key.
    fn count_holders(&mut self) {
        let holders = self.key_holders();
        if let Some(index) = self.ready.key_index_mut() {
            index.knows_holders = index.out == holders;
        }
    }

    /// Indexes one slice for each point in time. A read that waits or fails stops no delivery.
    fn index_in_background(&mut self, ctx: &mut Ctx<'_>) {
        let Some(index) = self.ready.key_index_mut().filter(|it| it.is_indexing()) else {
            return;
        };
        let is_due = index.scanned_ms.replace(ctx.now_ms) != Some(ctx.now_ms);
        match if is_due { self.index_keys(ctx) } else { Ok(()) } {
            Ok(()) => self.ring(ctx.now_ms.saturating_add(1), ctx),
            Err(error) if error.is_deferred() => {}
            Err(error) => _ = ctx.effects.failure.get_or_insert(error),
        }
    }

    /// [`Queue::deliver`] in a queue with rules.
    pub(super) fn deliver_by_rules(&mut self, ctx: &mut Ctx<'_>) -> Result<bool, StoreError> {
        self.count_holders();
        // Both share the slice's reads, so indexing goes first only if nothing can be delivered.
        let indexes_first = self.ready.available() == 0;
        if indexes_first {
            self.index_in_background(ctx);
        }
        let finished = if self.is_paused {
            Ok(true)
        } else {
            self.deliver(ctx)
        };
        if !indexes_first {
            self.index_in_background(ctx);
        }
        self.log_marks(ctx.effects);
        // Settles need an entry of their own only if the queue has no other work.
        ctx.effects.is_awaited |= self.admitted.0 == 0
            && self
                .ready
                .key_index()
                .is_some_and(|it| it.settling > 0 && it.ready > 0 && it.next().is_none());
        finished
    }

    /// When the rules next allow something. Call it at the end of a run.
    pub(super) fn rules_timer_ms(&self, now_ms: u64) -> Option<u64> {
        let dispatch = self.ready.dispatch.as_ref()?;
        let is_wanted = !self.ready.is_empty() && self.consumers.attached > 0;
        let rate = dispatch
            .rules
            .rate
            .filter(|_| is_wanted && dispatch.tokens() == 0);
        let index = self.ready.key_index();
        let is_full = index.is_some_and(|it| it.is_full && !it.is_complete());
        let times = [
            rate.map(|it| it.next_ms(dispatch.bucket)),
            index.and_then(KeyIndex::timer_ms),
            is_full.then(|| now_ms.saturating_add(FULL_POLL_MS)),
        ];
        Some(
            times
                .into_iter()
                .flatten()
                .min()?
                .max(now_ms.saturating_add(1)),
        )
    }

    /// Indexes a slice for a `basic.get` that would find nothing.
    pub(super) fn index_for_get(&mut self, ctx: &mut Ctx<'_>) -> Result<(), StoreError> {
        self.count_holders();
        match self.ready.key_index() {
            Some(index) if index.next().is_none() && index.is_worth_awaiting() => {
                self.ring(ctx.now_ms.saturating_add(1), ctx);
                self.index_keys(ctx)
            }
            _ => Ok(()),
        }
    }

    /// Whether a client that polls should wait although nothing can be delivered: for indexing, or
    /// `with_commits` also for the commit of a settle that may be its own.
    pub(super) fn expects_delivery(&self, with_commits: bool) -> bool {
        let index = self
            .ready
            .key_index()
            .filter(|it| it.next().is_none() && !self.ready.is_empty());
        index.is_some_and(|it| it.is_worth_awaiting() || with_commits && it.settling > 0)
    }

    /// Whether idle consumers could use messages of other keys from a federation link.
    pub fn wants_other_keys(&self) -> bool {
        /// Bounds what a link fetches for keys that stay blocked.
        const BLOCKED_MAX: u64 = 10_000;
        let is_blocked = |it: &KeyIndex| it.is_complete() && it.next().is_none();
        self.ready.messages() < BLOCKED_MAX && self.ready.key_index().is_some_and(is_blocked)
    }

    /// Frees the key of a message that leaves or becomes a dead letter. Returns `true` if that waits
    /// for [`Queue::commit_keys`]: the next leader could otherwise deliver a message that
    /// `is_settled` again, after the next one of its key.
    #[inline]
    pub(super) fn release_key(&mut self, seq: Seq, is_settled: bool, ctx: &Ctx<'_>) -> bool {
        let Some(index) = self.ready.key_index_mut() else {
            return false;
        };
        if is_settled && ctx.is_mirrored && index.hold_until_commit(seq) {
            // The mark of the key's next message commits together with this settle.
            self.mark_blocked_by(seq);
            return true;
        }
        index.remove(seq);
        false
    }

    /// Frees the keys of messages whose settles or dead-letter marks are committed.
    pub fn commit_keys(&mut self, seqs: impl Iterator<Item = Seq>, ctx: &mut Ctx<'_>) {
        if let Some(index) = self.ready.key_index_mut().filter(|it| it.settling > 0) {
            seqs.for_each(|seq| index.commit(seq));
            self.run_staged(ctx);
        }
    }
}
