//! Decides which appends carry the commit index.
//!
//! A follower runs its state machine for each new commit index, and no client waits for that. Most
//! appends therefore carry none, and the follower applies its entries in batches.

use std::time::Duration;

use tokio::time::Instant;

use crate::raft::types::LogId;

/// The interval between appends with a commit index.
const INTERVAL: Duration = Duration::from_millis(100);
/// Bytes after which an append carries it earlier. A follower keeps unapplied entries in memory.
const BYTES_MAX: usize = 128 << 10;

/// The state of one stream of appends.
pub(super) struct CommitPacer {
    due: Instant,
    bytes: usize,
}

impl CommitPacer {
    pub(super) fn new() -> CommitPacer {
        CommitPacer {
            due: Instant::now(),
            bytes: 0,
        }
    }

    /// Counts the bytes of an append.
    pub(super) fn sent(&mut self, bytes: usize) {
        self.bytes += bytes;
    }

    /// Returns the commit index for an append whose last entry is `last`. Only an append with an
    /// uncommitted entry goes without, because the commit of that entry causes another request.
    pub(super) fn announce(&mut self, commit: Option<LogId>, last: Option<LogId>) -> Option<LogId> {
        let now = Instant::now();
        if commit < last && now < self.due && self.bytes <= BYTES_MAX {
            return None;
        }
        (self.due, self.bytes) = (now + INTERVAL, 0);
        commit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{Term, log_id};

    #[tokio::test(start_paused = true)]
    async fn commit_index_is_withheld_only_briefly_and_only_if_another_follows() {
        let id = |index| Some(log_id(Term(1), index));
        let mut pacer = CommitPacer::new();
        assert_eq!(pacer.announce(id(1), id(2)), id(1));
        assert_eq!(pacer.announce(id(2), id(3)), None);
        assert_eq!(pacer.announce(id(4), id(4)), id(4), "all is committed");
        assert_eq!(pacer.announce(id(4), None), id(4), "it has no entries");
        tokio::time::advance(INTERVAL).await;
        assert_eq!(pacer.announce(id(4), id(5)), id(4));
        pacer.sent(BYTES_MAX + 1);
        assert_eq!(pacer.announce(id(5), id(6)), id(5));
        assert_eq!(pacer.announce(id(6), id(7)), None);
    }
}
