//! An amount that counts towards a shared total until it is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Memory that counts towards the total of a virtual host until it is dropped.
#[derive(Debug, Default)]
pub struct Held {
    total: Option<Arc<AtomicU64>>,
    bytes: u64,
}

impl Held {
    /// Changes the amount, and returns the new total. `total` must be the same in each call.
    #[inline]
    pub(crate) fn set(&mut self, total: &Arc<AtomicU64>, bytes: u64) -> u64 {
        self.total.get_or_insert_with(|| Arc::clone(total));
        let change = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        total
            .fetch_add(change, Ordering::Relaxed)
            .wrapping_add(change)
    }

    /// Like [`Held::set`], unless the total would then exceed `max`. Returns whether it did.
    pub(crate) fn set_within(&mut self, total: &Arc<AtomicU64>, bytes: u64, max: u64) -> bool {
        let changed = |sum: u64| Some(sum - self.bytes + bytes).filter(|sum| *sum <= max);
        let fits = (total.try_update(Ordering::Relaxed, Ordering::Relaxed, changed)).is_ok();
        if fits {
            self.total.get_or_insert_with(|| Arc::clone(total));
            self.bytes = bytes;
        }
        fits
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(total) = &self.total {
            total.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}
