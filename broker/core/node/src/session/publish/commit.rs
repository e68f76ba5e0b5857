//! What the confirms of a submitted batch wait for: a journal record, commits of replicated groups,
//! or nothing.
//!
//! A session seals a batch after submitting its parts, creates a [`Pending`] for each channel in
//! confirm mode, and asks for the pacing of whatever no confirm covers.

use leveret_bytes::Location;

use super::{Confirmed, InSession, Parts, Pending, Publisher};

/// Unwritten journal bytes at which publishers without confirms are paced to the disk.
const PACE_BYTES: u64 = 2 << 20;

/// The commit points of a batch whose parts have all been submitted.
#[derive(Debug)]
pub struct SealedBatch {
    at: Option<Location>,
    sessions: Parts,
    /// In-flight bytes that no `Pending` accounts for yet.
    bytes: usize,
}

impl SealedBatch {
    /// Creates the wait for one channel's tags, without nacks or replies. The first channel is
    /// charged with the bytes of the whole batch.
    #[inline]
    pub fn pending(&mut self, tags: Confirmed, generation: u32) -> Pending {
        Pending {
            at: self.at.unwrap_or(Location::ZERO),
            // Every channel gets a full copy and picks out the `Mark`s that carry its confirm tags.
            sessions: self.sessions.clone(),
            replies: Vec::new(),
            channel: tags.channel,
            generation,
            first: tags.first,
            tag: tags.tag,
            nacks: Vec::new(),
            bytes: std::mem::take(&mut self.bytes),
        }
    }
}

impl Publisher {
    /// Whether all submitted parts of the open batch are durable or committed.
    pub(crate) fn has_committed(&self) -> bool {
        let is_committed = |part: &InSession| self.queues.committed(part.group) >= part.number;
        self.batch.at.is_none_or(|at| at < self.base.durable())
            && self.batch.sessions.iter().all(is_committed)
    }

    /// Wakes the connection when [`Publisher::has_committed`] may have become true.
    pub(crate) fn wake_at_commit(&self) {
        // A replicated group wakes the connection by itself.
        if let Some(at) = self.batch.at {
            self.base.store().journal().request_sync();
            self.base.wait_durable(at, self.outbox.clone());
        }
        if self.has_committed() {
            self.outbox.wake();
        }
    }

    /// Takes the commit points out of a submitted batch.
    ///
    /// Returns `None`, and drops the batch's confirms, if an append failed. The journal is poisoned
    /// then: nothing may be confirmed, and the node is about to stop.
    #[inline]
    pub(crate) fn seal(&mut self) -> Option<SealedBatch> {
        let batch = &mut self.batch;
        let settled = batch.settled.take();
        let mut at = batch.at.take();
        if at.is_some() && settled > at && !batch.confirms.is_empty() {
            // A confirm also promises that the channel's earlier acknowledgements are durable, and
            // their record was appended without a sync.
            at = settled;
            self.base.store().journal().request_sync();
        }
        let sealed = SealedBatch {
            at,
            sessions: std::mem::take(&mut batch.sessions),
            bytes: std::mem::take(&mut batch.bytes),
        };
        if std::mem::take(&mut batch.failed) {
            batch.confirms.clear();
            batch.nacks.clear();
            batch.replies.clear();
            return None;
        }
        Some(sealed)
    }

    /// Applies backpressure to a batch that no confirm waits for, by queuing a wait that belongs to
    /// no channel.
    ///
    /// Replicated bytes always count as in flight until they commit. Journaled bytes count only
    /// while the journal has at least 2 MiB unwritten.
    #[inline]
    pub(super) fn pace(&mut self, sealed: SealedBatch) {
        if sealed.bytes == 0 {
            return;
        }
        if sealed.sessions.is_empty() {
            let journal = self.base.store().journal();
            if sealed.at.is_none() || journal.pending_bytes() < PACE_BYTES {
                return;
            }
            journal.request_sync();
        }
        self.confirms.push(Pending {
            at: sealed.at.unwrap_or(Location::ZERO),
            sessions: sealed.sessions,
            replies: Vec::new(),
            channel: 0,
            generation: u32::MAX,
            first: 0,
            tag: 0,
            nacks: Vec::new(),
            bytes: sealed.bytes,
        });
    }
}
