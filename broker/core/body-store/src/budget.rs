//! The node's memory budget.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use leveret_queue::entry::MemoryGauge;

/// Compares the memory in use with the budget. It does not refer to the journal, so a waiter that
/// the journal holds may hold it.
#[derive(Debug)]
pub struct MemoryBudget {
    gauge: Arc<MemoryGauge>,
    pub(crate) limit_bytes: AtomicU64,
    /// The memory of the process that `gauge` does not count, as last measured.
    pub(crate) other_bytes: AtomicU64,
    watermark_bytes: AtomicU64,
    is_critical: AtomicBool,
    /// The bytes of deliveries that this node's leaders have in flight beyond the consumers' pools.
    pub lent_credit: AtomicUsize,
}

impl MemoryBudget {
    /// Creates a budget of `limit_bytes`, without a watermark. `gauge` counts the bodies in memory.
    pub fn new(gauge: Arc<MemoryGauge>, limit_bytes: u64) -> MemoryBudget {
        MemoryBudget {
            gauge,
            limit_bytes: limit_bytes.into(),
            other_bytes: 0.into(),
            watermark_bytes: u64::MAX.into(),
            is_critical: false.into(),
            lent_credit: 0.into(),
        }
    }

    /// The memory watermark in bytes.
    #[inline]
    pub fn watermark(&self) -> u64 {
        self.watermark_bytes.load(Ordering::Relaxed)
    }

    /// Whether memory is so near the watermark that what cannot move to disk must stop growing.
    #[inline]
    pub fn is_critical(&self) -> bool {
        self.is_critical.load(Ordering::Relaxed)
    }

    /// Compares a sample of the process's memory with the watermark. Returns `true` if memory has
    /// just ceased to be critical.
    pub fn compare(&self, used_bytes: u64, watermark_bytes: u64) -> bool {
        /// An operator sets the watermark to 0 to block publishers while consumers drain the queues.
        const CRITICAL_BYTES_MIN: u64 = 48 << 20;
        self.watermark_bytes
            .store(watermark_bytes, Ordering::Relaxed);
        let was_critical = self.is_critical();
        // The gap keeps a node near the limit from waking its connections with every sample.
        let sixteenths = if was_critical { 11 } else { 12 };
        let is_critical = used_bytes > CRITICAL_BYTES_MIN.max(watermark_bytes / 16 * sixteenths);
        self.is_critical.store(is_critical, Ordering::Relaxed);
        was_critical && !is_critical
    }

    /// The limit on deduplication keys, which cannot move to disk: a quarter of the watermark. The
    /// upper bound keeps a group's checkpoint and snapshot within their size limits.
    pub(crate) fn deduplication_limit(&self) -> u64 {
        (self.watermark() / 4).clamp(16 << 20, 1 << 30)
    }

    /// The limit on the key indexes, which cannot move to disk: a third of the watermark.
    pub(crate) fn key_indexes_limit(&self) -> u64 {
        (self.watermark() / 3).max(16 << 20)
    }

    /// Whether the process uses more memory than the budget.
    #[inline]
    pub fn is_exceeded(&self) -> bool {
        let bodies = u64::try_from(self.gauge.bytes()).unwrap_or(0);
        bodies + self.other_bytes.load(Ordering::Relaxed) > self.limit_bytes.load(Ordering::Relaxed)
    }

    /// The bytes by which all windows of one kind may together grow for distant peers: a 32nd of
    /// the watermark, and nothing while memory is critical.
    #[inline]
    pub fn window_growth_limit(&self) -> usize {
        if self.is_critical() {
            0
        } else {
            (self.watermark() / 32).min(64 << 20) as usize
        }
    }
}
