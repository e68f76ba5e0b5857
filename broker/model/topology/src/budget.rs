//! The budget of work for one message, which routing, topic permissions and filters share.
//!
//! Work is counted in *steps*, so that a result does not depend on the machine or its load. A step
//! visits one node of a table or an expression, or scans [`BYTES_PER_STEP`] bytes.

use crate::model::{ExchangeInfo, ExchangeType};
use crate::refusal::Refusal;
use crate::state::Topology;

/// The bytes that one step compares, searches or hashes.
pub(crate) const BYTES_PER_STEP: usize = 32;

/// The reason why work has not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The slice is over. The work continues after [`Budget::next_slice`].
    Paused,
    /// The message needs more steps than it may have.
    OverBudget,
}

/// Counts the steps of one message, and divides them into slices.
///
/// Work consists of *units*, such as one routing key or one selector, and pauses only between them.
/// The first slice runs on a worker thread, so it also abandons a long unit, which the next slice
/// repeats.
#[derive(Debug)]
pub struct Budget {
    used: usize,
    /// No unit begins at or after this count.
    pause_at: usize,
    /// A unit is abandoned beyond this count.
    stop_at: usize,
    is_first_slice: bool,
}

impl Default for Budget {
    #[inline]
    fn default() -> Budget {
        Budget {
            used: 0,
            pause_at: Budget::SLICE_STEPS,
            stop_at: 2 * Budget::SLICE_STEPS,
            is_first_slice: true,
        }
    }
}

impl Budget {
    /// The steps after which a slice begins no further unit.
    pub(crate) const SLICE_STEPS: usize = 128 << 10;
    /// The most steps of one slice, and so of one unit.
    pub const UNIT_STEPS_MAX: usize = 4 << 20;
    /// The most steps of one message.
    pub(crate) const STEPS_MAX: usize = 32 << 20;

    /// A budget of `steps` for work that is one unit.
    pub fn of_unit(steps: usize) -> Budget {
        Budget {
            used: 0,
            pause_at: usize::MAX,
            stop_at: steps,
            is_first_slice: false,
        }
    }

    /// A slice that no unit exceeds, for work that must finish and holds no lock.
    pub fn unlimited_slice() -> Budget {
        Budget {
            pause_at: Budget::SLICE_STEPS,
            ..Budget::of_unit(usize::MAX)
        }
    }

    /// The steps so far.
    #[inline]
    pub fn used(&self) -> usize {
        self.used
    }

    /// The steps after which the current unit is abandoned.
    pub fn unit_steps_left(&self) -> usize {
        self.stop_at.saturating_sub(self.used)
    }

    /// Starts the slice after a pause.
    pub fn next_slice(&mut self) {
        self.pause_at = self.used + Budget::SLICE_STEPS;
        self.stop_at = Budget::STEPS_MAX.min(self.used + Budget::UNIT_STEPS_MAX);
        self.is_first_slice = false;
    }

    /// Starts a unit, and counts its first `steps`.
    ///
    /// # Errors
    /// The slice or the budget is used up.
    #[inline]
    pub fn begin_unit(&mut self, steps: usize) -> Result<(), Interruption> {
        if self.used >= self.pause_at {
            return Err(Interruption::Paused);
        }
        self.spend(steps)
    }

    /// Counts steps within a unit.
    ///
    /// # Errors
    /// The unit must be abandoned.
    #[inline]
    pub fn spend(&mut self, steps: usize) -> Result<(), Interruption> {
        self.used += steps;
        if self.used <= self.stop_at {
            Ok(())
        } else if self.is_first_slice {
            Err(Interruption::Paused)
        } else {
            Err(Interruption::OverBudget)
        }
    }

    /// Counts one step, and the scan of `bytes`.
    ///
    /// # Errors
    /// As [`Budget::spend`].
    #[inline]
    pub fn scan(&mut self, bytes: usize) -> Result<(), Interruption> {
        self.spend(1 + bytes / BYTES_PER_STEP)
    }

    /// The refusal of a message whose routing is over budget.
    pub fn refusal(vhost: &str, exchange: &str) -> Refusal {
        Refusal::precondition(format!(
            "routing the message takes too much work. Use shorter headers, fewer CC and BCC keys, \
             or fewer selectors and wildcards behind exchange '{exchange}' in vhost '{vhost}'"
        ))
    }
}

impl Topology {
    /// The steps that are charged for checking the topic permission of one routing key. A regular
    /// expression reports no work, and one with variables is compiled for each check.
    pub fn key_check_steps(&self, user: &str, exchange: &ExchangeInfo, key: &[u8]) -> usize {
        match exchange.kind {
            ExchangeType::Topic if self.restricts_keys(user, exchange) => 1024 + key.len(),
            ExchangeType::Topic => 16,
            _ => 0,
        }
    }
}
