//! A Raft group's metrics for operators.

use leveret_bytes::MemberId;
use leveret_storage::Histogram;
use openraft::rt::{AsyncRuntime, WatchReceiver};

use super::group::RaftGroup;
use super::state_machine::ReplicatedState;
use super::types::Term;

/// One member's current view of a group. Log indexes are 0 before the first entry.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Figures {
    /// The member's term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<MemberId>,
    /// The last entry of the log.
    pub last_log_index: u64,
    /// The last entry that is known to be committed.
    pub committed_index: u64,
    /// The last entry that is applied.
    pub applied_index: u64,
    /// The last entry that the last snapshot covers.
    pub snapshot_index: u64,
    /// The members that have a vote.
    pub voters: Vec<MemberId>,
    /// At the leader: by how many entries each other member is behind.
    pub lags: Vec<(MemberId, u64)>,
    /// At the leader: how many entries it has not yet synced itself (or written, in a non-durable
    /// group).
    pub own_lag: u64,
    /// Microseconds from proposal to local apply, for entries that this member proposed.
    pub commit_us: Histogram,
    /// The moving average of `commit_us`.
    pub commit_recent_us: u64,
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Returns the group's current metrics.
    pub fn figures(&self) -> Figures {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let last_log_index = metrics.last_log_index.unwrap_or(0);
        let own = self.member();
        let (mut lags, mut own_lag) = (Vec::new(), 0);
        for (member, matched) in metrics.replication.iter().flatten() {
            let matched = matched.as_ref().map_or(0, |id| id.index);
            let lag = last_log_index.saturating_sub(matched);
            if *member == own {
                own_lag = lag
            } else {
                lags.push((*member, lag))
            }
        }
        let (commit_us, commit_recent_us) = self.commit_us();
        let membership = metrics.membership_config.membership();
        Figures {
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log_index,
            committed_index: metrics.local_committed.as_ref().map_or(0, |id| id.index),
            applied_index: metrics.last_applied.as_ref().map_or(0, |id| id.index),
            snapshot_index: metrics.snapshot.as_ref().map_or(0, |id| id.index),
            voters: membership.voter_ids().collect(),
            lags,
            own_lag,
            commit_us,
            commit_recent_us,
        }
    }
}
