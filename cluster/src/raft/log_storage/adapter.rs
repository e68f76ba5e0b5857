//! Implements openraft's log storage and log reader on a [`RaftLog`].

use std::fmt;
use std::io;
use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;

use futures_util::stream::{self, Stream};
use leveret_bytes::Location;
use leveret_storage::{RecordKind, Wait};
use openraft::OptionalSend;
use openraft::rt::{AsyncRuntime, Oneshot, OneshotSender};
use openraft::storage::{
    IOFlushed, LeaderBoundedStreamError, LeaderBoundedStreamResult, LogState, RaftLogReader,
    RaftLogStorage,
};

use super::{READ_BYTES_MAX, RaftLog};
use crate::raft::log_index::{LogIndex, TRUNCATE_ALL, encode_vote};
use crate::raft::types::{Entry, LeaderId, LogId, Term, Types, Vote};
use crate::raft::{fetched, history, invariants};

/// How often replication retries an entry that is being fetched before its stream ends. openraft
/// can then decide whether it still needs the entry.
const FETCH_RETRIES: u32 = 10;

/// openraft's handle of a group's log, and of its readers.
pub struct LogStorage<R> {
    log: Arc<RaftLog>,
    runtime: PhantomData<fn() -> R>,
}

impl<R> LogStorage<R> {
    /// Wraps a log for openraft.
    pub fn new(log: Arc<RaftLog>) -> Self {
        LogStorage {
            log,
            runtime: PhantomData,
        }
    }

    /// The log.
    pub fn log(&self) -> &Arc<RaftLog> {
        &self.log
    }
}

/// Converts a range to its inclusive start and exclusive end.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

/// Reads a range lazily, in batches.
struct Pieces {
    log: Arc<RaftLog>,
    next: u64,
    end: u64,
    read: std::vec::IntoIter<Entry>,
}

impl Pieces {
    fn new(log: &Arc<RaftLog>, range: &impl RangeBounds<u64>) -> Pieces {
        let (start, end) = bounds(range);
        let log = Arc::clone(log);
        let next = start.max(log.with_index(LogIndex::first_index));
        let end = end.min(log.with_index(LogIndex::next_index));
        Pieces {
            log,
            next,
            end,
            read: Vec::new().into_iter(),
        }
    }

    fn next(&mut self) -> io::Result<Option<Entry>> {
        if let Some(entry) = self.read.next() {
            return Ok(Some(entry));
        }
        if self.next >= self.end {
            return Ok(None);
        }
        let entries = self.log.entries(self.next, self.end, READ_BYTES_MAX)?;
        match entries.first() {
            Some(first) if first.log_id.index == self.next => {}
            _ => {
                let (group, next) = (self.log.group, self.next);
                self.end = self.next;
                return Err(io::Error::other(format!(
                    "entry {next} of group {group} was removed during a read"
                )));
            }
        }
        self.next += entries.len() as u64;
        self.read = entries.into_iter();
        Ok(self.read.next())
    }
}

impl<R: AsyncRuntime> RaftLogReader<Types<R>> for LogStorage<R> {
    async fn leader_bounded_stream<RB>(
        &mut self,
        leader: LeaderId,
        range: RB,
    ) -> impl Stream<Item = LeaderBoundedStreamResult<Types<R>>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let mut pieces = Pieces::new(&self.log, &range);
        let mut ended = false;
        stream::iter(std::iter::from_fn(move || {
            if ended {
                return None;
            }
            let next = pieces.next();
            // Check the vote after the read: entries read before a vote change belong to the
            // leader's log.
            let vote = pieces.log.with_index(LogIndex::vote);
            if !vote.is_some_and(|vote| vote.committed && vote.leader_id == leader) {
                ended = true;
                let changed = openraft::errors::LeaderChanged::new(leader, vote);
                return Some(Err(LeaderBoundedStreamError::LeaderChanged(changed)));
            }
            ended = next.is_err();
            next.map_err(LeaderBoundedStreamError::IoError).transpose()
        }))
    }

    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        stream::unfold(Pieces::new(&self.log, &range), |mut pieces| async move {
            loop {
                match pieces.next() {
                    Err(error) if fetched::is_pending(&error) => {}
                    Ok(entry) => return entry.map(|entry| (Ok(entry), pieces)),
                    Err(error) => {
                        // openraft collects the whole stream before it looks for an error.
                        pieces.end = pieces.next;
                        return Some((Err(error), pieces));
                    }
                }
                R::sleep(fetched::RETRY_INTERVAL).await;
            }
        })
    }

    async fn try_get_log_entries<RB>(&mut self, range: RB) -> Result<Vec<Entry>, io::Error>
    where
        RB: RangeBounds<u64> + Clone + fmt::Debug + OptionalSend,
    {
        let (start, end) = bounds(&range);
        self.log.entries(start, end, u64::MAX)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        let vote = self.log.with_index(LogIndex::vote);
        Ok(vote.inspect(|vote| history::stored_vote(self.log.group, vote, true)))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        // openraft forbids an empty result, and stops at an error. The read therefore waits until
        // it has the entry or is dropped.
        loop {
            for _ in 0..FETCH_RETRIES {
                match self.log.entries(start, end, READ_BYTES_MAX) {
                    Err(error) if fetched::is_pending(&error) => {}
                    entries => {
                        let entries = entries?;
                        self.log.check(|| invariants::read(start, &entries))?;
                        return Ok(entries);
                    }
                }
                R::sleep(fetched::RETRY_INTERVAL).await;
            }
            leveret_host::reached("replication waits long for an unreadable entry");
            if let Some(keeper) = self.log.keeper.get() {
                keeper.read_stalled();
            }
        }
    }

    async fn get_key_log_ids(
        &mut self,
        range: RangeInclusive<LogId>,
    ) -> Result<Vec<LogId>, io::Error> {
        Ok(self.log.with_index(|index| index.key_log_ids(range)))
    }
}

impl<R: AsyncRuntime> RaftLogStorage<Types<R>> for LogStorage<R> {
    type LogReader = LogStorage<R>;

    async fn get_log_state(&mut self) -> Result<LogState<Types<R>>, io::Error> {
        Ok(self.log.with_index(|index| LogState {
            last_purged_log_id: index.purged(),
            last_log_id: index.last(),
        }))
    }

    async fn get_log_reader(&mut self) -> LogStorage<R> {
        LogStorage::new(Arc::clone(&self.log))
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        history::voted(self.log.group, vote);
        let (result_tx, waits) = R::Oneshot::channel();
        {
            let mut inner = self.log.inner.lock();
            self.log
                .check(|| invariants::vote(inner.index.vote, *vote))?;
            let term = vote.leader_id.term;
            let payload = encode_vote(vote);
            let location =
                self.log
                    .append_record(RecordKind::Vote, term, 0, payload, Wait::Durable)?;
            inner.index.vote = Some(*vote);
            drop(inner);
            let flushed = Box::new(move |result| {
                let _ = result_tx.send(result);
            });
            self.log.flushes.push(location, Wait::Durable, flushed);
        }
        let flushed = waits.await;
        flushed.unwrap_or_else(|_| Err(io::Error::other("the journal is closed")))?;
        history::stored_vote(self.log.group, vote, false);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        let index = &mut self.log.inner.lock().index;
        self.log.check(|| invariants::commit(index, committed))?;
        index.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.with_index(LogIndex::committed))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<Types<R>>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let id = entries.last().map(|entry| entry.log_id);
        let last = self.log.append_entries(entries)?;
        let wait = if last.is_some() {
            self.log.wait
        } else {
            Wait::Nobody
        };
        let keeper = self.log.keeper.get().cloned().zip(id);
        if let Some((keeper, id)) = &keeper {
            keeper.appended(*id);
        }
        let flushed = Box::new(move |result: io::Result<()>| match keeper {
            Some((keeper, id)) if result.is_ok() => {
                keeper.flushed(id, Box::new(move || callback.io_completed(Ok(()))));
            }
            _ => callback.io_completed(result),
        });
        let last = last.unwrap_or(Location::ZERO);
        self.log.flushes.push(last, wait, flushed);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        leveret_host::reached("a log is truncated");
        let mut inner = self.log.inner.lock();
        let kept = last_log_id.map_or(0, |id| id.index);
        if kept < inner.applied {
            // Truncating applied entries would make this replica diverge.
            let lost = format!(
                "the other nodes have lost committed entries of group {} after index {kept}, which \
                 this node has applied up to {}. Their data may have been restored from an older \
                 copy. Save this node's data directory if you need those messages, then reset \
                 the node to rejoin",
                self.log.group, inner.applied
            );
            tracing::error!("{lost}");
            return Err(io::Error::other(lost));
        }
        let (term, index, payload) = match &last_log_id {
            Some(id) => (id.leader_id.term, id.index, bytes::Bytes::new()),
            None => (Term(0), 0, bytes::Bytes::from_static(TRUNCATE_ALL)),
        };
        let place =
            self.log
                .append_record(RecordKind::Truncate, term, index, payload, Wait::Nobody)?;
        let before = inner.index.next_index();
        inner
            .index
            .truncate_after(last_log_id.map(|id| id.index), place);
        let gone = before - inner.index.next_index();
        inner.recent.truncate(gone);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        leveret_host::reached("a log is purged");
        let mut inner = self.log.inner.lock();
        self.log
            .check(|| invariants::purge(inner.applied, log_id))?;
        let (term, index) = (log_id.leader_id.term, log_id.index);
        let payload = bytes::Bytes::new();
        self.log
            .append_record(RecordKind::Purge, term, index, payload, Wait::Nobody)?;
        inner.index.purge(log_id);
        self.log.fetched.purge(log_id);
        let left = inner.index.next_index() - inner.index.first_index();
        inner.recent.keep(left);
        Ok(())
    }
}
