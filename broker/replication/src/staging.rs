//! What a mirror has already of a snapshot that is to come: the live messages of its own replica, and those that came with a transfer that broke.
//!
//! A message is known by its queue and number: what is applied is committed, so the two name the same message on every mirror. Neighbours in one record
//! are a run, so that memory grows with the records and not with what is in them.
//! What was staged is in this node's journal, and stays there until a snapshot is installed, or nothing came for [`KEEP`].
//!
//! It outlives the process: the group's checkpoints say in which records it is ([`Staging::encode_records`]), and start-up finds those behind
//! the checkpoint by their mark ([`leveret_cluster::STAGED`]).
//!
//! What a receiver has, as the sender is told: for each queue `queue u64 | count u32`, then `count` times `first u64 | length u32`, little-endian.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_cluster::reclaim::Live;
use leveret_queue::{Location, QueueId, Replica, Run, Seq};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// How long what was staged waits for the next transfer.
const KEEP: Duration = Duration::from_secs(600);
/// Bytes of what a receiver says that it has. What is beyond is sent again.
const HAVE_BYTES_MAX: usize = 16 << 20;
/// About what a staged message takes in its segment, for the decision which segments are mostly dead.
const MESSAGE_BYTES: u64 = 64;

/// Begins the part of a checkpoint about staged records: no index is that high.
const MARK: u64 = u64::MAX;

/// Numbers that are there, in their order, none twice.
pub type Ranges = Vec<Range<Seq>>;

/// Adds a range to ranges that end before or in it.
fn add(ranges: &mut Ranges, range: Range<Seq>) {
    match ranges.last_mut() {
        Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
        _ => ranges.push(range),
    }
}

/// In order, each number once.
fn merged(mut ranges: Ranges) -> Ranges {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut out = Ranges::new();
    for range in ranges {
        add(&mut out, range);
    }
    out
}

/// What of `range` is not in `known`, which is in order.
pub fn without(range: Range<Seq>, known: &[Range<Seq>]) -> Ranges {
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

/// The runs of a queue's live messages.
pub fn runs(replica: &Replica, queue: QueueId) -> impl Iterator<Item = Run> + '_ {
    let levels = replica.queue(queue).map(|state| state.levels.iter());
    levels
        .into_iter()
        .flatten()
        .flat_map(|level| level.runs())
        .copied()
}

/// What a run has in a range.
fn part(run: &Run, range: &Range<Seq>) -> Option<Run> {
    let (first, end) = (run.first.max(range.start), run.end().min(range.end));
    (first < end).then(|| Run {
        first,
        count: (end - first) as u32,
        ..*run
    })
}

/// What was staged of one group.
#[derive(Default)]
struct Staged {
    /// By their first numbers; each is in one record.
    runs: FxHashMap<QueueId, BTreeMap<Seq, Run>>,
    /// The records that they are in.
    records: BTreeSet<leveret_storage::Location>,
    touched: Option<Instant>,
    /// What was said to be there was not: the next snapshot is to come whole.
    whole: bool,
}

/// See the module.
#[derive(Default)]
pub struct Staging(Mutex<Staged>);

impl Staging {
    /// These messages are in the record at `at`.
    pub fn put(
        &self,
        messages: impl IntoIterator<Item = (QueueId, Seq)>,
        at: leveret_storage::Location,
    ) {
        let mut staged = self.0.lock();
        let place = Location(at.to_u64());
        for (queue, seq) in messages {
            staged.records.insert(at);
            let runs = staged.runs.entry(queue).or_default();
            let before = runs.range_mut(..=seq).next_back();
            if let Some((_, run)) = before
                // It came before, or lies beside the last one.
                && (run.end() > seq || run.location == place && run.extend(seq, place))
            {
                continue;
            }
            let run = Run {
                first: seq,
                location: place,
                count: 1,
                span: 0,
            };
            runs.insert(seq, run);
        }
        staged.touched = Some(Instant::now());
    }

    /// The last record that was staged.
    pub fn last(&self) -> Option<leveret_storage::Location> {
        self.0.lock().records.last().copied()
    }

    /// Where what was staged is, for a checkpoint: nothing, or `2^64 - 1 u64 | records u64`, and of each record
    /// `location u64`, little-endian. No checkpoint begins with that number otherwise.
    pub fn encode_records(&self) -> Vec<u8> {
        let staged = self.0.lock();
        if staged.records.is_empty() {
            return Vec::new();
        }
        let mut out = MARK.to_le_bytes().to_vec();
        out.extend_from_slice(&(staged.records.len() as u64).to_le_bytes());
        for at in &staged.records {
            out.extend_from_slice(&at.to_u64().to_le_bytes());
        }
        out
    }

    /// Where the messages of a queue with these numbers are, of those that were staged: in their order.
    pub fn places(&self, queue: QueueId, range: Range<Seq>) -> Vec<Run> {
        let staged = self.0.lock();
        let Some(runs) = staged.runs.get(&queue) else {
            return Vec::new();
        };
        let before = runs.range(..range.start).next_back();
        let from = runs.range(range.start..range.end);
        let of = before.into_iter().chain(from);
        of.filter_map(|(_, run)| part(run, &range)).collect()
    }

    /// A snapshot was installed: nothing of it is needed any more.
    pub fn clear(&self) {
        *self.0.lock() = Staged::default();
    }

    /// Something was not there: the next snapshot is to come whole.
    pub fn distrust(&self) {
        *self.0.lock() = Staged {
            whole: true,
            ..Staged::default()
        };
    }

    /// Adds the segments that what was staged is in.
    pub fn live(&self, out: &mut BTreeMap<u32, Live>) {
        let mut staged = self.0.lock();
        if staged.touched.is_some_and(|at| at.elapsed() >= KEEP) {
            *staged = Staged::default();
        }
        for run in staged.runs.values().flat_map(|runs| runs.values()) {
            let live = out.entry(run.location.segment()).or_default();
            live.messages += u64::from(run.count);
            live.bytes += u64::from(run.count) * MESSAGE_BYTES;
        }
    }

    /// What is here already, of the own replica and of what was staged.
    pub fn have(&self, own: &Replica) -> Bytes {
        let staged = self.0.lock();
        let mut queues: BTreeMap<QueueId, Ranges> = BTreeMap::new();
        if !staged.whole {
            for (queue, _) in own.queues() {
                let ranges: Ranges = runs(own, queue).map(|run| run.first..run.end()).collect();
                queues.insert(queue, ranges);
            }
            for (queue, runs) in &staged.runs {
                let ranges = queues.entry(*queue).or_default();
                ranges.extend(runs.values().map(|run| run.first..run.end()));
            }
        }
        encode(queues)
    }
}

/// What [`Staging::encode_records`] put in front of a checkpoint, and what is behind it.
///
/// # Errors
/// It ends too early.
pub fn decode_records(bytes: &[u8]) -> io::Result<(Vec<leveret_storage::Location>, &[u8])> {
    let short = || io::Error::other("a checkpoint ends within its staged records");
    let Some((mark, rest)) = bytes.split_first_chunk::<8>() else {
        return Ok((Vec::new(), bytes));
    };
    if u64::from_le_bytes(*mark) != MARK {
        return Ok((Vec::new(), bytes));
    }
    let (count, rest) = rest.split_first_chunk::<8>().ok_or_else(short)?;
    let bytes = usize::try_from(u64::from_le_bytes(*count))
        .ok()
        .and_then(|count| count.checked_mul(8))
        .ok_or_else(short)?;
    let (places, rest) = rest.split_at_checked(bytes).ok_or_else(short)?;
    let records = places.chunks_exact(8).filter_map(|place| {
        let place = u64::from_le_bytes(place.try_into().ok()?);
        Some(leveret_storage::Location::from_u64(place))
    });
    Ok((records.collect(), rest))
}

fn encode(queues: BTreeMap<QueueId, Ranges>) -> Bytes {
    let mut out = Vec::new();
    for (queue, ranges) in queues {
        let mut ranges = merged(ranges);
        let room = (HAVE_BYTES_MAX - out.len().min(HAVE_BYTES_MAX)) / 12;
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

/// What a receiver has.
///
/// # Errors
/// These bytes do not say.
pub fn decode(have: &[u8]) -> io::Result<FxHashMap<QueueId, Ranges>> {
    let short = || io::Error::other("what a mirror has cannot be understood");
    let mut queues = FxHashMap::default();
    let mut rest = have;
    while !rest.is_empty() {
        let (queue, behind) = rest.split_first_chunk::<8>().ok_or_else(short)?;
        let (count, behind) = behind.split_first_chunk::<4>().ok_or_else(short)?;
        rest = behind;
        let mut ranges = Ranges::new();
        for _ in 0..u32::from_le_bytes(*count) {
            let (first, behind) = rest.split_first_chunk::<8>().ok_or_else(short)?;
            let (length, behind) = behind.split_first_chunk::<4>().ok_or_else(short)?;
            rest = behind;
            let first = u64::from_le_bytes(*first);
            let end = first.checked_add(u64::from(u32::from_le_bytes(*length)));
            ranges.push(first..end.ok_or_else(short)?);
        }
        queues.insert(u64::from_le_bytes(*queue), merged(ranges));
    }
    Ok(queues)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u32) -> leveret_storage::Location {
        leveret_storage::Location::new(7, offset)
    }

    #[test]
    fn what_is_had_is_told_and_left_out() {
        let staging = Staging::default();
        for seq in [4, 5, 9, 6] {
            staging.put([(1, seq)], at(seq as u32 * 8));
        }
        staging.put([(3, 1)], at(8));
        let have = staging.have(&Replica::new());
        let queues = decode(&have).expect("ranges");
        assert_eq!(queues[&1], vec![4..7, 9..10]);
        assert_eq!(queues[&3], vec![1..2]);
        assert_eq!(without(0..12, &queues[&1]), vec![0..4, 7..9, 10..12]);
        assert_eq!(without(5..7, &queues[&1]), Ranges::new());
        assert_eq!(without(7..9, &queues[&1]), vec![7..9]);
        assert_eq!(without(2..3, &[]), vec![2..3]);
        for cut in 1..have.len() {
            assert!(decode(&have[..cut]).is_err() || cut == 36, "{cut}");
        }
    }

    /// Of queue 1: numbers, and the offset of the record that they are in.
    fn places(staging: &Staging, range: Range<Seq>) -> Vec<(Range<Seq>, u32)> {
        let runs = staging.places(1, range);
        let place = |run: Run| (run.first..run.end(), run.location.offset());
        runs.into_iter().map(place).collect()
    }

    #[test]
    fn neighbours_in_a_record_are_one_run() {
        let staging = Staging::default();
        staging.put((10..1000).map(|seq| (1, seq)), at(64));
        staging.put((1000..2000).map(|seq| (1, seq)), at(128));
        // Sent again; and what lies in another order.
        staging.put((500..600).map(|seq| (1, seq)), at(192));
        staging.put([5, 3, 4, 6].map(|seq| (1, seq)), at(256));
        assert_eq!(
            places(&staging, 0..5000),
            [(3..5, 256), (5..7, 256), (10..1000, 64), (1000..2000, 128)]
        );
        assert_eq!(
            places(&staging, 900..1001),
            [(900..1000, 64), (1000..1001, 128)]
        );
        assert!(places(&staging, 7..10).is_empty());
        let mut live = BTreeMap::new();
        staging.live(&mut live);
        assert_eq!(live[&7].messages, 1994);
    }

    #[test]
    fn what_was_staged_stays_until_it_is_installed_or_found_wrong() {
        let staging = Staging::default();
        staging.put([(1, 4)], at(64));
        assert_eq!(places(&staging, 0..9), [(4..5, 64)]);
        let mut live = BTreeMap::new();
        staging.live(&mut live);
        assert_eq!(live.keys().copied().collect::<Vec<_>>(), [7]);
        assert_eq!(staging.last(), Some(at(64)));
        staging.distrust();
        staging.put([(1, 5)], at(72));
        assert!(staging.have(&Replica::new()).is_empty());
        staging.clear();
        staging.put([(1, 5)], at(72));
        assert!(!staging.have(&Replica::new()).is_empty());
    }

    #[test]
    fn a_checkpoint_says_in_which_records_it_is() {
        let staging = Staging::default();
        assert!(staging.encode_records().is_empty());
        staging.put([(1, 4), (2, 7)], at(64));
        staging.put([(1, 5)], at(128));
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
        // As all checkpoints were before.
        let plain = [7u64.to_le_bytes().to_vec(), b"replica".to_vec()].concat();
        let (records, rest) = decode_records(&plain).expect("none");
        assert_eq!((records.len(), rest), (0, &plain[..]));
    }
}
