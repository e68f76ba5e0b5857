//! Decides how long a supervisor's stop of this node must wait, for `prepare_stop`.
//!
//! The stop waits while it would take a majority that a later stop could keep. A node cannot see
//! its supervisor's plan, so it takes the stop of all running nodes for the end of the cluster.
//!
//! A peer's word that it is waiting proves little, because its CLI may have timed out or been
//! killed since. The nodes therefore stop together in two steps. A poll that finds all peers
//! waiting only returns. The next poll shows that the CLI still runs, and announces that the node
//! is ready. It succeeds once all peers are ready too.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use leveret_bytes::NodeId;

use super::Majorities;
use super::lag::Recent;
use super::risk::{CHECK_TIMEOUT, Protect, Risk};
use super::survey::Survey;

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

/// An event in this node's `prepare_stop`.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A poll was running.
    #[default]
    Polled,
    /// A poll ended while all peers were waiting.
    PeersWaited,
    /// A poll succeeded because all peers were ready.
    Cleared,
}

/// The progress of this node's `prepare_stop`, as the peers' surveys see it.
#[derive(Default)]
pub(super) struct StopProgress {
    events: Recent<Event>,
    /// The running polls that succeed as soon as all peers are ready.
    ready_polls: AtomicUsize,
}

impl StopProgress {
    /// Whether a CLI was waiting a moment ago.
    pub(super) fn is_waiting(&self) -> bool {
        self.events.has(Event::Polled)
    }

    /// Whether this node stops if its peers do.
    pub(super) fn is_ready(&self) -> bool {
        self.ready_polls.load(Ordering::SeqCst) > 0 || self.events.has(Event::Cleared)
    }
}

impl Majorities {
    /// Announces for a moment that this node is waiting to stop, and surveys the peers. Blocks: do
    /// not call on a runtime thread.
    pub(crate) fn stop_verdict(&self) -> StopVerdict {
        let (own, events) = (self.groups.id(), &self.stopping.events);
        events.record(Event::Polled);
        if events.has(Event::PeersWaited) && self.agree_to_stop() {
            return StopVerdict::AllStopping;
        }
        let are_all_waiting = Cell::new(false);
        let views = self.survey_until(CHECK_TIMEOUT, |survey, views| {
            events.record(Event::Polled);
            are_all_waiting.set(self.all_peers(survey, Survey::is_waiting_to_stop));
            are_all_waiting.get()
                || self.has_lost_majority()
                || self.risk(views, own, Protect::Redundant).is_none()
        });
        events.record(Event::Polled);
        match self.risk(&views, own, Protect::Redundant) {
            None => StopVerdict::Spared,
            Some(_) if self.has_lost_majority() => StopVerdict::NoMajority,
            Some(risk) => {
                if are_all_waiting.get() {
                    events.record(Event::PeersWaited);
                }
                StopVerdict::Needed(risk)
            }
        }
    }

    /// Announces that this node is ready while all peers are waiting. Returns whether they have
    /// all become ready.
    fn agree_to_stop(&self) -> bool {
        let (progress, is_agreed) = (&self.stopping, Cell::new(false));
        progress.ready_polls.fetch_add(1, Ordering::SeqCst);
        self.survey_until(CHECK_TIMEOUT, |survey, _| {
            progress.events.record(Event::Polled);
            is_agreed.set(self.all_peers(survey, Survey::is_ready_to_stop));
            is_agreed.get() || !self.all_peers(survey, Survey::is_waiting_to_stop)
        });
        if is_agreed.get() {
            progress.events.record(Event::Cleared);
        }
        progress.ready_polls.fetch_sub(1, Ordering::SeqCst);
        is_agreed.get()
    }

    /// Whether this node has a majority, and `holds` for every reachable peer.
    fn all_peers(&self, survey: &Survey, holds: fn(&Survey, NodeId) -> bool) -> bool {
        let mut reachable = self.detector.reachable_nodes().into_iter();
        self.detector.has_majority()
            && reachable.all(|id| id == self.groups.id() || holds(survey, id))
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
