//! Side effects that are queued under the group lock and performed outside it, in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_queue::{DeadLetter, QueueId};
use parking_lot::Mutex;

use super::link::ConsumerLink;
use super::{LeaderEpoch, ReplicatedGroup};
use crate::protocol::{ConsumerKey, FromLeader, Item, SessionId};

/// Actions that one thread performs before it hands over to another task. In a busy group the queue
/// of actions never runs empty.
const ACTIONS_MAX: u32 = 256;

/// A side effect that is decided under the group lock and performed outside it.
pub(super) enum Action {
    Send(LeaderEpoch, SessionId, FromLeader),
    Deliver(DeliveryRun),
    Propose(u64, Bytes),
    DeadLetter(DeadLetter),
    DeleteQueue(QueueId),
    /// The node, the queue, and the pause in milliseconds.
    PausePublishers(u64, QueueId, u8),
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
    pub(super) open: usize,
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

    /// Finds the open delivery run for a link's queue and session. The runs of one dispatch of a
    /// queue are adjacent, one per session.
    pub(super) fn open_run(&mut self, link: &ConsumerLink) -> Option<&mut DeliveryRun> {
        let runs = self
            .queue
            .iter_mut()
            .rev()
            .map_while(|action| match action {
                Action::Deliver(run) if run.is_open && run.queue == link.queue => Some(Some(run)),
                // A request for prefetch slots may lie between the runs. Deliveries can safely
                // overtake it.
                Action::Send(_, _, FromLeader::SlotsWanted { .. }) => Some(None),
                _ => None,
            });
        let of_session =
            |run: &&mut DeliveryRun| (run.epoch, run.session) == (link.epoch, link.session);
        runs.flatten().find(of_session)
    }
}

/// A run of deliveries from one queue to one session. It is sorted by dispatch order before it is
/// sent, so that a connection with several consumers sees the queue's order.
pub(super) struct DeliveryRun {
    /// The thread that created the run still holds the group lock and may append to it.
    pub(super) is_open: bool,
    pub(super) epoch: LeaderEpoch,
    pub(super) session: SessionId,
    pub(super) queue: QueueId,
    pub(super) is_stream: bool,
    pub(super) items: Vec<(u64, ConsumerKey, Item)>,
}

impl DeliveryRun {
    /// Converts the run into messages of about 1 MiB each.
    pub(super) fn messages(self) -> impl Iterator<Item = FromLeader> {
        const BYTES_MAX: usize = 1 << 20;
        let mut items = self.items;
        items.sort_by_key(|(turn, ..)| *turn);
        let mut items = items.into_iter().peekable();
        std::iter::from_fn(move || {
            items.peek()?;
            let (mut bytes, mut chunk) = (0, Vec::with_capacity(items.len()));
            while bytes < BYTES_MAX
                && let Some((_, key, item)) = items.next()
            {
                bytes += item.message.encoded_len();
                chunk.push((key, item));
            }
            Some(FromLeader::Deliver { items: chunk })
        })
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
                    Action::Deliver(run) => {
                        let (from, session) = (self.leader_of(run.epoch), run.session);
                        let (host, id, queue, is_stream) =
                            (&self.host, self.id, run.queue, run.is_stream);
                        for reply in run.messages() {
                            host.deliver(session, id, from, queue, is_stream, reply);
                        }
                    }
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
