//! Holds back this node's messages for a recent-history exchange while a bind copies its history.
//!
//! A sender has a pass from routing a message to a history until it has submitted the message. A
//! closed gate issues no pass, so the history stops changing once the issued ones are dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use leveret_bytes::QueueId;
use leveret_topology::{OwnerId, QueueInfo, is_history_queue};
use parking_lot::Mutex;

use crate::clients::pending_reply::{Answer, PendingReply};

/// The longest time for which one bind keeps a gate closed.
pub(crate) const CLOSED_MAX: Duration = Duration::from_secs(10);
/// A gate that has held back senders stays open this long, so that binds cannot starve them.
const OPEN_MIN: Duration = Duration::from_millis(10);
/// Dead letters and jobs poll a closed gate. Their pauses grow with the wait, within these bounds.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(250);

/// The passes of one sender. Each names a history, and its gate counts the references.
#[derive(Debug, Default)]
pub(crate) struct Passes(Vec<Arc<QueueId>>);

/// Whether a sender may use the route that it has found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// The sender already had a pass for each history of the route.
    Allowed,
    /// The sender has a new pass. A whole bind may have run since it routed, so it routes again.
    RouteAgain,
    /// The gate of this history is closed.
    Closed(QueueId),
}

struct Gate {
    pass: Arc<QueueId>,
    /// The binds that keep the gate closed, each with its deadline.
    binds: Vec<(OwnerId, Instant)>,
    /// When the closed gate first refused a pass.
    refused_at: Option<Instant>,
    /// The connections that wait. Other senders poll.
    publishers: Vec<Weak<PendingReply>>,
    is_polled: bool,
    open_until: Instant,
}

impl Gate {
    fn has_passes(&self) -> bool {
        Arc::strong_count(&self.pass) > 1
    }

    fn wake_if_open(&mut self) {
        let Some(refused_at) = self.refused_at.take_if(|_| self.binds.is_empty()) else {
            return;
        };
        let now = leveret_host::now();
        self.open_until = now + OPEN_MIN;
        if std::mem::take(&mut self.is_polled) {
            self.open_until += (POLL_MIN + (now - refused_at)).min(POLL_MAX);
        }
        for reply in self.publishers.drain(..) {
            if let Some(reply) = reply.upgrade() {
                reply.answer(Answer::Ended);
            }
        }
    }
}

/// The gates of the histories that are in use.
#[derive(Default)]
pub(crate) struct Gates(Mutex<BTreeMap<QueueId, Gate>>);

impl Gates {
    fn with<R>(&self, history: QueueId, action: impl FnOnce(&mut Gate) -> R) -> R {
        let mut gates = self.0.lock();
        if let Some(gate) = gates.get_mut(&history) {
            return action(gate);
        }
        let now = leveret_host::now();
        gates
            .retain(|_, gate| gate.has_passes() || !gate.binds.is_empty() || now < gate.open_until);
        action(gates.entry(history).or_insert(Gate {
            pass: Arc::new(history),
            binds: Vec::new(),
            refused_at: None,
            publishers: Vec::new(),
            is_polled: false,
            open_until: now,
        }))
    }

    /// Takes a pass for each history of a route. A sender that cannot wait passes a closed gate.
    pub fn enter(&self, passes: &mut Passes, route: &[Arc<QueueInfo>], can_wait: bool) -> Entry {
        let mut entry = Entry::Allowed;
        for history in route.iter().filter(|queue| is_history_queue(&queue.name)) {
            if passes.0.iter().any(|pass| **pass == history.id) {
                continue;
            }
            let issue = |gate: &mut Gate| {
                (gate.binds.is_empty() || !can_wait).then(|| Arc::clone(&gate.pass))
            };
            let Some(pass) = self.with(history.id, issue) else {
                return Entry::Closed(history.id);
            };
            passes.0.push(pass);
            entry = Entry::RouteAgain;
        }
        entry
    }

    /// Answers `reply` when a gate opens. Returns `false` if it is open already.
    pub fn wake_when_open(&self, history: QueueId, reply: &Arc<PendingReply>) -> bool {
        self.note_waiter(history, |gate| gate.publishers.push(Arc::downgrade(reply)))
    }

    /// Whether a gate is open. If it is not, it next stays open until the caller polls again.
    pub fn poll(&self, history: QueueId) -> bool {
        !self.note_waiter(history, |gate| gate.is_polled = true)
    }

    fn note_waiter(&self, history: QueueId, note: impl FnOnce(&mut Gate)) -> bool {
        self.with(history, |gate| {
            let is_closed = !gate.binds.is_empty();
            if is_closed {
                gate.refused_at.get_or_insert_with(leveret_host::now);
                note(gate);
            }
            is_closed
        })
    }

    /// Closes a gate for `bind`, unless senders are next.
    pub fn try_close(&self, history: QueueId, bind: OwnerId) -> bool {
        self.with(history, |gate| {
            let now = leveret_host::now();
            let may_close = gate.refused_at.is_none() && gate.open_until <= now;
            gate.binds
                .extend(may_close.then_some((bind, now + CLOSED_MAX)));
            may_close
        })
    }

    pub fn is_closed_for(&self, history: QueueId, bind: OwnerId) -> bool {
        self.with(history, |gate| gate.binds.iter().any(|(id, _)| *id == bind))
    }

    pub fn has_passes(&self, history: QueueId) -> bool {
        self.with(history, |gate| gate.has_passes())
    }

    /// Opens a gate, unless another bind keeps it closed.
    pub fn open(&self, history: QueueId, bind: OwnerId) {
        self.with(history, |gate| {
            gate.binds.retain(|(id, _)| *id != bind);
            gate.wake_if_open();
        });
    }

    pub fn open_overdue(&self) {
        let now = leveret_host::now();
        for gate in self.0.lock().values_mut() {
            gate.binds.retain(|(_, deadline)| now < *deadline);
            gate.wake_if_open();
        }
    }
}
