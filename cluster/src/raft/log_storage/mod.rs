//! A group's log over the node's journal, as openraft wants it.
//!
//! [`RaftLog`] is what the core, its readers, the state machine and the checkpoints share: the index, and the bodies that were appended last.
//! [`LogStorage`] is openraft's handle of it. Order is the contract: the core is the only one that appends for a group, and the
//! journal is one stream; so a vote is before the entries of its term, a truncation before what replaces it, and a crash takes
//! away the end of all of it.
//!
//! - `append` returns when the entries can be read. openraft hears of them when the journal's watermark has passed the last:
//!   durable, or written for a group that does not wait for the fsync.
//! - `save_vote` waits until the vote is durable, in every group, without blocking its thread.
//! - `truncate_after` and `purge` write a record and wait for nothing: what must not overtake them comes later in the stream.
//! - `save_committed` is a hint for the next start, written at most once for each [`COMMIT_HINT_ENTRIES`] entries.
//!
//! Reading copies nothing: a body is the proposer's bytes, the frame's it came in, or a slice of the mapped segment. Bodies are held
//! until they are applied, at most [`RECENT_BYTES_MAX`] of a group.

mod adapter;
mod recent;

use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};

use leveret_storage::{Journal, Location, NewRecord, RecordKind, Wait};
use parking_lot::Mutex;

use super::codec;
use super::fetched::{self, Fetched};
use super::flush::FlushQueue;
use super::log_index::LogIndex;
use super::types::{Body, Entry, LogId, MemberId, Vote, epoch_of, node_of};
use crate::GroupId;

pub use adapter::LogStorage;
use recent::Recent;

/// Payload bytes of one read for replication, unless one entry is larger.
pub const READ_BYTES_MAX: u64 = 1 << 20;
/// Bytes of bodies that a group holds in memory for its readers; the others are read from the journal.
pub const RECENT_BYTES_MAX: usize = 4 << 20;
/// Entries between two hints of what is committed.
pub const COMMIT_HINT_ENTRIES: u64 = 1024;

struct Inner {
    index: LogIndex,
    recent: Recent,
    /// What the last hint in the journal says.
    hinted: Option<LogId>,
    /// Index of the last entry that was applied here: it is committed, and stays.
    applied: u64,
}

/// Who is told first what the disk has done for a group, and knows when Raft has a use for it.
pub trait Keeper: Send + Sync {
    /// The log has grown up to `last`.
    fn appended(&self, _last: LogId) {}

    /// The log is here up to `last`, as durable as the group wants it. `tell` says so to Raft, and may be dropped for that of a later entry.
    fn flushed(&self, last: LogId, tell: Box<dyn FnOnce() + Send>);
}

/// The log of one group on this node.
pub struct RaftLog {
    group: GroupId,
    /// What an append waits for before it counts.
    wait: Wait,
    journal: Arc<Journal>,
    flushes: Arc<FlushQueue>,
    keeper: OnceLock<Arc<dyn Keeper>>,
    fetched: Fetched,
    inner: Mutex<Inner>,
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.inner.lock();
        let (first, next) = (inner.index.first_index(), inner.index.next_index());
        write!(f, "RaftLog(group {}, {first}..{next})", self.group)
    }
}

/// What a checkpoint must know of the log; see [`RaftLog::position`].
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The vote.
    pub vote: Option<Vote>,
    /// Up to where the log is purged.
    pub purged: Option<LogId>,
    /// Nothing of the log is before.
    pub replay_from: Location,
    /// The end of the journal.
    pub end: Location,
}

/// A body, or where it is.
type Found = (LogId, Location, Option<Body>);

impl RaftLog {
    /// The log that `index` is about. `durable`: an entry counts once it is durable, not when it is written.
    pub fn new(
        group: GroupId,
        durable: bool,
        journal: Arc<Journal>,
        flushes: Arc<FlushQueue>,
        index: LogIndex,
    ) -> Arc<RaftLog> {
        let wait = if durable {
            Wait::Durable
        } else {
            Wait::Written
        };
        let hinted = index.committed();
        let recent = Recent::default();
        Arc::new(RaftLog {
            group,
            wait,
            journal,
            flushes,
            keeper: OnceLock::new(),
            fetched: Fetched::default(),
            inner: Mutex::new(Inner {
                index,
                recent,
                hinted,
                applied: 0,
            }),
        })
    }

    /// The group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// From now on Raft hears through `keeper` what the disk has done. Only the first one counts.
    pub fn keep_with(&self, keeper: Arc<dyn Keeper>) {
        let _ = self.keeper.set(keeper);
    }

    /// The peers' copies of the entries that this node cannot read.
    pub(crate) fn fetched(&self) -> &Fetched {
        &self.fetched
    }

    /// The node's journal.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Looks at the index, under its lock: `look` must be quick.
    pub fn with_index<T>(&self, look: impl FnOnce(&LogIndex) -> T) -> T {
        look(&self.inner.lock().index)
    }

    /// Says in the journal whose log this is, before anything else of it. Does nothing if it is said.
    ///
    /// # Errors
    /// It is another member's, or the journal takes nothing more.
    pub fn claim(&self, member: MemberId) -> io::Result<()> {
        let mut inner = self.inner.lock();
        match inner.index.member {
            Some(known) if known == member => return Ok(()),
            Some(known) => {
                let (group, node) = (self.group, node_of(known));
                let epoch = epoch_of(known);
                return Err(io::Error::other(format!(
                    "the log of group {group} belongs to node id {node}, log epoch {epoch}"
                )));
            }
            None => {}
        }
        let payload = member.to_le_bytes().to_vec().into();
        self.append_record(RecordKind::GroupCreated, 0, 0, payload, Wait::Nobody)?;
        inner.index.member = Some(member);
        Ok(())
    }

    /// Forgets the whole log, vote and all: its member never takes part again. For a group that lost entries which it had
    /// acknowledged, before it takes part under the next epoch.
    ///
    /// # Errors
    /// The journal takes nothing more.
    pub fn drop_log(&self) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let payload = bytes::Bytes::new();
        self.append_record(RecordKind::GroupDropped, 0, 0, payload, Wait::Durable)?;
        inner.index = LogIndex::default();
        inner.recent = Recent::default();
        inner.hinted = None;
        inner.applied = 0;
        Ok(())
    }

    /// Vote, purged id, and where replay must begin to find all else again; everything up to the last location must be
    /// durable before a checkpoint says so.
    pub fn position(&self) -> Position {
        let inner = self.inner.lock();
        let end = self.journal.end();
        Position {
            vote: inner.index.vote,
            purged: inner.index.purged(),
            replay_from: inner.index.replay_from(end),
            end,
        }
    }

    /// The index of the last applied entry.
    pub(crate) fn applied_index(&self) -> u64 {
        self.inner.lock().applied
    }

    /// Bodies of entries up to `applied` need not be in memory any more, and the entries cannot be taken back.
    pub fn applied(&self, applied: u64) {
        let mut inner = self.inner.lock();
        inner.applied = inner.applied.max(applied);
        let left = inner.index.next_index().saturating_sub(applied + 1);
        inner.recent.keep(left);
    }

    fn append_record(
        &self,
        kind: RecordKind,
        term: u64,
        index: u64,
        payload: bytes::Bytes,
        wait: Wait,
    ) -> io::Result<Location> {
        let record = NewRecord {
            kind,
            flags: 0,
            group: self.group,
            index,
            term,
            payload,
        };
        let mut locations = Vec::with_capacity(1);
        self.journal
            .append_all([record], wait, &mut locations)
            .map_err(io::Error::other)?;
        locations
            .pop()
            .ok_or_else(|| io::Error::other("the journal gave no location"))
    }

    fn append_entries(&self, entries: Vec<Entry>) -> io::Result<Option<Location>> {
        let record = |entry: &Entry| NewRecord {
            kind: RecordKind::Entry,
            flags: 0,
            group: self.group,
            index: entry.log_id.index,
            term: entry.log_id.leader_id.term,
            payload: codec::encode_body(&entry.body),
        };
        // Held throughout: whoever asks where replay must begin sees the entries in the index or not yet in the journal.
        let mut inner = self.inner.lock();
        // Before they are written: no start would take them.
        check_next(&inner.index, &entries)?;
        let committed = inner.index.committed;
        let hinted = inner.hinted.map_or(0, |id| id.index);
        let hint = committed.filter(|id| id.index >= hinted + COMMIT_HINT_ENTRIES);
        if hint.is_some() {
            inner.hinted = hint;
        }
        let hint = hint.map(|id| NewRecord {
            kind: RecordKind::Commit,
            flags: 0,
            group: self.group,
            index: id.index,
            term: id.leader_id.term,
            payload: bytes::Bytes::new(),
        });
        let hints = usize::from(hint.is_some());
        let records = hint.into_iter().chain(entries.iter().map(record));
        let mut locations = Vec::with_capacity(entries.len() + 1);
        // What waits for a write has it below, not under the lock.
        let wait = match self.wait {
            Wait::Written => Wait::Nobody,
            wait => wait,
        };
        // This never waits for the disk: the threads that append send heartbeats, too. Groups commit by other nodes while this one's disk
        // stalls, and the memory alarm bounds what waits for it.
        self.journal
            .append_all(records, wait, &mut locations)
            .map_err(io::Error::other)?;
        for (entry, location) in entries.into_iter().zip(locations.iter().skip(hints)) {
            let bytes = match &entry.body {
                Body::Normal(payload) => payload.len(),
                other => codec::encode_body(other).len(),
            };
            inner.index.push(entry.log_id, *location, bytes);
            inner.recent.push(entry.body);
        }
        drop(inner);
        if self.wait == Wait::Written {
            self.journal.write_soon();
        }
        Ok(locations.last().copied())
    }

    /// What is known of the entries from `start` up to `end`, exclusive: until about `bytes_max`, at least one if there is one.
    fn find(&self, start: u64, end: u64, bytes_max: u64) -> Vec<Found> {
        let inner = self.inner.lock();
        let index = &inner.index;
        let (start, next) = (start.max(index.first_index()), index.next_index());
        let end = end.min(next);
        let mut found = Vec::with_capacity(end.saturating_sub(start).min(1024) as usize);
        let mut bytes = 0;
        for at in start..end {
            let (Some(id), Some(location)) = (index.id_of(at), index.location_of(at)) else {
                break;
            };
            bytes += index.bytes_of(at).unwrap_or(0);
            if bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push((id, location, inner.recent.get(next - at).cloned()));
        }
        found
    }

    fn read_payload(&self, log_id: LogId, location: Location) -> io::Result<bytes::Bytes> {
        let record = self.journal.read(location).map_err(io::Error::other)?;
        let header = &record.header;
        if (header.kind, header.group, header.index)
            != (RecordKind::Entry, self.group, log_id.index)
        {
            return Err(io::Error::other(format!(
                "entry {log_id} of group {} is not at {location}",
                self.group
            )));
        }
        Ok(record.payload)
    }

    fn load(&self, (log_id, location, body): Found) -> io::Result<Entry> {
        let body = match body {
            Some(body) => body,
            None => {
                let payload = self.read_payload(log_id, location);
                let payload = payload.or_else(|error| self.fetched.get(log_id, error))?;
                codec::decode_body(payload).map_err(io::Error::other)?
            }
        };
        Ok(Entry {
            log_id,
            body,
            location,
        })
    }

    /// Entries from `start` up to `end`, exclusive, as far as they are there: until about `bytes_max`.
    ///
    /// # Errors
    /// An entry that is there cannot be read.
    pub fn entries(&self, start: u64, end: u64, bytes_max: u64) -> io::Result<Vec<Entry>> {
        loop {
            let found = self.find(start, end, bytes_max);
            let first = found.first().map(|(id, ..)| id.index);
            let mut loads = found.into_iter().map(|found| self.load(found));
            let loaded: io::Result<Vec<Entry>> = loads.by_ref().collect();
            if loaded.as_ref().is_err_and(fetched::is_pending) {
                // Request the other unreadable entries in the same round trip.
                loads.for_each(drop);
            }
            // Purged while it was read, and its segment removed: not an error.
            let now = self.with_index(LogIndex::first_index);
            if loaded.is_err() && first.is_some_and(|first| first < now) {
                continue;
            }
            return loaded;
        }
    }
}

/// Refuses entries with a gap before or among them.
fn check_next(index: &LogIndex, entries: &[Entry]) -> io::Result<()> {
    let Some(first) = entries.first().map(|entry| entry.log_id.index) else {
        return Ok(());
    };
    let next = match index.is_next(first) {
        true => first,
        false => index.next_index(),
    };
    let gap = |(next, entry): &(u64, &Entry)| entry.log_id.index != *next;
    match (next..).zip(entries).find(gap) {
        Some((next, entry)) => {
            let id = entry.log_id;
            Err(io::Error::other(format!(
                "got entry {id}, expected index {next}"
            )))
        }
        None => Ok(()),
    }
}
