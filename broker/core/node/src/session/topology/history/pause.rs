//! Pauses the messages for a history on all nodes, for one bind.
//!
//! The bind continues without a node that is unreachable. A message that such a node has routed
//! before the binding exists may miss the destination.

use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_cluster::peers::PeerState;
use leveret_host::Age;
use leveret_topology::OwnerId;

use super::History;
use crate::queues::history_gates::CLOSED_MAX;
use crate::replicas::rpc::requests;

/// The time in which a node must have paused.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The part of a pause that is left for the commit of the binding.
const COMMIT_MARGIN: Duration = Duration::from_secs(2);

requests! {
    /// Holds back the node's publishes to a history queue, for the connection `bind`. The answer
    /// follows the commit of those in flight.
    struct PauseHistory { queue: QueueId, bind: u128 } -> () = PAUSE_HISTORY, IfReachable;
    /// Ends that pause.
    struct ResumeHistory { queue: QueueId, bind: u128 } -> () = RESUME_HISTORY, IfReachable;
}

/// A pause on all nodes, which ends when this is dropped.
pub(super) struct Pause<'a> {
    part: &'a History,
    history: QueueId,
    bind: OwnerId,
    began: Instant,
    /// Every reachable node has paused.
    is_complete: bool,
}

impl Pause<'_> {
    /// Whether the history has not changed since the pause began, and will not for a while.
    pub fn holds(&self) -> bool {
        self.is_complete && self.began.age() + COMMIT_MARGIN < CLOSED_MAX
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.part.resume(self.history, self.bind);
        if let Some(cluster) = self.part.mode.member() {
            let request = ResumeHistory {
                queue: self.history,
                bind: self.bind.0,
            };
            for node in cluster.rpc.others() {
                cluster.rpc.send(node, &request, drop);
            }
        }
    }
}

impl History {
    /// Waits until no message for `history` is in flight on any node.
    pub(super) fn pause_all(&self, history: QueueId, bind: OwnerId) -> Pause<'_> {
        let began = leveret_host::now();
        let rpc = self.mode.member().map(|cluster| &cluster.rpc);
        let mut nodes = rpc.map(|rpc| rpc.others()).unwrap_or_default();
        nodes.push(bind.node());
        // All binds close the gates in one order, so that none waits for another in a cycle.
        nodes.sort_unstable();
        let request = PauseHistory {
            queue: history,
            bind: bind.0,
        };
        let mut is_complete = true;
        for node in nodes {
            is_complete &= match rpc.filter(|_| node != bind.node()) {
                // A request fails at once while the link to a reachable peer reconnects.
                Some(rpc) => self.finder.wait(PAUSE_TIMEOUT, || {
                    rpc.ask(node, &request, PAUSE_TIMEOUT).is_some()
                        || rpc.state(node) != PeerState::Up
                }),
                None => self.pause(history, bind),
            };
        }
        Pause {
            part: self,
            history,
            bind,
            began,
            is_complete,
        }
    }

    /// Closes this node's gate, and waits until the history has the messages that passed it.
    /// Returns `false` at the timeout.
    fn pause(&self, history: QueueId, bind: OwnerId) -> bool {
        let deadline = leveret_host::now() + PAUSE_TIMEOUT;
        let left = || deadline.saturating_duration_since(leveret_host::now());
        let gates = &self.queues.history_gates;
        let is_submitted = self.finder.wait(left(), || gates.try_close(history, bind))
            && self.finder.wait(left(), || !gates.has_passes(history));
        let queue = self.base.topology().queue_by_id(history).cloned();
        is_submitted
            && queue.is_none_or(|queue| {
                let barrier = self.barrier(&queue);
                self.finder.wait(left(), || barrier.is_answered())
            })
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
            !self.queues.history_gates.is_closed_for(history, bind) || is_unreachable()
        });
        self.resume(history, bind);
    }

    /// Ends a bind's pause on this node. It does not block.
    pub fn resume(&self, history: QueueId, bind: OwnerId) {
        self.queues.history_gates.open(history, bind);
    }
}
