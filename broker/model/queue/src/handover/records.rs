//! The encoding of [`Notes`]. Log entries, checkpoints and backups use the same records.
//!
//! ```text
//! records := { tag u8, length, body }*, 0 u8        the end of the input also ends them
//! tag 1  Planned     delivered_below, doubted_below, idle_ms, priority turn,
//!                    3 × { count, count × number }: requeued messages, keys, consumers
//!                    optionally the waits: sum_ms, max_ms, 14 × count
//!                    it replaces the delivery watermark, and removes all marks
//!     2  Taken       removes Planned
//!     3  Marks       { first sequence number / 64, 64 bits }*
//!     4  Counters    the ten fields of `Counters`
//!     5  Tokens      now_ms, the queue's bucket, that of any key, { key digest, bucket }*
//!     6  NoTokens    removes all buckets
//!     7  Horizon     raises the horizon of expired dead letters
//!     8  Sequence    id, the bytes of a reference: raises a publisher's highest publishing id
//!     9  Offset      offset, the bytes of a reference: stores an offset
//!    10  NoOffset    the bytes of a reference: removes its offset
//!    11  Floor       raises the lowest sequence number of a stream's new messages
//!    12  ByteBound   a stream's references are bounded by their bytes, and not by their number
//!    13  Skipped     first id, last id, the bytes of a reference: a publisher has skipped these ids
//!    14  Unskipped   id, the bytes of a reference: the stream has stored this skipped id
//!    16  Bounds      delivered_below, count, count × the bound of a priority level
//!                    optionally a gap: its start, its end, and its expected messages as in Marks
//!    17  Overhead    the first sequence number that counts, the overhead of the live messages
//!    18  Hold        the id and the held settles of `transaction/record.rs`, with its fixed widths
//!    19  HoldEnded   that id
//!    20  Letter      sequence number, body bytes, overhead, a state of `letters.rs`: moves one dead
//!                    letter into the line of that state
//!    21  Line        the body bytes and the overhead of a whole line, its state,
//!                    { distance from the previous range, count }*: adds letters to it
//! ```
//! All other numbers after a tag are varints. Further state takes a new tag, behind a new version: an
//! unknown tag is an error, because a replica that skipped it would differ from its peers.

use std::sync::Arc;

use leveret_bytes::ByteReader;

use super::delivered::WORD_SEQS;
use super::letters::{LetterState, LoggedLines, Size, letter_numbers};
use super::{Gap, Notes, Planned, SeqSet, StoredBounds, TURNS_MAX, Tokens, Turns};
use crate::activity::WaitTimes;
use crate::dispatch::Bucket;
use crate::overhead::OverheadCount;
use crate::streams::tracking::{Change, REFERENCE_BYTES_MAX, Tracking};
use crate::transaction::{HeldSettles, TransactionId};
use crate::{Counters, EntryError, Seq, varint};

const END: u8 = 0;
const PLANNED: u8 = 1;
const TAKEN: u8 = 2;
const MARKS: u8 = 3;
const COUNTERS: u8 = 4;
const TOKENS: u8 = 5;
const NO_TOKENS: u8 = 6;
const HORIZON: u8 = 7;
const SEQUENCE: u8 = 8;
const OFFSET: u8 = 9;
const NO_OFFSET: u8 = 10;
const FLOOR: u8 = 11;
const BYTE_BOUND: u8 = 12;
const SKIPPED: u8 = 13;
const UNSKIPPED: u8 = 14;
const BOUNDS: u8 = 16;
const OVERHEAD: u8 = 17;
const HOLD: u8 = 18;
const HOLD_ENDED: u8 = 19;
const LETTER: u8 = 20;
const LINE: u8 = 21;

pub(crate) const TAKEN_RECORD: &[u8] = &[TAKEN, 0];
pub(crate) const NO_TOKENS_RECORD: &[u8] = &[NO_TOKENS, 0];

/// The most keys in one record. Each takes up to 20 bytes.
const RECORD_KEYS: usize = 3000;
/// The most references in one piece. Each takes up to 278 bytes.
const PIECE_REFERENCES: usize = 230;
/// Sums of counters up to this value cannot overflow.
const COUNT_MAX: u64 = 1 << 60;

fn record(tag: u8, numbers: impl IntoIterator<Item = u64>) -> Vec<u8> {
    named_record(tag, numbers, &[])
}

fn named_record(tag: u8, numbers: impl IntoIterator<Item = u64>, name: &[u8]) -> Vec<u8> {
    let (mut record, mut body) = (vec![tag], Vec::new());
    numbers
        .into_iter()
        .for_each(|number| varint::put(&mut body, number));
    body.extend_from_slice(name);
    varint::put(&mut record, body.len() as u64);
    record.extend(body);
    record
}

fn set_numbers(set: &SeqSet) -> impl Iterator<Item = u64> {
    set.words().flat_map(|(at, bits)| [at, bits])
}

/// Adds the rest of `body` to `set`.
fn read_set(body: &mut ByteReader<'_>, set: &mut SeqSet) -> Result<(), EntryError> {
    while !body.is_empty() {
        let at = read_up_to(body, Seq::MAX / WORD_SEQS)?;
        set.insert_word(at, body.varint()?);
    }
    Ok(())
}

pub(crate) fn marks(marks: &SeqSet) -> Vec<u8> {
    record(MARKS, set_numbers(marks))
}

fn hold((id, settles): (&TransactionId, &HeldSettles)) -> Vec<u8> {
    let mut body = Vec::new();
    id.encode(&mut body);
    settles.encode(&mut body);
    named_record(HOLD, [], &body)
}

pub(crate) fn hold_ended(id: TransactionId) -> Vec<u8> {
    let mut body = Vec::with_capacity(24);
    id.encode(&mut body);
    named_record(HOLD_ENDED, [], &body)
}

pub(crate) fn letter(seq: Seq, size: Size, state: &LetterState) -> Vec<u8> {
    record(LETTER, letter_numbers(seq, size, state))
}

pub(crate) fn lines(lines: &LoggedLines) -> impl Iterator<Item = Vec<u8>> + use<> {
    let bodies = lines.line_numbers().into_iter();
    bodies.map(|numbers| record(LINE, numbers))
}

pub(crate) fn horizon(queue_ms: u64) -> Vec<u8> {
    record(HORIZON, [queue_ms])
}

pub(crate) fn bounds(
    StoredBounds {
        delivered_below,
        ends,
        gap,
    }: &StoredBounds,
) -> Vec<u8> {
    let head = [*delivered_below, ends.len() as u64];
    let gap = gap.iter().flat_map(|gap| {
        [gap.seqs.start, gap.seqs.end]
            .into_iter()
            .chain(set_numbers(&gap.expected))
    });
    record(
        BOUNDS,
        head.into_iter().chain(ends.iter().copied()).chain(gap),
    )
}

fn read_gap(body: &mut ByteReader<'_>) -> Result<Option<Arc<Gap>>, EntryError> {
    if body.is_empty() {
        return Ok(None);
    }
    let (seqs, mut expected) = (body.varint()?..body.varint()?, SeqSet::default());
    read_set(body, &mut expected)?;
    Ok(Some(Arc::new(Gap { seqs, expected })))
}

pub(crate) fn counters(mut counters: Counters) -> Vec<u8> {
    record(COUNTERS, counters.fields_mut().map(|count| *count))
}

/// The buckets of the queue and of the `changed` keys.
pub(crate) fn tokens(
    tokens: &Tokens,
    changed: impl IntoIterator<Item = (u64, Bucket)>,
    now_ms: u64,
) -> Vec<u8> {
    let Tokens {
        queue,
        any_key,
        keys: _,
    } = tokens;
    let keys = changed
        .into_iter()
        .flat_map(|(digest, bucket)| [digest, bucket.0]);
    record(TOKENS, [now_ms, queue.0, any_key.0].into_iter().chain(keys))
}

/// All buckets, in at least one record.
pub(crate) fn token_pieces(all: &Tokens) -> Vec<Vec<u8>> {
    let (mut keys, count) = (all.keys.iter(), all.keys.len().div_ceil(RECORD_KEYS).max(1));
    (0..count)
        .map(|_| tokens(all, keys.by_ref().take(RECORD_KEYS), 0))
        .collect()
}

pub(crate) fn tracking(change: Change<'_>) -> Vec<u8> {
    match change {
        Change::Skipped(name, first, last) => named_record(SKIPPED, [first, last], name),
        Change::Unskipped(name, id) => named_record(UNSKIPPED, [id], name),
        Change::Sequence(name, id) => named_record(SEQUENCE, [id], name),
        Change::Offset(name, offset) => named_record(OFFSET, [offset], name),
        Change::NoOffset(name) => named_record(NO_OFFSET, [], name),
        Change::Floor(seq) => record(FLOOR, [seq]),
        Change::BoundByBytes => vec![BYTE_BOUND, 0],
    }
}

/// All references of a stream and this floor, in pieces of at most 64 KiB.
pub(crate) fn tracking_pieces(all: &Tracking, floor: Seq) -> Vec<Vec<u8>> {
    let records = Vec::from_iter(all.changes().map(|change| match change {
        Change::Floor(_) => tracking(Change::Floor(floor)),
        other => tracking(other),
    }));
    records
        .chunks(PIECE_REFERENCES)
        .map(<[_]>::concat)
        .collect()
}

fn read_tracking<'a>(tag: u8, body: &mut ByteReader<'a>) -> Result<Change<'a>, EntryError> {
    let number = match tag {
        // Offsets are signed 64-bit integers.
        FLOOR => return Ok(Change::Floor(read_up_to(body, i64::MAX as u64)?)),
        NO_OFFSET => 0,
        _ => body.varint()?,
    };
    let last = if tag == SKIPPED { body.varint()? } else { 0 };
    let name = body.bytes(body.rest().len().min(REFERENCE_BYTES_MAX))?;
    Ok(match tag {
        SEQUENCE => Change::Sequence(name, number),
        OFFSET => Change::Offset(name, number),
        SKIPPED => Change::Skipped(name, number, last),
        UNSKIPPED => Change::Unskipped(name, number),
        _ => Change::NoOffset(name),
    })
}

fn planned(planned: &Planned) -> Vec<u8> {
    let Planned {
        delivered_below,
        doubted_below,
        idle_ms,
        turns:
            Turns {
                priority,
                requeued,
                keys,
                consumers,
            },
        waits,
    } = planned;
    let mut numbers = vec![
        *delivered_below,
        *doubted_below,
        *idle_ms,
        u64::from(*priority),
    ];
    for list in [requeued, keys, consumers] {
        numbers.push(list.len() as u64);
        numbers.extend(list);
    }
    if let Some(mut waits) = waits.as_deref().cloned() {
        numbers.extend(waits.fields().map(|number| *number));
    }
    record(PLANNED, numbers)
}

fn read_up_to(body: &mut ByteReader<'_>, max: u64) -> Result<u64, EntryError> {
    match body.varint::<u64>()? {
        number if number <= max => Ok(number),
        _ => body.malformed(),
    }
}

fn read_list(body: &mut ByteReader<'_>) -> Result<Vec<u64>, EntryError> {
    (0..read_up_to(body, TURNS_MAX as u64)?)
        .map(|_| read_up_to(body, u64::MAX))
        .collect()
}

fn read_waits(body: &mut ByteReader<'_>) -> Result<Option<Box<WaitTimes>>, EntryError> {
    if body.is_empty() {
        return Ok(None);
    }
    let mut waits = WaitTimes::default();
    for number in waits.fields() {
        *number = body.varint::<u64>()?.min(COUNT_MAX);
    }
    Ok(Some(Box::new(waits)))
}

fn read_planned(body: &mut ByteReader<'_>) -> Result<Planned, EntryError> {
    Ok(Planned {
        delivered_below: body.varint()?,
        doubted_below: body.varint()?,
        idle_ms: body.varint()?,
        turns: Turns {
            priority: body.varint()?,
            requeued: read_list(body)?,
            keys: read_list(body)?,
            consumers: read_list(body)?,
        },
        waits: read_waits(body)?,
    })
}

impl Notes {
    pub fn records(&self) -> Vec<Vec<u8>> {
        let Notes {
            marks,
            counters,
            tokens,
            horizon_ms,
            planned,
            tracking,
            bounds,
            overhead,
            holds,
            lines,
        } = self;
        let mut records = Vec::from_iter(planned.as_deref().map(self::planned));
        records.extend((!marks.is_empty()).then(|| self::marks(marks)));
        records.extend(horizon_ms.map(horizon));
        records.extend(bounds.as_deref().map(self::bounds));
        records.extend(overhead.map(|count| record(OVERHEAD, [count.from, count.bytes])));
        records.extend(holds.iter().map(hold));
        records.extend(self::lines(lines));
        records.push(self::counters(*counters));
        records.extend(tokens.as_deref().map(token_pieces).unwrap_or_default());
        if tracking.as_deref().is_some_and(Tracking::is_bound_by_bytes) {
            records.push(self::tracking(Change::BoundByBytes));
        }
        if let Some(all) = tracking {
            records.extend(tracking_pieces(all, all.floor));
        }
        records
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.records().iter().for_each(|record| out.extend(record));
        out.push(END);
    }

    pub fn decode(input: &mut ByteReader<'_>) -> Result<Notes, EntryError> {
        let mut notes = Notes::default();
        notes.apply(input)?;
        Ok(notes)
    }

    /// Applies records. Returns the new delivery watermark, if they replace it.
    pub fn apply(&mut self, input: &mut ByteReader<'_>) -> Result<Option<Seq>, EntryError> {
        let mut watermark = None;
        while let Ok(tag @ 1..) = input.u8() {
            let length = input.varint()?;
            let body = &mut ByteReader::new(input.bytes(length)?);
            match tag {
                PLANNED => {
                    let planned = self.planned.insert(Box::new(read_planned(body)?));
                    (watermark, self.marks) = (Some(planned.delivered_below), SeqSet::default());
                }
                TAKEN => self.planned = None,
                MARKS => read_set(body, &mut self.marks)?,
                COUNTERS => {
                    for count in self.counters.fields_mut() {
                        *count = body.varint::<u64>()?.min(COUNT_MAX);
                    }
                }
                TOKENS => {
                    let (tokens, now_ms) = (self.tokens.get_or_insert_default(), body.varint()?);
                    tokens.queue = Bucket(body.varint()?);
                    tokens.any_key = Bucket(body.varint()?);
                    while !body.is_empty() {
                        tokens
                            .keys
                            .set(body.varint()?, Bucket(body.varint()?), now_ms);
                    }
                }
                HORIZON => self.horizon_ms = self.horizon_ms.max(Some(body.varint()?)),
                BOUNDS => {
                    let (delivered_below, ends) = (body.varint()?, read_list(body)?);
                    self.bounds = Some(Box::new(StoredBounds {
                        delivered_below,
                        ends,
                        gap: read_gap(body)?,
                    }));
                }
                OVERHEAD => {
                    self.overhead = Some(OverheadCount {
                        from: body.varint()?,
                        bytes: body.varint::<u64>()?.min(COUNT_MAX),
                    });
                }
                HOLD => {
                    let id = TransactionId::decode(body)?;
                    self.holds.insert(id, HeldSettles::decode(body)?);
                }
                HOLD_ENDED => _ = self.holds.remove(&TransactionId::decode(body)?),
                LETTER => self.lines.apply_letter(body)?,
                LINE => self.lines.apply_line(body)?,
                NO_TOKENS => self.tokens = None,
                BYTE_BOUND => Change::BoundByBytes.apply(&mut self.tracking),
                SEQUENCE..=FLOOR | SKIPPED | UNSKIPPED => {
                    read_tracking(tag, body)?.apply(&mut self.tracking)
                }
                _ => return input.malformed(),
            }
            if !body.is_empty() {
                return input.malformed();
            }
        }
        Ok(watermark)
    }

    /// Passes the notes to a replica's digest.
    pub fn digest_words(&self, put: &mut impl FnMut(u64)) {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        put_words(&bytes, put);
    }
}

/// Passes bytes to a replica's digest.
pub(crate) fn put_words(bytes: &[u8], put: &mut impl FnMut(u64)) {
    for word in bytes.chunks(size_of::<u64>()) {
        put(word.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte)));
    }
}
