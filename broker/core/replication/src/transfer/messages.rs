//! Reads the messages of a snapshot in journal order, each once for all the queues that hold it.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io;

use leveret_body_store::live::{LiveMessages, Reference, Source};
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::raft::snapshot::CHUNK_BYTES_MAX;
use leveret_queue::{EntryBuilder, Message, QueueState, Replica};
use leveret_storage::Journal;
use rustc_hash::FxHashMap;

use super::lost::{Lost, LostBySegment};
use crate::staging::Ranges;

/// The part of a segment that has yet to be read.
struct Extent {
    /// The offset at which the walk continues.
    next: u32,
    /// The offset of the last record that may hold a message to send.
    last: u32,
    /// The references that have yet to be found.
    missing: u64,
    /// The references that are known to have no good copy.
    lost: Lost,
}

/// The messages of a replica that a receiver lacks. Memory grows with segments, not with messages.
pub(super) struct Outgoing {
    live: LiveMessages<'static>,
    extents: BTreeMap<u32, Extent>,
    /// Messages that were read and did not fit into the last entry.
    found: VecDeque<(Vec<Reference>, Message)>,
    /// The messages without a good copy in the extents that were read.
    pub(super) lost: Lost,
}

impl Outgoing {
    pub(super) fn new(
        group: GroupId,
        replica: &Replica,
        have: &FxHashMap<QueueId, Ranges>,
        lost: &LostBySegment,
    ) -> Self {
        let queues = replica.queues().filter(|(_, state)| state.messages() > 0);
        let queues = queues.map(|(id, state)| (id, without(state, have.get(&id))));
        let mut queues: Vec<(QueueId, QueueState)> = queues.collect();
        queues.sort_unstable_by_key(|(id, _)| *id);
        let mut extents = BTreeMap::new();
        let levels = queues.iter().flat_map(|(_, state)| &state.levels);
        for run in levels.flat_map(|level| level.iter()) {
            let (segment, first) = (run.location.segment(), run.location.offset());
            let extent = extents.entry(segment).or_insert_with(|| Extent {
                next: first,
                last: first,
                missing: 0,
                lost: Lost::new(lost, segment, &queues),
            });
            extent.next = extent.next.min(first);
            extent.last = extent.last.max(first.saturating_add(run.span));
            extent.missing += u64::from(run.count);
        }
        Outgoing {
            live: LiveMessages::new(Source::Journal(group), Cow::Owned(queues)),
            extents,
            found: VecDeque::new(),
            lost: Lost::default(),
        }
    }

    /// The next entry of relocated messages. It is empty after the last one.
    pub(super) fn next_entry(&mut self, journal: &Journal) -> io::Result<EntryBuilder> {
        let mut entry = EntryBuilder::default();
        while entry.weight() < CHUNK_BYTES_MAX || entry.is_inside_chunk() {
            match self.found.front() {
                Some((references, _))
                    if !entry.is_empty() && !entry.has_slots(references.len()) =>
                {
                    break;
                }
                Some((references, message)) => {
                    entry.relocated(references, message);
                    self.found.pop_front();
                }
                None if self.extents.is_empty() => break,
                None => self.read(journal)?,
            }
        }
        Ok(entry)
    }

    /// Reads about one chunk of records that hold messages to send, from the first extent.
    fn read(&mut self, journal: &Journal) -> io::Result<()> {
        let Some(mut first) = self.extents.first_entry() else {
            return Ok(());
        };
        let (segment, extent) = (*first.key(), first.get_mut());
        let mut bytes = 0;
        let from = Location::new(segment, extent.next);
        for record in journal.walk_segment(from).skipping_damage() {
            let record = record.map_err(io::Error::other)?;
            extent.next = record.location.offset();
            if bytes >= CHUNK_BYTES_MAX {
                return Ok(());
            }
            let before = self.found.len();
            self.live.each(&record, |references, message| {
                extent.missing = extent.missing.saturating_sub(references.len() as u64);
                self.found.push_back((references.to_vec(), message));
            });
            if self.found.len() > before {
                bytes += record.payload.len();
            }
            if extent.next >= extent.last {
                break;
            }
        }
        let Extent { missing, lost, .. } = first.remove();
        match missing {
            0 => Ok(()),
            _ if missing == lost.count() => {
                self.lost.append(lost);
                Ok(())
            }
            _ => Err(io::Error::other(format!(
                "{missing} messages are damaged or missing in journal segment {segment}"
            ))),
        }
    }
}

/// A queue's state without the messages in `known`.
fn without(state: &QueueState, known: Option<&Ranges>) -> QueueState {
    let mut levels = state.levels.clone();
    for range in known.into_iter().flatten() {
        for level in levels.iter_mut().filter(|level| !level.is_empty()) {
            let mut from = range.start;
            while let Some(run) = level.first_in(from, range.end) {
                let count = u32::try_from(range.end - run.first).unwrap_or(u32::MAX);
                level.remove(run.first, count);
                from = run.first + u64::from(count);
            }
        }
    }
    QueueState {
        levels,
        ..QueueState::default()
    }
}
