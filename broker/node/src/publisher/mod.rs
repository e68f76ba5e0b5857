//! The interface through which a protocol publishes and settles messages.
//!
//! A connection collects one entry per queue group and submits it. The [`Receipt`] says what must
//! be committed before the publishes are confirmed, for a local and a replicated group alike.
//!
//! The batching and the bookkeeping of confirms are independent of the protocol too: [`Batch`]
//! collects one socket read, [`Publisher::seal`] takes its commit points, and [`Confirms`] holds
//! them in order until they are reached. A protocol without channels uses one channel number.

mod batch;
mod commit;
mod confirms;

use std::sync::Arc;

use leveret_cluster::GroupId;
use leveret_queue::{EntryBuilder, SettleRange};
use leveret_replication::session::Refused;
use leveret_storage::{AppendError, Location};

use crate::outbox::Outbox;
use crate::{CommitPoint, Node};

pub use batch::{Batch, Confirmed, ENTRY_BYTES_MAX, GroupBatch, InSession, Mark};
pub use commit::SealedBatch;
pub use confirms::{Confirms, Pending, SentReply};

/// The part of a connection's batch that goes to one queue group.
#[derive(Debug)]
pub struct Submission<'a> {
    /// The log entry that holds the batch's publishes to this group, if there are any.
    pub entry: Option<EntryBuilder>,
    /// The settlements. They are applied before the publishes.
    pub settles: &'a [SettleRange],
    /// Some publish of the batch waits for a confirm, so a local group requests an fsync.
    pub sync: bool,
    /// The client waits for the confirms of all these publishes or, without an entry, for those of
    /// publishes in the same batch. A replicated group then does not delay the submission.
    pub is_awaited: bool,
}

/// The result of a [`Submission`].
#[derive(Debug, Default)]
pub struct Receipt {
    /// The point that must be reached before the publishes are confirmed.
    pub commit: CommitPoint,
    /// The journal record of the settlements, if they have one of their own.
    pub settled: Option<Location>,
    /// Indexes of the entry's operations that were refused at once.
    pub refused: Vec<u32>,
    /// Collects the indexes of operations refused later. Complete once `commit` is reached.
    pub refused_later: Option<Refused>,
    /// A target queue's consumers lag behind, so the publisher should be throttled.
    pub congested: bool,
}

/// One connection's handle for publishing.
#[derive(Debug)]
pub struct Publisher {
    node: Arc<Node>,
    /// Woken when a replicated group commits a submission.
    outbox: Arc<Outbox>,
}

impl Publisher {
    /// Creates the publisher of the connection that owns `outbox`.
    pub fn new(node: Arc<Node>, outbox: Arc<Outbox>) -> Publisher {
        Publisher { node, outbox }
    }

    /// Submits publishes and settlements to a group.
    ///
    /// # Errors
    /// Returns an error if the journal is poisoned. The entry was not applied.
    #[inline]
    pub fn submit(
        &self,
        group: GroupId,
        submission: Submission<'_>,
        now_ms: u64,
    ) -> Result<Receipt, AppendError> {
        let entry = submission.entry.as_ref();
        self.node.block_if_alarmed(group, entry, &self.outbox);
        match self.node.group_handle(group) {
            Some(group) => group.submit(submission, &self.outbox, now_ms),
            None => Ok(Receipt::default()),
        }
    }

    /// The highest number of a [`CommitPoint::Group`] that `group` has committed.
    #[inline]
    pub fn committed(&self, group: GroupId) -> u64 {
        self.node.committed(group)
    }
}
