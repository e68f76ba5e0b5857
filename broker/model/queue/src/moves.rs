//! The parts of a group's log that move queues; see `docs/internals/moves.md`.

use std::ops::Range;

use leveret_bytes::{Location, NodeId, QueueId};

use crate::entry::{BatchBuilder, COPIES, EntryError, EntryReader, Op, SETTLED_PURGED, SessionId};
use crate::state::Targets;
use crate::{EntryBuilder, Message, Replica, RunSet, Seq};

/// A number that a group's log keeps about moves. It is 0 until it is set.
///
/// It is stored as the last batch of a reserved session, so checkpoints, snapshots and digests
/// carry it.
#[derive(Clone, Copy, Debug)]
pub enum MoveMark {
    /// The last move that has fenced the group. No leader serves the group while that move is open.
    Fence = 1,
    /// The last move that has copied queues into the group.
    Incoming = 2,
    /// The last step of that copy.
    Step = 3,
}

impl MoveMark {
    /// The node id of the reserved sessions.
    const NODE: NodeId = NodeId(u64::MAX - 1);

    fn session(self) -> SessionId {
        SessionId {
            node: Self::NODE,
            boot: self as u64,
        }
    }

    /// The mark's value.
    pub fn get(self, replica: &Replica) -> u64 {
        replica.last_number(self.session())
    }

    /// Adds the parts that set the mark to `value`, which is at least 1.
    pub fn set(self, batch: &mut BatchBuilder, value: u64) {
        batch.forget(self.session());
        batch.begin(self.session(), value);
    }

    /// The sessions of real nodes, with their last applied batches, in ascending order.
    pub fn cut(replica: &Replica) -> impl Iterator<Item = (SessionId, u64)> {
        replica
            .sessions()
            .filter(|(session, _)| session.node < Self::NODE)
    }
}

/// An entry that brings the target's copy of queues up to date. Messages keep their numbers.
///
/// A record may have only one that holds messages, because a read sorts them within an entry.
#[derive(Debug, Default)]
pub struct CopyEntry {
    ops: EntryBuilder,
    /// The priority level of the last message. A Deliver op changes it.
    level: u8,
}

impl CopyEntry {
    /// Whether a finished entry is of this kind.
    #[inline]
    pub fn is(entry: &[u8]) -> bool {
        entry.get(1).is_some_and(|flags| flags & COPIES != 0)
    }

    /// The entry's [weight](EntryBuilder::weight) so far.
    pub fn bytes(&self) -> usize {
        self.ops.weight()
    }

    /// See [`EntryBuilder::is_inside_chunk`].
    pub fn is_inside_chunk(&self) -> bool {
        self.ops.is_inside_chunk()
    }

    /// Adds a message of a priority level, with its number in each queue.
    pub fn add(&mut self, places: &[(QueueId, Seq)], level: u8, message: &Message) {
        if let Some((queue, _)) = places.first().filter(|_| level != self.level) {
            self.level = level;
            self.ops.deliver(*queue, level.into());
        }
        self.ops.relocated(places, message);
    }

    /// Removes messages that have left the source. An empty range raises the queue's next number
    /// to its start.
    pub fn remove(&mut self, queue: QueueId, mut seqs: Range<Seq>) {
        loop {
            let count = u32::try_from(seqs.end - seqs.start).unwrap_or(u32::MAX);
            self.ops
                .settle_range(queue, SETTLED_PURGED, seqs.start, count, 0);
            seqs.start += u64::from(count);
            if seqs.is_empty() {
                return;
            }
        }
    }

    /// Finishes the entry. `body_bytes` returns the size of a queue's bodies in the source.
    pub fn finish(mut self, body_bytes: impl Fn(QueueId) -> u64) -> bytes::Bytes {
        for slot in &mut self.ops.slots {
            slot.seq_first = body_bytes(slot.queue);
        }
        self.ops.mark_as_copies();
        self.ops.finish(None).to_bytes()
    }
}

/// Applies a [`CopyEntry`] whose record is at `location`.
#[cold]
pub(crate) fn apply_copies(
    reader: &EntryReader<'_>,
    location: Location,
    queues: &mut impl Targets,
) -> Result<(), EntryError> {
    let mut level = 0;
    for op in reader.ops() {
        let op = op?;
        if let Op::Deliver(_) = op.op {
            level = op.end() as u8;
        }
        if let Op::Settle(slot, _) = op.op
            && let Some(target) = reader.queue(slot).and_then(|id| queues.target(id))
        {
            for range in op.ranges().filter(|range| range.count == 0) {
                target.state.next_seq = target.state.next_seq.max(range.first);
            }
            for level in target
                .state
                .levels
                .iter_mut()
                .filter(|level| !level.is_empty())
            {
                for range in op.ranges() {
                    level.remove(range.first, range.count);
                }
            }
        }
        for (slot, seq) in op.places().filter(|(_, seq)| *seq < Seq::MAX) {
            let Some(target) = reader.queue(slot).and_then(|id| queues.target(id)) else {
                continue;
            };
            let (level, state) = (usize::from(level), target.state);
            if level >= state.levels.len() {
                state.levels.resize_with(level + 1, RunSet::default);
            }
            // A run stays within its record, so that no read walks over the source's records.
            state.levels[level].insert_behind(seq, location, location);
            state.next_seq = state.next_seq.max(seq + 1);
        }
    }
    for (id, body_bytes) in reader.queues() {
        if let Some(target) = queues.target(id) {
            // The size is that of the whole source, of which the copy may have only a few messages.
            target.state.bytes = body_bytes;
            target.state.limit_bytes();
        }
    }
    Ok(())
}

/// The part of a session's entry that is for the queues which `keeps` accepts, or `None` if it has
/// no such queue. Each message keeps its index among the ops.
pub fn select_queues(entry: &[u8], keeps: impl Fn(QueueId) -> bool) -> Option<bytes::Bytes> {
    let mut builder = EntryBuilder::reopen(entry.to_vec()).ok()?;
    builder.retain_queues(keeps, true);
    (!builder.slots.is_empty()).then(|| builder.finish(None).to_bytes())
}
