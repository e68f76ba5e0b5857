//! Trace events for votes, leaders and applied entries. The simulation checks Raft's safety with them.

use leveret_bytes::MemberId;

use super::types::{Body, Entry, Vote};
use crate::GroupId;

const TARGET: &str = "leveret_raft_history";

pub(super) fn voted(group: GroupId, vote: &Vote) {
    if vote.committed {
        let term = vote.leader_id.term;
        let member = vote.leader_id.voted_for.0;
        tracing::trace!(target: TARGET, group, member, term, "accepted a leader");
    }
}

/// Raft was told that `vote` is on disk or, with `is_read`, has read it.
pub(super) fn stored_vote(group: GroupId, vote: &Vote, is_read: bool) {
    let term = vote.leader_id.term;
    let member = vote.leader_id.voted_for.0;
    tracing::trace!(target: TARGET, group, member, term, is_read, "stored vote");
}

pub(super) fn applying(group: GroupId, member: MemberId, entries: &[Entry]) {
    for entry in entries {
        let (term, index) = (entry.log_id.leader_id.term, entry.log_id.index);
        let sum = || match &entry.body {
            Body::Normal(payload) => crc32c::crc32c(payload.encoded()),
            _ => 0,
        };
        tracing::trace!(target: TARGET, group, member = member.0, term, index, checksum = sum(), "applying");
    }
}
