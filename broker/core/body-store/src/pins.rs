//! Pins keep segments of the journal and of the pager from being removed while a backup reads them.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The pinned segments. `None` stands for all of them.
type Segments = Option<BTreeSet<u32>>;

/// Keeps segments until it is dropped.
#[derive(Debug)]
pub struct SegmentPin {
    _segments: Arc<Segments>,
}

/// The pins of one node.
#[derive(Debug, Default)]
pub struct Pins(Mutex<Vec<Weak<Segments>>>);

impl Pins {
    /// Pins all present and future segments.
    pub fn pin_all(&self) -> SegmentPin {
        self.add(None)
    }

    /// Pins segments by their [`leveret_bytes::Location::segment`]. They must not be removable at
    /// this moment.
    pub fn pin(&self, segments: BTreeSet<u32>) -> SegmentPin {
        self.add(Some(segments))
    }

    fn add(&self, segments: Segments) -> SegmentPin {
        let segments = Arc::new(segments);
        let mut pins = self.0.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.push(Arc::downgrade(&segments));
        SegmentPin {
            _segments: segments,
        }
    }

    /// Whether no pin exists.
    pub fn is_empty(&self) -> bool {
        let mut pins = self.0.lock();
        pins.retain(|pin| pin.strong_count() > 0);
        pins.is_empty()
    }

    pub(crate) fn contains(&self, segment: u32) -> bool {
        let has = |pin: Arc<Segments>| (*pin).as_ref().is_none_or(|set| set.contains(&segment));
        self.0.lock().iter().filter_map(Weak::upgrade).any(has)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_is_pinned_until_its_last_pin_is_dropped() {
        let pins = Pins::default();
        let (all, some) = (pins.pin_all(), pins.pin(BTreeSet::from([3])));
        assert!(pins.contains(3) && pins.contains(4));
        drop(all);
        assert!(pins.contains(3) && !pins.contains(4) && !pins.is_empty());
        drop(some);
        assert!(!pins.contains(3) && pins.is_empty());
    }
}
