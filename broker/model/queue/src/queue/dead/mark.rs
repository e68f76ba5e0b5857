//! The mark that tells the next leader, or the restarted node, that a message is a dead letter. It
//! takes the place of the message's delivery count in the log.
//!
//! ```text
//! bit 31      set
//! bits 3-30   a `TargetFilter`; 0 below cluster version 6
//! bits 0-2    the `DeadReason`
//! ```

use std::hash::Hasher;

use fnv::FnvHasher;

use crate::DeadReason;

const MARK: u32 = 1 << 31;
const REASON_BITS: u32 = 3;
const FILTER_BITS: u64 = 28;
/// The most bits that one name sets in a filter.
const HASHES: usize = 5;

/// A Bloom filter of the names of the targets that lack a dead letter which other targets have. A
/// false positive repeats the message. The default matches every name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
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

    pub(super) fn is_set(self) -> bool {
        self.0 != 0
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

/// The reason of a dead letter, if this delivery count is a mark.
pub(crate) fn marked(returns: u32) -> Option<DeadReason> {
    use DeadReason::{DeliveryLimit, Expired, MaxLen, Rejected};
    let unfiltered = returns & (MARK | ((1 << REASON_BITS) - 1));
    let mut reasons = [Rejected, Expired, MaxLen, DeliveryLimit].into_iter();
    reasons.find(|reason| MARK | *reason as u32 == unfiltered)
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
