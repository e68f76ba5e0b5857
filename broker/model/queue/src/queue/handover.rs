//! Lists all that a queue knows, and how each part reaches its next leader or process.

use super::ledger::Ledger;
use super::{Ctx, Queue};
use crate::handover::{Delivered, Doubt, Inherited, Notes, Planned, TURNS_MAX, Turns, records};
use crate::machine::Effects;
use crate::machine::handover::ConsumerNames;
use crate::overhead::Overhead;
use crate::{Counters, Seq, StoreError};

impl Queue {
    /// The notes of a planned handover. Each field of a queue needs a place in this list, and the
    /// ones that clients can observe need a row in `docs/concepts/handovers.md`.
    pub fn notes(&self, names: ConsumerNames<'_>, now_ms: u64) -> Notes {
        let Queue {
            // The metadata has these.
            id,
            settings: _,
            is_paused: _,
            counts_only_failures: _,
            // The log has these at all times. The notes add the order of `ready`, and which of the
            // `dead` letters are in flight.
            next_seq: _,
            ready,
            dead: _,
            returns: _,
            parked: _,
            amendments: _,
            keys: _,
            ttls: _,
            announced: _,
            had_consumer: _,
            use_recorded: _,
            overhead,
            // The notes have these.
            delivered,
            counters: _,
            ledger,
            inherited,
            last_used_ms,
            planned,
            has_loaded_rules,
            awaits_reattach,
            // The log has it as `Part::Leaving`.
            has_conditional_delete: _,
            // Sessions reattach their consumers, with their unacked messages, active roles and
            // stream offsets. The notes add the round robin.
            consumers,
            unacked: _,
            unacked_bytes: _,
            // The notes have its stored offsets and publisher sequences.
            stream,
            // Only a standalone node has these: see `checkpoint_notes`.
            bounds: _,
            was_transient: _,
            // The successor derives these from the above.
            delivered_end: _,
            ahead: _,
            restored_below: _,
            journaled_messages: _,
            journaled_bytes: _,
            has_expiration: _,
            may_have_restored_expiration: _,
            waiting: _,
            expired: _,
            timer_ms: _,
            changed_in: _,
            has_horizon: _,
            // Work in progress, which commits first or starts again.
            admitted: _,
            fresh_from: _,
            reading: _,
            reserved: _,
            returning: _,
            has_stale_rules: _,
            has_stale_counts: _,
            has_unlogged_counters: _,
            // Each node measures these for itself. The notes have the waits in `usage`.
            tally: _,
            usage,
            journal_writes: _,
            turn: _,
            congested_turn: _,
            is_blocked: _,
            active_ms: _,
        } = self;
        let current_turns = || {
            let (priority, requeued) = match ready.key_index() {
                Some(index) => (ready.turns(0).0, index.requeued().take(TURNS_MAX).collect()),
                None => ready.turns(TURNS_MAX),
            };
            let round = consumers.turns().take(TURNS_MAX);
            Turns {
                priority,
                requeued,
                keys: ready
                    .key_index()
                    .map(|index| index.turns(TURNS_MAX))
                    .unwrap_or_default(),
                consumers: round.filter_map(|slot| names(*id, slot)).collect(),
            }
        };
        let exact = Planned {
            delivered_below: delivered.below,
            doubted_below: inherited.doubt().below.max(self.doubted_letters_end()),
            idle_ms: if consumers.attached == 0 && !awaits_reattach {
                now_ms.saturating_sub(*last_used_ms)
            } else {
                0
            },
            turns: planned
                .as_ref()
                .map_or_else(current_turns, |unused| unused.turns.clone()),
            waits: usage.as_ref().map(|usage| Box::new(usage.waits.clone())),
        };
        Notes {
            marks: delivered.marks.clone(),
            counters: self.counters_with_admitted(),
            tokens: ledger
                .as_ref()
                .map(|ledger| Box::new(ledger.tokens.clone())),
            // A replica has it already, and a standalone node has none.
            horizon_ms: None,
            bounds: None,
            // The tokens allow for an earlier failure only once the rules are loaded.
            planned: (*has_loaded_rules || planned.is_some()).then(|| Box::new(exact)),
            tracking: stream.as_ref().and_then(|stream| stream.tracking.clone()),
            overhead: overhead.of_all(),
            // The log has these at all times.
            holds: Default::default(),
            lines: Default::default(),
        }
    }

    /// The notes for the replica or the checkpoint that has the queue's export.
    pub fn export_notes(&self) -> Notes {
        let mut notes = self.notes(&|_, _| None, 0);
        if !self.settings.logs_only_marks {
            notes.lines = self.logged_lines(true);
        }
        notes
    }

    /// The notes for a standalone node's checkpoint.
    pub fn checkpoint_notes(&self) -> Notes {
        let mut notes = self.notes(&|_, _| None, 0);
        notes.bounds = self.stored_bounds();
        notes.overhead = self.overhead.of_journaled();
        if !self.settings.logs_only_marks {
            notes.lines = self.logged_lines(false);
        }
        notes
    }

    /// Takes over the notes of restored messages. `watermark` belongs to the notes' marks.
    pub fn adopt_notes(&mut self, notes: Notes, watermark: Seq, began_ms: u64) {
        let Notes {
            marks,
            counters,
            tokens,
            horizon_ms,
            planned,
            tracking,
            bounds,
            overhead,
            // See `Machine::restore_holds`.
            holds: _,
            // See `Queue::adopt_lines`.
            lines: _,
        } = notes;
        self.overhead = Overhead::restored(overhead);
        if let Some(stream) = &mut self.stream {
            stream.tracking = tracking;
            self.apply_floor();
        }
        self.delivered = Delivered::new(watermark, marks, self.next_seq);
        self.delivered_end = self.delivered.end();
        self.counters = counters;
        self.bounds = bounds.map(|stored| self.new_bounds(stored.ends, stored.gap, began_ms));
        self.ledger = tokens.map(|tokens| Ledger::of(*tokens));
        let below = match planned.as_deref() {
            Some(Planned {
                doubted_below,
                // It has become the watermark.
                delivered_below: _,
                // `end_reattach` continues it. A restarted node gives clients a whole period.
                idle_ms: _,
                // See `resume_turns`.
                turns: _,
                waits,
            }) => {
                if let Some(waits) = waits.as_deref() {
                    self.usage.get_or_insert_default().waits.clone_from(waits);
                }
                *doubted_below
            }
            None => self.next_seq,
        };
        self.inherited = Inherited::new(
            self.delivered.clone(),
            Doubt {
                below,
                began_ms,
                horizon_ms,
            },
        );
        self.has_horizon = horizon_ms.is_some();
        self.planned = planned;
    }

    /// Continues the order of deliveries from a planned handover. Call it before any delivery.
    #[inline]
    pub(super) fn resume_turns(&mut self, ctx: &Ctx<'_>) -> Result<(), StoreError> {
        let Some(planned) = &self.planned else {
            return Ok(());
        };
        // The key index and the round robin have already taken their parts.
        let Turns {
            priority,
            requeued,
            keys: _,
            consumers: _,
        } = planned.turns.clone();
        let mut sorted = requeued.clone();
        sorted.sort_unstable();
        let (ready, refill, _) = self.refill(ctx.store);
        for run in sorted.chunk_by(|a, b| b - a == 1) {
            let seqs = run[0]..run[0].saturating_add(run.len() as u64);
            let loaded = match ready.key_index() {
                Some(_) => ready.index_requeued(&refill, &seqs),
                None => ready.load(&refill, &seqs, &mut { usize::MAX }).map(drop),
            };
            // The delivery of an unreadable message reports the failure.
            if loaded.is_err_and(|error| error.is_deferred()) {
                return Err(StoreError::deferred());
            }
        }
        let has_keys = ready.key_index().is_some();
        ready.resume_turns(priority, if has_keys { &[] } else { &requeued });
        self.planned = None;
        Ok(())
    }

    /// Logs the notes of a frozen leader.
    pub fn hand_over_notes(&mut self, names: ConsumerNames<'_>, ctx: &mut Ctx<'_>) {
        self.follow_rules(ctx);
        self.complete_ledger(ctx);
        let notes = Notes {
            tokens: None,
            tracking: None,
            overhead: None,
            ..self.notes(names, ctx.now_ms)
        };
        let mut records = Vec::new();
        notes.encode(&mut records);
        ctx.effects.log_notes(self.id, &records);
    }

    /// Whether the queue's notes would differ from those of a new queue.
    pub fn has_notes(&self) -> bool {
        self.next_seq > 1
            || self.counters != Counters::default()
            || self.ledger.is_some()
            || self
                .stream
                .as_ref()
                .is_some_and(|stream| stream.tracking.is_some())
            || self.consumers.attached > 1
            || self.settings.expires_ms.is_some()
    }

    /// Whether the log takes notes of this queue.
    #[inline]
    pub(super) fn logs_notes(&self, ctx: &Ctx<'_>) -> bool {
        if ctx.is_mirrored {
            self.announced
        } else {
            self.settings.durable
        }
    }

    /// Records the delivery of a message that has just left the ready list.
    #[inline(always)]
    pub(super) fn note_delivery(&mut self, seq: Seq, ctx: &mut Ctx<'_>) {
        self.delivered_end = self.delivered_end.max(seq.saturating_add(1));
        if self.stream.is_some() {
            return;
        }
        self.delivered
            .insert(seq, self.reserved.is_none() && !self.ready.has_older(seq));
        self.use_forecast(seq);
        if self.ready.dispatch.is_some() {
            self.note_spent(seq, ctx);
        }
    }

    /// Has the counters of a replicated queue logged with a later entry.
    #[inline]
    pub(super) fn note_activity(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.is_mirrored && !self.has_unlogged_counters && self.logs_notes(ctx) {
            self.has_unlogged_counters = true;
            ctx.effects.notes.active.push_back(self.id);
        }
    }

    pub fn log_counters(&mut self, effects: &mut Effects) {
        self.has_unlogged_counters = false;
        effects.log_notes(self.id, &records::counters(self.counters_with_admitted()));
    }

    /// The counters as they are once all that precedes them in the log is applied.
    fn counters_with_admitted(&self) -> Counters {
        Counters {
            published: self.counters.published + self.admitted.0,
            ..self.counters
        }
    }
}
