//! Keeps messages from late consumers.
//!
//! A consumer is late from its consumer timeout until its client responds. The client's node
//! reports both. A late consumer gets no messages, even if the queue has no other consumer, because
//! each further timeout would count towards the delivery limit.

use std::collections::BTreeMap;

use super::{ConsumerSlot, Consumers, State};

/// The time that a timeout may take from a delivery's deadline to its requeue.
const REQUEUE_MS: u64 = 5000;

/// The state of a queue that has late consumers.
#[derive(Debug, Default)]
pub(super) struct LateConsumers {
    /// The late consumers by [`ConsumerSlot::key`], including cancelled ones that hold messages.
    by_key: BTreeMap<u64, Lateness>,
    /// The length of the latest timeout.
    timeout_ms: u64,
    /// The consumers that have lost the single active role with unacked messages, each with the
    /// time until which its successor waits for those. An ack in an open transaction has no timeout.
    predecessors: Vec<(ConsumerSlot, u64)>,
    /// The inputs of the last assignment, unless `by_key` has changed since.
    assigned_for: Option<Inputs>,
}

#[derive(Debug, Default)]
struct Lateness {
    /// Another consumer has the single active role.
    is_replaced: bool,
}

/// The queue's state on which the roles of its late consumers depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Inputs {
    generation: u32,
    attached: u32,
    single: Option<u32>,
}

impl Consumers {
    #[inline]
    pub fn has_late(&self) -> bool {
        self.late.is_some()
    }

    /// Whether the single active consumer waits for the messages of a late predecessor.
    #[inline]
    pub fn awaits_predecessor(&self) -> bool {
        self.late
            .as_ref()
            .is_some_and(|late| !late.predecessors.is_empty())
    }

    /// See [`crate::Machine::set_late`].
    pub fn set_late(&mut self, slot: ConsumerSlot, timeout_ms: Option<u64>) {
        if self.peek(slot).is_none() {
            return;
        }
        let late = self.late.get_or_insert_default();
        late.assigned_for = None;
        if let Some(timeout_ms) = timeout_ms {
            late.timeout_ms = timeout_ms;
            late.by_key.insert(slot.key(), Lateness::default());
        } else {
            late.by_key.remove(&slot.key());
        }
        self.set_yields(slot.index, timeout_ms.is_some());
    }

    /// Forgets the late consumers that are gone, and replaces a late single active consumer.
    /// Returns the time at which to call it again.
    #[cold]
    pub fn follow_late(&mut self, has_single_active: bool, now_ms: u64) -> Option<u64> {
        let mut late = self.late.take()?;
        if late.assigned_for != Some(self.inputs()) {
            late.by_key
                .retain(|&key, _| self.peek(ConsumerSlot::from_key(key)).is_some());
            if has_single_active {
                self.replace_single(&mut late, now_ms);
            }
            late.assigned_for = Some(self.inputs());
        }
        late.predecessors.retain(|&(slot, until_ms)| {
            let holds = self
                .peek(slot)
                .is_some_and(|consumer| consumer.unacked_len > 0);
            holds && now_ms < until_ms && self.single != Some(slot.index)
        });
        if late.by_key.is_empty() && late.predecessors.is_empty() {
            return None;
        }
        let predecessors = &self.late.insert(late).predecessors;
        predecessors.iter().map(|(_, until_ms)| *until_ms).min()
    }

    fn inputs(&self) -> Inputs {
        Inputs {
            generation: self.generation,
            attached: self.attached,
            single: self.single,
        }
    }

    fn set_yields(&mut self, index: u32, yields: bool) {
        let Some(consumer) = self.get(index) else {
            return;
        };
        let (yielded, state) = (
            std::mem::replace(&mut consumer.yields, yields),
            consumer.state,
        );
        // The consumer's priority counts again.
        self.has_newcomer |= yielded && !yields && state == State::Standby;
        match state {
            State::Standby | State::Holding => {}
            _ if yields => self.deactivate(index, State::Yielding),
            State::Yielding => self.activate(index),
            _ => {}
        }
    }

    /// Passes the role of a late single active consumer to one that is not late, if there is one.
    fn replace_single(&mut self, late: &mut LateConsumers, now_ms: u64) {
        let single = self.single.and_then(|index| self.at(index));
        let next = self.next_single().and_then(|index| self.at(index));
        if single.is_some_and(|consumer| consumer.state == State::Yielding)
            && next.is_some_and(|consumer| !consumer.yields)
        {
            self.make_single(self.next_single());
        }
        let until_ms = now_ms
            .saturating_add(late.timeout_ms)
            .saturating_add(REQUEUE_MS);
        for (&key, lateness) in &mut late.by_key {
            let slot = ConsumerSlot::from_key(key);
            let is_replaced = self.single != Some(slot.index);
            if !std::mem::replace(&mut lateness.is_replaced, is_replaced) && is_replaced {
                late.predecessors.retain(|(known, _)| *known != slot);
                late.predecessors.push((slot, until_ms));
            }
        }
    }
}
