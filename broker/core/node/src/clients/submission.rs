//! The input and the results of a write to a queue group, local or replicated.

use leveret_bytes::{GroupId, Location};
use leveret_queue::{EntryBuilder, SettleRange};
use leveret_replication::session::Refused;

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

impl Submission<'_> {
    /// Publishes whose commit no client waits for.
    pub fn unawaited(entry: EntryBuilder) -> Self {
        Submission {
            entry: Some(entry),
            settles: &[],
            sync: false,
            is_awaited: false,
        }
    }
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

/// The point that a submission must reach before its publishes are confirmed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CommitPoint {
    /// There is nothing to wait for.
    #[default]
    Now,
    /// The journal record at this location must be durable.
    Journal(Location),
    /// A replicated group must have committed a submission of this node's session.
    Group {
        /// The group.
        id: GroupId,
        /// The number that the session gave the submission.
        number: u64,
    },
}

/// The result of a commit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Committed {
    /// The location that must be durable before the client is answered.
    pub at: Option<Location>,
    /// The reason why the transaction has not committed.
    pub failure: Option<leveret_queue::transaction::Failure>,
}
