//! Removes this node from its cluster for `reset`. Its data may be deleted only once the cluster
//! has let it go.
//!
//! The node has left when a member reports it as forgotten, which means that the removal is
//! committed. In every other case the node withdraws its request. `KeepNode` follows `ForgetNode`
//! in the same session, so no leader can apply one without the other. A process that dies between
//! the two cannot withdraw: the cluster may then forget the node, and its data stays.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_topology::{ChangeNode, Command, NodeState};

use crate::membership::members::{Membership, MembershipError};

/// Interval between polls of whether the cluster has removed this node.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for the `KeepNode` command.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);

impl Membership {
    /// Asks the cluster to forget this node and waits until it has. Returns at once if there are no
    /// other nodes. The node keeps running until the caller has dealt with its data. Blocks: do not
    /// call on a runtime thread.
    ///
    /// # Errors
    /// Returns the reason why the node is still a member.
    pub fn leave(&self, timeout: Duration) -> Result<(), MembershipError> {
        let until = leveret_host::now() + timeout;
        self.is_leaving.store(true, Ordering::SeqCst);
        let left = self.try_leave(until);
        if left.is_ok() {
            return Ok(());
        }
        self.is_leaving.store(false, Ordering::SeqCst);
        // The removal may have completed at the last moment.
        if self.was_forgotten() { Ok(()) } else { left }
    }

    fn try_leave(&self, until: Instant) -> Result<(), MembershipError> {
        let stays = |state| state == NodeState::Member;
        loop {
            // Wait for a peer that stays. Peers that are leaving too do not count.
            while !self.has_others(stays) {
                if !self.has_others(|_| true) {
                    return Ok(());
                }
                self.pause_or_fail(until)?;
            }
            self.check_removable(self.groups.id(), self.base.name())?;
            let forget = Command::ForgetNode(ChangeNode {
                node: self.groups.id(),
            });
            let Err(why) = self.request_removal(&forget, until) else {
                return Ok(());
            };
            let left = self.withdraw_removal(why);
            // If all peers left at the same time, this node was refused as the last one; try again.
            if left.is_ok() || self.has_others(stays) || leveret_host::now() >= until {
                return left;
            }
        }
    }

    fn has_others(&self, counts: impl Fn(NodeState) -> bool) -> bool {
        let topology = self.base.topology();
        let mut others = topology.nodes().filter(|info| info.id != self.groups.id());
        others.any(|info| counts(info.state))
    }

    /// Sleeps for one poll interval. Fails on shutdown, on loss of the majority, or at the
    /// deadline.
    fn pause_or_fail(&self, until: Instant) -> Result<(), MembershipError> {
        if self.base.stop().is_exiting() {
            return Err(MembershipError::Stopping);
        }
        if self.detector.is_cut_off()
            && let Some(reason) = self.detector.missing_majority()
        {
            return Err(MembershipError::NoMajority(reason));
        }
        if leveret_host::now() >= until {
            let topology = self.base.topology();
            let mut groups = topology.placed_groups();
            let hint = if groups.any(|(_, group)| group.replica(self.groups.id()).is_some()) {
                "; move its replicas first with `rabbitmq-queues shrink`"
            } else {
                ""
            };
            return Err(MembershipError::LeaveTimeout(hint));
        }
        leveret_host::thread::sleep(POLL_INTERVAL);
        Ok(())
    }

    /// Proposes this node's removal and waits until it is complete.
    fn request_removal(&self, forget: &Command, until: Instant) -> Result<(), MembershipError> {
        let (sender, outcome) = crossbeam_channel::bounded(1);
        let on_done = move |result: Result<_, leveret_topology::Refusal>| {
            // The caller may have timed out.
            let _ = sender.send(result.map(drop));
        };
        self.groups.proposals().propose(forget, Box::new(on_done));
        loop {
            if let Ok(Err(refusal)) = outcome.try_recv() {
                return Err(refusal.into());
            }
            if self.was_forgotten() {
                return Ok(());
            }
            // A node that is out of all groups sees no more commits, so it must ask.
            self.rpc.block_on(self.ask_whether_forgotten());
            if self.was_forgotten() {
                return Ok(());
            }
            self.pause_or_fail(until)?;
        }
    }

    /// Withdraws the removal. Returns an error with the reason `why`, unless the node has been
    /// removed in the meantime.
    fn withdraw_removal(&self, why: MembershipError) -> Result<(), MembershipError> {
        let keep = Command::KeepNode(ChangeNode {
            node: self.groups.id(),
        });
        let kept = self
            .rpc
            .block_on(self.groups.submit(&keep, WITHDRAW_TIMEOUT));
        let kept = kept.and_then(Result::ok);
        if kept.is_none() {
            self.rpc.block_on(self.ask_whether_forgotten());
        }
        match kept {
            _ if self.was_forgotten() => Ok(()),
            Some(_) => Err(MembershipError::LeaveWithdrawn(Box::new(why))),
            None => Err(MembershipError::LeaveUncertain(Box::new(why))),
        }
    }
}
