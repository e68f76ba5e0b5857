//! A token bucket whose state is one time (the generic cell rate algorithm).

use crate::QueueClock;

const NS_PER_MS: u64 = 1_000_000;

/// The time, in nanoseconds, at which a bucket is full again. The default is a full bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bucket(pub u64);

impl Bucket {
    /// Converts a bucket in steady time to queue time.
    pub fn to_queue(self, clock: &QueueClock) -> Bucket {
        self.converted(|ms| clock.to_queue(ms))
    }

    /// Converts a bucket in queue time to steady time.
    pub fn to_steady(self, clock: &QueueClock) -> Bucket {
        self.converted(|ms| clock.to_steady(ms))
    }

    fn converted(self, convert: impl Fn(u64) -> u64) -> Bucket {
        if self == Bucket::default() {
            return self;
        }
        let whole_ns = convert(self.0 / NS_PER_MS).saturating_mul(NS_PER_MS);
        Bucket(whole_ns.saturating_add(self.0 % NS_PER_MS))
    }

    pub fn full_ms(self) -> u64 {
        self.0.div_ceil(NS_PER_MS)
    }
}

/// A limit on deliveries. Its burst is one second's worth, or one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    interval_ns: u64,
    /// The time in which an empty bucket fills.
    refill_ns: u64,
}

impl Rate {
    /// A rate of this many deliveries a second.
    pub fn per_second(deliveries: f64) -> Rate {
        let interval_ns = ((1e9 / deliveries).ceil() as u64).max(1);
        let refill_ns = interval_ns.saturating_mul((deliveries as u64).max(1));
        Rate {
            interval_ns,
            refill_ns,
        }
    }

    /// Whether an empty bucket needs more than a second for its next token.
    pub(crate) fn is_slow(self) -> bool {
        self.interval_ns > 1000 * NS_PER_MS
    }

    /// A bucket that is empty at `now_ms`.
    pub(crate) fn empty(self, now_ms: u64) -> Bucket {
        Bucket(
            now_ms
                .saturating_mul(NS_PER_MS)
                .saturating_add(self.refill_ns),
        )
    }

    pub(crate) fn tokens(self, bucket: Bucket, now_ms: u64) -> u64 {
        let filled_ns = self.empty(now_ms).0.saturating_sub(bucket.0);
        filled_ns.min(self.refill_ns) / self.interval_ns
    }

    /// The time from which the bucket has a token.
    pub(crate) fn next_ms(self, bucket: Bucket) -> u64 {
        let next_ns = bucket.0.saturating_sub(self.refill_ns - self.interval_ns);
        next_ns.div_ceil(NS_PER_MS)
    }

    pub(crate) fn spend(self, bucket: &mut Bucket, now_ms: u64) {
        let from_ns = bucket.0.max(now_ms.saturating_mul(NS_PER_MS));
        bucket.0 = from_ns.saturating_add(self.interval_ns);
    }
}
