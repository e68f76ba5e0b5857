//! The in-memory part of a group's log: entry locations and the vote.
//!
//! Journal replay builds the index at startup ([`LogIndex::replay`]), and the log storage maintains
//! it. Both use the same methods in journal order, so replay after a crash reproduces a state that
//! existed before it.
//!
//! Invariants: entries follow `purged` without a gap, locations ascend, and terms never decrease.
//! An entry takes sixteen bytes; terms are run-length encoded.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use bytes::Bytes;
use leveret_bytes::{Location, MemberId};
use leveret_storage::{Record, RecordKind, ReplayError};

use super::codec::{self, Reader};
use super::types::{LogId, Term, Vote, log_id};

/// Payload of a `Truncate` record that voids every entry, as there is no index before the first.
pub(super) const TRUNCATE_ALL: &[u8] = &[1];

/// A bound that no real log approaches. It keeps index arithmetic from overflowing.
const INDEX_MAX: u64 = 1 << 62;

#[derive(Clone, Copy, Debug)]
struct Slot {
    location: Location,
    /// Payload bytes of the log up to this entry, since the index was made.
    bytes_end: u64,
}

/// The index of one group's unpurged entries.
#[derive(Clone, Debug, Default)]
pub struct LogIndex {
    /// The member that owns the log.
    pub(super) member: Option<MemberId>,
    pub(super) vote: Option<Vote>,
    /// A lower bound on the last committed entry.
    pub(super) committed: Option<LogId>,
    purged: Option<LogId>,
    /// Index of the first slot: 0, or what follows `purged`.
    first: u64,
    slots: VecDeque<Slot>,
    /// First index and term of each run of entries of one term.
    terms: VecDeque<(u64, Term)>,
    bytes_start: u64,
    /// Locations of the truncation records after the first entry.
    barriers: VecDeque<Location>,
}

impl LogIndex {
    /// Restores an index from a checkpoint, which has the vote and the purged id but no entries.
    pub(crate) fn restored(
        member: Option<MemberId>,
        vote: Option<Vote>,
        purged: Option<LogId>,
    ) -> LogIndex {
        LogIndex {
            member,
            vote,
            purged,
            first: purged.map_or(0, |id| id.index.saturating_add(1)),
            ..LogIndex::default()
        }
    }

    /// The index of the first entry, or of the next one if the log is empty.
    pub fn first_index(&self) -> u64 {
        self.first
    }

    /// The index that the next entry gets.
    pub fn next_index(&self) -> u64 {
        self.first_index() + self.slots.len() as u64
    }

    /// The last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.purged
    }

    /// The last entry, the last purged one if there is none.
    pub fn last(&self) -> Option<LogId> {
        if self.slots.is_empty() {
            return self.purged;
        }
        self.id_of(self.next_index() - 1)
    }

    /// The vote.
    pub fn vote(&self) -> Option<Vote> {
        self.vote
    }

    /// The member whose log it is.
    pub fn member(&self) -> Option<MemberId> {
        self.member
    }

    /// Whether the log has no vote, no entry and no purged id.
    pub fn is_empty(&self) -> bool {
        self.vote.is_none() && self.last().is_none()
    }

    /// The commit hint, if the log contains or has purged that entry.
    pub fn committed(&self) -> Option<LogId> {
        self.committed
            .filter(|id| Some(*id) <= self.purged || self.id_of(id.index) == Some(*id))
    }

    fn slot(&self, index: u64) -> Option<&Slot> {
        let at = index.checked_sub(self.first_index())?;
        self.slots.get(usize::try_from(at).ok()?)
    }

    /// An entry's journal location.
    pub fn location_of(&self, index: u64) -> Option<Location> {
        self.slot(index).map(|slot| slot.location)
    }

    /// Payload bytes of an entry.
    pub fn bytes_of(&self, index: u64) -> Option<u64> {
        let before = match index.checked_sub(1).and_then(|index| self.slot(index)) {
            Some(slot) => slot.bytes_end,
            None => self.bytes_start,
        };
        self.slot(index).map(|slot| slot.bytes_end - before)
    }

    /// The id of an entry, or of the last purged one.
    pub(crate) fn id_of(&self, index: u64) -> Option<LogId> {
        if let Some(purged) = self.purged
            && purged.index == index
        {
            return Some(purged);
        }
        self.slot(index)?;
        let run = self.terms.partition_point(|(first, _)| *first <= index);
        let (_, term) = self.terms.get(run.checked_sub(1)?)?;
        Some(log_id(*term, index))
    }

    /// The last id of each term in a range. (openraft's description of the method speaks of the
    /// first; what it reads is the last, as its own tests say.)
    pub(crate) fn key_log_ids(&self, range: RangeInclusive<LogId>) -> Vec<LogId> {
        let (first, last) = range.into_inner();
        let ends = self.terms.iter().skip(1).map(|(next, _)| next - 1);
        let mut ids: Vec<LogId> = ends
            .filter(|index| (first.index..last.index).contains(index))
            .filter_map(|index| self.id_of(index))
            .collect();
        ids.push(last);
        ids
    }

    /// The location of the last truncation that has entries before it. No earlier run may extend
    /// past it.
    pub fn barrier(&self) -> Option<Location> {
        self.barriers.back().copied()
    }

    /// Whether no truncation lies in the journal between entry `index` and its predecessor.
    pub fn follows(&self, index: u64) -> bool {
        let before = index
            .checked_sub(1)
            .and_then(|index| self.location_of(index));
        let (Some(before), Some(here)) = (before, self.location_of(index)) else {
            return false;
        };
        let next = self.barriers.partition_point(|barrier| *barrier < before);
        self.barriers
            .get(next)
            .is_none_or(|barrier| *barrier > here)
    }

    /// Where replay must begin to recover all current entries, given a checkpoint with the vote and
    /// the purged id. `end` is the journal's end.
    pub(crate) fn replay_from(&self, end: Location) -> Location {
        self.slots.front().map_or(end, |slot| slot.location)
    }

    /// The last id, up to `limit`, that can be purged while keeping entries from `keep_from` on.
    pub(crate) fn purge_point(&self, keep_from: Location, limit: LogId) -> Option<LogId> {
        let count = self.slots.partition_point(|slot| slot.location < keep_from);
        let index = (self.first_index() + count as u64).checked_sub(1)?;
        self.id_of(index.min(limit.index))
            .filter(|id| Some(*id) > self.purged)
    }

    /// Whether an entry may come next. A log begins with 0; only openraft's own tests begin it
    /// elsewhere.
    pub(super) fn is_next(&self, index: u64) -> bool {
        index == self.next_index() || (self.slots.is_empty() && self.purged.is_none())
    }

    /// Appends an entry, which must satisfy [`LogIndex::is_next`].
    pub(super) fn push(&mut self, id: LogId, location: Location, bytes: usize) {
        let (term, index) = (id.leader_id.term, id.index);
        leveret_host::invariant!(
            self.slots
                .back()
                .is_none_or(|last| last.location < location),
            "entry {id} is at {location}, before its predecessor"
        );
        if self.slots.is_empty() {
            self.first = index;
        }
        if self.terms.back().is_none_or(|(_, last)| *last != term) {
            self.terms.push_back((index, term));
        }
        let before = self
            .slots
            .back()
            .map_or(self.bytes_start, |slot| slot.bytes_end);
        self.slots.push_back(Slot {
            location,
            bytes_end: before + bytes as u64,
        });
    }

    /// Removes the entries after `last`, or all for `None`. `place` locates the truncation record.
    pub(super) fn truncate_after(&mut self, last: Option<u64>, place: Location) {
        let next = last
            .map_or(0, |index| index.saturating_add(1))
            .clamp(self.first_index(), self.next_index());
        self.slots.truncate((next - self.first_index()) as usize);
        while self.terms.back().is_some_and(|(first, _)| *first >= next) {
            self.terms.pop_back();
        }
        self.barriers.push_back(place);
        self.prune_barriers();
    }

    /// Removes the entries up to `id`, which may be beyond the last entry.
    pub(super) fn purge(&mut self, id: LogId) {
        if self.purged.is_some_and(|purged| id.index <= purged.index) {
            return;
        }
        let first = self.first_index();
        let next = id.index.saturating_add(1);
        let gone = next.saturating_sub(first).min(self.slots.len() as u64);
        if let Some(last) = self.slots.drain(..gone as usize).next_back() {
            self.bytes_start = last.bytes_end;
        }
        if self.slots.capacity() > 4 * self.slots.len().max(64) {
            self.slots.shrink_to(2 * self.slots.len());
        }
        self.purged = Some(id);
        self.first = next;
        while self.terms.get(1).is_some_and(|(first, _)| *first <= next) {
            self.terms.pop_front();
        }
        if self.slots.is_empty() {
            self.terms.clear();
        } else if let Some(run) = self.terms.front_mut() {
            run.0 = run.0.max(next);
        }
        self.prune_barriers();
    }

    /// Drops the barriers before the first entry, because they separate no entries.
    fn prune_barriers(&mut self) {
        let first = self.slots.front().map(|slot| slot.location);
        while self
            .barriers
            .front()
            .is_some_and(|barrier| first.is_none_or(|first| *barrier < first))
        {
            self.barriers.pop_front();
        }
    }

    /// Replays a journal record. Records of unrelated kinds are ignored.
    ///
    /// # Errors
    /// The record is malformed or contradicts earlier records.
    pub fn replay(&mut self, record: &Record) -> Result<(), ReplayError> {
        let header = &record.header;
        let id = log_id(Term(header.term), header.index);
        if header.index > INDEX_MAX {
            return Err(format!("log index {} is out of range", header.index).into());
        }
        match header.kind {
            RecordKind::Entry => self.replay_entry(record)?,
            RecordKind::Vote => {
                let mut reader = Reader::new(&record.payload);
                let vote = codec::take_vote(&mut reader)?;
                reader.end("vote")?;
                self.vote = Some(vote);
            }
            RecordKind::Truncate => {
                let all = record.payload == TRUNCATE_ALL;
                let last = (!all).then_some(header.index);
                self.truncate_after(last, record.location);
            }
            RecordKind::Purge => {
                self.purge(id);
                if let Some(next) = self.id_of(self.first)
                    && Some(next) < self.purged
                {
                    return Err(
                        format!("entry {next} has a lower term than the purged {id}").into(),
                    );
                }
            }
            RecordKind::Commit => self.committed = self.committed.max(Some(id)),
            RecordKind::GroupCreated => {
                self.member = Some(Reader::new(&record.payload).member("member")?);
            }
            RecordKind::GroupDropped => *self = LogIndex::default(),
            _ => {}
        }
        Ok(())
    }

    fn replay_entry(&mut self, record: &Record) -> Result<(), ReplayError> {
        let header = &record.header;
        let next = self.next_index();
        if header.index < self.first_index() {
            return Ok(()); // purged since
        }
        if header.index != next {
            return Err(format!("got entry {}, expected index {next}", header.index).into());
        }
        if self
            .last()
            .is_some_and(|last| last.leader_id.term > Term(header.term))
        {
            return Err(format!("entry {next} has a lower term than its predecessor").into());
        }
        if !(1..=3).contains(&record.payload.first().copied().unwrap_or(0)) {
            return Err(format!("entry {next} has an unknown type").into());
        }
        let id = log_id(Term(header.term), header.index);
        self.push(id, record.location, record.payload.len());
        Ok(())
    }
}

/// The payload of a vote's record.
pub(super) fn encode_vote(vote: &Vote) -> Bytes {
    let mut out = Vec::with_capacity(codec::VOTE_BYTES);
    codec::put_vote(&mut out, vote);
    Bytes::from(out)
}

#[cfg(test)]
mod tests {
    use leveret_bytes::GroupId;

    use super::*;

    fn at(offset: u64) -> Location {
        Location::new(1, offset as u32 * 8)
    }

    /// Total payload bytes of the unpurged entries.
    fn bytes(index: &LogIndex) -> u64 {
        let entries = index.first_index()..index.next_index();
        entries.filter_map(|entry| index.bytes_of(entry)).sum()
    }

    fn filled() -> LogIndex {
        let mut index = LogIndex::default();
        for (place, term) in [1, 1, 2, 2, 2, 5].into_iter().enumerate() {
            index.push(
                log_id(Term(term), place as u64),
                at(place as u64),
                10 * (place + 1),
            );
        }
        index
    }

    #[test]
    fn index_tracks_term_location_and_size() {
        let index = filled();
        assert_eq!(index.last(), Some(log_id(Term(5), 5)));
        assert_eq!(index.id_of(1), Some(log_id(Term(1), 1)));
        assert_eq!(index.id_of(4), Some(log_id(Term(2), 4)));
        assert_eq!(index.id_of(6), None);
        assert_eq!(index.location_of(3), Some(at(3)));
        assert_eq!(index.bytes_of(3), Some(40));
        assert_eq!(index.bytes_of(0), Some(10));
        assert_eq!(bytes(&index), 210);
        let keys = index.key_log_ids(log_id(Term(1), 0)..=log_id(Term(5), 5));
        assert_eq!(
            keys,
            [log_id(Term(1), 1), log_id(Term(2), 4), log_id(Term(5), 5)]
        );
        let keys = index.key_log_ids(log_id(Term(2), 3)..=log_id(Term(2), 4));
        assert_eq!(keys, [log_id(Term(2), 4)]);
        assert_eq!(
            index.key_log_ids(log_id(Term(2), 3)..=log_id(Term(2), 3)),
            [log_id(Term(2), 3)]
        );
    }

    #[test]
    fn purge_keeps_later_entries() {
        let mut index = filled();
        index.purge(log_id(Term(2), 3));
        assert_eq!((index.first_index(), index.next_index()), (4, 6));
        assert_eq!(index.id_of(3), Some(log_id(Term(2), 3)));
        assert_eq!(index.id_of(2), None);
        assert_eq!(index.id_of(4), Some(log_id(Term(2), 4)));
        assert_eq!(bytes(&index), 110);
        index.purge(log_id(Term(1), 1));
        assert_eq!(index.purged(), Some(log_id(Term(2), 3)));
        index.purge(log_id(Term(7), 100));
        assert_eq!(index.last(), Some(log_id(Term(7), 100)));
        index.push(log_id(Term(7), 101), at(9), 1);
        assert_eq!(index.id_of(101), Some(log_id(Term(7), 101)));
        assert_eq!(bytes(&index), 1);
    }

    #[test]
    fn replay_refuses_a_purge_of_a_later_term_than_the_next_entry() {
        let purge = |term| Record {
            header: leveret_storage::RecordHeader {
                kind: RecordKind::Purge,
                flags: 0,
                group: GroupId(256),
                index: 2,
                term,
                len: 0,
                durable: Location::ZERO,
            },
            location: at(6),
            payload: Bytes::new(),
        };
        assert!(filled().replay(&purge(2)).is_ok());
        assert!(filled().replay(&purge(3)).is_err());
    }

    #[test]
    fn truncation_sets_barrier() {
        let mut index = filled();
        index.truncate_after(Some(2), at(6));
        assert_eq!(index.last(), Some(log_id(Term(2), 2)));
        index.push(log_id(Term(6), 3), at(7), 1);
        index.push(log_id(Term(6), 4), at(8), 1);
        assert_eq!(index.barrier(), Some(at(6)));
        assert!(index.follows(2) && !index.follows(3) && index.follows(4));
        assert!(!index.follows(0) && !index.follows(5));
        index.truncate_after(Some(3), at(9));
        index.push(log_id(Term(8), 4), at(10), 1);
        assert!(!index.follows(3) && !index.follows(4));
        index.purge(log_id(Term(2), 2));
        assert!(!index.follows(4));
        index.purge(log_id(Term(6), 3));
        assert_eq!(index.barrier(), None);
        index.truncate_after(None, at(11));
        assert_eq!(index.last(), Some(log_id(Term(6), 3)));
    }

    #[test]
    fn purge_point_follows_locations() {
        let index = filled();
        let limit = log_id(Term(5), 5);
        let places: Vec<_> = index.slots.iter().map(|slot| slot.location).collect();
        let (end, last) = (at(1000), places[places.len() - 1]);
        assert_eq!(index.purge_point(end, limit), Some(log_id(Term(5), 5)));
        assert_eq!(index.purge_point(last, limit), Some(log_id(Term(2), 4)));
        assert_eq!(
            index.purge_point(places[places.len() - 2], limit),
            Some(log_id(Term(2), 3))
        );
        assert_eq!(
            index.purge_point(end, log_id(Term(2), 2)),
            Some(log_id(Term(2), 2))
        );
        assert_eq!(index.purge_point(places[0], limit), None);
        assert_eq!(index.replay_from(at(50)), at(0));
        assert_eq!(LogIndex::default().replay_from(at(50)), at(50));
    }
}
