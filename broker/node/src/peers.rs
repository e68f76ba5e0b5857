//! Questions that a connection asks about the other nodes. A standalone node answers them at once.

use std::sync::Arc;

use leveret_topology::OwnerId;

use crate::pending_reply::{Answer, PendingReply};
use crate::{InUse, Node};

/// What this node knows about the connection that owns an exclusive queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnerStatus {
    /// The queue stays: its owner is connected, or it has none.
    Connected,
    /// The queue has been deleted.
    Gone,
    /// The owner may have disconnected. [`Node::find_owner_for`] finds out.
    Unknown(OwnerId),
}

impl Node {
    /// Whether this node is connected to a majority of its cluster, or is standalone.
    pub fn has_quorum(&self) -> bool {
        self.cluster().is_none_or(|cluster| !cluster.is_cut_off())
    }

    /// Asks the other nodes for their connection and channel counts. The answer is `InUse`.
    pub fn in_use_elsewhere_for(
        &self,
        user: &str,
        vhost: &str,
        reply: &Arc<PendingReply>,
    ) -> Option<Answer> {
        let Some(cluster) = self.cluster() else {
            return Some(Answer::InUse(InUse::default()));
        };
        let reply = Arc::clone(reply);
        let on_done = move |in_use| reply.answer(Answer::InUse(in_use));
        cluster.in_use_elsewhere(user, vhost, on_done);
        None
    }

    /// The status of the owner of a queue that was refused to a client as exclusive.
    ///
    /// In a cluster the delete of an exclusive queue lags behind the close of its connection, and
    /// the same client may already have reconnected.
    pub fn exclusive_owner_status(&self, vhost: &str, queue: &str) -> OwnerStatus {
        if self.cluster().is_none() {
            return OwnerStatus::Connected;
        }
        match self.topology().queue(vhost, queue) {
            Some(queue) => queue
                .exclusive_owner
                .map_or(OwnerStatus::Connected, OwnerStatus::Unknown),
            None => OwnerStatus::Gone,
        }
    }

    /// Asks whether a connection, on any node, is still open. The answer is `Found`.
    pub fn find_owner_for(&self, owner: OwnerId, reply: &Arc<PendingReply>) -> Option<Answer> {
        let Some(cluster) = self.cluster() else {
            return Some(Answer::Found(true));
        };
        let reply = Arc::clone(reply);
        cluster.find_owner(owner, move |is_open| reply.answer(Answer::Found(is_open)));
        None
    }
}
