//! A queue's replicated state: its live messages, their locations and their delivery counts.
//!
//! The same code applies entries for the recovery of local groups ([`crate::Machine::replay`]) and
//! for replicated groups ([`crate::Replica`]).

use std::collections::BTreeMap;

use leveret_bytes::{ByteReader, Location, QueueId};

use crate::amendment::Amendments;
use crate::delay::RETRY_TIME;
use crate::entry::{EntryError, EntryReader, Op, OpRef, SettledRange};
use crate::handover::Notes;
use crate::overhead::OverheadCount;
use crate::{RunSet, Seq, TtlHistory};

/// A queue's replicated state, as stored in a checkpoint. At the same index, replicas differ only
/// in locations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    /// The next message's number.
    pub next_seq: Seq,
    /// Messages below this number may have been delivered. In a local group it is exact only after
    /// a clean shutdown. A replica also marks single messages above it, from version 8 on.
    pub delivered_end: Seq,
    /// Bytes of the live messages' bodies.
    pub bytes: u64,
    /// Live messages by priority level.
    pub levels: Vec<RunSet>,
    /// Delivery counts above zero, by number. With bit 63 set in the number, the message's retry time.
    pub returns: BTreeMap<Seq, u32>,
    /// The TTL history. It is empty for a stream, which uses the current setting.
    pub ttls: TtlHistory,
}

/// The barrier that also ends a run after 1 MiB. A new leader walks a run to each message that a
/// consumer holds, and with message keys those can be anywhere in a backlog.
fn bounding(barrier: Location, location: Location) -> Location {
    barrier.max(Location(location.0.saturating_sub(1 << 20)))
}

impl QueueState {
    /// The state of a queue that never had a message.
    pub fn fresh() -> Self {
        QueueState {
            next_seq: 1,
            ..QueueState::default()
        }
    }

    /// Live messages.
    pub fn messages(&self) -> u64 {
        let levels = self.levels.iter().map(RunSet::len);
        levels.fold(0, u64::saturating_add)
    }

    /// The most that [`QueueState::bytes`] may be, since a body has less than 4 GiB. A checkpoint
    /// with a higher value is refused.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.messages().saturating_mul(u64::from(u32::MAX))
    }

    /// Keeps the state fit for a checkpoint after a change whose sizes need not match its messages.
    pub(crate) fn limit_bytes(&mut self) {
        self.bytes = self.bytes.min(self.bytes_max());
    }

    /// Whether a message is live.
    pub fn contains(&self, seq: Seq) -> bool {
        self.levels.iter().rev().any(|level| level.contains(seq))
    }

    /// The run that a live message is in.
    pub fn get(&self, seq: Seq) -> Option<crate::Run> {
        self.levels.iter().find_map(|level| level.get(seq))
    }

    /// Consumes a sequence number, whether or not its message is kept. Returns `false` if it was
    /// already used.
    fn use_up(&mut self, seq: Seq) -> bool {
        match seq.checked_add(1).filter(|_| seq >= self.next_seq) {
            Some(next) => {
                self.next_seq = next;
                true
            }
            None => false,
        }
    }

    fn keep(&mut self, seq: Seq, level: u8, size: u32, location: Location, barrier: Location) {
        let level = usize::from(level);
        if level >= self.levels.len() {
            self.levels.resize_with(level + 1, RunSet::default);
        }
        if let Some(level) = self.levels.get_mut(level) {
            level.insert_behind(seq, location, bounding(barrier, location));
            self.bytes = self.bytes.saturating_add(u64::from(size));
        }
    }

    /// Returns whether the range had a live message.
    fn settle(&mut self, range: SettledRange, keeps_watermark: bool) -> bool {
        let mut removed = 0;
        // Messages leave from the highest level first, so the lower ones are rarely searched.
        for level in self.levels.iter_mut().rev().filter(|l| !l.is_empty()) {
            removed += level.remove(range.first, range.count);
            if removed == u64::from(range.count) {
                break;
            }
        }
        let end = range.first.saturating_add(u64::from(range.count));
        if !keeps_watermark {
            self.delivered_end = self.delivered_end.max(end);
        }
        if removed == 0 {
            return false;
        }
        self.bytes = self.bytes.saturating_sub(u64::from(range.bytes));
        self.limit_bytes();
        if !self.returns.is_empty() {
            let times = range.first.saturating_add(RETRY_TIME)..end.saturating_add(RETRY_TIME);
            let gone = self.returns.range(range.first..end);
            let gone = gone.chain(self.returns.range(times));
            let gone: Vec<Seq> = gone.map(|(seq, _)| *seq).collect();
            for seq in gone {
                self.returns.remove(&seq);
            }
        }
        true
    }

    /// Updates a relocated message's location, if it is live.
    pub fn relocate(&mut self, seq: Seq, to: Location, barrier: Location) {
        for level in &mut self.levels {
            if level.relocate(seq, to, bounding(barrier, to)) {
                return;
            }
        }
    }
}

/// A queue that an entry names.
pub(crate) struct Target<'a> {
    pub state: &'a mut QueueState,
    /// Highest priority level.
    pub max_priority: u8,
    /// The messages that the state retains.
    pub keeps: Keeps,
    /// The count in its notes, once that has started.
    pub overhead: Option<&'a mut OverheadCount>,
}

/// Which of a queue's logged messages its state retains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keeps {
    /// None: a queue of this node that is not durable.
    Nothing,
    /// Those with delivery_mode 2.
    Persistent,
    /// All.
    All,
}

/// Finds queues by their ids.
pub(crate) trait Targets {
    /// Returns `None` for an unknown queue, whose ops are skipped.
    fn target(&mut self, id: QueueId) -> Option<Target<'_>>;

    /// The amendments of the queues' messages.
    fn amendments(&mut self) -> &mut Amendments;

    /// A queue's notes, if it has any.
    fn notes(&mut self, id: QueueId) -> Option<&mut Notes>;

    /// A queue's notes, unless the queue is unknown.
    fn notes_or_default(&mut self, id: QueueId) -> Option<&mut Notes>;

    /// Whether settled messages stay live.
    fn keeps_settled(&self) -> bool {
        false
    }
}

/// Applies an entry to the queue states.
///
/// # Errors
/// The entry is malformed; it has been applied up to there.
pub(crate) fn apply(
    reader: &EntryReader<'_>,
    location: Location,
    barrier: Location,
    queues: &mut impl Targets,
) -> Result<(), EntryError> {
    let with_default = reader.queues_with_default_priority();
    let counts_overhead = reader.counts_overhead();
    let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
    for op in reader.ops() {
        let op = op?;
        match op.op {
            Op::Enqueue => each_number(&op, &mut table, |id, seq| {
                let Some(target) = queues.target(id) else {
                    return;
                };
                // A message that the state covers already is not added again.
                let kept = target.keeps == Keeps::All
                    || target.keeps == Keeps::Persistent && op.is_persistent();
                if target.state.use_up(seq) && kept {
                    let priority = match with_default.binary_search(&id) {
                        // A chunk has no priorities, and would be unpacked for each message.
                        Ok(_) if op.record().is_none() => reader.message(&op).priority_in(true),
                        _ => op.priority(),
                    };
                    let level = priority.min(target.max_priority);
                    target
                        .state
                        .keep(seq, level, op.body_len(), location, barrier);
                    let bytes = u64::from(op.overhead());
                    if let Some(count) = target.overhead {
                        count.bytes = count.bytes.saturating_add(bytes);
                    } else if counts_overhead && let Some(notes) = queues.notes_or_default(id) {
                        notes.overhead = Some(OverheadCount { from: seq, bytes });
                    }
                }
            }),
            Op::Settle(..) if queues.keeps_settled() => {}
            Op::Settle(slot, _) => {
                if let Some(id) = named(&table, slot)
                    && let Some(target) = queues.target(id)
                {
                    let keeps_watermark = reader.keeps_watermark();
                    let mut removed = 0;
                    for (range, overhead) in op.ranges_with_overhead() {
                        if target.state.settle(range, keeps_watermark) {
                            removed = overhead.saturating_add(removed);
                        }
                    }
                    if let Some(count) = target.overhead {
                        // The overhead of damaged messages is an estimate, whose error ends here.
                        count.bytes = match target.state.messages() {
                            0 => 0,
                            _ => count.bytes.saturating_sub(removed),
                        };
                    }
                    if let Some(notes) = queues.notes(id).filter(|notes| !notes.marks.is_empty()) {
                        for SettledRange { first, count, .. } in op.ranges() {
                            notes
                                .marks
                                .remove(first..first.saturating_add(count.into()));
                        }
                    }
                    if let Some(notes) = queues.notes(id).filter(|notes| !notes.lines.0.is_empty())
                    {
                        for (range, overhead) in op.ranges_with_overhead() {
                            notes.lines.settle(range, overhead);
                        }
                    }
                    let amendments = queues.amendments();
                    for SettledRange { first, count, .. } in op.ranges() {
                        amendments.remove(id, first..first.saturating_add(count.into()));
                    }
                }
            }
            Op::Return(slot) => {
                if let Some(id) = named(&table, slot)
                    && let Some(target) = queues.target(id)
                {
                    for back in op.seqs() {
                        if back.delivery_count == 0 {
                            target.state.returns.remove(&back.seq);
                        } else if target.state.contains(back.seq & !RETRY_TIME) {
                            target.state.returns.insert(back.seq, back.delivery_count);
                        }
                    }
                    let amended = op.amendment().filter(|it| target.state.contains(it.0));
                    if let Some((seq, amendment)) = amended {
                        queues.amendments().set(id, seq, amendment);
                    }
                }
            }
            Op::Deliver(slot) => {
                if let Some(id) = named(&table, slot) {
                    apply_deliver(&op, id, queues)?;
                }
            }
            Op::Ttl(slot) => set_ttl(&op, named(&table, slot), queues),
            Op::Relocated => {
                for (slot, seq) in op.places() {
                    if let Some(target) = named(&table, slot).and_then(|id| queues.target(id)) {
                        target.state.relocate(seq, location, barrier);
                    }
                }
            }
        }
    }
    if reader.has_states() {
        // A restored key may have a sequence number without a message.
        for key in reader.keys() {
            if let Some(target) = named(&table, key.slot).and_then(|id| queues.target(id)) {
                target.state.use_up(key.number);
            }
        }
    }
    Ok(())
}

/// Consumes an entry's sequence numbers without keeping its messages. The numbers must not be
/// reused, because a journal scan would find these messages first. The entry's TTL changes still
/// apply.
pub(crate) fn use_up(
    reader: &EntryReader<'_>,
    queues: &mut impl Targets,
) -> Result<(), EntryError> {
    let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
    for op in reader.ops() {
        let op = op?;
        match op.op {
            Op::Enqueue => each_number(&op, &mut table, |id, seq| {
                if let Some(target) = queues.target(id) {
                    target.state.use_up(seq);
                }
            }),
            Op::Ttl(slot) => set_ttl(&op, named(&table, slot), queues),
            Op::Settle(..) | Op::Return(_) | Op::Deliver(_) | Op::Relocated => {}
        }
    }
    Ok(())
}

fn apply_deliver(op: &OpRef<'_>, id: QueueId, queues: &mut impl Targets) -> Result<(), EntryError> {
    let mut exact = None;
    if let Some(records) = op.notes()
        && let Some(notes) = queues.notes_or_default(id)
    {
        exact = notes.apply(&mut ByteReader::new(records))?;
    } else if let Some(notes) = queues.notes(id) {
        notes.marks.remove(0..op.end());
    }
    if let Some(Target { state, .. }) = queues.target(id) {
        state.delivered_end = exact.unwrap_or(state.delivered_end.max(op.end()));
    }
    Ok(())
}

fn set_ttl(op: &OpRef<'_>, queue: Option<QueueId>, queues: &mut impl Targets) {
    if let Some(target) = queue.and_then(|id| queues.target(id)) {
        let (first, ttl_ms) = op.ttl();
        target.state.ttls.set(first, ttl_ms);
    }
}

fn named(table: &[(QueueId, Seq)], slot: u16) -> Option<QueueId> {
    table.get(usize::from(slot)).map(|(id, _)| *id)
}

/// Calls `f` with each queue and sequence number of an Enqueue, and advances the table.
#[inline]
fn each_number(op: &OpRef<'_>, table: &mut [(QueueId, Seq)], mut f: impl FnMut(QueueId, Seq)) {
    for slot in op.slots() {
        if let Some((id, seq)) = table.get_mut(usize::from(slot)) {
            f(*id, *seq);
            *seq = seq.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_message_is_far_from_the_start_of_its_run() {
        let mut state = QueueState::fresh();
        (1..=4096).for_each(|seq| state.keep(seq, 0, 0, Location(seq << 10), Location::ZERO));
        assert_eq!(state.levels[0].run_count(), 4);
    }
}
