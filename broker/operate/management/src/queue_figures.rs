//! The figures of the queues that have changed. Their cost does not grow with the number of the
//! others.

use std::collections::BTreeMap;

use leveret_bytes::{GroupId, QueueId};
use leveret_stats::{MessageStats, QueueReport};
use serde::{Deserialize, Serialize};

/// How far the changes of each group have been read. Only a group's leader interprets its value.
pub type Cursors = BTreeMap<GroupId, (u64, u64)>;

/// A queue's message counters, and its ready and unacknowledged messages.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct SampledFigures(
    pub(crate) [u64; MessageStats::NAMES.len()],
    pub(crate) u64,
    pub(crate) u64,
);

impl From<&QueueReport> for SampledFigures {
    fn from(report: &QueueReport) -> Self {
        SampledFigures(report.stats.values(), report.ready, report.unacked)
    }
}

/// The queues of a group that have changed since a cursor. It travels between nodes.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupChanges {
    /// The cursor for the next query.
    pub cursor: (u64, u64),
    /// The group has no other queues.
    pub is_complete: bool,
    /// The figures of each queue, or `None` if it has left the group.
    pub queues: Vec<(QueueId, Option<SampledFigures>)>,
}
