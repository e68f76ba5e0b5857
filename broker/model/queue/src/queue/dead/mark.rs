//! The mark that tells the next leader, or the restarted node, that a message in no line is a dead
//! letter. It takes the place of the message's delivery count in the log. A backup, and a log below
//! version 11, have marks in place of lines.
//!
//! ```text
//! bit 31      set
//! bits 3-30   a `TargetFilter`; 0 below cluster version 6
//! bits 0-2    the `DeadReason`
//! ```

use std::hash::Hasher;

use fnv::FnvHasher;

use leveret_bytes::QueueId;

use super::LetterState;
use crate::DeadReason;
use crate::queue::Ctx;
use crate::ready::Hot;

const MARK: u32 = 1 << 31;
const REASON_BITS: u32 = 3;
const FILTER_BITS: u64 = 28;
/// The most bits that one name sets in a filter.
const HASHES: usize = 5;

/// A Bloom filter of the names of the targets that lack a dead letter which other targets have. A
/// false positive repeats the message. The default matches every name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TargetFilter(u32);

impl TargetFilter {
    /// Adds a queue's name.
    pub fn add(&mut self, name: &str) {
        self.0 |= bits(name);
    }

    /// Whether the queue with this name may lack the message.
    pub fn matches(self, name: &str) -> bool {
        self.0 == 0 || bits(name) & !self.0 == 0
    }

    /// Whether it has a name.
    pub fn is_set(self) -> bool {
        self.0 != 0
    }

    pub(crate) fn bits(self) -> u32 {
        self.0
    }

    pub(crate) fn from_bits(bits: u32) -> Option<TargetFilter> {
        (bits >> FILTER_BITS == 0).then_some(TargetFilter(bits))
    }

    /// The filter in a delivery count.
    pub(super) fn of(returns: u32) -> TargetFilter {
        TargetFilter(marked(returns).map_or(0, |_| (returns & !MARK) >> REASON_BITS))
    }
}

/// The lowest base-28 digits of the name's 64-bit FNV-1a hash. Stored marks depend on this.
fn bits(name: &str) -> u32 {
    let mut hasher = FnvHasher::default();
    hasher.write(name.as_bytes());
    let mut hash = hasher.finish();
    let mut bits = 0;
    for _ in 0..HASHES {
        bits |= 1 << (hash % FILTER_BITS);
        hash /= FILTER_BITS;
    }
    bits
}

pub(super) fn mark(reason: DeadReason, lacking: TargetFilter) -> u32 {
    MARK | lacking.0 << REASON_BITS | reason as u32
}

impl LetterState {
    pub(crate) fn mark(&self) -> u32 {
        mark(self.reason, self.progress.lacking)
    }
}

/// The reason of a dead letter, if this delivery count is a mark.
pub(crate) fn marked(returns: u32) -> Option<DeadReason> {
    let code = returns & ((1 << REASON_BITS) - 1);
    DeadReason::from_code(code as u8).filter(|_| returns & MARK != 0)
}

/// Logs the mark of a letter that is in no line, unless it has one.
pub(super) fn log(queue: QueueId, hot: &mut Hot, reason: DeadReason, ctx: &mut Ctx<'_>) {
    if marked(hot.returns).is_none() && hot.location.is_journaled() {
        hot.returns = mark(reason, TargetFilter::default());
        ctx.effects
            .journal
            .returned(queue, &[(hot.seq, hot.returns)]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_filters_do_not_change() {
        assert_eq!(bits("dead"), 0x0008_0380);
        assert_eq!(bits("parked"), 0x0100_2101);
    }
}
