//! Keeps the tokens of a queue's rates in a form that outlasts its key index and its leader.
//!
//! Each delivery under a slow rate is logged. A fast rate is logged only for a planned handover.
//! After a failure its buckets start empty, and TTLs and length limits spare the messages that this
//! delays.

use super::{Ctx, Queue};
use crate::Seq;
use crate::dispatch::{Bucket, Rate, Rules};
use crate::handover::{Tokens, records};
use crate::machine::Effects;

/// The most keys whose buckets are logged at once. Beyond that, all keys get the emptiest one.
const LOGGED_KEYS_MAX: usize = 64 * 1024;
/// The number of full buckets that are worth an entry to free them.
const FREED_KEYS_MIN: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub tokens: Tokens,
    /// No bucket of `tokens.keys` is emptier.
    emptiest: Bucket,
    /// The log has `tokens`, apart from the deliveries under fast rates.
    is_logged: bool,
    has_unlogged_deliveries: bool,
}

impl Ledger {
    /// Continues from the tokens in the log.
    pub fn of(tokens: Tokens) -> Box<Ledger> {
        Box::new(Ledger {
            tokens,
            emptiest: Bucket(u64::MAX),
            is_logged: true,
            has_unlogged_deliveries: false,
        })
    }
}

impl Queue {
    /// Adapts the ledger to the rules that are about to apply, and returns the queue's bucket.
    pub(super) fn follow_rates(&mut self, rules: &Rules, ctx: &mut Ctx<'_>) -> Bucket {
        if rules.rate.is_none() && rules.key_rate().is_none() {
            if self.ledger.take().is_some() && self.logs_notes(ctx) {
                ctx.effects.log_notes(self.id, records::NO_TOKENS_RECORD);
            }
            return Bucket::default();
        }
        let clock = ctx.store.clock();
        let empty = |rate: Option<Rate>| {
            rate.map_or(Bucket::default(), |rate| {
                rate.empty(ctx.now_ms).to_queue(&clock)
            })
        };
        let is_after_failure = !self.has_loaded_rules && self.planned.is_none();
        let (has_delivered, has_ledger) = (self.delivered_end > 0, self.ledger.is_some());
        let is_unknown = |rate: Rate| {
            is_after_failure
                && if has_ledger {
                    !rate.is_slow()
                } else {
                    has_delivered
                }
        };
        let source = |rules: &Rules| rules.keys.as_ref().map(|keys| keys.source.name());
        let has_other_keys = self.ready.dispatch.as_ref().is_some_and(|before| {
            has_delivered
                && before.rules.key_rate().is_some()
                && source(&before.rules) != source(rules)
        });
        if rules.rate.is_some_and(is_unknown) || rules.key_rate().is_some_and(is_unknown) {
            self.waiting.excuse_limits(ctx.now_ms);
        }
        let ledger = &mut **self.ledger.get_or_insert_default();
        let Tokens {
            queue,
            any_key,
            keys: _,
        } = &mut ledger.tokens;
        for (bucket, rate, restarts) in [
            (queue, rules.rate, false),
            (any_key, rules.key_rate(), has_other_keys),
        ] {
            if restarts || rate.is_some_and(is_unknown) || *bucket > empty(rate) {
                *bucket = empty(rate);
            }
        }
        ledger.emptiest = ledger.emptiest.min(empty(rules.key_rate()));
        let bucket = ledger.tokens.queue.to_steady(&clock);
        bucket.min(
            rules
                .rate
                .map_or(Bucket::default(), |rate| rate.empty(ctx.now_ms)),
        )
    }

    /// Frees the keys' buckets once all are full, and logs the ledger if the log lacks it.
    pub(super) fn maintain_ledger(&mut self, ctx: &mut Ctx<'_>) {
        let logs = self.logs_notes(ctx);
        let Some(ledger) = self.ledger.as_deref_mut() else {
            return;
        };
        let tokens = &mut ledger.tokens;
        let are_full = || ledger.emptiest.full_ms() <= ctx.store.clock().reached_ms(ctx.now_ms);
        if tokens.keys.len() >= FREED_KEYS_MIN && are_full() {
            ctx.store
                .dispose(Box::new(std::mem::take(&mut tokens.keys)));
            ledger.is_logged = false;
        }
        if logs && !ledger.is_logged {
            let pieces = if tokens.keys.len() <= LOGGED_KEYS_MAX {
                records::token_pieces(tokens).concat()
            } else {
                tokens.any_key = tokens.any_key.max(ledger.emptiest);
                records::tokens(tokens, None, 0)
            };
            ctx.effects
                .log_notes(self.id, &[records::NO_TOKENS_RECORD, &pieces[..]].concat());
            (ledger.is_logged, ledger.has_unlogged_deliveries) = (true, false);
        }
    }

    /// Logs all that the log lacks of the ledger.
    pub(super) fn complete_ledger(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(ledger) = &mut self.ledger {
            ledger.is_logged &= !ledger.has_unlogged_deliveries;
            ctx.effects
                .log_notes(self.id, &records::tokens(&ledger.tokens, None, 0));
        }
        self.maintain_ledger(ctx);
    }

    /// Records the tokens that a delivery has just used.
    pub(super) fn note_spent(&mut self, seq: Seq, ctx: &mut Ctx<'_>) {
        let logs = self.logs_notes(ctx);
        let (Some(ledger), Some(dispatch)) = (self.ledger.as_deref_mut(), &self.ready.dispatch)
        else {
            return;
        };
        let (clock, tokens) = (ctx.store.clock(), &mut ledger.tokens);
        let (now_ms, mut changed) = (clock.reached_ms(ctx.now_ms), None);
        tokens.queue = dispatch.bucket.to_queue(&clock);
        if let Some(index) = &dispatch.index
            && let Some((digest, bucket)) = index.bucket_of(seq)
        {
            let bucket = bucket.to_queue(&clock);
            ledger.emptiest = ledger.emptiest.max(bucket);
            if index.keeps_spent {
                tokens.keys.set(digest, bucket, now_ms);
                changed = Some((digest, bucket));
            } else {
                tokens.any_key = tokens.any_key.max(bucket);
            }
        }
        let rates = [dispatch.rules.rate, dispatch.rules.key_rate()];
        if logs && rates.into_iter().flatten().any(Rate::is_slow) {
            ctx.effects
                .log_notes(self.id, &records::tokens(tokens, changed, now_ms));
            ctx.effects.is_awaited |= ctx.is_mirrored;
        } else {
            ledger.has_unlogged_deliveries = true;
        }
    }

    /// Adds the tokens of a backup. Each bucket keeps the emptier of its two states.
    pub fn restore_tokens(&mut self, restored: &Tokens, effects: &mut Effects) {
        let Tokens {
            queue,
            any_key,
            keys,
        } = restored;
        let ledger = &mut **self.ledger.get_or_insert_default();
        let tokens = &mut ledger.tokens;
        tokens.queue = tokens.queue.max(*queue);
        tokens.any_key = tokens.any_key.max(*any_key);
        let emptier = Vec::from_iter(
            keys.iter()
                .filter(|(digest, bucket)| *bucket > tokens.keys.get(*digest)),
        );
        for &(digest, bucket) in &emptier {
            tokens.keys.set(digest, bucket, 0);
            ledger.emptiest = ledger.emptiest.max(bucket);
        }
        effects.log_notes(self.id, &records::tokens(tokens, emptier, 0));
        // The next run builds the key index again, from the ledger.
        (self.ready.dispatch, self.has_stale_rules) = (None, true);
    }
}
