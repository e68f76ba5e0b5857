//! The history of the nodes, and the promises of `docs/concepts/guarantees.md` that it has voided.

use std::collections::BTreeSet;

use super::{NodeIndex, World};
use crate::trace::has_reached;

/// The ways in which an operator learns that durable messages are lost. No such loss may be silent.
const LOSS_REPORTS: [&str; 3] = [
    "branch: a loss is reported",
    "log: the majority of a group was on forgotten nodes",
    "log: the nodes of a group were forgotten while they were down",
];

/// The ways in which a node reports that its synced data is incomplete.
const DAMAGE_REPORTS: [&str; 4] = [
    "branch: a journal continues after damage",
    "log: found damaged data",
    "log: the store is damaged",
    "log: the only replica of a group is an older copy or damaged",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Started(NodeIndex),
    /// The node's process ended, for any reason.
    Ended(NodeIndex),
    PowerCut(NodeIndex),
    /// The node may lack data that it had synced.
    DataLost(NodeIndex),
    /// The operator has begun to remove the node, and may give up its replicas.
    RemovalStarted(NodeIndex),
    ClockStepped(NodeIndex),
}

/// How a message is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stored {
    /// The queue is durable. On a standalone node, the message is also persistent.
    pub(crate) durable: bool,
    /// `None` means every node.
    pub(crate) replicas: Option<usize>,
}

/// A period in which clients may see pauses, redeliveries or lost connections.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disturbance {
    pub(crate) from_ms: u64,
    /// `u64::MAX` while it lasts.
    pub(crate) until_ms: u64,
    /// `None` if any node may be affected.
    pub(crate) node: Option<NodeIndex>,
    pub(crate) kind: DisturbanceKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DisturbanceKind {
    /// A graceful stop, or another action of the operator.
    Planned,
    /// From the end of a process until the node listens again.
    Exit,
    /// The link between the node and the clients holds bytes back.
    ClientLink,
    Other,
}

/// Ends a disturbance when it is dropped.
pub(crate) struct Disturbing(World, usize);

impl Drop for Disturbing {
    fn drop(&mut self) {
        self.0.0.disturbances.borrow_mut()[self.1].until_ms = self.0.now_ms();
    }
}

pub(super) struct Recorded {
    at_ms: u64,
    event: Event,
    was_standalone: bool,
}

impl World {
    pub(crate) fn record(&self, event: Event) {
        self.note(format_args!("{event:?}"));
        if let Event::DataLost(node) = event {
            self.check_damage_reports();
            crate::checks::raft::forget(node);
        }
        self.0.history.borrow_mut().push(Recorded {
            at_ms: self.now_ms(),
            event,
            was_standalone: self.is_standalone(),
        });
    }

    /// Fails if a node has found damage that no fault caused. Its peers repair the effect of a
    /// missing record or sync, so clients do not notice one.
    pub(crate) fn check_damage_reports(&self) {
        let is_loss = |it: &Recorded| matches!(it.event, Event::DataLost(_));
        if !self.0.history.borrow().iter().any(is_loss)
            && let Some(report) = DAMAGE_REPORTS.into_iter().find(|it| has_reached(it))
        {
            self.fail("a node finds damage on an intact disk", report);
        }
    }

    /// Whether a message that was confirmed at `since_ms` may be gone, or an acked one back.
    pub(crate) fn may_have_lost(&self, stored: Stored, since_ms: u64) -> bool {
        let mut losers = BTreeSet::new();
        for recorded in self.0.history.borrow().iter() {
            let is_later = recorded.at_ms >= since_ms;
            match recorded.event {
                Event::Ended(_) if is_later && recorded.was_standalone && !stored.durable => {
                    return true;
                }
                // An earlier loss counts too, because the node may not have rejoined the group.
                Event::PowerCut(node) | Event::DataLost(node) | Event::RemovalStarted(node)
                    if !stored.durable =>
                {
                    losers.insert(node);
                }
                Event::DataLost(node) | Event::RemovalStarted(node) if is_later => {
                    losers.insert(node);
                }
                _ => {}
            }
        }
        let asked = stored.replicas.map(|n| if n == 2 { 3 } else { n });
        let excluded = asked.map_or(0, |_| self.0.excluded.borrow().len());
        let eligible = self.0.fewest_members.get().saturating_sub(excluded).max(1);
        let replicas = asked.unwrap_or(usize::MAX).min(eligible);
        if stored.durable {
            // Each loss of synced data is repaired before the next one.

            replicas == 1 && !losers.is_empty() && LOSS_REPORTS.into_iter().any(has_reached)
        } else if asked.is_none() && !self.has_lost_logs() {
            // Removals alone do not empty a queue that is on every node.
            false
        } else {
            losers.len() * 2 >= replicas && self.is_disturbed_since(since_ms)
        }
    }

    /// Whether a node has lost power or data, other than by its removal.
    fn has_lost_logs(&self) -> bool {
        let history = self.0.history.borrow();
        let events = || history.iter().map(|recorded| recorded.event);
        events().any(|event| match event {
            Event::PowerCut(_) => true,
            Event::DataLost(node) => events()
                .take_while(|earlier| *earlier != event)
                .all(|earlier| earlier != Event::RemovalStarted(node)),
            _ => false,
        })
    }

    /// When a process first ended, from `since_ms` on.
    pub(crate) fn first_exit_since(&self, since_ms: u64) -> Option<u64> {
        let history = self.0.history.borrow();
        let exits = history
            .iter()
            .filter(|it| matches!(it.event, Event::Ended(_)));
        exits.map(|it| it.at_ms).find(|ms| *ms >= since_ms)
    }

    pub(crate) fn has_had_one_member(&self) -> bool {
        self.0.fewest_members.get() == 1
    }

    /// Whether a fault was active or a process ended, at any time from `since_ms` on.
    fn is_disturbed_since(&self, since_ms: u64) -> bool {
        self.0
            .disturbances
            .borrow()
            .iter()
            .any(|it| it.until_ms >= since_ms)
    }

    /// Whether a clock stepped and half of the nodes were down. No node may then have measured the
    /// downtime of a host that rebooted.
    pub(crate) fn may_have_wrong_time(&self) -> bool {
        let (mut has_stepped, mut has_rebooted, mut ended) = (false, false, BTreeSet::new());
        for recorded in self.0.history.borrow().iter() {
            match recorded.event {
                Event::ClockStepped(_) => has_stepped = true,
                Event::PowerCut(_) => has_rebooted = true,
                Event::Ended(node) => drop(ended.insert(node)),
                _ => {}
            }
        }
        has_stepped && has_rebooted && ended.len() * 2 >= self.0.fewest_members.get()
    }

    pub(crate) fn disturbances(&self) -> Vec<Disturbance> {
        self.0.disturbances.borrow().clone()
    }

    /// Records a disturbance that lasts until the result is dropped.
    pub(crate) fn disturb(&self, node: Option<NodeIndex>, kind: DisturbanceKind) -> Disturbing {
        let mut all = self.0.disturbances.borrow_mut();
        all.push(Disturbance {
            from_ms: self.now_ms(),
            until_ms: u64::MAX,
            node,
            kind,
        });
        Disturbing(self.clone(), all.len() - 1)
    }
}
