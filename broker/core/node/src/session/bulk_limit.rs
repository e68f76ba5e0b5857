//! Slows a node's bulk publishers while quiet clients of the cluster wait too long.
//!
//! A commit passes the workers, links and disks of several nodes. At each step it queues behind the
//! bulk work that is in flight, so only a lower load shortens it. The limit is a token bucket whose
//! rate falls with each reported delay and grows with time. Without such reports there is no limit.
//!
//! A node with bulk publishers *subscribes* to its peers' delays. Sessions send the frames.

use std::collections::BTreeMap;

/// The wait of a quiet client above which bulk publishers slow down.
pub(crate) const DELAY_TARGET_MS: u64 = 7;
/// Below this share of the peak rate, little queues behind bulk work. The target then doubles.
const LIGHT_SHARE: f64 = 1.0 / 3.0;
/// The period over which the committed bytes are counted.
const SAMPLE_MS: u64 = 100;
/// The lowest limit, in bytes per millisecond.
const RATE_MIN: f64 = 4000.0;
/// The lowest limit, as a share of the peak rate.
const FLOOR_SHARE: f64 = 1.0 / 8.0;
/// If the limit stays below twice its floor for this time, the delays have another cause, such as a
/// slow disk or link. The limit then ends and the target rises.
const FUTILE_MS: u64 = 3000;
/// A raised target halves after this time.
const RAISED_MS: u64 = 60_000;
/// The time in which the limit doubles, below and above half of the peak rate.
const DOUBLING_MS: [f64; 2] = [1000.0, 4000.0];
/// The depth of the bucket, which makes up for late timers.
const BURST_MS: f64 = 2.0;
/// The longest pause between two reads, so that heartbeats and methods still get through.
pub(crate) const PAUSE_MS_MAX: u64 = 500;
/// The shortest interval between two reports to peers, and between two decreases.
const REPORT_MS: u64 = 20;
/// A load has ended after this time without a commit.
const IDLE_MS: u64 = PAUSE_MS_MAX + 2 * SAMPLE_MS;
/// A limit begins with the second delay within this time.
const REPEATED_MS: u64 = 2000;
/// How long a subscription lasts. It is renewed after half of that.
const SUBSCRIPTION_MS: u64 = 2000;

/// One period of bulk publishing. Rates are in bytes per millisecond.
#[derive(Debug, Default)]
struct Load {
    sample_began_ms: u64,
    sample_bytes: usize,
    rate: f64,
    peak: f64,
    limit: Option<f64>,
    /// When the last delay above the target was counted.
    delayed_ms: Option<u64>,
    /// When the limit fell below twice its floor, and the shortest delay reported since.
    futile: Option<(u64, u64)>,
}

/// The limit on the rate of all bulk publishers of a node together.
#[derive(Debug, Default)]
pub(crate) struct BulkLimit {
    load: Load,
    /// The bytes that were charged, and the part of them that the limit has paid for.
    charged: f64,
    paid: f64,
    advanced_ms: u64,
    raised_target_ms: u64,
    raised_at_ms: u64,
    next_subscription_ms: u64,
    next_report_ms: u64,
    /// The peers with bulk publishers, and the end of each subscription.
    subscribers: BTreeMap<u64, u64>,
}

impl BulkLimit {
    fn advance(&mut self, now_ms: u64) {
        let elapsed = now_ms.saturating_sub(self.advanced_ms) as f64;
        self.advanced_ms = self.advanced_ms.max(now_ms);
        let load = &mut self.load;
        if now_ms > load.sample_began_ms + IDLE_MS {
            *load = Load::default();
            load.sample_began_ms = now_ms;
        }
        let doubling_ms = |limit: f64| DOUBLING_MS[usize::from(limit > load.peak / 2.0)];
        let grown = load.limit.map(|it| it * (elapsed / doubling_ms(it)).exp2());
        load.limit = grown.filter(|limit| *limit < 1.25 * load.peak);
        self.paid = load.limit.map_or(self.charged, |limit| {
            (self.paid + limit * elapsed).min(self.charged + limit * BURST_MS)
        });
    }

    /// Charges a bulk publisher's batch. Under a limit, returns the publisher's place in the line.
    pub(crate) fn charge(&mut self, bytes: usize, now_ms: u64) -> Option<f64> {
        self.advance(now_ms);
        let most = self.paid + self.load.limit? * PAUSE_MS_MAX as f64;
        self.charged = most.min(self.charged + bytes as f64);
        Some(self.charged)
    }

    /// How long the publisher at `place` still pauses, at the current limit.
    pub(crate) fn pause_ms(&mut self, place: f64, now_ms: u64) -> u64 {
        self.advance(now_ms);
        let unpaid = place.min(self.charged) - self.paid;
        self.load.limit.map_or(0, |it| (unpaid / it).ceil() as u64)
    }

    /// Counts committed bulk bytes. Returns whether to renew the subscription to the peers' delays.
    pub(crate) fn committed(&mut self, bytes: usize, now_ms: u64) -> bool {
        self.advance(now_ms);
        let load = &mut self.load;
        load.sample_bytes += bytes;
        let elapsed = now_ms.saturating_sub(load.sample_began_ms);
        if elapsed >= SAMPLE_MS {
            let rate = std::mem::take(&mut load.sample_bytes) as f64 / elapsed as f64;
            load.rate = match load.rate > 0.0 {
                true => load.rate.midpoint(rate),
                false => rate,
            };
            (load.peak, load.sample_began_ms) = (load.peak.max(load.rate), now_ms);
        }
        let renews = now_ms >= self.next_subscription_ms;
        if renews {
            self.next_subscription_ms = now_ms + SUBSCRIPTION_MS / 2;
        }
        renews
    }

    /// Records that a quiet client of any node has waited for `delay_ms`.
    pub(crate) fn delayed(&mut self, delay_ms: u64, now_ms: u64) {
        self.advance(now_ms);
        let halvings = now_ms.saturating_sub(self.raised_at_ms) / RAISED_MS;
        let load = &mut self.load;
        let current = load.limit.unwrap_or(f64::MAX);
        let target_ms = DELAY_TARGET_MS << u8::from(current < load.peak * LIGHT_SHARE);
        let target_ms = target_ms.max(self.raised_target_ms >> halvings.min(63));
        // A wait that began before the last decrease says nothing about the new limit.
        let is_new = Some(now_ms.saturating_sub(delay_ms.max(REPORT_MS))) >= load.delayed_ms;
        if delay_ms <= target_ms || !is_new || load.peak <= RATE_MIN {
            return;
        }
        let previous_ms = load.delayed_ms.replace(now_ms);
        if load.limit.is_none() && previous_ms.is_none_or(|at| now_ms > at + REPEATED_MS) {
            return;
        }
        let floor = RATE_MIN.max(load.peak * FLOOR_SHARE);
        let (since_ms, least_ms) = load.futile.unwrap_or((now_ms, delay_ms));
        let is_low = current < 2.0 * floor;
        load.futile = is_low.then_some((since_ms, least_ms.min(delay_ms)));
        if is_low && now_ms >= since_ms + FUTILE_MS {
            (self.raised_target_ms, self.raised_at_ms) = (least_ms.saturating_mul(2), now_ms);
            (load.limit, load.futile, load.peak) = (None, None, load.rate);
            return;
        }
        leveret_host::reached("bulk publishers slow down for a quiet client");
        let factor = (target_ms as f64 / delay_ms as f64).clamp(0.5, 0.875);
        load.limit = Some(floor.max(current.min(load.peak) * factor));
    }

    /// Handles a peer's `QUIET_DELAY` frame.
    pub(crate) fn receive(&mut self, from: u64, delay_ms: u64, now_ms: u64) {
        match delay_ms {
            0 => _ = self.subscribers.insert(from, now_ms + SUBSCRIPTION_MS),
            _ => self.delayed(delay_ms, now_ms),
        }
    }

    /// The peers to which a delay on this node is to be reported.
    pub(crate) fn take_recipients(&mut self, now_ms: u64) -> Vec<u64> {
        if now_ms < self.next_report_ms {
            return Vec::new();
        }
        self.next_report_ms = now_ms + REPORT_MS;
        self.subscribers.retain(|_, until_ms| now_ms < *until_ms);
        self.subscribers.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Twenty publishers offer one batch a millisecond together. Every 20 ms a quiet client waits for
    /// `delay_ms(percent of the full rate)`. Returns the mean rate and the share of delays, in percent.
    fn run(delay_ms: impl Fn(u64, u64) -> u64) -> (u64, u64) {
        const BATCH_BYTES: usize = 128 << 10;
        let (mut limit, mut places) = (BulkLimit::default(), [None; 20]);
        let (mut recent, mut batches, mut delays) = (0, 0, 0);
        for now_ms in 1..=50_000 {
            let mut is_due = |place| limit.pause_ms(place, now_ms) == 0;
            if let Some(place) = places.iter_mut().find(|it| it.is_none_or(&mut is_due)) {
                *place = limit.charge(BATCH_BYTES, now_ms);
                limit.committed(BATCH_BYTES, now_ms);
                (recent, batches) = (recent + 1, batches + 1);
            }
            if now_ms % 20 == 0 {
                let delay_ms = delay_ms(5 * std::mem::take(&mut recent), now_ms);
                delays += u64::from(delay_ms > DELAY_TARGET_MS);
                limit.delayed(delay_ms, now_ms);
            }
        }
        (batches / 500, delays / 25)
    }

    #[test]
    fn publishers_are_not_limited_without_delays() {
        assert_eq!(run(|_, _| DELAY_TARGET_MS), (100, 0));
        assert_eq!(
            run(|_, now_ms| if now_ms % 5000 == 0 { 50 } else { 1 }).0,
            100
        );
        assert!(run(|_, now_ms| if now_ms < 1000 { 50 } else { 1 }).0 >= 90);
    }

    #[test]
    fn publishers_stay_below_the_rate_that_delays_quiet_clients() {
        let (rate, delays) = run(|rate, _| if rate > 70 { 2 * DELAY_TARGET_MS } else { 1 });
        assert!((40..=70).contains(&rate) && delays <= 3, "{rate}, {delays}");
    }

    #[test]
    fn limit_ends_if_the_delay_has_another_cause() {
        assert!(run(|_, _| 100).0 >= 90);
    }

    #[test]
    fn delays_go_only_to_peers_with_bulk_publishers() {
        let mut limit = BulkLimit::default();
        limit.receive(2, 0, 0);
        limit.receive(3, u64::MAX, 0);
        assert_eq!(limit.take_recipients(1), [2]);
        assert!(limit.take_recipients(2).is_empty());
        assert!(limit.take_recipients(SUBSCRIPTION_MS).is_empty());
    }
}
