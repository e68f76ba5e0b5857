//! Tracks which messages of an incoming snapshot a replica already has, so that a transfer can
//! resume.
//!
//! A message is identified by queue and sequence number. Only committed entries are applied, so the
//! pair names the same message on every replica. Messages received in a transfer are *staged*: they
//! stay in the local journal until a snapshot is installed, or until no chunk has arrived for
//! [`RETENTION`]. Consecutive messages in one record form a run, so memory grows with the number of
//! records and not of messages.
//!
//! Staged messages survive a restart. Checkpoints list their records ([`Staging::encode_records`]),
//! and recovery finds later records by the [`leveret_cluster::STAGED`] mark.
//!
//! The receiver sends its *inventory*, the staged messages plus the live ones of its own replica,
//! to the sender. For each queue it has `queue u64 | count u32`, then `count` times `first u64 |
//! length u32`, little-endian.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::{ByteReader, Invalid, Location, QueueId};
use leveret_cluster::log::reclaim::Live;
use leveret_host::Age;
use leveret_queue::{Replica, Run, RunSet, Seq};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// How long staged messages are kept for the next transfer.
const RETENTION: Duration = Duration::from_secs(600);
/// Size limit of an inventory, in bytes. Messages that do not fit into it are sent again.
const INVENTORY_BYTES_MAX: usize = 16 << 20;
/// Estimated size of a staged message in its segment.
const MESSAGE_BYTES: u64 = 64;

/// Marks the list of staged records at the start of a checkpoint. No log index is this high.
const MARK: u64 = u64::MAX;

/// Sorted, disjoint ranges of sequence numbers.
pub(crate) type Ranges = Vec<Range<Seq>>;

/// Appends a range, merging it with the last one if they touch. Ranges must come in order of their
/// starts.
fn add(ranges: &mut Ranges, range: Range<Seq>) {
    match ranges.last_mut() {
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// Sorts ranges and merges those that touch or overlap.
fn merged(mut ranges: Ranges) -> Ranges {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut out = Ranges::new();
    for range in ranges {
        add(&mut out, range);
    }
    out
}

/// The sequence numbers of runs. Runs that follow each other without a gap become one range.
fn joined(runs: impl Iterator<Item = Run>) -> Ranges {
    let mut ranges = Ranges::new();
    for run in runs {
        match ranges.last_mut() {
            Some(last) if last.end == run.first => last.end = run.end(),
            _ => ranges.push(run.first..run.end()),
        }
    }
    ranges
}

/// Returns the parts of `range` that are not in `known`, which must be sorted.
pub(crate) fn subtract(range: Range<Seq>, known: &[Range<Seq>]) -> Ranges {
    let mut out = Ranges::new();
    let mut from = range.start;
    let first = known.partition_point(|k| k.end <= range.start);
    for k in known.iter().skip(first) {
        if k.start >= range.end {
            break;
        }
        if from < k.start {
            out.push(from..k.start);
        }
        from = k.end;
    }
    if from < range.end {
        out.push(from..range.end);
    }
    out
}

/// Iterates over a queue's live messages as runs: consecutive messages in one journal record.
pub(crate) fn runs(replica: &Replica, queue: QueueId) -> impl Iterator<Item = Run> + '_ {
    let levels = replica.queue(queue).map(|state| state.levels.iter());
    levels.into_iter().flatten().flat_map(RunSet::iter)
}

/// Returns the part of a run that lies within `range`.
fn part(run: &Run, range: &Range<Seq>) -> Option<Run> {
    let (first, end) = (run.first.max(range.start), run.end().min(range.end));
    (first < end).then(|| Run {
        first,
        count: (end - first) as u32,
        ..*run
    })
}

/// The staged messages of one group.
#[derive(Default)]
struct Staged {
    /// Each queue's runs. A run lies within one record.
    runs: FxHashMap<QueueId, RunSet>,
    /// The journal records that hold the runs.
    records: BTreeSet<Location>,
    touched: Option<Instant>,
    /// The last inventory proved wrong, so the next snapshot must be sent in full.
    needs_full_snapshot: bool,
}

/// The messages that one group has received from snapshots that are not installed.
#[derive(Default)]
pub(crate) struct Staging(Mutex<Staged>);

impl Staging {
    /// Stages messages that were written to the record at `at`.
    pub(crate) fn put(&self, messages: impl IntoIterator<Item = (QueueId, Seq)>, at: Location) {
        let mut staged = self.0.lock();
        let place = at;
        for (queue, seq) in messages {
            staged.records.insert(at);
            let runs = staged.runs.entry(queue).or_default();
            runs.insert_behind(seq, place, place);
        }
        staged.touched = Some(leveret_host::now());
    }

    /// The location of the last staged record.
    pub(crate) fn last(&self) -> Option<Location> {
        self.0.lock().records.last().copied()
    }

    /// Encodes the locations of the staged records for a checkpoint.
    ///
    /// The result is empty if there are none. Otherwise it is `2^64 - 1 u64 | records u64`, then
    /// `location u64` for each record, little-endian. No other checkpoint starts with that number.
    pub(crate) fn encode_records(&self) -> Vec<u8> {
        let staged = self.0.lock();
        if staged.records.is_empty() {
            return Vec::new();
        }
        let mut out = MARK.to_le_bytes().to_vec();
        out.extend_from_slice(&(staged.records.len() as u64).to_le_bytes());
        for at in &staged.records {
            out.extend_from_slice(&at.0.to_le_bytes());
        }
        out
    }

    /// Returns the staged runs of a queue within `range`, in order.
    pub(crate) fn runs_in(&self, queue: QueueId, range: Range<Seq>) -> Vec<Run> {
        let staged = self.0.lock();
        let Some(runs) = staged.runs.get(&queue) else {
            return Vec::new();
        };
        let from = runs.iter_from(range.start);
        from.map_while(|run| part(&run, &range)).collect()
    }

    /// Forgets all staged messages, as after a snapshot is installed.
    pub(crate) fn clear(&self) {
        *self.0.lock() = Staged::default();
    }

    /// Forgets all staged messages and requests the next snapshot in full. Called when a snapshot
    /// turned out incomplete.
    pub(crate) fn invalidate(&self) {
        *self.0.lock() = Staged {
            needs_full_snapshot: true,
            ..Staged::default()
        };
    }

    /// Adds the staged messages to `out`, by segment. First forgets them if they have expired.
    pub(crate) fn live(&self, out: &mut BTreeMap<u32, Live>) {
        let mut staged = self.0.lock();
        if staged.touched.is_some_and(|at| at.age() >= RETENTION) {
            *staged = Staged::default();
        }
        for (segment, messages) in staged.runs.values().flat_map(RunSet::segments) {
            let live = out.entry(segment).or_default();
            live.messages += messages;
            live.bytes += messages * MESSAGE_BYTES;
        }
    }

    /// Encodes the inventory: the live messages of `own` and the staged ones.
    pub(crate) fn inventory(&self, own: &Replica) -> Bytes {
        let staged = self.0.lock();
        let mut queues: BTreeMap<QueueId, Ranges> = BTreeMap::new();
        if !staged.needs_full_snapshot {
            for (queue, _) in own.queues() {
                queues.insert(queue, joined(runs(own, queue)));
            }
            for (queue, runs) in &staged.runs {
                let ranges = queues.entry(*queue).or_default();
                ranges.extend(joined(runs.iter()));
            }
        }
        encode(queues)
    }
}

/// Splits a checkpoint into the locations written by [`Staging::encode_records`] and the rest.
///
/// # Errors
/// Returns an error if the list is truncated.
pub(crate) fn decode_records(bytes: &[u8]) -> io::Result<(Vec<Location>, &[u8])> {
    let short = |_| io::Error::other("a checkpoint is truncated in its staged records");
    let mut input = ByteReader::new(bytes);
    if input.u64() != Ok(MARK) {
        return Ok((Vec::new(), bytes));
    }
    let count = input.u64().map_err(short)?;
    let records = (0..count).map(|_| input.u64().map(Location));
    let records = records.collect::<Result<_, _>>().map_err(short)?;
    Ok((records, input.rest()))
}

fn encode(queues: BTreeMap<QueueId, Ranges>) -> Bytes {
    let mut out = Vec::new();
    for (queue, ranges) in queues {
        let mut ranges = merged(ranges);
        let room = (INVENTORY_BYTES_MAX - out.len().min(INVENTORY_BYTES_MAX)) / 12;
        ranges.truncate(room.saturating_sub(1));
        ranges.retain(|range| u32::try_from(range.end - range.start).is_ok());
        if ranges.is_empty() {
            continue;
        }
        out.extend_from_slice(&queue.to_le_bytes());
        out.extend_from_slice(&(ranges.len() as u32).to_le_bytes());
        for range in ranges {
            out.extend_from_slice(&range.start.to_le_bytes());
            out.extend_from_slice(&((range.end - range.start) as u32).to_le_bytes());
        }
    }
    Bytes::from(out)
}

/// Decodes a receiver's inventory.
///
/// # Errors
/// Returns an error if the inventory is truncated or a range overflows.
pub(crate) fn decode(have: &[u8]) -> io::Result<FxHashMap<QueueId, Ranges>> {
    let short = |_| io::Error::other("malformed list of a follower's messages");
    let mut queues = FxHashMap::default();
    let mut input = ByteReader::new(have);
    while !input.is_empty() {
        let queue = QueueId(input.u64().map_err(short)?);
        let ranges = (0..input.u32().map_err(short)?).map(|_| {
            let first = input.u64()?;
            let end = first.checked_add(input.u32()?.into());
            Ok(first..end.ok_or(Invalid(input.offset()))?)
        });
        let ranges = ranges.collect::<Result<_, _>>().map_err(short)?;
        queues.insert(queue, merged(ranges));
    }
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u32) -> Location {
        Location::new(7, offset)
    }

    #[test]
    fn inventory_round_trips_and_is_subtracted_from_ranges() {
        let staging = Staging::default();
        for seq in [4, 5, 9, 6] {
            staging.put([(QueueId(1), seq)], at(seq as u32 * 8));
        }
        staging.put([(QueueId(3), 1)], at(8));
        let have = staging.inventory(&Replica::new());
        let queues = decode(&have).expect("ranges");
        assert_eq!(queues[&QueueId(1)], vec![4..7, 9..10]);
        assert_eq!(queues[&QueueId(3)], vec![1..2]);
        assert_eq!(
            subtract(0..12, &queues[&QueueId(1)]),
            vec![0..4, 7..9, 10..12]
        );
        assert_eq!(subtract(5..7, &queues[&QueueId(1)]), Ranges::new());
        assert_eq!(subtract(7..9, &queues[&QueueId(1)]), vec![7..9]);
        assert_eq!(subtract(2..3, &[]), vec![2..3]);
        for cut in 1..have.len() {
            assert!(decode(&have[..cut]).is_err() || cut == 36, "{cut}");
        }
    }

    /// The staged runs of queue 1, as (sequence numbers, record offset).
    fn runs_in(staging: &Staging, range: Range<Seq>) -> Vec<(Range<Seq>, u32)> {
        let runs = staging.runs_in(QueueId(1), range);
        let place = |run: Run| (run.first..run.end(), run.location.offset());
        runs.into_iter().map(place).collect()
    }

    #[test]
    fn consecutive_messages_in_a_record_form_one_run() {
        let staging = Staging::default();
        staging.put((10..1000).map(|seq| (QueueId(1), seq)), at(64));
        staging.put((1000..2000).map(|seq| (QueueId(1), seq)), at(128));
        // Duplicates, then messages out of order.
        staging.put((500..600).map(|seq| (QueueId(1), seq)), at(192));
        staging.put([5, 3, 4, 6].map(|seq| (QueueId(1), seq)), at(256));
        assert_eq!(
            runs_in(&staging, 0..5000),
            [(3..5, 256), (5..7, 256), (10..1000, 64), (1000..2000, 128)]
        );
        assert_eq!(
            runs_in(&staging, 900..1001),
            [(900..1000, 64), (1000..1001, 128)]
        );
        assert!(runs_in(&staging, 7..10).is_empty());
        let mut live = BTreeMap::new();
        staging.live(&mut live);
        assert_eq!(live[&7].messages, 1994);
    }

    #[test]
    fn staged_messages_stay_until_cleared_or_distrusted() {
        let staging = Staging::default();
        staging.put([(QueueId(1), 4)], at(64));
        assert_eq!(runs_in(&staging, 0..9), [(4..5, 64)]);
        let mut live = BTreeMap::new();
        staging.live(&mut live);
        assert_eq!(live.keys().copied().collect::<Vec<_>>(), [7]);
        assert_eq!(staging.last(), Some(at(64)));
        staging.invalidate();
        staging.put([(QueueId(1), 5)], at(72));
        assert!(staging.inventory(&Replica::new()).is_empty());
        staging.clear();
        staging.put([(QueueId(1), 5)], at(72));
        assert!(!staging.inventory(&Replica::new()).is_empty());
    }

    #[test]
    fn checkpoint_lists_the_staged_records() {
        let staging = Staging::default();
        assert!(staging.encode_records().is_empty());
        staging.put([(QueueId(1), 4), (QueueId(2), 7)], at(64));
        staging.put([(QueueId(1), 5)], at(128));
        staging.put([], at(192));
        let mut bytes = staging.encode_records();
        bytes.extend_from_slice(b"what follows");
        let (records, rest) = decode_records(&bytes).expect("records");
        assert_eq!(
            (&records[..], rest),
            (&[at(64), at(128)][..], &b"what follows"[..])
        );
        for end in 8..32 {
            assert!(decode_records(&bytes[..end]).is_err(), "{end}");
        }
        // A checkpoint without staged records.
        let plain = [7u64.to_le_bytes().to_vec(), b"replica".to_vec()].concat();
        let (records, rest) = decode_records(&plain).expect("none");
        assert_eq!((records.len(), rest), (0, &plain[..]));
    }
}
