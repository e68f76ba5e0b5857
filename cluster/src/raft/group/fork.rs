//! Refuses a leader whose log contradicts entries that this member has applied.
//!
//! Raft excludes such a leader unless its voters have lost data, as nodes do that are restored from
//! older copies. openraft would truncate the applied entries, which stops the group and the node.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use leveret_bytes::NodeId;
use openraft::rt::AsyncRuntime;
use parking_lot::Mutex;

use super::RaftGroup;
use crate::raft::log_storage::RaftLog;
use crate::raft::state_machine::ReplicatedState;
use crate::raft::types::Term;
use crate::raft::types::{LogId, Vote, node_of};

pub(super) struct ForkGuard {
    /// A stream of appends can outlive the group, and must not keep its store open.
    log: Weak<RaftLog>,
    /// The last membership that was known to be committed at the start. It may not be applied yet.
    membership: Option<LogId>,
    /// The vote of the last leader that contradicted an applied entry.
    refused: Mutex<Option<Vote>>,
    refusals: AtomicU64,
}

impl ForkGuard {
    pub(super) fn new(log: &Arc<RaftLog>, membership: Option<LogId>) -> Self {
        ForkGuard {
            log: Arc::downgrade(log),
            membership,
            refused: Mutex::new(None),
            refusals: AtomicU64::new(0),
        }
    }

    /// The first of a leader's ascending log `ids` that contradicts a committed entry. A leader of a
    /// `term` before this member's may have such entries, and Raft itself refuses it.
    fn contradiction(
        &self,
        log: &RaftLog,
        term: Term,
        ids: impl Iterator<Item = LogId>,
    ) -> Option<LogId> {
        let applied = log.applied_index();
        log.with_index(|log| {
            if log.vote().is_some_and(|own| own.leader_id.term > term) {
                return None;
            }
            let committed = self.membership.map_or(applied, |id| id.index.max(applied));
            let outranks = |id: &LogId, purged: LogId| id.index < purged.index && *id > purged;
            let mut ids = ids.take_while(|id| id.index <= committed);
            ids.find(|id| match log.id_of(id.index) {
                Some(own) => own != *id,
                None => log.purged().is_some_and(|purged| outranks(id, purged)),
            })
        })
    }

    /// Whether the member takes a request that names these ascending log `ids`. After one
    /// contradiction it refuses that leader's heartbeats too, so that it can elect another.
    pub(super) fn admits(&self, vote: Vote, ids: impl Iterator<Item = LogId>) -> bool {
        let Some(log) = self.log.upgrade() else {
            return false;
        };
        if *self.refused.lock() != Some(vote) {
            let Some(id) = self.contradiction(&log, vote.leader_id.term, ids) else {
                return true;
            };
            *self.refused.lock() = Some(vote);
            tracing::error!(
                group = log.group().0,
                leader_node_id = node_of(vote.leader_id.voted_for).0,
                index = id.index,
                "the leader of a group lacks committed entries that this node has; this node keeps \
                 them and does not follow it. Stop the nodes that were restored from older copies"
            );
        }
        self.refusals.fetch_add(1, Ordering::Relaxed);
        false
    }
}

impl<R: AsyncRuntime, M: ReplicatedState> RaftGroup<R, M> {
    /// The node of the last leader that was refused because it lacks applied entries.
    pub fn refused_leader(&self) -> Option<NodeId> {
        let vote = *self.fork.refused.lock();
        vote.map(|vote| node_of(vote.leader_id.voted_for))
    }

    /// The number of requests that were refused because their leader lacks applied entries.
    pub fn forked_requests(&self) -> u64 {
        self.fork.refusals.load(Ordering::Relaxed)
    }
}
