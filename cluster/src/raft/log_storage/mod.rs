//! openraft's log storage, implemented on the node's journal.
//!
//! The Raft core, log readers, state machine and checkpoints share a [`RaftLog`], which holds the
//! index and the most recent bodies. [`LogStorage`] is openraft's handle to it. Correctness rests
//! on ordering: only the core appends for a group, and the journal is a single stream. A vote
//! therefore precedes the entries of its term, a truncation precedes the replacement entries, and a
//! crash loses only a suffix.
//!
//! - `append` returns once the entries are readable. openraft is notified when the last one is
//!   durable, or written in a non-durable group.
//! - `save_vote` waits until the vote is durable, in every group, without blocking its thread.
//! - `truncate_after` and `purge` append a record without waiting, because records that depend on
//!   them come later in the stream.
//! - `save_committed` is a hint for the next start, written at most once per
//!   `COMMIT_HINT_ENTRIES` entries.
//!
//! Reads are zero-copy: a body refers to the proposer's buffer, the received frame or the mapped
//! segment. Bodies are cached until applied, up to `RECENT_BYTES_MAX` per group.

mod adapter;
mod recent;

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_bytes::{GroupId, Location, MemberId};
use leveret_storage::{Journal, NewRecord, RecordKind, Wait};
use parking_lot::Mutex;

use super::codec;
use super::driver::Driver;
use super::fetched::{self, Fetched};
use super::flush::FlushQueue;
use super::invariants::{self, Checked};
use super::log_index::LogIndex;
use super::types::{Body, Entry, LogId, Vote, epoch_of, node_of};
use crate::raft::types::Term;

pub use adapter::LogStorage;
use recent::Recent;

/// Payload bytes of one read for replication, unless one entry is larger.
pub(crate) const READ_BYTES_MAX: u64 = 1 << 20;
/// Bytes of bodies that a group holds in memory for its readers; the others are read from the
/// journal.
pub(crate) const RECENT_BYTES_MAX: usize = 4 << 20;
/// Bytes of applied bodies that a leader keeps, because spare followers get them later.
const SPARE_BYTES_MAX: usize = 128 << 10;
/// Minimum number of entries between two commit hints.
pub(crate) const COMMIT_HINT_ENTRIES: u64 = 1024;

struct Inner {
    index: LogIndex,
    recent: Recent,
    /// The last commit hint in the journal.
    hinted: Option<LogId>,
    /// The index of the last applied entry, which is committed and cannot be truncated.
    applied: u64,
    /// `applied` at the last call of [`RaftLog::release_if_idle`].
    applied_before: u64,
}

/// Intercepts a group's flush notifications and decides when to pass them to Raft.
pub(crate) trait Keeper: Send + Sync {
    /// The log has grown up to `last`.
    fn appended(&self, last: LogId);

    /// A read for a follower has long waited for an entry that is being fetched, and should be
    /// cancelled.
    fn read_stalled(&self);

    /// Whether followers may still need entries that are applied here.
    fn has_followers(&self) -> bool;

    /// Has the journal written once the appended entries are sent, so that a leader writes while its
    /// followers do. Call it before [`Keeper::appended`], because the task that is woken last runs
    /// first.
    fn write_after_sends(&self);

    /// The local log is flushed up to `last`. `on_flushed` notifies Raft, and may be dropped in
    /// favour of a later entry's callback.
    fn flushed(&self, last: LogId, on_flushed: Box<dyn FnOnce() + Send>);
}

/// The log of one group on this node.
pub struct RaftLog {
    group: GroupId,
    /// The watermark that an append must pass before it is acknowledged.
    wait: Wait,
    journal: Arc<Journal>,
    flushes: Arc<FlushQueue>,
    keeper: OnceLock<Arc<dyn Keeper>>,
    driver: OnceLock<Arc<Driver>>,
    fetched: Fetched,
    /// A Raft group uses the log. openraft's test suite, in contrast, breaks Raft's rules.
    is_checked: AtomicBool,
    /// The message for the operator, once an invariant is broken.
    broken: OnceLock<String>,
    inner: Mutex<Inner>,
}

impl fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let inner = self.inner.lock();
        let (first, next) = (inner.index.first_index(), inner.index.next_index());
        write!(f, "RaftLog(group {}, {first}..{next})", self.group)
    }
}

/// The log state that a checkpoint needs; see [`RaftLog::position`].
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The vote.
    pub vote: Option<Vote>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// No entry of the log precedes this location.
    pub replay_from: Location,
    /// The end of the journal.
    pub end: Location,
}

/// An entry's id, location and cached body.
type Found = (LogId, Location, Option<Body>);

impl RaftLog {
    /// Opens the log that `index` describes. If `durable`, entries are acknowledged after the fsync
    /// rather than after the write.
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
            driver: OnceLock::new(),
            fetched: Fetched::default(),
            is_checked: AtomicBool::new(false),
            broken: OnceLock::new(),
            inner: Mutex::new(Inner {
                index,
                recent,
                hinted,
                applied: 0,
                applied_before: 0,
            }),
        })
    }

    /// The group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Routes flush notifications through `keeper`. Only the first call has an effect.
    pub(crate) fn keep_with(&self, keeper: Arc<dyn Keeper>) {
        let _ = self.keeper.set(keeper);
    }

    /// Makes the group share its journal writes with the others of `driver`.
    pub(crate) fn drive_with(&self, driver: Arc<Driver>) {
        let _ = self.driver.set(driver);
    }

    /// Announces an append to the driver. Returns whether it shares its cycle with another group.
    pub(crate) fn expect_append(&self) -> bool {
        self.driver.get().is_some_and(|it| it.expect(self.group))
    }

    /// The peers' copies of the entries that this node cannot read.
    pub(crate) fn fetched(&self) -> &Fetched {
        &self.fetched
    }

    /// Turns on the checks of [`invariants`].
    pub(super) fn check_invariants(&self) {
        self.is_checked.store(true, Ordering::Release);
    }

    /// Runs a check of [`invariants`]. Its error stops the group.
    pub(super) fn check(&self, check: impl FnOnce() -> Checked) -> io::Result<()> {
        if !self.is_checked.load(Ordering::Acquire) {
            return Ok(());
        }
        check().map_err(|what| {
            let text = format!(
                "broken invariant in group {}: {what}. This is a bug in Leveret; the node stops \
                 before its replica can differ, and its next start recovers from the journal. \
                 Please report it",
                self.group
            );
            // The simulation fails at a panic, but restarts a node that has stopped.
            assert!(!leveret_host::is_simulated(), "{text}");
            io::Error::other(self.broken.get_or_init(|| text).clone())
        })
    }

    /// The message for the operator, if an invariant is broken.
    pub(super) fn broken(&self) -> Option<&str> {
        self.broken.get().map(String::as_str)
    }

    /// The node's journal.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Calls `inspect` with the index locked. It must return quickly.
    pub fn with_index<T>(&self, inspect: impl FnOnce(&LogIndex) -> T) -> T {
        inspect(&self.inner.lock().index)
    }

    /// Records `member` as the log's owner, before any other record of the log. Idempotent.
    ///
    /// # Errors
    /// Another member owns the log, or the journal is poisoned or closed.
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
        self.append_record(RecordKind::GroupCreated, Term(0), 0, payload, Wait::Nobody)?;
        inner.index.member = Some(member);
        Ok(())
    }

    /// Discards the log and the vote, which retires the member id. A replica that lost acknowledged
    /// entries does this before it rejoins under the next log epoch.
    ///
    /// # Errors
    /// The journal is poisoned or closed.
    pub fn drop_log(&self) -> io::Result<()> {
        let mut inner = self.inner.lock();
        let payload = bytes::Bytes::new();
        self.append_record(RecordKind::GroupDropped, Term(0), 0, payload, Wait::Durable)?;
        inner.index = LogIndex::default();
        inner.recent = Recent::default();
        inner.hinted = None;
        inner.applied = 0;
        Ok(())
    }

    /// The vote, the purged id and the replay location. The journal must be durable up to `end`
    /// before a checkpoint records them.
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

    /// Marks the entries up to `applied` as final, and evicts their cached bodies. A leader keeps
    /// the last few.
    pub fn applied(&self, applied: u64) {
        let leads = self.keeper_of_leader().is_some();
        let mut inner = self.inner.lock();
        inner.applied = inner.applied.max(applied);
        let left = inner.index.next_index().saturating_sub(applied + 1);
        inner
            .recent
            .keep_at_least(left, if leads { SPARE_BYTES_MAX } else { 0 });
    }

    /// The keeper, while this member sends entries to followers.
    fn keeper_of_leader(&self) -> Option<&Arc<dyn Keeper>> {
        self.keeper.get().filter(|keeper| keeper.has_followers())
    }

    /// Evicts all applied bodies if no entry was applied since the last call.
    pub(crate) fn release_if_idle(&self) {
        let inner = &mut *self.inner.lock();
        if std::mem::replace(&mut inner.applied_before, inner.applied) == inner.applied {
            let left = inner.index.next_index().saturating_sub(inner.applied + 1);
            inner.recent.keep(left);
        }
    }

    fn append_record(
        &self,
        kind: RecordKind,
        term: Term,
        index: u64,
        payload: bytes::Bytes,
        wait: Wait,
    ) -> io::Result<Location> {
        let record = NewRecord {
            kind,
            flags: 0,
            group: self.group,
            index,
            term: term.0,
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
            term: entry.log_id.leader_id.term.0,
            payload: codec::encode_body(&entry.body),
        };
        // Hold the lock throughout, so that `position` never sees entries that are in the journal
        // but not in the index.
        let mut inner = self.inner.lock();
        // Check before writing: replay would reject a gap at every later start.
        self.check(|| invariants::append(&inner.index, &entries))?;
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
            term: id.leader_id.term.0,
            payload: bytes::Bytes::new(),
        });
        let hints = usize::from(hint.is_some());
        let records = hint.into_iter().chain(entries.iter().map(record));
        let mut locations = Vec::with_capacity(entries.len() + 1);
        let driver = self.driver.get().filter(|_| !entries.is_empty());
        let flush = driver.map_or(Some(self.wait), |it| it.arrive(self.group, self.wait));
        // A write without a sync is requested below, outside the lock.
        let wait = match flush {
            Some(Wait::Durable) => Wait::Durable,
            _ => Wait::Nobody,
        };
        // This never waits for the disk: the threads that append send heartbeats, too. Groups
        // commit by other nodes while this one's disk stalls, and the memory alarm bounds what
        // waits for it.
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
        match (flush, driver) {
            (Some(Wait::Written), _) => match self.keeper_of_leader() {
                Some(keeper) => keeper.write_after_sends(),
                None => self.journal.write_soon(),
            },
            (None, Some(driver)) => driver.defer(&self.journal, self.wait),
            _ => {}
        }
        Ok(locations.last().copied())
    }

    /// Looks up the entries in `start..end`, up to about `bytes_max` but at least one if any exist.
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

    /// The data entries of `term` that are in memory, oldest first, with their locations.
    pub fn payloads_in_memory(&self, term: Term) -> Vec<(Location, bytes::Bytes)> {
        let Inner { index, recent, .. } = &*self.inner.lock();
        let entries = (1..).map_while(|from_end| {
            let at = index.next_index().checked_sub(from_end)?;
            Some((
                index.id_of(at)?,
                index.location_of(at)?,
                recent.get(from_end)?,
            ))
        });
        let payloads = entries.filter_map(|(id, location, body)| match body {
            Body::Normal(it) if id.leader_id.term == term => Some((location, it.encoded().clone())),
            _ => None,
        });
        let mut payloads: Vec<_> = payloads.collect();
        payloads.reverse();
        payloads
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

    /// Reads the available entries in `start..end`, up to about `bytes_max`.
    ///
    /// # Errors
    /// An indexed entry cannot be read.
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
    let next = if index.is_next(first) {
        first
    } else {
        index.next_index()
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
