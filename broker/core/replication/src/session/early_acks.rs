//! Lets acks pass another connection's large message on the way to the leader.
//!
//! Batches must arrive in order, so the session also sends a copy of the acks without a number.
//! That copy may overtake. The leader applies it, which opens the consumers' prefetch windows, and
//! skips the same acks in their numbered batch. A copy that is lost or late changes nothing.

use std::sync::Arc;

use leveret_cluster::Notify;
use leveret_queue::Settle;

use super::state::{SessionState, UncommittedBatch, same_target};
use crate::protocol::{BatchContent, Settlement, ToLeader};

/// An entry of this size holds a large message.
pub(super) const LARGE_BYTES: usize = 2 << 20;
/// With more uncommitted batches, acks wait for their turn.
const BATCHES_MAX: usize = 1024;

impl SessionState {
    /// Whether a large message may still be in flight to the leader.
    pub(super) fn has_large_batch(&self) -> bool {
        self.uncommitted
            .front()
            .is_some_and(|first| first.number <= self.last_large)
    }

    /// Sends the copy of a connection's `acks`, unless it would pass a publish, reject or requeue
    /// of that connection.
    pub(super) fn send_early(&mut self, acks: &[Settlement], connection: &Arc<dyn Notify>) {
        self.close_batch();
        let may_pass = |batch: &UncommittedBatch| {
            let is_other = |submitter| !same_target(submitter, connection);
            !batch.notify.is_empty() && batch.notify.iter().all(is_other)
                || batch.content == BatchContent::Empty
                    && batch.settles.iter().all(|settle| settle.how == Settle::Ack)
        };
        if !acks.is_empty()
            && self.uncommitted.len() <= BATCHES_MAX
            && self.uncommitted.iter().all(may_pass)
        {
            self.send(ToLeader::EarlyAcks {
                acks: acks.to_vec(),
            });
        }
    }
}
