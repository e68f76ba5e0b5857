//! Decides how long a supervisor's stop of this node must wait, for `prepare_stop`.
//!
//! The stop waits while it would take a majority that a later stop could keep. A node cannot see
//! its supervisor's plan, so it takes the stop of all running nodes for the end of the cluster.

use std::time::Duration;

use super::Majorities;
use super::risk::{CHECK_TIMEOUT, Protect, Risk};

/// How long a node must lack its majority before it gives up on peers that may still be running.
const SILENT_PEERS_TIMEOUT: Duration = Duration::from_secs(15);

/// The effect that a stop of this node would have now.
pub(crate) enum StopVerdict {
    /// Every group of three or more replicas keeps its majority.
    Spared,
    /// The stop must wait.
    Needed(Risk),
    /// This node is part of no majority.
    NoMajority,
    /// Every reachable node is waiting to stop.
    AllStopping,
}

impl Majorities {
    /// Announces for a moment that this node is waiting to stop, and surveys the peers. Blocks: do
    /// not call on a runtime thread.
    pub(crate) fn stop_verdict(&self) -> StopVerdict {
        let own = self.groups.id();
        let are_all_stopping = || {
            let mut reachable = self.detector.reachable_nodes().into_iter();
            self.detector.has_majority() && reachable.all(|id| id == own || self.stopping.has(id))
        };
        self.stopping.record(own);
        let views = self.survey(CHECK_TIMEOUT, |views| {
            self.stopping.record(own);
            are_all_stopping()
                || self.has_lost_majority()
                || self.risk(views, own, Protect::Redundant).is_none()
        });
        self.stopping.record(own);
        match self.risk(&views, own, Protect::Redundant) {
            _ if are_all_stopping() => StopVerdict::AllStopping,
            None => StopVerdict::Spared,
            Some(_) if self.has_lost_majority() => StopVerdict::NoMajority,
            Some(risk) => StopVerdict::Needed(risk),
        }
    }

    /// Whether this node lacks a majority, and not only because a peer has paused for a moment.
    fn has_lost_majority(&self) -> bool {
        let mut running = self.groups.voters();
        running.retain(|id| *id == self.groups.id() || self.detector.may_be_running(*id));
        !self.groups.are_majority(&running)
            || !(self.groups.is_ready() || self.detector.has_majority())
            || self.detector.without_majority() >= SILENT_PEERS_TIMEOUT
    }
}
