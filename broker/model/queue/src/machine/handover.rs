//! The machine's calls that write and take over its queues' [notes](crate::handover).

use std::collections::VecDeque;

use leveret_bytes::{ByteReader, QueueId};
use rustc_hash::FxHashMap;

use super::{Effects, Lead, Machine};
use crate::checkpoint::Sections;
use crate::handover::{GroupNotes, Notes, records};
use crate::history::{Hold, report_hold};
use crate::{ConsumerSlot, EntryBuilder, EntryError, Replica, Store};

/// A group logs the counters of at most [`COUNTED_QUEUES_MAX`] queues in this time.
const COUNTERS_INTERVAL_MS: u64 = 50;
const COUNTED_QUEUES_MAX: usize = 32;

/// Gives a consumer a number that is the same under every leader.
pub type ConsumerNames<'a> = &'a dyn Fn(QueueId, ConsumerSlot) -> Option<u64>;

/// A group's state for the logging of notes.
#[derive(Debug, Default)]
pub(crate) struct NoteLog {
    /// The leader has logged its last notes.
    pub is_frozen: bool,
    /// The queues whose counters wait to be logged, and when the last ones were.
    pub active: VecDeque<QueueId>,
    counted_ms: u64,
}

impl Effects {
    pub(crate) fn log_notes(&mut self, id: QueueId, records: &[u8]) {
        self.make_room();
        self.journal.notes(id, records);
    }
}

impl Replica {
    /// [`Machine::backup_pieces`] for the queue of a replica.
    pub fn backup_pieces(&self, id: QueueId) -> Vec<Vec<u8>> {
        self.notes(id)
            .zip(self.queue(id))
            .map(|(notes, state)| notes.backup_pieces_at(state.messages(), state.next_seq))
            .unwrap_or_default()
    }
}

impl Machine {
    /// Tells the simulation's observer that a leader stops serving its queues.
    pub fn report_pause(&self) {
        report_hold(self.queues.keys().copied(), Hold::Paused);
    }

    /// The notes of a standalone node's durable queues, for a checkpoint.
    pub fn notes(&self) -> GroupNotes {
        let kept = self
            .queues
            .values()
            .filter(|queue| queue.settings.durable && queue.has_notes());
        GroupNotes(
            kept.map(|queue| (queue.id, queue.checkpoint_notes()))
                .collect(),
        )
    }

    /// Starts from the notes of a checkpoint. Call it before the replay.
    pub fn restore_notes(&mut self, sections: &mut Sections) {
        self.replay_notes = std::mem::take(&mut sections.notes);
    }

    /// Gives a queue's notes to the replica that has adopted its [export](Machine::export).
    pub fn export_notes(&self, id: QueueId, replica: &mut Replica) {
        if let Some(queue) = self.queues.get(&id).filter(|queue| queue.has_notes()) {
            replica.adopt_notes(id, queue.export_notes());
        }
    }

    /// Stops a leader's deliveries, timers and dead letters for good, and returns the queues that
    /// need [`Machine::hand_over`]. The caller must pass no further request to the machine.
    pub fn stop_serving(&mut self, now_ms: u64, effects: &mut Effects) -> Vec<QueueId> {
        debug_assert_eq!(self.check(), Ok(()), "group {} at a handover", self.group);
        if std::mem::replace(&mut self.lead, Lead::Armed) == Lead::Armed {
            // The queues may have consumers that have not reattached.
            self.queues
                .values_mut()
                .for_each(|queue| queue.used(now_ms));
        }
        effects.notes.is_frozen = true;
        self.report_pause();
        self.queues
            .values()
            .filter(|queue| queue.has_notes())
            .map(|queue| queue.id)
            .collect()
    }

    /// Logs the exact notes of a queue that has stopped serving.
    pub fn hand_over(
        &mut self,
        id: QueueId,
        names: ConsumerNames<'_>,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        self.announce(id, effects);
        self.with(id, now_ms, store, effects, |queue, ctx| {
            queue.hand_over_notes(names, ctx)
        });
    }

    /// Logs that the notes of a planned handover are no longer exact. A new leader must commit
    /// this before [`Machine::go`].
    pub fn take_over(&self, effects: &mut Effects) {
        for queue in self.queues.values().filter(|queue| queue.planned.is_some()) {
            effects.log_notes(queue.id, records::TAKEN_RECORD);
        }
    }

    /// Puts the reattached consumers into their earlier order. Call it just before [`Machine::go`].
    pub fn resume_rounds(&mut self, names: ConsumerNames<'_>) {
        for (id, queue) in &mut self.queues {
            let Some(planned) = queue
                .planned
                .as_ref()
                .filter(|_| queue.consumers.attached > 0)
            else {
                continue;
            };
            let positions: FxHashMap<u64, usize> =
                planned.turns.consumers.iter().copied().zip(0..).collect();
            queue
                .consumers
                .sort_turns(|slot| positions.get(&names(*id, slot)?).copied());
        }
    }

    /// Logs the counters of some active queues, unless it has just done so. Call it when an entry
    /// is due anyway. Returns whether it has logged any.
    pub fn log_counters(&mut self, now_ms: u64, store: &dyn Store, effects: &mut Effects) -> bool {
        if effects.notes.active.is_empty()
            || now_ms < effects.notes.counted_ms + COUNTERS_INTERVAL_MS
        {
            return false;
        }
        effects.notes.counted_ms = now_ms;
        let mut left = COUNTED_QUEUES_MAX;
        while left > 0
            && let Some(id) = effects.notes.active.pop_front()
        {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.log_counters(effects);
                queue.start_horizon(now_ms, store, effects);
                left -= 1;
            }
        }
        left < COUNTED_QUEUES_MAX
    }

    /// The notes that a backup keeps, in pieces of at most 64 KiB. Most queues have none.
    pub fn backup_pieces(&self, id: QueueId) -> Vec<Vec<u8>> {
        self.queues.get(&id).map_or(Vec::new(), |queue| {
            let notes = queue.notes(&|_, _| None, 0);
            notes.backup_pieces_at(queue.ready.messages(), queue.next_seq)
        })
    }

    /// Applies and logs one of the [`Machine::backup_pieces`]. A repeated one changes nothing.
    ///
    /// # Errors
    /// The piece is malformed.
    pub fn restore_piece(
        &mut self,
        id: QueueId,
        piece: &[u8],
        effects: &mut Effects,
    ) -> Result<(), EntryError> {
        // See `Notes::backup_pieces` for the other fields.
        let Notes {
            tokens,
            tracking,
            marks: _,
            horizon_ms: _,
            bounds: _,
            counters: _,
            planned: _,
            overhead: _,
            holds: _,
            lines: _,
        } = Notes::decode(&mut ByteReader::new(piece))?;
        if self.lead != Lead::Local {
            self.announce(id, effects);
        }
        if let Some((queue, tokens)) = self.queues.get_mut(&id).zip(tokens) {
            queue.restore_tokens(&tokens, effects);
        }
        if let Some((queue, tracking)) = self.queues.get_mut(&id).zip(tracking) {
            tracking
                .changes()
                .for_each(|change| queue.track(change, effects));
            queue.apply_floor();
        }
        Ok(())
    }

    /// Lets the admitted messages that will be delivered at once do so without a further entry.
    pub(super) fn foresee(&mut self, entry: &EntryBuilder, now_ms: u64, effects: &mut Effects) {
        // By slot: the queue, its next number, the lowest urgent priority and the marks left.
        let mut urgent = FxHashMap::default();
        for (at, slot) in entry
            .slots
            .iter()
            .enumerate()
            .filter(|(_, slot)| slot.enqueues > 0)
        {
            if let Some(queue) = self.queues.get_mut(&slot.queue) {
                queue.foresee(now_ms, effects);
                if let Some((lowest, marks)) = queue.urgent_from() {
                    urgent.insert(at, (slot.queue, slot.seq_first, lowest, marks));
                }
            }
        }
        if urgent.is_empty() {
            return;
        }
        entry.visit_priorities(|slot, priority| {
            let Some((id, seq, lowest, marks)) = urgent.get_mut(&slot) else {
                return;
            };
            if priority >= *lowest
                && *marks > 0
                && let Some(queue) = self.queues.get_mut(&*id)
            {
                queue.ahead.mark(*seq);
                *marks -= 1;
            }
            *seq += 1;
        });
        for (id, ..) in urgent.into_values() {
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.log_marks(effects);
            }
        }
    }
}
