//! Confirms a leadership with a round of heartbeats (*ReadIndex*, in section 6.4 of Ongaro's
//! dissertation).
//!
//! The leader lease is not enough for a read: followers elect a new leader at once if their
//! connections to the old one are refused, and the old one need not notice that.

use std::time::Duration;

use openraft::raft::linearizable_read::LinearizerOption;
use openraft::rt::AsyncRuntime;

use super::RaftGroup;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::Term;

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// Whether a majority has answered a request that this leader of `term` sent after the call. If
    /// so, no later leader had been elected at the time of the call.
    ///
    /// It writes nothing, and wakes no quiet group. Without a majority it fails after one lease.
    pub async fn confirm_leadership(&self, term: Term) -> bool {
        // A leader that withholds its heartbeats must not renew the leases of its followers.
        let may_send = self.raft.runtime_config().is_heartbeat_enabled();
        let option = LinearizerOption::new(Some(Duration::ZERO), may_send);
        if self.raft.get_read_linearizer(option).await.is_err() {
            return false;
        }
        // This member may have been deposed and elected again.
        let vote = self.log.with_index(|log| log.vote());
        vote.is_some_and(|vote| vote.leader_id.term == term)
    }
}
