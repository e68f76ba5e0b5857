//! Notifies waiters when a journal location becomes durable.

use std::collections::BinaryHeap;
use std::sync::Arc;

use leveret_bytes::Location;
use parking_lot::Mutex;

/// A waiter's callback. It runs on the journal's writer thread and must not block.
pub trait Notify: Send + Sync {
    /// The awaited location is durable or the journal has failed; the waiter must check which.
    fn notify(&self);
}

struct Registration {
    at: Location,
    waiter: Arc<dyn Notify>,
}

impl PartialEq for Registration {
    fn eq(&self, other: &Self) -> bool {
        self.at == other.at
    }
}

impl Eq for Registration {}

impl PartialOrd for Registration {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Registration {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        other.at.cmp(&self.at) // reversed, for a min-heap
    }
}

/// A min-heap of waiters, ordered by journal location. A registration fires once; a waiter
/// registers again for a later location.
#[derive(Default)]
pub struct DurableWatch {
    waiting: Mutex<BinaryHeap<Registration>>,
}

impl std::fmt::Debug for DurableWatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "DurableWatch({} waiting)", self.waiting.lock().len())
    }
}

impl DurableWatch {
    /// Registers `waiter` for the record at `at`. The caller must check the durable location again
    /// afterwards, because it may have passed `at` before the registration.
    pub fn wait(&self, at: Location, waiter: Arc<dyn Notify>) {
        self.waiting.lock().push(Registration { at, waiter });
    }

    /// Notifies the waiters of all locations below `durable`.
    pub fn advance(&self, durable: Location) {
        loop {
            let mut waiting = self.waiting.lock();
            match waiting.peek() {
                Some(first) if first.at < durable => {}
                _ => return,
            }
            let Some(first) = waiting.pop() else { return };
            drop(waiting);
            first.waiter.notify();
        }
    }

    /// Notifies every waiter, because the journal has failed and nothing more will become durable.
    pub(crate) fn abandon(&self) {
        for waiting in std::mem::take(&mut *self.waiting.lock()) {
            waiting.waiter.notify();
        }
    }
}
