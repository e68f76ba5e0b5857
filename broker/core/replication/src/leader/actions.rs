//! Side effects that are queued under the group lock and performed outside it, in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_bytes::{NodeId, QueueId};
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::DeadLetter;
use parking_lot::Mutex;

use super::deliveries::DeliveryRun;
use super::link::ConsumerLink;
use super::{LeaderEpoch, ReplicatedGroup};
use crate::protocol::{FromLeader, SessionId};

/// Actions that one thread performs before it hands over to another task. In a busy group the queue
/// of actions never runs empty.
const ACTIONS_MAX: u32 = 256;

/// A side effect that is decided under the group lock and performed outside it.
pub(super) enum Action {
    Send(LeaderEpoch, SessionId, FromLeader),
    Deliver(DeliveryRun),
    Propose(LastingTerm, Bytes),
    DeadLetter(DeadLetter),
    DeleteQueue(QueueId),
    /// The node, the queue, and the pause in milliseconds.
    PausePublishers(NodeId, QueueId, u8),
}

impl Action {
    /// Whether the action may run only while the leader lease is valid.
    fn needs_lease(&self) -> bool {
        match self {
            Action::Deliver(_) | Action::DeadLetter(_) | Action::DeleteQueue(_) => true,
            Action::Send(_, _, FromLeader::Got { .. } | FromLeader::Empty { .. }) => true,
            Action::Send(_, _, FromLeader::StreamAnswer { .. } | FromLeader::Membership { .. }) => {
                true
            }
            Action::Send(_, _, FromLeader::Attached { stream_start, .. }) => stream_start.is_some(),
            Action::Send(..) | Action::Propose(..) | Action::PausePublishers(..) => false,
        }
    }

    /// Whether the action sends something to `session`.
    pub(super) fn is_for(&self, session: SessionId) -> bool {
        match self {
            Action::Send(_, to, _) => *to == session,
            Action::Deliver(run) => run.session == session,
            Action::Propose(..)
            | Action::DeadLetter(_)
            | Action::DeleteQueue(_)
            | Action::PausePublishers(..) => false,
        }
    }
}

pub(super) type SharedActions = Arc<Mutex<ActionQueue>>;

/// The pending actions, in order.
#[derive(Default)]
pub(super) struct ActionQueue {
    queue: VecDeque<Action>,
    /// The number of delivery runs that can still be appended to.
    open: usize,
}

impl std::ops::Deref for ActionQueue {
    type Target = VecDeque<Action>;

    fn deref(&self) -> &Self::Target {
        &self.queue
    }
}

impl std::ops::DerefMut for ActionQueue {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.queue
    }
}

impl ActionQueue {
    /// Closes all open delivery runs, so that they can be sent. Called before the group lock is
    /// released.
    pub(super) fn close_deliveries(&mut self) {
        for action in self.queue.iter_mut().rev() {
            if self.open == 0 {
                return;
            }
            if let Action::Deliver(run) = action
                && std::mem::replace(&mut run.is_open, false)
            {
                self.open -= 1;
            }
        }
        self.open = 0;
    }

    /// Returns the run that takes a link's next deliveries. The open runs are adjacent.
    pub(super) fn run_for(&mut self, link: &ConsumerLink) -> &mut DeliveryRun {
        let is_open_run = |action: &Action| match action {
            Action::Deliver(run) => run.is_open && run.may_precede(link),
            // A request for prefetch slots may lie between the runs. Deliveries can safely
            // overtake it.
            Action::Send(_, _, FromLeader::SlotsWanted { .. }) => true,
            _ => false,
        };
        let runs = self.queue.iter().enumerate().rev();
        let found = runs
            .take_while(|(_, action)| is_open_run(action))
            .find_map(|(at, action)| match action {
                Action::Deliver(run) if run.is_for(link) => Some(run.has_room(link).then_some(at)),
                _ => None,
            });
        let at = found.flatten().unwrap_or_else(|| {
            self.open += 1;
            self.queue
                .push_back(Action::Deliver(DeliveryRun::new(link)));
            self.queue.len() - 1
        });
        match &mut self.queue[at] {
            Action::Deliver(run) => run,
            _ => unreachable!("the action was found or added as a run"),
        }
    }
}

impl ReplicatedGroup {
    /// Retries the actions that are blocked on the leader lease.
    pub fn retry_blocked_actions(&self) {
        if self.lease_blocked.load(Ordering::Acquire) {
            self.pump();
        }
    }

    /// Performs the queued actions in order. Returns at once if another thread is doing so, since
    /// that thread also picks up the new ones.
    pub fn pump(&self) {
        let is_open = |action: &Action| matches!(action, Action::Deliver(run) if run.is_open);
        loop {
            let Some(pumping) = self.pumping.try_lock() else {
                return;
            };
            let mut budget = ACTIONS_MAX;
            while budget > 0 {
                let next = {
                    let mut actions = self.actions.lock();
                    if actions.front().is_some_and(is_open) {
                        break;
                    }
                    if actions.front().is_some_and(Action::needs_lease) {
                        let has_lease = self.host.has_leader_lease(self.id);
                        self.lease_blocked.store(!has_lease, Ordering::Release);
                        if !has_lease {
                            // Without the lease another leader may exist. It may have delivered or
                            // dead-lettered the same message, or have a consumer on the queue or a
                            // longer stream. The action runs when the lease is renewed, or never.
                            return;
                        }
                    }
                    let next = actions.pop_front();
                    if let Some(Action::Propose(..)) = next {
                        // Count under the lock, so that a proposal is always either in the queue,
                        // where a step-down discards it, or in `in_flight`.
                        self.in_flight.fetch_add(1, Ordering::AcqRel);
                    }
                    next
                };
                let Some(action) = next else { break };
                match action {
                    Action::Send(epoch, session, reply) => {
                        let from = self.leader_of(epoch);
                        self.host.send_reply(session, self.id, from, reply);
                    }
                    Action::Deliver(run) => self.send_deliveries(run),
                    Action::Propose(term, payload) => {
                        self.host.propose(self.id, term, payload);
                    }
                    Action::DeadLetter(dead) => self.host.dead_letter(self.id, dead),
                    Action::DeleteQueue(queue) => self.host.unused(self.id, queue),
                    Action::PausePublishers(node, queue, pause_ms) => {
                        self.host.pause_publishers(node, self.id, queue, pause_ms);
                    }
                }
                budget -= 1;
            }
            drop(pumping);
            // An action may have been queued between the last check and the unlock.
            if self.actions.lock().front().is_none_or(is_open) {
                return;
            }
            // Hand over: this thread may hold the metadata lock, which blocks all declares.
            if budget == 0 && self.host.relieve(self.id) {
                return;
            }
        }
    }
}
