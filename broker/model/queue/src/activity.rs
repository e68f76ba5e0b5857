//! Measures how long messages wait, which queues discard them, and a machine's totals.
//!
//! No delivery depends on these. A planned handover keeps a queue's waits, and nothing else here.

use crate::Store;

/// The inclusive upper bounds of the buckets of [`WaitTimes`]. The last bucket has no bound.
/// Handovers store the buckets, so other bounds need a new data version.
const BOUNDS_MS: [u64; 13] = [
    1, 3, 10, 30, 100, 300, 1_000, 3_000, 10_000, 30_000, 60_000, 300_000, 3_600_000,
];
/// A run of discards ends after this time without one. It is the longest window of `doctor`.
const RUN_GAP_MS: u64 = 600_000;

/// A histogram of the times from publish to first delivery.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct WaitTimes {
    /// The sum of the waits.
    pub sum_ms: u64,
    /// The longest wait.
    pub max_ms: u64,
    counts: [u64; BOUNDS_MS.len() + 1],
}

impl WaitTimes {
    #[inline]
    pub(crate) fn record(&mut self, wait: Wait) {
        self.counts[wait.bucket] += 1;
        if wait.ms > 0 {
            self.sum_ms = self.sum_ms.saturating_add(wait.ms);
            self.max_ms = self.max_ms.max(wait.ms);
        }
    }

    fn add(&mut self, other: &WaitTimes) {
        self.sum_ms = self.sum_ms.saturating_add(other.sum_ms);
        self.max_ms = self.max_ms.max(other.max_ms);
        for (sum, more) in self.counts.iter_mut().zip(other.counts) {
            *sum += more;
        }
    }

    /// All numbers, in the order in which a handover stores them.
    pub(crate) fn fields(&mut self) -> impl Iterator<Item = &mut u64> {
        [&mut self.sum_ms, &mut self.max_ms]
            .into_iter()
            .chain(&mut self.counts)
    }

    /// The upper bound and the count of each bucket. The counts are not cumulative.
    pub fn buckets(&self) -> impl Iterator<Item = (Option<u64>, u64)> {
        let bounds = BOUNDS_MS.into_iter().map(Some).chain([None]);
        bounds.zip(self.counts)
    }
}

/// One message's wait, and the index of its bucket.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Wait {
    ms: u64,
    bucket: usize,
}

impl Wait {
    #[cold]
    fn since(time_ms: u64, now_ms: u64, store: &dyn Store) -> Wait {
        let ms = now_ms.saturating_sub(store.clock().published_ms(time_ms, now_ms));
        // Most waits are short, so a search from the start ends at once.
        let bucket = BOUNDS_MS
            .iter()
            .position(|bound| ms <= *bound)
            .unwrap_or(BOUNDS_MS.len());
        Wait { ms, bucket }
    }
}

/// The messages that a queue has expired or dropped since it last went ten minutes without any.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiscardRun {
    /// Messages that expired.
    pub expired: u64,
    /// Messages that a length limit dropped.
    pub dropped: u64,
    /// The time of the first.
    pub first_ms: u64,
    /// The time of the latest.
    pub last_ms: u64,
}

impl DiscardRun {
    /// Continues the run until `now_ms`, or starts a new one.
    pub(crate) fn extend_to(&mut self, now_ms: u64) {
        if self.expired + self.dropped == 0 || now_ms.saturating_sub(self.last_ms) > RUN_GAP_MS {
            (self.expired, self.dropped, self.first_ms) = (0, 0, now_ms);
        }
        self.last_ms = now_ms;
    }
}

/// The work of a machine on all its queues. Unlike a sum over the queues, it does not change when
/// a queue is deleted, moves away, or arrives with its counters.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Messages that were enqueued.
    pub published: u64,
    /// Messages that expired.
    pub expired: u64,
    /// Messages that a length limit dropped.
    pub dropped: u64,
    /// Messages that were read back from disk.
    pub disk_reads: u64,
    /// Messages that were written to disk.
    pub disk_writes: u64,
    /// The waits of the delivered messages.
    pub waits: WaitTimes,
    /// The last wait, with its message's time and its own. The messages of a batch share these.
    last_wait: ((u64, u64), Wait),
}

impl Totals {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Totals) {
        self.published += other.published;
        self.expired += other.expired;
        self.dropped += other.dropped;
        self.disk_reads += other.disk_reads;
        self.disk_writes += other.disk_writes;
        self.waits.add(&other.waits);
    }

    /// Counts and returns the wait of a message with the queue time `time_ms`.
    #[inline]
    pub(crate) fn count_wait(&mut self, time_ms: u64, now_ms: u64, store: &dyn Store) -> Wait {
        if self.last_wait.0 != (time_ms, now_ms) {
            self.last_wait = ((time_ms, now_ms), Wait::since(time_ms, now_ms, store));
        }
        self.waits.record(self.last_wait.1);
        self.last_wait.1
    }
}

impl crate::Counters {
    /// A queue's counters in the order of their stored and peer encodings.
    pub fn fields_mut(&mut self) -> [&mut u64; 10] {
        let crate::Counters {
            published,
            delivered,
            delivered_no_ack,
            got,
            got_no_ack,
            got_empty,
            redelivered,
            acked,
            expired,
            dropped,
        } = self;
        [
            published,
            delivered,
            delivered_no_ack,
            got,
            got_no_ack,
            got_empty,
            redelivered,
            acked,
            expired,
            dropped,
        ]
    }
}
