//! Lets the small submissions of a node's connections share one batch.
//!
//! A batch costs a frame, a hold of the group's lock and a part of an entry on each replica. While
//! several connections submit, their messages and acks therefore join an *open* batch. It closes at
//! the end of the node's *turn*, when the connections that are ready have run, or before the session
//! sends anything else. No timer is involved, and a lone client's batch is never open.
//!
//! The leader applies a batch's settles before its publishes, in one entry. Only acks may move ahead
//! of earlier publishes in this way, so a reject or a requeue has a batch of its own.

use std::sync::Arc;

use leveret_cluster::Notify;
use leveret_queue::{EntryBuilder, Settle};
use smallvec::SmallVec;

use super::state::{SessionState, UncommittedBatch};
use super::{BULK_BYTES, GroupSession, encode};
use crate::protocol::{BatchContent, SettleMode};

/// The size of the publishes, and the number of the settles, at which a batch takes no more.
const BYTES_MAX: usize = 64 << 10;
const SETTLES_MAX: usize = 256;
/// The number of submissions from which an open batch has paid. A lone call can have two.
const SHARED_MIN: u32 = 3;
/// After a batch that has paid, this many further ones are opened without other evidence.
const OPENINGS: u32 = 4;

/// Appends a submission's items to those of its batch. A list that leaves its inline space gets
/// room for a typical turn.
pub(super) fn extend<T>(list: &mut SmallVec<T, 1>, items: impl IntoIterator<Item = T>) {
    for item in items {
        if list.len() == 1 {
            list.reserve(15);
        }
        list.push(item);
    }
}

/// A batch that is not sent yet.
pub(super) struct OpenBatch {
    /// The batch without its publishes.
    batch: UncommittedBatch,
    entry: Option<EntryBuilder>,
    /// All submissions are acks that may be delayed.
    may_delay: bool,
    submissions: u32,
}

impl OpenBatch {
    pub fn has_room(&self) -> bool {
        self.batch.settles.len() < SETTLES_MAX
            && self.entry.as_ref().map_or(0, EntryBuilder::len) < BYTES_MAX
    }

    /// Whether a submission can join. Publishes that a client waits for are kept apart from others,
    /// because [`GroupSession::clients_disconnected`] treats them differently.
    fn takes(&self, batch: &UncommittedBatch, entry: Option<&EntryBuilder>) -> bool {
        let is_alike = self.batch.is_awaited == batch.is_awaited;
        self.has_room() && (is_alike || entry.is_none() || self.entry.is_none())
    }

    pub fn join(&mut self, batch: UncommittedBatch, entry: Option<EntryBuilder>, may_delay: bool) {
        self.submissions += 1;
        self.may_delay &= may_delay;
        if batch.mode != self.batch.mode {
            self.batch.mode = SettleMode::Prompt;
        }
        extend(&mut self.batch.settles, batch.settles);
        extend(&mut self.batch.notify, batch.notify);
        let Some(entry) = entry else { return };
        let ops = self.entry.as_ref().map_or(0, EntryBuilder::ops);
        self.batch.refused.append(batch.refused, ops);
        self.batch.is_awaited = batch.is_awaited;
        match &mut self.entry {
            Some(joined) => {
                leveret_host::reached("several submissions share a batch");
                joined.append(&entry);
            }
            None => self.entry = Some(entry),
        }
    }
}

/// The evidence that several connections submit at a time.
#[derive(Default)]
pub(super) struct Concurrency {
    /// The address of the last connection with a small publish, and the number of its batch.
    last_publish: (usize, u64),
    /// The batches that are still opened because an earlier one has paid.
    openings: u32,
    /// A task will call [`GroupSession::end_turn`].
    is_end_due: bool,
}

impl SessionState {
    /// Sends the open batch, if there is one.
    #[inline]
    pub(super) fn close_batch(&mut self) {
        if let Some(open) = self.open.take() {
            if open.submissions >= SHARED_MIN {
                self.concurrency.openings = OPENINGS;
            }
            let mut batch = open.batch;
            batch.content = encode(open.entry).map_or(BatchContent::Empty, BatchContent::Publishes);
            self.push_batch(batch, open.may_delay);
        }
    }

    /// The number of the latest batch, which may be open.
    pub(super) fn last_submitted(&self) -> u64 {
        self.last + u64::from(self.open.is_some())
    }

    /// Whether other submissions are likely to follow in this turn. `publisher` is set for a publish.
    fn expects_others(&mut self, publisher: Option<&Arc<dyn Notify>>) -> bool {
        if let Some(left) = self.concurrency.openings.checked_sub(1) {
            self.concurrency.openings = left;
            return true;
        }
        let (last, number) = self.concurrency.last_publish;
        let oldest = self.uncommitted.front();
        oldest.is_some_and(|oldest| oldest.number <= number)
            && publisher.is_some_and(|publisher| Arc::as_ptr(publisher).addr() != last)
    }
}

impl GroupSession {
    /// Adds a client's submission to the open batch, or sends it. `batch` lacks the publishes of
    /// `entry`. Returns the number of the batch that has it.
    pub(super) fn join_or_push(
        &self,
        inner: &mut SessionState,
        mut batch: UncommittedBatch,
        entry: Option<EntryBuilder>,
        may_delay: bool,
    ) -> u64 {
        let is_small = |entry: &EntryBuilder| entry.len() < BULK_BYTES && entry.has_only_messages();
        let may_share = inner.leader.is_some()
            && !inner.has_large_batch()
            && entry.as_ref().is_none_or(is_small)
            && batch.settles.len() < SETTLES_MAX
            && (batch.settles.iter())
                .all(|settle| settle.how == Settle::Ack && settle.ranges.len() < SETTLES_MAX);
        if !may_share {
            batch.content = encode(entry).map_or(BatchContent::Empty, BatchContent::Publishes);
            return inner.push_batch(batch, may_delay);
        }
        let publisher = batch.notify.first().filter(|_| entry.is_some());
        let is_concurrent = inner.open.is_some() || inner.expects_others(publisher);
        let publisher = publisher.map(|publisher| Arc::as_ptr(publisher).addr());
        match (inner.open.as_mut()).filter(|open| open.takes(&batch, entry.as_ref())) {
            Some(open) => open.join(batch, entry, may_delay),
            None => {
                inner.close_batch();
                inner.open = Some(OpenBatch {
                    batch,
                    entry,
                    may_delay,
                    submissions: 1,
                });
            }
        }
        let number = inner.last_submitted();
        if let Some(publisher) = publisher {
            inner.concurrency.last_publish = (publisher, number);
        }
        if is_concurrent && !inner.concurrency.is_end_due {
            inner.concurrency.is_end_due = self.transport.await_end_of_turn(self.group);
        }
        if !is_concurrent || !inner.concurrency.is_end_due {
            inner.close_batch();
        }
        number
    }

    /// Sends the open batch, after [`Transport::await_end_of_turn`](super::Transport::await_end_of_turn).
    pub fn end_turn(&self) {
        let mut inner = self.inner.lock();
        inner.concurrency.is_end_due = false;
        inner.close_batch();
        self.pump(inner);
    }
}
