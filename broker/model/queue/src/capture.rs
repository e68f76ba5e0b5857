//! Captures for backups: a queue's live messages at one moment, read later without the group lock.
//!
//! A capture lists ready and unacknowledged messages and dead letters in flight. It holds the
//! locations of the messages that are on disk, and a reference to the others. The caller must keep
//! [`QueueCapture::segments`] from being removed until it has read them.

mod notes;

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use leveret_bytes::{Location, QueueId};
use rustc_hash::FxHashMap;

use crate::amendment::QueueAmendments;
use crate::dedup::SeenKeys;
use crate::delay::RETRY_TIME;
use crate::handover::SeqSet;
use crate::handover::letters::{LetterState, LoggedLines};
use crate::message_state::{MessageState, Standing};
use crate::ready::Hot;
use crate::{Message, QueueState, Replica, Run, RunSet, Seq, Store, StoreError, TtlHistory};

/// Messages that all cursors of a [`CaptureReader`] together read ahead, at most.
const READ_AHEAD_MESSAGES: usize = 256 * 1024;
/// Approximate limit on the bytes of one read from the store.
const READ_BYTES: usize = 4 << 20;

/// Consecutive messages of one priority level.
#[derive(Debug)]
enum Piece {
    Disk(Run),
    Memory(Seq, Message),
}

impl Piece {
    fn first(&self) -> Seq {
        match self {
            Piece::Disk(run) => run.first,
            Piece::Memory(seq, _) => *seq,
        }
    }
}

/// The captured messages of one priority level.
#[derive(Debug, Default)]
struct Level {
    /// The messages that the queue tracked one by one, in any order, with their redelivered flags.
    pieces: Vec<(Piece, bool)>,
    /// The other messages. The blocks are shared with the queue.
    runs: RunSet,
}

/// The live messages of one queue at one moment.
#[derive(Debug)]
pub struct QueueCapture {
    id: QueueId,
    next_seq: Seq,
    is_stream: bool,
    ttls: TtlHistory,
    /// Messages below this sequence number may have been delivered.
    delivered_end: Seq,
    /// The further messages that may have been delivered.
    pub(crate) marks: SeqSet,
    levels: Vec<Level>,
    pub(crate) amendments: Option<Box<QueueAmendments>>,
    /// Delivery counts, dead-letter marks and retry times, as in [`QueueState::returns`]. Of several
    /// for one message, the highest counts. The reader sorts them.
    pub(crate) returns: Vec<(Seq, u32)>,
    pub(crate) lines: LoggedLines,
    pub(crate) keys: SeenKeys,
    pub(crate) rates: Vec<Vec<u8>>,
    /// The number from which the messages count with their overhead.
    pub(crate) overhead_from: Option<Seq>,
}

impl QueueCapture {
    pub(crate) fn new(
        id: QueueId,
        next_seq: Seq,
        is_stream: bool,
        ttls: TtlHistory,
        delivered_end: Seq,
    ) -> QueueCapture {
        QueueCapture {
            id,
            next_seq,
            is_stream,
            ttls,
            delivered_end,
            marks: SeqSet::default(),
            levels: Vec::new(),
            amendments: None,
            returns: Vec::new(),
            lines: LoggedLines::default(),
            keys: SeenKeys::default(),
            rates: Vec::new(),
            overhead_from: None,
        }
    }

    /// Captures a queue of a replica, with the annotations that its consumers have added.
    pub fn of_replica(id: QueueId, replica: &Replica, is_stream: bool) -> Option<QueueCapture> {
        let mut capture = Self::of_state(id, replica.queue(id)?, is_stream);
        capture.amendments = replica.amendments().0.get(&id).cloned();
        capture.keys = replica.seen_keys().only(id);
        capture.rates = replica.backup_pieces(id);
        if let Some(notes) = replica.notes(id) {
            capture.marks.clone_from(&notes.marks);
            capture.lines.clone_from(&notes.lines);
            capture.overhead_from = notes.overhead.map(|count| count.from);
        }
        Some(capture)
    }

    /// Captures the messages of a queue's state.
    pub fn of_state(id: QueueId, state: &QueueState, is_stream: bool) -> QueueCapture {
        let ttls = state.ttls.clone();
        let mut capture = Self::new(id, state.next_seq, is_stream, ttls, state.delivered_end);
        capture
            .returns
            .extend(state.returns.iter().map(|(seq, count)| (*seq, *count)));
        for (level, runs) in state.levels.iter().enumerate() {
            capture.add_runs(level, runs);
        }
        capture
    }

    fn level(&mut self, level: usize) -> &mut Level {
        if level >= self.levels.len() {
            self.levels.resize_with(level + 1, Level::default);
        }
        &mut self.levels[level]
    }

    pub(crate) fn add_runs(&mut self, level: usize, runs: &RunSet) {
        self.level(level).runs.merge(runs.clone());
    }

    pub(crate) fn add_hot(&mut self, hot: &Hot, redelivered: bool) {
        self.returns
            .extend((hot.returns > 0).then_some((hot.seq, hot.returns)));
        let pieces = &mut self.level(usize::from(hot.level)).pieces;
        if let Some(message) = hot
            .message
            .as_ref()
            .filter(|_| !hot.location.is_journaled())
        {
            return pieces.push((Piece::Memory(hot.seq, message.clone()), redelivered));
        }
        if let Some((Piece::Disk(run), flag)) = pieces.last_mut()
            && *flag == redelivered
            && run.extend(hot.seq, hot.location)
        {
            return;
        }
        let run = Run {
            first: hot.seq,
            location: hot.location,
            count: 1,
            span: 0,
        };
        pieces.push((Piece::Disk(run), redelivered));
    }

    /// The queue's id.
    pub fn id(&self) -> QueueId {
        self.id
    }

    /// The sequence number of the queue's next message.
    pub fn next_seq(&self) -> Seq {
        self.next_seq
    }

    /// The number of captured messages.
    pub fn messages(&self) -> u64 {
        let count = |(piece, _): &(Piece, bool)| match piece {
            Piece::Disk(run) => u64::from(run.count),
            Piece::Memory(..) => 1,
        };
        let of_level =
            |level: &Level| level.runs.len() + level.pieces.iter().map(count).sum::<u64>();
        self.levels.iter().map(of_level).sum()
    }

    /// The position in a backup from which the messages count with their overhead, if any do: a
    /// stream's offset, or the number of the messages before it.
    pub fn overhead_position(&self) -> Option<u64> {
        let from = self.overhead_from?;
        if self.is_stream {
            return Some(from.saturating_sub(1));
        }
        let count = |(piece, _): &(Piece, bool)| match piece {
            Piece::Disk(run) => from.saturating_sub(run.first).min(run.count.into()),
            Piece::Memory(seq, _) => u64::from(*seq < from),
        };
        let of_level = |level: &Level| {
            level.runs.count_below(from) + level.pieces.iter().map(count).sum::<u64>()
        };
        Some(self.levels.iter().map(of_level).sum())
    }

    /// The segments that hold captured messages, as [`Location::segment`] gives them, with repeats.
    pub fn segments(&self) -> impl Iterator<Item = u32> {
        let pieces = self.levels.iter().flat_map(|level| &level.pieces);
        let of_pieces = pieces.filter_map(|(piece, _)| match piece {
            Piece::Disk(run) => Some(run.location.segment()),
            Piece::Memory(..) => None,
        });
        let of_runs = self.levels.iter().flat_map(|level| level.runs.segments());
        of_pieces.chain(of_runs.map(|(segment, _)| segment))
    }
}

/// A captured message's position in one queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    /// The queue.
    pub queue: QueueId,
    /// The message's sequence number in the queue.
    pub seq: Seq,
    /// The message may have been delivered from this queue.
    pub redelivered: bool,
    /// When the message expires in this queue, in milliseconds since the Unix epoch.
    pub deadline_ms: Option<u64>,
}

/// Reads one priority level of one queue in order.
#[derive(Debug)]
struct Cursor {
    /// The index of the queue's capture.
    queue: usize,
    pieces: VecDeque<(Piece, bool)>,
    runs: RunSet,
    buffer: VecDeque<(Seq, Message, bool, Location)>,
    /// The record of the last message read from disk.
    near: Location,
    /// The size of that message.
    message_bytes: usize,
    /// The most messages of the next read. It grows, because a caller may stop early.
    read_max: usize,
}

impl Cursor {
    /// Reads up to `max` messages into the buffer, if it is empty.
    fn fill(&mut self, queue: QueueId, max: usize, store: &dyn Store) -> Result<(), StoreError> {
        if !self.buffer.is_empty() {
            return Ok(());
        }
        let next_piece = self.pieces.front().map(|(piece, _)| piece.first());
        if let Some(first) = self.runs.first_seq()
            && next_piece.is_none_or(|piece| first < piece)
            && let Some(run) = self.runs.take_front(u32::MAX)
        {
            self.pieces.push_front((Piece::Disk(run), false));
        }
        let (run, redelivered) = match self.pieces.pop_front() {
            Some((Piece::Disk(run), redelivered)) => (run, redelivered),
            Some((Piece::Memory(seq, message), redelivered)) => {
                self.buffer
                    .push_back((seq, message, redelivered, Location::NONE));
                return Ok(());
            }
            None => return Ok(()),
        };
        let max = (READ_BYTES / self.message_bytes.max(1)).clamp(1, max.min(self.read_max));
        self.read_max = self.read_max.saturating_mul(16);
        let stored = crate::ready::read_run(store, queue, &run, self.near, max as u32)?;
        if let Some(last) = stored.last() {
            (self.near, self.message_bytes) = (last.location, last.message.encoded_len());
        }
        let read = stored.len() as u32;
        if read < run.count {
            let rest = Run {
                first: run.first + u64::from(read),
                count: run.count - read,
                ..run
            };
            self.pieces.push_front((Piece::Disk(rest), redelivered));
        }
        let messages = stored
            .into_iter()
            .map(|s| (s.seq, s.message, redelivered, s.location));
        self.buffer.extend(messages);
        Ok(())
    }
}

/// A message's period, its record, its publish time, and its offset in its entry. Queues that share a
/// message have equal keys.
type Key = (u64, Location, u64, u32);

/// Queues meet at a shared message only if keys ascend in each of them. The times of concurrent
/// publishers do not, and compaction reorders records. So records decide only within a period.
fn key_of(message: &Message, location: Location) -> Key {
    const PERIOD_MS: u64 = 128;
    let record = if location.is_journaled() {
        location
    } else {
        Location::NONE
    };
    let time_ms = message.time_ms();
    (time_ms / PERIOD_MS, record, time_ms, message.offset())
}

/// Reads the captures of several queues as a k-way merge by publish time.
///
/// Each priority level of each queue keeps its order. A message that is stored once for several of
/// the queues usually comes once, with all its positions. One that consumers have annotated comes
/// alone, and [carries](Message::amendment) the annotations.
#[derive(Debug)]
pub struct CaptureReader {
    queues: Vec<QueueCapture>,
    /// The index in `queues` of each queue.
    indexes: FxHashMap<QueueId, usize>,
    cursors: Vec<Cursor>,
    /// The key of each cursor's next message.
    heads: BinaryHeap<Reverse<(Key, usize)>>,
    /// Cursors that are missing from `heads` and may have further messages.
    advanced: Vec<usize>,
}

impl CaptureReader {
    /// Starts at the first messages of `queues`.
    pub fn new(mut queues: Vec<QueueCapture>) -> CaptureReader {
        let mut cursors = Vec::new();
        for (queue, capture) in queues.iter_mut().enumerate() {
            capture.returns.sort_unstable();
            for Level { mut pieces, runs } in capture.levels.drain(..) {
                if pieces.is_empty() && runs.is_empty() {
                    continue;
                }
                pieces.sort_by_key(|(piece, _)| piece.first());
                cursors.push(Cursor {
                    queue,
                    pieces: pieces.into(),
                    runs,
                    buffer: VecDeque::new(),
                    near: Location::NONE,
                    message_bytes: READ_BYTES,
                    read_max: 1,
                });
            }
        }
        CaptureReader {
            indexes: queues.iter().map(QueueCapture::id).zip(0..).collect(),
            queues,
            heads: BinaryHeap::new(),
            advanced: (0..cursors.len()).collect(),
            cursors,
        }
    }

    /// Returns the next message, and replaces the contents of `positions` with its positions. No
    /// queue is among them twice.
    ///
    /// # Errors
    /// Returns an error if a message cannot be read from the store.
    pub fn next(
        &mut self,
        store: &dyn Store,
        positions: &mut Vec<Position>,
    ) -> Result<Option<Message>, StoreError> {
        let max = (READ_AHEAD_MESSAGES / self.cursors.len().max(1)).clamp(1, 16 * 1024);
        while let Some(&at) = self.advanced.last() {
            let cursor = &mut self.cursors[at];
            cursor.fill(self.queues[cursor.queue].id, max, store)?;
            if let Some((_, message, _, location)) = cursor.buffer.front() {
                self.heads.push(Reverse((key_of(message, *location), at)));
            }
            self.advanced.pop();
        }
        positions.clear();
        let first = self.heads.peek().map(|Reverse((key, _))| *key);
        let mut found: Option<Message> = None;
        while let Some(&Reverse((_, at))) = self.heads.peek().filter(|h| Some(h.0.0) == first) {
            self.heads.pop();
            self.advanced.push(at);
            let cursor = &mut self.cursors[at];
            let (queue, Some((seq, next, ..))) =
                (&self.queues[cursor.queue], cursor.buffer.front())
            else {
                continue;
            };
            let annotated = queue.amendments.as_ref();
            let annotated = annotated.and_then(|all| all.annotations_of(*seq));
            // Only one stream has the messages of a chunk.
            let is_view = |message: &Message| message.chunk_of_view().is_some();
            let differs = |first: &Message| {
                annotated.is_some()
                    || is_view(first)
                    || is_view(next)
                    || first.op_bytes() != next.op_bytes()
            };
            if found.as_ref().is_some_and(differs) {
                // Another message has the same key. The next call returns it.
                break;
            }
            if let Some((seq, message, redelivered, _)) = cursor.buffer.pop_front() {
                positions.push(queue.position(seq, &message, redelivered));
                match annotated {
                    Some(amendment) => return Ok(Some(message.with_amendment(amendment))),
                    None => found = Some(message),
                }
            }
        }
        Ok(found)
    }
}

impl MessageState {
    /// The state of a message that `reader` has returned. `now_ms` is the capture's queue time.
    pub fn captured(
        reader: &CaptureReader,
        at: &Position,
        message: &Message,
        now_ms: u64,
    ) -> MessageState {
        let queue = reader
            .indexes
            .get(&at.queue)
            .map(|index| &reader.queues[*index]);
        let Some(queue) = queue.filter(|queue| !queue.is_stream) else {
            return MessageState::default();
        };
        let due_ms = u64::from(queue.returns_of(at.seq | RETRY_TIME)) * 1000;
        let hand_on = message.hand_on().map_or(0, |hand_on| hand_on as u8);
        let amendment = queue.amendments.as_ref().and_then(|all| all.get(at.seq));
        MessageState {
            standing: Standing::of(
                queue
                    .line_of(at.seq)
                    .map_or_else(|| queue.returns_of(at.seq), LetterState::mark),
                due_ms.saturating_sub(now_ms),
                hand_on,
            ),
            failures: amendment.map_or(0, |amendment| amendment.failures),
            requeues: amendment.map_or(0, |amendment| amendment.requeues),
            deaths: message.deaths(),
        }
    }
}

impl QueueCapture {
    fn line_of(&self, seq: Seq) -> Option<&LetterState> {
        let mut lines = self.lines.0.iter();
        Some(lines.find(|(_, line)| line.seqs.contains(seq))?.0)
    }

    fn returns_of(&self, key: Seq) -> u32 {
        let end = self.returns.partition_point(|(other, _)| *other <= key);
        let last = self.returns[..end]
            .last()
            .filter(|(other, _)| *other == key);
        last.map_or(0, |(_, count)| *count)
    }

    fn position(&self, seq: Seq, message: &Message, redelivered: bool) -> Position {
        let ttl_ms = self.ttls.of(seq).into_iter().chain(message.expiration_ms());
        let ttl_ms = ttl_ms.min().filter(|_| !self.is_stream);
        let was_delivered = !self.is_stream
            && (redelivered || seq < self.delivered_end || self.marks.contains(seq));
        Position {
            queue: self.id,
            seq,
            redelivered: was_delivered || message.may_be_again() || self.line_of(seq).is_some(),
            deadline_ms: ttl_ms.map(|ttl_ms| message.time_ms().saturating_add(ttl_ms)),
        }
    }
}
