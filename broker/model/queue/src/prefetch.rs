//! Loads scattered data into the processor's cache before it is needed.
//!
//! A delivery from a queue with many keys follows a chain of pointers, and each misses the cache.
//! The processor overlaps misses only if they are independent and close together. The queue
//! therefore takes each step for a batch of messages at once. A prefetch changes no state.

use smallvec::SmallVec;

/// The messages of one prefetch.
pub(crate) const BATCH_MESSAGES: usize = 32;

pub(crate) type Prefetched<T> = SmallVec<T, BATCH_MESSAGES>;

/// Finds a batch of items, and then calls `read` for each in one short loop.
#[inline(always)]
pub(crate) fn prefetch<T: Copy, R>(
    items: impl Iterator<Item = T>,
    read: impl Fn(T) -> R,
) -> Prefetched<T> {
    let batch = Prefetched::from_iter(items.take(BATCH_MESSAGES));
    for item in &batch {
        std::hint::black_box(read(*item));
    }
    batch
}
