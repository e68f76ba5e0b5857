//! Holds back this node's publishes to a history while a bind copies it.
//!
//! A connection has a [`Pass`] from routing a message to a history until it submits its batch. A
//! closed gate issues no pass, so the history stops changing once the issued ones are dropped.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use leveret_topology::internal::is_history_queue;
use leveret_topology::{OwnerId, QueueId, QueueInfo};
use parking_lot::Mutex;

use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::session::{ClientSession, Fault};

/// The longest time for which one bind keeps a gate closed.
pub(super) const CLOSED_MAX: Duration = Duration::from_secs(10);
/// A gate that has held back publishers stays open this long, so that binds cannot starve them.
const OPEN_MIN: Duration = Duration::from_millis(10);

/// Names a history. The gate counts the references.
pub(in crate::session) type Pass = Arc<QueueId>;

struct Gate {
    pass: Pass,
    /// The binds that keep the gate closed, each with its deadline.
    binds: Vec<(OwnerId, Instant)>,
    publishers: Vec<Weak<PendingReply>>,
    open_until: Instant,
}

impl Gate {
    fn has_passes(&self) -> bool {
        Arc::strong_count(&self.pass) > 1
    }

    fn wake_if_open(&mut self) {
        if self.binds.is_empty() && !self.publishers.is_empty() {
            self.open_until = leveret_host::now() + OPEN_MIN;
            for reply in self
                .publishers
                .drain(..)
                .filter_map(|reply| reply.upgrade())
            {
                reply.answer(Answer::Ended);
            }
        }
    }
}

/// The gates of the histories that are in use.
#[derive(Default)]
pub(super) struct Gates(Mutex<BTreeMap<QueueId, Gate>>);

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
            publishers: Vec::new(),
            open_until: now,
        }))
    }

    /// Closes a gate for `bind`, unless publishers are next.
    pub fn try_close(&self, history: QueueId, bind: OwnerId) -> bool {
        self.with(history, |gate| {
            let now = leveret_host::now();
            let may_close = gate.publishers.is_empty() && gate.open_until <= now;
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

impl ClientSession {
    /// Takes a pass for each history of a route. Returns whether one is new. The caller must then
    /// route again, because a whole bind may have run since it routed.
    ///
    /// # Errors
    /// As [`ClientSession::ask`], while a gate is closed.
    pub(in crate::session) fn take_history_passes(
        &mut self,
        route: &[Arc<QueueInfo>],
    ) -> Result<bool, Fault> {
        let held = self.history_passes.len();
        for history in route.iter().filter(|queue| is_history_queue(&queue.name)) {
            while !self.history_passes.iter().any(|pass| **pass == history.id) {
                // A request that has asked other questions cannot start again.
                let must_pass = self.asked.has_read_metadata();
                let issue = |gate: &mut Gate| {
                    (gate.binds.is_empty() || must_pass).then(|| Arc::clone(&gate.pass))
                };
                match self.parts.history.gates.with(history.id, issue) {
                    Some(pass) => self.history_passes.push(pass),
                    None => self.await_gate(history.id)?,
                }
            }
        }
        Ok(self.history_passes.len() > held)
    }

    /// Waits for the metadata that a bind is about to change.
    fn await_gate(&mut self, history: QueueId) -> Result<(), Fault> {
        self.asked.clear();
        self.ask(Question::Metadata, |parts, reply| {
            parts.history.gates.with(history, |gate| {
                if gate.binds.is_empty() {
                    return Some(Answer::Ended);
                }
                gate.publishers.push(Arc::downgrade(reply));
                None
            })
        })
        .map(drop)
    }
}
