//! Trace events for votes, leaders and applied entries. The simulation checks Raft's safety with them.

use leveret_bytes::{GroupId, MemberId};

use super::types::{Body, Entry, Vote};

const TARGET: &str = "leveret_raft_history";

pub(super) fn voted(group: GroupId, vote: &Vote) {
    if vote.committed {
        let term = vote.leader_id.term;
        let member = vote.leader_id.voted_for.0;
        tracing::trace!(target: TARGET, group = group.0, member, term = term.0, "accepted a leader");
    }
}

/// Raft was told that `vote` is on disk or, with `is_read`, has read it.
pub(super) fn stored_vote(group: GroupId, vote: &Vote, is_read: bool) {
    let term = vote.leader_id.term;
    let member = vote.leader_id.voted_for.0;
    tracing::trace!(target: TARGET, group = group.0, member, term = term.0, is_read, "stored vote");
}

pub(super) fn applying(group: GroupId, member: MemberId, entries: &[Entry]) {
    for entry in entries {
        let (term, index) = (entry.log_id.leader_id.term, entry.log_id.index);
        let sum = || match &entry.body {
            Body::Normal(payload) => crc32c::crc32c(payload.encoded()),
            _ => 0,
        };
        tracing::trace!(target: TARGET, group = group.0, member = member.0, term = term.0, index, checksum = sum(), "applying");
    }
}
