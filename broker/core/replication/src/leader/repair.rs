//! Copies live messages from a replica that can read them to one that cannot.
//!
//! A queue id and a sequence number name the same message on every replica. The answer to a request
//! for a range of numbers is:
//!
//! ```text
//! end u64 | count u64 | of each unreadable range: first u64, end u64 | an entry of relocated messages
//! ```

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bytes::{BufMut, Bytes};
use leveret_bytes::{Location, QueueId};
use leveret_cluster::raft::codec::{Malformed, Reader};
use leveret_cluster::raft::types::{LogId, Term, log_id};
use leveret_cluster::{METADATA_GROUP, STAGED};
use leveret_queue::entry::batch::{is_batch, read_messages};
use leveret_queue::{EntryBuilder, QueueState, Run, Seq, Stored};
use leveret_storage::{ReadError, RecordKind, Verify};

use super::ReplicatedGroup;
use crate::staging::subtract;

/// An answer ends with the message that makes it this large.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Limit on the messages of one answer, readable or not.
const ANSWER_MESSAGES_MAX: u64 = 4096;

/// A replica's copies of the messages of one queue in a range of sequence numbers.
#[derive(Clone, Debug, Default)]
pub struct Copies {
    /// The answer covers the requested range up to this number, exclusive.
    pub end: Seq,
    /// The messages that are live on that replica and that it cannot read, or that it has never
    /// received, in ascending order.
    pub unreadable: Vec<Range<Seq>>,
    entry: Bytes,
}

impl Copies {
    /// The bytes of the answer.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64_le(self.end);
        out.put_u64_le(self.unreadable.len() as u64);
        for range in &self.unreadable {
            out.put_u64_le(range.start);
            out.put_u64_le(range.end);
        }
        out.extend_from_slice(&self.entry);
        out
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// The bytes are not an answer.
    pub fn decode(bytes: &Bytes) -> Result<Copies, Malformed> {
        let (mut reader, what) = (Reader::new(bytes), "answer with messages");
        let end = reader.u64(what)?;
        let mut unreadable = Vec::new();
        for _ in 0..reader.u64(what)? {
            unreadable.push(reader.u64(what)?..reader.u64(what)?);
        }
        Ok(Copies {
            end,
            unreadable,
            entry: bytes.slice_ref(reader.rest()),
        })
    }

    fn add_unreadable(&mut self, range: Range<Seq>) {
        match self.unreadable.last_mut() {
            _ if range.is_empty() => {}
            Some(last) if last.end == range.start => last.end = range.end,
            _ => self.unreadable.push(range),
        }
    }

    /// The messages that every one of `answers` reports as unreadable.
    pub fn unreadable_in_all(answers: &[Copies]) -> Vec<Range<Seq>> {
        let intersect = |ours: Vec<Range<Seq>>, theirs: Vec<Range<Seq>>| {
            let pairs = ours.iter().flat_map(|a| theirs.iter().map(move |b| (a, b)));
            let common = pairs.map(|(a, b)| a.start.max(b.start)..a.end.min(b.end));
            common.filter(|range| !range.is_empty()).collect()
        };
        let each = answers.iter().map(|answer| answer.unreadable.clone());
        each.reduce(intersect).unwrap_or_default()
    }
}

/// The run with the lowest live number in `seqs`, cut to that range.
pub(super) fn first_run(state: &QueueState, seqs: Range<Seq>) -> Option<Run> {
    let levels = state.levels.iter();
    let runs = levels.filter_map(|level| level.first_in(seqs.start, seqs.end));
    runs.min_by_key(|run| run.first)
}

impl ReplicatedGroup {
    /// The number after the last message of `queue` that this replica has applied.
    pub fn received(&self, queue: QueueId) -> Seq {
        self.inspect_replica(|replica| replica.queue(queue).map_or(0, |state| state.next_seq))
    }

    /// Reads this replica's live messages of `queue` in `seqs`, as many as one answer holds. Blocks.
    ///
    /// # Errors
    /// A read failed for a reason other than damage, or a record cannot be decoded.
    pub fn copies(&self, queue: QueueId, seqs: Range<Seq>) -> io::Result<Copies> {
        // Without the pin, a relocation could remove a segment and make its messages seem lost.
        let _pin = self.store.pins().pin_all();
        let state = self.state.lock().replica.queue(queue).cloned();
        let mut copies = Copies::default();
        let mut entry = EntryBuilder::default();
        let (mut next, mut left) = (seqs.start, ANSWER_MESSAGES_MAX);
        while left > 0 && entry.len() < ANSWER_BYTES_MAX {
            let Some(mut run) = state.as_ref().and_then(|s| first_run(s, next..seqs.end)) else {
                next = seqs.end;
                break;
            };
            run.count = run.count.min(left as u32);
            left -= u64::from(run.count);
            next = self.copy_run(queue, &run, &mut entry, &mut copies)?;
        }
        copies.end = next;
        if !entry.is_empty() {
            copies.entry = entry.finish(None).to_bytes();
        }
        Ok(copies)
    }

    /// Like [`Self::copies`], but also lists the messages from `first` on that this replica has
    /// neither applied nor staged. Blocks.
    ///
    /// # Errors
    /// As for [`Self::copies`].
    pub fn copies_and_missing(
        &self,
        queue: QueueId,
        seqs: Range<Seq>,
        first: Seq,
    ) -> io::Result<Copies> {
        // Read these first: an installation moves the staged messages into the replica.
        let staged = self.staging().runs_in(queue, seqs.clone());
        let staged: Vec<_> = staged.iter().map(|run| run.first..run.end()).collect();
        let first = first.max(seqs.start).max(self.received(queue));
        let mut copies = self.copies(queue, seqs)?;
        let listed = copies.unreadable.last().map_or(0, |range| range.end);
        for missing in subtract(first.max(listed)..copies.end, &staged) {
            copies.add_unreadable(missing);
        }
        Ok(copies)
    }

    /// Like [`Self::copies_and_missing`], for a replica that will never apply its further log
    /// entries. `entries` are the locations of those that are known to be committed, and their
    /// messages count as copies. Blocks.
    ///
    /// # Errors
    /// As for [`Self::copies`].
    pub fn copies_with_unapplied(
        &self,
        queue: QueueId,
        seqs: Range<Seq>,
        entries: impl Iterator<Item = Location>,
    ) -> io::Result<Copies> {
        let received = self.received(queue);
        if seqs.start < received {
            return self.copies(queue, seqs.start..seqs.end.min(received));
        }
        let (mut found, mut bytes) = (Vec::<Stored>::new(), 0);
        let mut wanted = seqs.start..seqs.end.min(seqs.start.saturating_add(ANSWER_MESSAGES_MAX));
        for at in entries {
            let record = match self.store.journal().read(at) {
                Err(ReadError::Damaged(_)) => continue,
                record => record.map_err(io::Error::other)?,
            };
            let (location, before) = (at, found.len());
            // Blank entries and memberships are no batches, and have no messages.
            if is_batch(&record.payload) {
                read_messages(
                    &record.payload,
                    location,
                    queue,
                    &wanted,
                    usize::MAX,
                    &mut found,
                )
                .map_err(io::Error::other)?;
            }
            if let Some(last) = found.get(before..).and_then(<[Stored]>::last) {
                bytes += record.payload.len();
                if bytes >= ANSWER_BYTES_MAX {
                    wanted.end = last.seq + 1;
                    break;
                }
            }
        }
        let missing = self.copies_and_missing(queue, wanted, 0)?;
        let mut copies = Copies {
            end: missing.end,
            ..Copies::default()
        };
        let mut entry = EntryBuilder::default();
        for stored in &found {
            entry.relocated(&[(queue, stored.seq)], &stored.message);
        }
        let supplied: Vec<_> = found
            .iter()
            .map(|stored| stored.seq..stored.seq + 1)
            .collect();
        for range in missing.unreadable {
            subtract(range, &supplied)
                .into_iter()
                .for_each(|rest| copies.add_unreadable(rest));
        }
        if !entry.is_empty() {
            copies.entry = entry.finish(None).to_bytes();
        }
        Ok(copies)
    }

    /// The ids of the log entries that hold the live messages `seqs` of a queue, as far as their
    /// headers are intact: the last id of each term. All of them are committed. Blocks.
    pub fn entries_holding(&self, queue: QueueId, seqs: Range<Seq>) -> Vec<LogId> {
        let _pin = self.store.pins().pin_all();
        let state = self.state.lock().replica.queue(queue).cloned();
        let (mut last_indexes, mut next) = (BTreeMap::new(), seqs.start);
        while let Some(run) = state.as_ref().and_then(|s| first_run(s, next..seqs.end)) {
            next = run.end();
            let start = run.location;
            let walk = self.store.journal().walk_with(start, Verify::Headers);
            let records = walk.skipping_damage().map_while(Result::ok);
            let records = records.take_while(|record| run.covers(record.location));
            let entries = records
                .filter(|r| (r.header.kind, r.header.group) == (RecordKind::Entry, self.id()));
            let mut ids: Vec<_> = entries
                .map(|r| (r.location, r.header.term, r.header.index))
                .collect();
            // No truncation lies within a run, so the entries before its last one are committed
            // too. If the run ends otherwise, only its first record is known to hold a message.
            if ids
                .last()
                .is_some_and(|(at, ..)| at.offset() - start.offset() != run.span)
            {
                ids.retain(|(at, ..)| *at == start);
            }
            for (_, term, index) in ids {
                let last = last_indexes.entry(term).or_insert(index);
                *last = index.max(*last);
            }
        }
        last_indexes
            .into_iter()
            .map(|(term, index)| log_id(Term(term), index))
            .collect()
    }

    /// Adds the messages of a run to `entry` until it is full, and the damaged ones to `copies`.
    /// Returns the number to continue at.
    fn copy_run(
        &self,
        queue: QueueId,
        run: &Run,
        entry: &mut EntryBuilder,
        copies: &mut Copies,
    ) -> io::Result<Seq> {
        let start = run.location;
        let mut next = run.first;
        for record in self.store.journal().walk_segment(start).skipping_damage() {
            let record = record.map_err(io::Error::other)?;
            let (header, location) = (record.header, record.location);
            if !run.covers(location) {
                break;
            }
            let has_messages = match header.kind {
                RecordKind::Entry => header.group != METADATA_GROUP,
                // A staged copy belongs to a run only as its first record.
                RecordKind::Relocated => header.index != STAGED || record.location == start,
                _ => false,
            };
            let mut read: Vec<Stored> = Vec::new();
            if has_messages {
                let wanted = next..run.end();
                read_messages(
                    &record.payload,
                    location,
                    queue,
                    &wanted,
                    usize::MAX,
                    &mut read,
                )
                .map_err(io::Error::other)?;
            }
            for stored in read {
                copies.add_unreadable(next..stored.seq);
                entry.relocated(&[(queue, stored.seq)], &stored.message);
                next = stored.seq + 1;
                let is_full = entry.weight() >= ANSWER_BYTES_MAX && !entry.is_inside_chunk();
                if next == run.end() || is_full {
                    return Ok(next);
                }
            }
        }
        copies.add_unreadable(next..run.end());
        Ok(run.end())
    }

    /// Writes the messages that are unreadable in this replica's own answer, and that the peers'
    /// answers have, to the journal. Points the replica and the queue machine to them, and returns
    /// how many they are.
    ///
    /// # Errors
    /// An answer cannot be decoded, or the journal has no free space or is poisoned.
    pub fn restore_copies(
        &self,
        queue: QueueId,
        own: &Copies,
        peers: &[Copies],
    ) -> io::Result<u64> {
        let mut found: BTreeMap<Seq, Stored> = BTreeMap::new();
        for answer in peers.iter().filter(|answer| !answer.entry.is_empty()) {
            let (mut read, all) = (Vec::new(), 0..Seq::MAX);
            read_messages(
                &answer.entry,
                Location::ZERO,
                queue,
                &all,
                usize::MAX,
                &mut read,
            )
            .map_err(io::Error::other)?;
            found.extend(read.into_iter().map(|stored| (stored.seq, stored)));
        }
        found.retain(|seq, _| own.unreadable.iter().any(|range| range.contains(seq)));
        if found.is_empty() {
            return Ok(0);
        }
        let mut entry = EntryBuilder::default();
        for stored in found.values() {
            entry.relocated(&[(queue, stored.seq)], &stored.message);
        }
        let (entry, journal) = (entry.finish(None).to_bytes(), self.store.journal());
        if !journal.has_room(entry.len() as u64) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Without the pin, a checkpoint round could remove the new record before it is live.
        let _pin = self.store.pins().pin_all();
        let moved: Vec<(QueueId, Seq)> = found.keys().map(|seq| (queue, *seq)).collect();
        self.store_copies(entry, &moved).map_err(io::Error::other)?;
        Ok(moved.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_lost_only_if_every_replica_reports_it_unreadable() {
        let answer = |unreadable: &[Range<Seq>]| {
            let copies = Copies {
                unreadable: unreadable.to_vec(),
                ..Copies::default()
            };
            Copies::decode(&copies.encode().into()).expect("an answer")
        };
        let (a, b) = (answer(&[1..5, 8..12]), answer(&[3..9, 11..20]));
        let both = [a.clone(), b.clone()];
        assert_eq!(Copies::unreadable_in_all(&both), [3..5, 8..9, 11..12]);
        assert!(Copies::unreadable_in_all(&[a, b, answer(&[])]).is_empty());
        assert!(Copies::unreadable_in_all(&[]).is_empty());
    }
}
