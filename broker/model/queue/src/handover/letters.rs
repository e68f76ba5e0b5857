//! What the log knows of a queue's waiting dead letters: why each has left the queue, what keeps it
//! from its targets, and which of them have it.
//!
//! Letters with the same [`LetterState`] form a *line*. A replica keeps a line as ranges of
//! sequence numbers, so a letter costs it no more than a ready message does.
//!
//! ```text
//! state := reason, flags (1 taken over, 2 has unnamed targets, 4 may repeat), target filter,
//!          count, count × { kind, id }: the obstacles; count, count × id: the targets that have it
//! kind  := 1 unroutable, 2 refused by queue `id`, 3 over budget, 4 group `id` is unavailable,
//!          5 the node, 6 various
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{ByteReader, GroupId, Location, QueueId};

use crate::entry::SettledRange;
use crate::{DeadReason, EntryError, Run, RunSet, Seq, TargetFilter};

/// The most ranges in one record. Each takes up to 15 bytes.
const RECORD_RANGES: usize = 4096;

/// The reason why a dead letter or a due message cannot enter a target now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Obstacle {
    /// Its route has no queue that could take it.
    Unroutable,
    /// This queue refuses it.
    Refused(QueueId),
    /// Routing it takes too much work.
    OverBudget,
    /// This group has no leader or commits nothing.
    Unavailable(GroupId),
    /// The node lacks disk space or a metadata lease.
    Node,
    /// Its queue has so many different obstacles that it does not record this one.
    Various,
}

impl Obstacle {
    /// Whether the letter may only be waiting for the broker.
    pub(crate) fn is_own_delay(self) -> bool {
        use Obstacle::{Node, Unavailable, Various};
        matches!(self, Unavailable(_) | Node | Various)
    }

    fn numbers(self) -> [u64; 2] {
        match self {
            Obstacle::Unroutable => [1, 0],
            Obstacle::Refused(queue) => [2, queue.0],
            Obstacle::OverBudget => [3, 0],
            Obstacle::Unavailable(group) => [4, group.0.into()],
            Obstacle::Node => [5, 0],
            Obstacle::Various => [6, 0],
        }
    }

    fn read(body: &mut ByteReader<'_>) -> Result<Obstacle, EntryError> {
        let kind: u8 = body.varint()?;
        let id: u64 = body.varint()?;
        Ok(match (kind, u32::try_from(id)) {
            (1, Ok(0)) => Obstacle::Unroutable,
            (2, _) => Obstacle::Refused(QueueId(id)),
            (3, Ok(0)) => Obstacle::OverBudget,
            (4, Ok(group)) => Obstacle::Unavailable(GroupId(group)),
            (5, Ok(0)) => Obstacle::Node,
            (6, Ok(0)) => Obstacle::Various,
            _ => return body.malformed(),
        })
    }
}

/// The targets that earlier attempts have given a dead letter.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Progress {
    /// The queues that have it, sorted.
    pub done: Vec<QueueId>,
    /// The names of the queues that lack it, if others have it. A backup keeps only this.
    pub lacking: TargetFilter,
    /// Further queues have it, so only those in `lacking` still get it.
    pub has_unnamed: bool,
    /// A queue that is not in `done` may have it.
    pub may_repeat: bool,
}

/// The state that the letters of one line share. Lines without an obstacle sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LetterState {
    /// They are sorted. A letter without any waits for its first attempt, and the others are stuck.
    pub obstacles: Vec<Obstacle>,
    pub reason: DeadReason,
    /// Another queue has promised to keep the letter, and this one passes it on.
    pub is_taken_over: bool,
    pub progress: Progress,
}

impl LetterState {
    fn numbers(&self) -> impl Iterator<Item = u64> {
        let progress = &self.progress;
        let flags = u64::from(self.is_taken_over)
            | u64::from(progress.has_unnamed) << 1
            | u64::from(progress.may_repeat) << 2;
        let filter = u64::from(progress.lacking.bits());
        [
            self.reason as u64,
            flags,
            filter,
            self.obstacles.len() as u64,
        ]
        .into_iter()
        .chain(self.obstacles.iter().flat_map(|each| each.numbers()))
        .chain([progress.done.len() as u64])
        .chain(progress.done.iter().map(|queue| queue.0))
    }

    fn read(body: &mut ByteReader<'_>) -> Result<LetterState, EntryError> {
        let reason = DeadReason::from_code(body.varint()?);
        let flags: u8 = body.varint()?;
        let lacking = TargetFilter::from_bits(body.varint()?);
        // The end of the input bounds both lists.
        let obstacles = (0..body.varint::<u32>()?).map(|_| Obstacle::read(body));
        let obstacles: Vec<Obstacle> = obstacles.collect::<Result<_, _>>()?;
        let done = (0..body.varint::<u32>()?).map(|_| body.varint().map(QueueId));
        let done: Vec<QueueId> = done.collect::<Result<_, _>>()?;
        let (Some(reason), Some(lacking), 0..8) = (reason, lacking, flags) else {
            return body.malformed();
        };
        Ok(LetterState {
            obstacles,
            reason,
            is_taken_over: flags & 1 != 0,
            progress: Progress {
                done,
                lacking,
                has_unnamed: flags & 2 != 0,
                may_repeat: flags & 4 != 0,
            },
        })
    }
}

/// The stored size of some messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub bodies: u64,
    /// The [overhead](crate::overhead) with which they count.
    pub overhead: u64,
}

impl Size {
    pub fn plus(self, other: Size) -> Size {
        Size {
            bodies: self.bodies.saturating_add(other.bodies),
            overhead: self.overhead.saturating_add(other.overhead),
        }
    }

    pub fn minus(self, other: Size) -> Size {
        Size {
            bodies: self.bodies.saturating_sub(other.bodies),
            overhead: self.overhead.saturating_sub(other.overhead),
        }
    }

    fn read(body: &mut ByteReader<'_>) -> Result<Size, EntryError> {
        Ok(Size {
            bodies: body.varint()?,
            overhead: body.varint()?,
        })
    }
}

/// One line, as a replica or a checkpoint has it.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoggedLine {
    /// The letters' numbers. The locations in this set have no meaning.
    pub seqs: RunSet,
    pub size: Size,
}

/// The lines of one queue. None is empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoggedLines(pub BTreeMap<Arc<LetterState>, LoggedLine>);

/// The body of the record that moves one letter into the line of `state`.
pub(super) fn letter_numbers(
    seq: Seq,
    size: Size,
    state: &LetterState,
) -> impl Iterator<Item = u64> {
    [seq, size.bodies, size.overhead]
        .into_iter()
        .chain(state.numbers())
}

impl LoggedLines {
    /// Applies a settled range. It has the letters of only one line, or all of the lines that it
    /// touches, because the log has no other source for their sizes.
    pub fn settle(&mut self, range: SettledRange, overhead: u64) {
        let bodies = range.bytes.into();
        self.remove(range.first, range.count, Size { bodies, overhead });
    }

    fn remove(&mut self, first: Seq, count: u32, size: Size) {
        self.0.retain(|_, line| {
            if line.seqs.remove(first, count) > 0 {
                line.size = line.size.minus(size);
            }
            !line.seqs.is_empty()
        });
    }

    /// Applies a record of [`letter_numbers`].
    pub(super) fn apply_letter(&mut self, body: &mut ByteReader<'_>) -> Result<(), EntryError> {
        let seq = body.varint::<u64>()?.min(Seq::MAX - 1);
        let size = Size::read(body)?;
        let state = LetterState::read(body)?;
        self.remove(seq, 1, size);
        let line = self.0.entry(Arc::new(state)).or_default();
        line.seqs.insert(seq, Location::ZERO);
        line.size = line.size.plus(size);
        Ok(())
    }

    /// The bodies of the records that restore all lines.
    pub(super) fn line_numbers(&self) -> Vec<Vec<u64>> {
        let mut records = Vec::new();
        for (state, line) in &self.0 {
            let mut ranges = line.seqs.ranges().peekable();
            while ranges.peek().is_some() {
                let mut numbers = vec![line.size.bodies, line.size.overhead];
                numbers.extend(state.numbers());
                let mut end = 0;
                for range in ranges.by_ref().take(RECORD_RANGES) {
                    numbers.extend([range.start - end, range.end - range.start]);
                    end = range.end;
                }
                records.push(numbers);
            }
        }
        records
    }

    /// Applies a record of [`LoggedLines::line_numbers`]. A repeated one changes nothing.
    pub(super) fn apply_line(&mut self, body: &mut ByteReader<'_>) -> Result<(), EntryError> {
        let size = Size::read(body)?;
        let state = LetterState::read(body)?;
        let mut seqs = RunSet::default();
        let mut end = 0_u64;
        while seqs.is_empty() || !body.is_empty() {
            let gap: u64 = body.varint()?;
            let count: u32 = body.varint()?;
            let first = end.saturating_add(gap);
            end = match first.checked_add(count.into()) {
                Some(end) if count > 0 => end,
                _ => return body.malformed(),
            };
            let run = Run::single(first, Location::ZERO);
            seqs.push_run(Run { count, ..run });
        }
        let line = self.0.entry(Arc::new(state)).or_default();
        line.seqs.merge(seqs);
        line.size = size;
        Ok(())
    }
}
