//! Reads the measurements of [`crate::activity`].

use super::{Machine, QueueRef};
use crate::activity::{DiscardRun, Totals, WaitTimes};

/// The work that a machine has done since it was built.
pub fn totals_of(machine: &Machine) -> &Totals {
    &machine.totals
}

/// The measurements of one queue, since its machine took it over.
pub trait QueueMeasures {
    /// The waits of its delivered messages; `None` if it has delivered none.
    fn waits(&self) -> Option<&WaitTimes>;

    /// Its latest run of expired and dropped messages.
    fn discard_run(&self) -> Option<DiscardRun>;

    /// When it was last consumed from, polled or declared; `None` while it has consumers.
    fn unused_since_ms(&self) -> Option<u64>;
}

impl QueueMeasures for QueueRef<'_> {
    fn waits(&self) -> Option<&WaitTimes> {
        let waits = &self.0.usage.as_ref()?.waits;
        (*waits != WaitTimes::default()).then_some(waits)
    }

    fn discard_run(&self) -> Option<DiscardRun> {
        self.0.usage.as_ref()?.discards.as_deref().copied()
    }

    fn unused_since_ms(&self) -> Option<u64> {
        (self.0.consumers.attached == 0).then_some(self.0.last_used_ms)
    }
}
