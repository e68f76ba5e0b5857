//! The commit of a transaction to local groups.
//!
//! Its records go to the journal as one unit, which a restart replays whole or not at all. Very many
//! settles are recorded in slices before that unit, and applied in slices after it.

use leveret_bytes::Location;
use leveret_queue::transaction::Failure;
use leveret_queue::{EntryBuilder, SettleRange};
use leveret_replication::slices::TimedGuard;
use leveret_storage::{AppendError, Journal};

use super::QueueGroup;
use crate::queues::follow_up::FollowUp;
use crate::queues::settle_slices;
use crate::queues::transaction::Part;
use crate::{Committed, Submission};

impl QueueGroup {
    /// Commits a transaction across groups. `parts` must be in ascending order of group id.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. No publish was applied.
    pub(in crate::queues) fn commit(
        parts: Vec<(&QueueGroup, Part)>,
        journal: &Journal,
        now_ms: u64,
    ) -> Result<(Committed, FollowUp), AppendError> {
        let (mut units, mut later) = (Vec::with_capacity(parts.len()), Vec::new());
        let counts = parts
            .iter()
            .map(|(_, part)| settle_slices::count(&part.settles));
        let is_sliced = counts.sum::<u64>() > u64::from(settle_slices::MESSAGES_MAX);
        for (group, mut part) in parts {
            let mut recorded = Vec::new();
            if is_sliced {
                let settles = std::mem::take(&mut part.settles);
                recorded = group.record_settles(&settles);
                later.push((group, settles, group.sliced_commit.lock()));
            }
            units.push((group, part, recorded));
        }
        let (committed, mut follow_up) = Self::commit_unit(units, journal, now_ms)?;
        if committed.failure.is_some() {
            later.clear();
        }
        for (group, settles, _no_checkpoint) in later {
            let submission = Submission {
                entry: None,
                settles: &settles,
                sync: false,
                is_awaited: false,
            };
            follow_up.merge(group.publish_and_settle(submission, now_ms)?.1);
        }
        Ok((committed, follow_up))
    }

    /// Returns entries that log `settles`, without applying them. The messages cannot change
    /// hands meanwhile, because only the caller's channel holds them.
    fn record_settles(&self, settles: &[SettleRange]) -> Vec<EntryBuilder> {
        let slices = settle_slices::split(settles, |_| false).into_iter();
        let entries = slices.map(|slice| {
            let (mut entry, mut state) =
                (EntryBuilder::default(), self.state.lock_for("transaction"));
            for settle in &slice {
                state.machine.record_settle(settle, &mut entry);
            }
            TimedGuard::yield_lock(&mut state);
            entry
        });
        entries.filter(|entry| !entry.is_empty()).collect()
    }

    /// Locks the groups, applies the parts, and logs them as one unit with the recorded settles.
    /// Nothing is applied or logged if a queue refuses a publish.
    fn commit_unit(
        parts: Vec<(&QueueGroup, Part, Vec<EntryBuilder>)>,
        journal: &Journal,
        now_ms: u64,
    ) -> Result<(Committed, FollowUp), AppendError> {
        let mut committed = Committed::default();
        // On a full disk, a transaction that only settles is left to the next checkpoint, like
        // settlements outside a transaction.
        let publishes = parts.iter().any(|(_, part, _)| part.entry.is_some());
        let is_logged = publishes || journal.has_last_room(0);
        let mut records = Vec::new();
        let mut locked = Vec::with_capacity(parts.len());
        for (group, part, recorded) in parts {
            let mut guard = group.state.lock_for("transaction");
            let state = &mut *guard;
            let mut entry = part.entry.unwrap_or_default();
            if (state.machine).refuses(&mut entry, now_ms, &*group.store, &mut state.effects) {
                committed.failure = Some(Failure::Refused);
            }
            locked.push((group, guard, entry, part.settles, recorded));
        }
        let mut follow_up = FollowUp::default();
        if committed.failure.is_some() {
            for (group, guard, ..) in locked {
                follow_up.merge(group.finish(guard));
            }
            return Ok((committed, follow_up));
        }
        let mut ready = Vec::with_capacity(locked.len());
        for (group, mut guard, mut entry, settles, recorded) in locked {
            let state = &mut *guard;
            entry.is_committed = true;
            (state.machine).admit(&mut entry, now_ms, &*group.store, &mut state.effects);
            state.effects.marks_letters = true;
            Self::settle(state, &group.store, &settles, now_ms);
            state.effects.marks_letters = false;
            // The settlements are part of the same atomic journal unit.
            let settled = recorded.into_iter().chain(state.effects.take_journal());
            for settled in settled.filter(|_| is_logged) {
                let settled = settled.finish(None).to_bytes();
                records.push((group.id, state.log.take_index(), settled));
            }
            if !is_logged {
                state.note_dropped_settles();
            }
            let record = entry.is_durable().then_some(records.len());
            let entry = entry.finish(Some(group.gauge.clone()));
            if record.is_some() {
                records.push((group.id, state.log.take_index(), entry.to_bytes()));
            }
            ready.push((group, guard, entry, record));
        }
        let locations = journal.append_unit(records, true)?;
        committed.at = locations.last().copied();
        for (group, mut guard, entry, record) in ready {
            let at = record.and_then(|record| locations.get(record));
            let location = at.copied().unwrap_or(Location::NONE);
            Self::apply(&mut guard, &group.store, &entry, location, now_ms);
            group.trace_entry(group.tracing.has_watches().then_some(entry), now_ms);
            follow_up.merge(group.finish(guard));
        }
        Ok((committed, follow_up))
    }
}
