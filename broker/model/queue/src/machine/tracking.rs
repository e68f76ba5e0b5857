//! Admits the commands of named publishers and for stored offsets.
//!
//! The leader's tables include the entries in flight. The entry that stores a message also has the
//! record that raises its publisher's sequence, so a replica has both or neither.

use std::collections::{BTreeMap, BTreeSet};

use leveret_bytes::QueueId;

use super::{Lead, Machine, Outcome};
use crate::EntryBuilder;
use crate::account::Reason;
use crate::entry::Verdict;
use crate::entry::keys::KeyRecord;
use crate::entry::tracking::{CommandKind, IdRun, Publishes};
use crate::history::is_observed;
use crate::streams::tracking::{Change, FullTables, Tracking};

/// The records that replace an entry's commands.
#[derive(Default)]
pub(super) struct Tracked {
    notes: BTreeMap<QueueId, Vec<u8>>,
    duplicates: Vec<KeyRecord>,
}

impl Tracked {
    pub fn add_to(self, entry: &mut EntryBuilder) {
        entry.keys.extend(self.duplicates);
        if !self.notes.is_empty() {
            entry.reserve_notes(self.notes.len(), self.notes.values().map(Vec::len).sum());
        }
        for (stream, records) in self.notes {
            entry.notes(stream, &records);
        }
    }
}

impl IdRun {
    fn last(&self) -> u64 {
        self.first.saturating_add(self.ids.saturating_sub(1).into())
    }
}

impl Publishes {
    /// Whether the publisher has skipped any of the ids.
    fn has_skipped_id(&self, name: &[u8], reached: Option<u64>, all: &Tracking) -> bool {
        let mut repeated = self
            .runs
            .iter()
            .take_while(|run| Some(run.first) <= reached);
        repeated.any(|run| all.skipped.has_any(name, run.first..=run.last()))
    }

    /// The change that records the ids between `reached` and these, if there are any to record.
    fn skipped<'a>(&self, name: &'a [u8], reached: Option<u64>) -> Option<Change<'a>> {
        let first = reached.map_or(Some(0), |id| id.checked_add(1))?;
        let last = self.runs.first()?.first.checked_sub(1)?;
        (self.may_skip && first <= last).then_some(Change::Skipped(name, first, last))
    }

    fn has_one_id(&self) -> bool {
        matches!(self.runs[..], [IdRun { ids: 1, .. }])
    }

    /// The number of the messages whose ids are at most `reached`.
    fn messages_up_to(&self, reached: Option<u64>) -> u32 {
        let counts = self.runs.iter().map_while(|run| {
            let ids = reached?.checked_sub(run.first)?.saturating_add(1);
            Some((ids.min(run.ids.into()) as u32).saturating_mul(run.messages))
        });
        counts.fold(0, u32::saturating_add)
    }

    fn last_id(&self) -> u64 {
        self.runs.last().map_or(0, IdRun::last)
    }
}

impl Machine {
    /// Runs and removes an entry's commands, and marks its duplicates and refused messages.
    pub(super) fn admit_tracking(
        &mut self,
        entry: &mut EntryBuilder,
        outcome: &mut Outcome,
        full_tables: &mut FullTables,
    ) -> Tracked {
        let (mut tracked, mut verdicts) = (Tracked::default(), Vec::new());
        let mut partly_repeated = Vec::new();
        let (commands, mut raised) = (entry.take_commands(), BTreeSet::new());
        for command in &commands {
            let slot = entry.slots.get(usize::from(command.slot));
            let Some(queue) = slot.and_then(|slot| self.queues.get_mut(&slot.queue)) else {
                continue;
            };
            // A stream refuses messages only while it is being restored.
            let is_closed = queue.refuses_at_limit();
            let (Some(stream), name) = (&mut queue.stream, &command.reference[..]) else {
                continue;
            };
            let changes = match &command.kind {
                CommandKind::StoreOffset(offset) => {
                    let change = Change::Offset(name, *offset);
                    if change.is_refused(queue.id, &stream.tracking, full_tables) {
                        continue;
                    }
                    [None, Some(change)]
                }
                CommandKind::Publishes(publishes) => {
                    // The chunk follows the op with the reference.
                    let chunk_op = command.op.saturating_add(1);
                    let count = publishes.messages_up_to(Some(u64::MAX));
                    let all = stream.tracking.as_deref();
                    let reached = all.and_then(|all| all.sequences.get(name));
                    let raise = Change::Sequence(name, publishes.last_id());
                    // A session sends an id that may be skipped by itself, because duplicates can
                    // only be cut from the start of a chunk.
                    let was_skipped =
                        all.is_some_and(|all| publishes.has_skipped_id(name, reached, all));
                    if is_closed
                        || reached < publishes.after
                        || was_skipped && !publishes.has_one_id()
                        || raise.is_refused(queue.id, &stream.tracking, full_tables)
                    {
                        verdicts.push((chunk_op, Verdict::Refuse));
                        continue;
                    }
                    let duplicates = publishes.messages_up_to(reached.filter(|_| !was_skipped));
                    if duplicates > 0 {
                        if duplicates < count {
                            queue.tally.refuse(Reason::Duplicate, duplicates.into());
                            partly_repeated.push((chunk_op, duplicates as u16));
                        } else {
                            verdicts.push((chunk_op, Verdict::Duplicate));
                        }
                        // An original in the same entry commits with its duplicate.
                        if self.lead != Lead::Local && !raised.contains(&(command.slot, name)) {
                            tracked
                                .duplicates
                                .extend(reached.map(|id| command.duplicate_record(id)));
                        }
                    }
                    if duplicates == count {
                        continue;
                    }
                    if was_skipped {
                        [None, Some(Change::Unskipped(name, publishes.last_id()))]
                    } else {
                        raised.insert((command.slot, name));
                        [publishes.skipped(name, reached), Some(raise)]
                    }
                }
            };
            for change in changes.into_iter().flatten() {
                let records = change.admit(&mut stream.tracking);
                tracked.notes.entry(queue.id).or_default().extend(records);
            }
        }
        if !partly_repeated.is_empty() {
            entry.drop_from_chunks(&partly_repeated);
        }
        if !verdicts.is_empty() {
            self.apply_verdicts(entry, &verdicts, outcome);
        }
        tracked
    }

    /// `verdicts` ascend by their ops.
    #[cold]
    fn apply_verdicts(
        &mut self,
        entry: &mut EntryBuilder,
        verdicts: &[(u32, Verdict)],
        outcome: &mut Outcome,
    ) {
        let ids = Vec::from_iter(entry.queues());
        entry.judge(|op, _, slot, offer| {
            let next = verdicts.get(verdicts.partition_point(|(judged, _)| *judged < op));
            let Some(((_, verdict), id)) =
                next.filter(|(judged, _)| *judged == op).zip(ids.get(slot))
            else {
                return Verdict::Take;
            };
            if *verdict == Verdict::Duplicate {
                self.count_refusals(*id, Reason::Duplicate, offer.messages.into());
                self.duplicates.extend(is_observed().then_some((op, slot)));
            } else {
                self.count_refusals(*id, Reason::MaxLen, offer.messages.into());
                outcome.refused.push(op);
            }
            *verdict
        });
    }
}
