//! The replicated side of [`MetadataLog`](super::MetadataLog): proposes commands to the cluster's
//! metadata leader and waits for their outcome.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_protocol::ReplyCode;
use leveret_topology::{Command, Outcome, Refusal};

use super::internal;
use crate::Node;
use crate::cluster::ClusterNode;
use crate::pending_reply::{Answer, PendingReply, Proposed};

/// Timeout for the outcome of a blocking proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a blocking proposal checks that a majority is still reachable.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A cluster member's access to the replicated metadata log.
#[derive(Clone, Copy)]
pub(super) struct Proposer<'a> {
    pub(super) node: &'a Node,
    pub(super) cluster: &'a ClusterNode,
}

impl Proposer<'_> {
    /// Proposes a client's command and answers `reply` with its outcome.
    pub(super) fn propose(self, command: &Command, reply: &Arc<PendingReply>) {
        // A disconnected client's command is not proposed again: the client may by now use, through
        // another node, what it wanted to delete. Only the close of its connection is proposed
        // however late.
        let is_close = matches!(command, Command::CloseConnection(_));
        let client = Arc::downgrade(reply);
        let reply = Arc::clone(reply);
        let on_done = move |result: Result<Outcome, Refusal>| {
            // The command is durable on a majority, so there is no location to wait for.
            let proposed = result.map(|outcome| (outcome, None));
            reply.answer(Answer::Proposed(proposed.map_err(as_retryable)));
        };
        // `on_done` holds one reference; any other is the connection's.
        let wanted = move || is_close || client.strong_count() > 1;
        let proposals = self.cluster.proposals();
        proposals.propose_while(command, Box::new(wanted), Box::new(on_done));
    }

    /// Proposes a command and blocks until its outcome is known or the majority is lost.
    pub(super) fn propose_and_wait(self, command: &Command) -> Proposed {
        let is_in_minority =
            || self.node.cluster_started.load(Ordering::Acquire) && self.cluster.is_cut_off();
        if is_in_minority() {
            // The majority may be back without the failure detector having noticed yet.
            std::thread::sleep(POLL_INTERVAL);
        }
        if is_in_minority() {
            return Err(internal("the cluster has no majority"));
        }
        let (sender, receiver) = std::sync::mpsc::channel();
        let on_done = move |result| {
            // The caller may have timed out.
            let _ = sender.send(result);
        };
        // Stop proposing once this call returns: a caller that is refused for lack of a majority
        // tries another node, as a client does.
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let wanted = move || waiting.strong_count() > 0;
        let proposals = self.cluster.proposals();
        proposals.propose_while(command, Box::new(wanted), Box::new(on_done));
        let deadline = Instant::now() + PROPOSAL_TIMEOUT;
        while Instant::now() < deadline && !is_in_minority() {
            if let Ok(result) = receiver.recv_timeout(POLL_INTERVAL) {
                return result.map(|outcome| (outcome, None));
            }
        }
        let text = "the cluster has no majority; the change may be made when it has one again";
        Err(internal(text))
    }
}

/// Maps an internal error to 320 CONNECTION_FORCED, so that the client reconnects and retries. The
/// error arises when a command's outcome is unknown or this node was marked down meanwhile.
/// OpenStack services would pass a 541 on to their callers.
fn as_retryable(refusal: Refusal) -> Refusal {
    match refusal.reply_code {
        ReplyCode::InternalError => Refusal::new(ReplyCode::ConnectionForced, refusal.text),
        _ => refusal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_command_outcome_makes_the_client_reconnect() {
        let code = |code| as_retryable(Refusal::new(code, "")).reply_code;
        assert_eq!(code(ReplyCode::InternalError), ReplyCode::ConnectionForced);
        assert_eq!(code(ReplyCode::NotFound), ReplyCode::NotFound);
    }
}
