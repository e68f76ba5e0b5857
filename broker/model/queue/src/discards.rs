//! Counts the messages that queues reject, expire or drop, by what becomes of them.

use crate::{DeadReason, Settings};

/// What a queue does with a message that it discards, under the names of RabbitMQ's metrics.
const STRATEGIES: [&str; 3] = ["disabled", "at_most_once", "at_least_once"];
const DISABLED: usize = 0;
const AT_MOST_ONCE: usize = 1;
const AT_LEAST_ONCE: usize = 2;
/// The reasons, and the arrival of an at-least-once dead letter at its targets.
const EVENTS: [&str; 5] = [
    "rejected",
    "expired",
    "maxlen",
    "delivery_limit",
    "confirmed",
];
const CONFIRMED: usize = 4;

/// Counts by queue type (classic or quorum), dead-letter strategy and event.
#[derive(Clone, Debug, Default)]
pub struct Discards([[[u64; EVENTS.len()]; STRATEGIES.len()]; 2]);

impl Discards {
    /// Counts a discard, or without a reason a confirmed dead letter. An at-most-once dead letter
    /// is left to [`Discards::count_at_most_once`], because a queue does not know the exchanges.
    pub(crate) fn count(&mut self, settings: &Settings, reason: Option<DeadReason>) {
        let strategy = match (settings.dead_letter, settings.sure_dead_letters) {
            (false, _) if reason.is_none() => return,
            (false, _) if reason.is_some_and(|why| settings.discards_to_letter(why)) => {
                AT_LEAST_ONCE
            }
            (false, _) => DISABLED,
            (true, false) => return,
            (true, true) => AT_LEAST_ONCE,
        };
        let event = reason.map_or(CONFIRMED, |reason| reason as usize - 1);
        self.0[usize::from(settings.count_deliveries)][strategy][event] += 1;
    }

    /// Counts an at-most-once dead letter. As in RabbitMQ, it counts as dropped if its dead-letter
    /// exchange does not exist.
    pub fn count_at_most_once(&mut self, is_quorum: bool, reason: DeadReason, has_exchange: bool) {
        let strategy = if has_exchange { AT_MOST_ONCE } else { DISABLED };
        self.0[usize::from(is_quorum)][strategy][reason as usize - 1] += 1;
    }

    /// Adds `other` to these counts.
    pub fn add(&mut self, other: &Discards) {
        let sums = self.0.as_flattened_mut().as_flattened_mut();
        for (sum, more) in sums.iter_mut().zip(other.0.as_flattened().as_flattened()) {
            *sum += more;
        }
    }

    /// Each count with its event, queue type and strategy, ordered by event.
    pub fn list(&self) -> Vec<([&'static str; 3], u64)> {
        let mut all = Vec::new();
        for (at, event) in EVENTS.into_iter().enumerate() {
            for (kind, counts) in ["classic", "quorum"].into_iter().zip(&self.0) {
                let first = if at == CONFIRMED { AT_LEAST_ONCE } else { 0 };
                let rows = STRATEGIES.into_iter().zip(counts).skip(first);
                all.extend(rows.map(|(strategy, counts)| ([event, kind, strategy], counts[at])));
            }
        }
        all
    }
}
