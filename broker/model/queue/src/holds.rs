//! Reports when the broker itself keeps messages from consumers, for the simulation's model.
//!
//! These reports complement those of [`crate::history`], whose events are a released type.

use std::sync::OnceLock;

use crate::{QueueId, Seq};

/// The start or end of a time in which a queue's machine delivers a message, or all, to nobody.
#[derive(Clone, Copy, Debug)]
pub enum Hold {
    /// The message is in the batch of an operator's job.
    Reserved(Seq),
    /// The message has returned from such a batch.
    Unreserved(Seq),
    /// The machine has stopped serving the queue, for a move or a change of leader.
    Paused,
    /// The sessions have reattached and resent their batches, and the machine serves the queue.
    Resumed,
}

static OBSERVER: OnceLock<fn(QueueId, Hold)> = OnceLock::new();

/// Sets the observer of all queues in this process. Only the first call has an effect.
pub fn observe_holds(observer: fn(QueueId, Hold)) {
    let _ = OBSERVER.set(observer);
}

/// Passes reports to the observer. Without one, `holds` is not read.
pub(crate) fn report(holds: impl IntoIterator<Item = (QueueId, Hold)>) {
    if let Some(observer) = OBSERVER.get() {
        for (queue, hold) in holds {
            observer(queue, hold);
        }
    }
}
