//! The replicated side of [`MetadataLog`]: proposes commands to the cluster's metadata leader and
//! waits for their outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::{Command, Outcome, Refusal};
use parking_lot::Mutex;

use super::internal_error;
use crate::MetadataLog;
use crate::clients::pending_reply::{Answer, PendingReply, Proposed};
use crate::replicas::mode::ClusterParts;

/// Timeout for the outcome of a blocking proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a blocking proposal checks that a majority is still reachable.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl MetadataLog {
    /// Proposes a client's command and answers `reply` with its outcome.
    pub(super) fn replicate(
        &self,
        cluster: &ClusterParts,
        command: &Command,
        reply: &Arc<PendingReply>,
    ) {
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
        self.base.events.proposing(command);
        let proposals = cluster.groups.proposals();
        proposals.propose_while(command, Box::new(wanted), Box::new(on_done));
    }

    /// Proposes the first of a client's `commands` as a chain, and returns how many. Answers `reply`
    /// once all have their outcomes, with the first refusal if there is one.
    pub(super) fn replicate_chain_for(
        &self,
        cluster: &ClusterParts,
        commands: &[&Command],
        reply: &Arc<PendingReply>,
    ) -> usize {
        // The number of missing outcomes, and the refusals by position. All callbacks exist before
        // the first one runs.
        let shared = Arc::new((Arc::clone(reply), Mutex::new((0_usize, BTreeMap::new()))));
        let mut proposed = 0;
        cluster.groups.proposals().propose_chain(commands, || {
            let (shared, client, position) = (Arc::clone(&shared), Arc::downgrade(reply), proposed);
            proposed += 1;
            shared.1.lock().0 += 1;
            if let Some(command) = commands.get(position) {
                self.base.events.proposing(command);
            }
            let on_done = move |result: Result<Outcome, Refusal>| {
                let (missing, refusals) = &mut *shared.1.lock();
                refusals.extend(result.err().map(|refusal| (position, refusal)));
                *missing -= 1;
                if *missing == 0 {
                    let first = refusals
                        .pop_first()
                        .map(|(_, refusal)| as_retryable(refusal));
                    let proposed = first.map_or(Ok((Outcome::default(), None)), Err);
                    shared.0.answer(Answer::Proposed(proposed));
                }
            };
            // `shared` holds one reference; any other is the connection's.
            let wanted = move || client.strong_count() > 1;
            (Box::new(wanted), Box::new(on_done))
        })
    }

    /// Proposes the first of `commands` as a chain, and blocks until their outcomes are known or
    /// the majority is lost. Only the last result can be an error.
    pub(super) fn replicate_chain(
        &self,
        cluster: &ClusterParts,
        commands: &[&Command],
    ) -> Vec<Proposed> {
        if self.is_in_minority(cluster) {
            // The majority may be back without the failure detector having noticed yet.
            leveret_host::thread::sleep(POLL_INTERVAL);
        }
        if self.is_in_minority(cluster) {
            return vec![Err(internal_error("the cluster has no majority"))];
        }
        let (sender, receiver) = crossbeam_channel::unbounded();
        // Stop proposing once this call returns: a caller that is refused for lack of a majority
        // tries another node, as a client does.
        let caller = Arc::new(());
        let mut proposed = 0;
        let count = cluster.groups.proposals().propose_chain(commands, || {
            let (sender, waiting) = (sender.clone(), Arc::downgrade(&caller));
            let position = proposed;
            proposed += 1;
            if let Some(command) = commands.get(position) {
                self.base.events.proposing(command);
            }
            let on_done = move |result: Result<Outcome, Refusal>| {
                // The caller may have timed out.
                let _ = sender.send((position, result.map(|outcome| (outcome, None))));
            };
            let wanted = move || waiting.strong_count() > 0;
            (Box::new(wanted), Box::new(on_done))
        });
        collect_in_order(count, || self.receive(cluster, &receiver))
    }

    /// Blocks until every node that may serve clients has applied what this node has.
    pub(crate) fn wait_for_propagation(&self) -> Result<(), Refusal> {
        let Some(cluster) = self.cluster() else {
            return Ok(());
        };
        let (sender, receiver) = crossbeam_channel::bounded(1);
        let on_done = move || {
            // The caller may have timed out.
            let _ = sender.send(());
        };
        let index = self.base.topology.latest_command();
        cluster.groups.proposals().await_propagation(index, on_done);
        self.receive(cluster, &receiver)
    }

    /// Blocks until a callback has sent its value, the majority is lost or the timeout expires.
    fn receive<T>(
        &self,
        cluster: &ClusterParts,
        receiver: &crossbeam_channel::Receiver<T>,
    ) -> Result<T, Refusal> {
        let deadline = leveret_host::now() + PROPOSAL_TIMEOUT;
        loop {
            if let Some(value) = leveret_host::sync::receive(receiver, POLL_INTERVAL) {
                return Ok(value);
            }
            if leveret_host::now() >= deadline || self.is_in_minority(cluster) {
                let text =
                    "the cluster has no majority; the change may be made when it has one again";
                return Err(internal_error(text));
            }
        }
    }

    fn is_in_minority(&self, cluster: &ClusterParts) -> bool {
        self.is_started.load(Ordering::Acquire) && cluster.detector.is_cut_off()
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

/// Returns the results of a chain of `count` commands, up to its first error. Several threads report
/// the results, so `receive` returns them in any order, each with its position.
fn collect_in_order(
    count: usize,
    mut receive: impl FnMut() -> Result<(usize, Proposed), Refusal>,
) -> Vec<Proposed> {
    let mut results: Vec<Proposed> = Vec::with_capacity(count);
    let mut received = BTreeMap::new();
    while results.len() < count && results.last().is_none_or(Result::is_ok) {
        match received.remove(&results.len()) {
            Some(next) => results.push(next),
            None => match receive() {
                Ok((position, result)) => drop(received.insert(position, result)),
                Err(timeout) => results.push(Err(timeout)),
            },
        }
    }
    results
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

    #[test]
    fn chain_reports_its_first_refusal_when_later_results_arrive_first() {
        let accepted = || Ok((Outcome::default(), None));
        let mut arrivals = [
            (0, accepted()),
            (3, Err(internal_error("follows a refusal"))),
            (2, Err(internal_error("invalid"))),
            (1, accepted()),
        ]
        .into_iter();
        let results = collect_in_order(4, || {
            arrivals.next().ok_or_else(|| internal_error("timeout"))
        });
        let refusals: Vec<_> = results.into_iter().map(Result::err).collect();
        assert_eq!(refusals, [None, None, Some(internal_error("invalid"))]);
    }
}
