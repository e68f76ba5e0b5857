//! Makes late consumers yield to the others.
//!
//! A consumer is late from its consumer timeout until its client responds. The client's node
//! reports both. A late consumer gets no messages while the queue has a consumer that is not late,
//! or a client that polls. If all consumers are late, only the most recent one yields, and a sole
//! consumer does not.

use std::collections::BTreeMap;

use super::{ConsumerSlot, Consumers, State};

/// A client counts as polling for one consumer timeout after a `basic.get`, and at least this long.
const POLLING_MS_MIN: u64 = 10_000;
/// The time that a timeout may take from a delivery's deadline to its requeue.
const REQUEUE_MS: u64 = 5000;

/// The state of a queue that has late consumers.
#[derive(Debug, Default)]
pub(super) struct LateConsumers {
    /// The late consumers by [`ConsumerSlot::key`], including cancelled ones that hold messages.
    by_key: BTreeMap<u64, Lateness>,
    /// The number of timeouts so far.
    timeouts: u64,
    /// The length of the latest timeout.
    timeout_ms: u64,
    /// The consumers that have lost the single active role with unacked messages, each with the
    /// time until which its successor waits for those. An ack in an open transaction has no timeout.
    predecessors: Vec<(ConsumerSlot, u64)>,
    /// The inputs of the last assignment, unless `by_key` has changed since.
    assigned_for: Option<Inputs>,
}

#[derive(Debug)]
struct Lateness {
    /// The number of the consumer's latest timeout among those of the queue.
    number: u64,
    /// Another consumer has the single active role.
    is_replaced: bool,
}

/// The queue's state on which the roles of its late consumers depend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Inputs {
    generation: u32,
    attached: u32,
    single: Option<u32>,
    is_polled: bool,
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

    /// See [`crate::internal::MachineExt::set_late`].
    pub fn set_late(&mut self, slot: ConsumerSlot, timeout_ms: Option<u64>) {
        if self.peek(slot).is_none() {
            return;
        }
        let late = self.late.get_or_insert_default();
        late.assigned_for = None;
        if let Some(timeout_ms) = timeout_ms {
            late.timeouts += 1;
            late.timeout_ms = timeout_ms;
            let lateness = Lateness {
                number: late.timeouts,
                is_replaced: false,
            };
            late.by_key.insert(slot.key(), lateness);
        } else {
            late.by_key.remove(&slot.key());
            self.set_yields(slot.index, false);
        }
    }

    /// Updates the roles of the late consumers. Returns the time at which to call it again.
    #[cold]
    pub fn follow_late(&mut self, has_single_active: bool, now_ms: u64) -> Option<u64> {
        let mut late = self.late.take()?;
        let polled_until_ms = (self.polled_ms).saturating_add(late.timeout_ms.max(POLLING_MS_MIN));
        let is_polled = !has_single_active && self.polled_ms > 0 && now_ms < polled_until_ms;
        if late.assigned_for != Some(self.inputs(is_polled)) {
            self.assign_roles(&mut late, is_polled);
            if has_single_active {
                self.replace_single(&mut late, now_ms);
            }
            late.assigned_for = Some(self.inputs(is_polled));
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
        let waits = self
            .late
            .insert(late)
            .predecessors
            .iter()
            .map(|(_, until_ms)| *until_ms);
        waits.chain(is_polled.then_some(polled_until_ms)).min()
    }

    fn inputs(&self, is_polled: bool) -> Inputs {
        Inputs {
            generation: self.generation,
            attached: self.attached,
            single: self.single,
            is_polled,
        }
    }

    /// Decides which late consumers yield, and forgets those that are gone.
    fn assign_roles(&mut self, late: &mut LateConsumers, is_polled: bool) {
        let mut attached = Vec::new();
        late.by_key.retain(|&key, lateness| {
            let slot = ConsumerSlot::from_key(key);
            let state = self.peek(slot).map(|consumer| consumer.state);
            if state.is_some_and(|state| state != State::Holding) {
                attached.push((lateness.number, slot.index));
            }
            state.is_some()
        });
        let has_others = is_polled || attached.len() < self.attached as usize;
        let most_recent = attached.iter().max().filter(|_| attached.len() > 1);
        for consumer in &attached {
            self.set_yields(consumer.1, has_others || most_recent == Some(consumer));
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

    /// Passes on the role of a single active consumer that yields.
    fn replace_single(&mut self, late: &mut LateConsumers, now_ms: u64) {
        let single = self.single.and_then(|index| self.at(index));
        if single.is_some_and(|consumer| consumer.state == State::Yielding) {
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
