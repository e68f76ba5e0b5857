//! Keeps a local group's dead letters in order.
//!
//! They are routed outside the group's lock, where one thread could overtake another. The group
//! therefore collects them under its lock, and one thread at a time routes all that it finds.

use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::{ConsumerSlot, DeadLetter, Waiter};
use parking_lot::Mutex;

use super::QueueGroup;
use crate::FollowUp;

/// The queue id of a [`Waiter`] that stands for the dead letters of its group.
pub(in crate::queues) const DEAD_LETTERS: QueueId = QueueId::MAX;

/// A worker that waits longer for the routing of another thread hands over its other tasks.
const BRIEF_WAIT: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct OrderedLetters {
    /// Bounded by the node's limit on dead letters in flight.
    collected: Mutex<Vec<DeadLetter>>,
    /// Held while letters are routed. It is taken before the topology and any group.
    routing: Mutex<()>,
}

impl QueueGroup {
    /// Makes the group keep its dead letters for [`QueueGroup::route_dead_letters`].
    pub(crate) fn with_ordered_dead_letters(mut self) -> Self {
        self.letters = Some(OrderedLetters::default());
        self
    }

    /// Replaces the dead letters in `follow_up` by a wakeup. The caller holds the group's lock.
    pub(super) fn collect_dead_letters(&self, follow_up: &mut FollowUp) {
        if let Some(letters) = &self.letters {
            letters.collected.lock().append(&mut follow_up.dead);
            follow_up.wakes.push(Waiter {
                group: self.id,
                queue: DEAD_LETTERS,
                consumer: ConsumerSlot::from_key(0),
            });
        }
    }

    /// Passes the collected letters to `route`. It waits for a thread that does the same, so the
    /// caller's letters have been passed on when it returns.
    pub(in crate::queues) fn route_dead_letters(&self, route: impl FnMut(DeadLetter)) {
        if let Some(letters) = &self.letters {
            let wait = || run_blocking(LONG_BYTES, || letters.routing.lock());
            let _routing = (letters.routing.try_lock_for(BRIEF_WAIT)).unwrap_or_else(wait);
            let collected = std::mem::take(&mut *letters.collected.lock());
            collected.into_iter().for_each(route);
        }
    }
}
