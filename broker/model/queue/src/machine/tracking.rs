//! Admits the commands of named publishers and for stored offsets.
//!
//! The leader's tables include the entries in flight. The entry that stores a message also has the
//! record that raises its publisher's sequence, so a replica has both or neither.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{Lead, Machine, Outcome};
use crate::account::Reason;
use crate::entry::Verdict;
use crate::entry::keys::KeyRecord;
use crate::entry::tracking::{CommandKind, NamedPublish};
use crate::history::is_observed;
use crate::streams::tracking::{Change, FullTables, References};
use crate::{EntryBuilder, QueueId};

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

impl NamedPublish {
    /// Whether the publisher's previous id is missing. A full table may have forgotten it instead.
    fn leaves_gap(&self, reached: Option<u64>, all: Option<&References>) -> bool {
        reached < self.after && (reached.is_some() || !all.is_some_and(References::is_full))
    }

    /// How many of the `count` ids from this one on are at most `reached`.
    fn duplicates(&self, count: u32, reached: Option<u64>) -> u32 {
        let above = reached.and_then(|reached| reached.checked_sub(self.id));
        above.map_or(0, |above| above.saturating_add(1).min(count.into()) as u32)
    }

    /// The ops of `count` ids that follow the op with the reference.
    fn ops(&self, reference_op: u32, count: u32) -> Range<u32> {
        let first = reference_op.saturating_add(1);
        first..first.saturating_add(count.saturating_mul(self.messages))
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
            let change = match command.kind {
                CommandKind::StoreOffset(offset) => Change::Offset(name, offset),
                CommandKind::Publishes(first, count) => {
                    let all = stream.tracking.as_ref().map(|tracking| &tracking.sequences);
                    let reached = all.and_then(|all| all.get(name));
                    if is_closed || first.leaves_gap(reached, all) {
                        verdicts.push((first.ops(command.op, count), Verdict::Refuse));
                        continue;
                    }
                    let duplicates = first.duplicates(count, reached);
                    if duplicates > 0 {
                        verdicts.push((first.ops(command.op, duplicates), Verdict::Duplicate));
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
                    raised.insert((command.slot, name));
                    Change::Sequence(name, first.id.saturating_add(u64::from(count - 1)))
                }
            };
            let records = change.admit(queue.id, &mut stream.tracking, full_tables);
            tracked.notes.entry(queue.id).or_default().extend(records);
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
        verdicts: &[(Range<u32>, Verdict)],
        outcome: &mut Outcome,
    ) {
        let ids = Vec::from_iter(entry.queues());
        entry.judge(|op, _, slot, _| {
            let next = verdicts.get(verdicts.partition_point(|(ops, _)| ops.end <= op));
            let Some(((_, verdict), id)) =
                next.filter(|(ops, _)| ops.contains(&op)).zip(ids.get(slot))
            else {
                return Verdict::Take;
            };
            if *verdict == Verdict::Duplicate {
                self.count_refusals(*id, Reason::Duplicate, 1);
                self.duplicates.extend(is_observed().then_some((op, slot)));
            } else {
                self.count_refusals(*id, Reason::MaxLen, 1);
                outcome.refused.push(op);
            }
            *verdict
        });
    }
}
