//! Pauses the publishes to a history on all nodes, for one bind.
//!
//! The bind continues without a node that does not answer in time. That node's messages may then
//! reach the destination twice or out of order.

use std::time::Duration;

use leveret_cluster::peers::PeerState;
use leveret_topology::{OwnerId, QueueId};

use super::History;
use super::gates::CLOSED_MAX;
use crate::replicas::rpc::PeerRequest;

/// The time in which a node must have paused.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

impl History {
    /// Runs `work` while no client's publish to `history` is in flight.
    pub(super) fn while_paused<R>(
        &self,
        history: QueueId,
        bind: OwnerId,
        work: impl FnOnce() -> R,
    ) -> R {
        let rpc = self.mode.member().map(|cluster| &cluster.rpc);
        let (queue, mut nodes) = (history.0, rpc.map(|rpc| rpc.others()).unwrap_or_default());
        nodes.push(bind.node());
        // All binds close the gates in one order, so that none waits for another in a cycle.
        nodes.sort_unstable();
        for node in nodes {
            match rpc.filter(|_| node != bind.node()) {
                Some(rpc) => drop(rpc.ask(
                    node,
                    &PeerRequest::PauseHistory { queue, bind },
                    PAUSE_TIMEOUT,
                )),
                None => self.pause(history, bind),
            }
        }
        let result = work();
        self.resume(history, bind);
        if let Some(rpc) = rpc {
            rpc.send_to_all(&PeerRequest::ResumeHistory { queue, bind });
        }
        result
    }

    /// Closes this node's gate, and waits until the history has the publishes that passed it.
    fn pause(&self, history: QueueId, bind: OwnerId) {
        let deadline = leveret_host::now() + PAUSE_TIMEOUT;
        let left = || deadline.saturating_duration_since(leveret_host::now());
        let is_submitted = self
            .finder
            .wait(left(), || self.gates.try_close(history, bind))
            && self.finder.wait(left(), || !self.gates.has_passes(history));
        let queue = self.base.topology().queue_by_id(history).cloned();
        if let Some(queue) = queue.filter(|_| is_submitted) {
            let barrier = self.barrier(&queue);
            self.finder.wait(left(), || barrier.is_answered());
        }
    }

    /// Pauses for a peer's bind, calls `on_paused`, and blocks until the pause has ended.
    pub fn pause_for_peer(&self, history: QueueId, bind: OwnerId, on_paused: impl FnOnce()) {
        self.pause(history, bind);
        on_paused();
        let is_unreachable = || {
            self.mode
                .is_standalone_or(|cluster| cluster.rpc.state(bind.node()) != PeerState::Up)
        };
        self.finder.wait(CLOSED_MAX, || {
            !self.gates.is_closed_for(history, bind) || is_unreachable()
        });
        self.resume(history, bind);
    }

    /// Ends a bind's pause on this node. It does not block.
    pub fn resume(&self, history: QueueId, bind: OwnerId) {
        self.gates.open(history, bind);
    }
}
