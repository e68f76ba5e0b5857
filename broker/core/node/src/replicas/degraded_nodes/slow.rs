//! Decides whether this node is *slow*: its disk or its link takes much longer than those of a
//! majority. All of it is pure; time is counted in samples, and latencies are in microseconds.

use std::time::Duration;

/// The interval between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A disk is slow only if its syncs take at least this much longer than the peers'.
pub const DISK_MARGIN_US: u64 = 10_000;
/// A link is slow only if its round trips take at least this much longer than the peers'.
pub const LINK_MARGIN_US: u64 = 20_000;

const SAMPLE_US: u64 = SAMPLE_INTERVAL.as_micros() as u64;
/// A latency is slow from this multiple of the reference on, and well up to half of that.
const SLOW_FACTOR: u64 = 4;
/// The excess of slow samples over others at which the node is slow: 2 s.
const TRIP_SAMPLES: u32 = 8;
/// A link needs this many fewer, because each round trip is already the minimum of 1.6 s.
const LINK_HEAD_START: u32 = 3;
/// The well samples that end a probation: 10 s. The number doubles with each relapse, to 160 s.
const PROBATION_MIN: u32 = 40;
const PROBATION_MAX: u32 = 640;
/// The well samples that one slow sample cancels during a probation.
const SETBACK: u32 = 8;
/// Trouble counts as a relapse for this many samples after a probation: 5 minutes.
const RELAPSE_SAMPLES: u32 = 1200;

/// How one measurement compares with those of the peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sample {
    /// Much slower than a majority.
    Slow,
    /// Neither slow nor well.
    Marginal,
    /// About as fast as a majority, or faster.
    Well,
    /// There is no measurement, or no majority to compare it with.
    Unknown,
}

/// The `rank`th smallest value, counted from 1.
fn nth_smallest(mut values: Vec<u64>, rank: usize) -> Option<u64> {
    values.sort_unstable();
    values.get(rank.checked_sub(1)?).copied()
}

/// Compares this node's latency with the latency that a majority of `voters` achieves without it.
pub fn compare(own: Option<u64>, peers: Vec<u64>, voters: usize, margin_us: u64) -> Sample {
    let Some((own, reference)) = own.zip(nth_smallest(peers, voters / 2 + 1)) else {
        return Sample::Unknown;
    };
    let limit = |divisor: u64| {
        let multiple = reference.saturating_mul(SLOW_FACTOR / divisor);
        multiple.max(reference.saturating_add(margin_us / divisor))
    };
    match own {
        _ if own >= limit(1) => Sample::Slow,
        _ if own > limit(2) => Sample::Marginal,
        _ => Sample::Well,
    }
}

/// Hysteresis over samples. Lasting trouble starts a *probation*, during which the node accepts no
/// leadership. Only a longer run of well samples ends it.
#[derive(Clone, Copy, Debug, Default)]
pub struct Probation {
    /// The excess of slow samples over others, outside a probation.
    score: u32,
    /// By how many samples the threshold for `score` is lowered.
    head_start: u32,
    /// The well samples that are still needed; 0 outside a probation.
    remaining: u32,
    /// The length of the current or the last probation.
    length: u32,
    /// The samples for which new trouble still counts as a relapse.
    relapse: u32,
}

impl Probation {
    /// A probation for round trips, which starts sooner.
    pub fn for_link() -> Probation {
        Probation {
            head_start: LINK_HEAD_START,
            ..Probation::default()
        }
    }

    /// Whether the probation is running.
    pub fn is_active(&self) -> bool {
        self.remaining > 0
    }

    /// Whether a verdict is pending or in force, so that an idle node should keep measuring.
    pub fn needs_samples(&self) -> bool {
        self.is_active() || self.score > 0
    }

    /// Starts the probation, or restarts the running one.
    pub fn start(&mut self) {
        if !self.is_active() {
            self.length = match self.relapse {
                0 => PROBATION_MIN,
                _ => PROBATION_MAX.min(self.length * 2),
            };
        }
        (self.score, self.remaining, self.relapse) = (0, self.length, RELAPSE_SAMPLES);
    }

    /// Records one sample.
    pub fn observe(&mut self, sample: Sample) {
        if self.is_active() {
            match sample {
                Sample::Slow => self.remaining = self.length.min(self.remaining + SETBACK),
                Sample::Well => self.remaining -= 1,
                Sample::Marginal | Sample::Unknown => {}
            }
            return;
        }
        self.relapse = self.relapse.saturating_sub(1);
        match sample {
            Sample::Slow if self.head_start + self.score + 1 >= TRIP_SAMPLES => self.start(),
            Sample::Slow => self.score += 1,
            Sample::Well | Sample::Marginal => self.score = self.score.saturating_sub(1),
            Sample::Unknown => {}
        }
    }
}

/// The disk latency that a node reports to its peers. A peak is held for twice its length: when
/// shared storage recovers, the node whose last slow sync ends last must not look slow.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReportedLatency {
    latest_us: u64,
    peak_us: u64,
    /// For how much longer `peak_us` is reported.
    peak_left_us: u64,
}

impl ReportedLatency {
    /// Records one sample, which is `None` for an idle disk. Returns the latency to report.
    pub fn observe(&mut self, latency_us: Option<u64>) -> u64 {
        self.peak_left_us = self.peak_left_us.saturating_sub(SAMPLE_US);
        if let Some(latency_us) = latency_us {
            self.latest_us = latency_us;
            if self.peak_left_us == 0 || latency_us >= self.peak_us {
                self.peak_us = latency_us;
                self.peak_left_us = latency_us.saturating_mul(2).saturating_add(2 * SAMPLE_US);
            }
        }
        match self.peak_left_us {
            0 => self.latest_us,
            _ => self.peak_us,
        }
    }

    /// The most recent latency.
    pub fn latest_us(&self) -> u64 {
        self.latest_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1000;

    fn disk(own_ms: u64, peers_ms: &[u64], voters: usize) -> Sample {
        let peers = peers_ms.iter().map(|ms| ms * MS).collect();
        compare(Some(own_ms * MS), peers, voters, DISK_MARGIN_US)
    }

    /// The number of these samples after which the probation starts or ends.
    fn until_change(probation: &mut Probation, sample: Sample) -> Option<u32> {
        let before = probation.is_active();
        (1..5000).find(|_| {
            probation.observe(sample);
            probation.is_active() != before
        })
    }

    #[test]
    fn node_is_slow_only_beside_a_fast_majority() {
        assert_eq!(disk(50, &[1, 2], 3), Sample::Slow);
        assert_eq!(disk(9, &[1, 1], 3), Sample::Marginal);
        assert_eq!(disk(5, &[1, 1], 3), Sample::Well);
        assert_eq!(disk(1000, &[900, 700], 3), Sample::Well, "all are slow");
        assert_eq!(disk(1000, &[1, 900], 3), Sample::Well, "two are slow");
        assert_eq!(disk(1000, &[1, 1, 1, 900], 5), Sample::Slow);
        assert_eq!(disk(1000, &[1], 3), Sample::Unknown, "one is down");
        assert_eq!(disk(1000, &[1], 2), Sample::Unknown);
        assert_eq!(compare(None, vec![1, 1], 3, 0), Sample::Unknown);
    }

    #[test]
    fn probation_of_a_link_starts_sooner() {
        let mut link = Probation::for_link();
        assert_eq!(until_change(&mut link, Sample::Slow), Some(5));
    }

    #[test]
    fn short_bursts_start_no_probation() {
        let mut probation = Probation::default();
        for at in 0..1000 {
            probation.observe(if at % 14 < 7 {
                Sample::Slow
            } else {
                Sample::Well
            });
            assert!(!probation.is_active());
        }
    }

    #[test]
    fn probation_needs_evidence_to_end_and_doubles_after_a_relapse() {
        let mut probation = Probation::default();
        for length in [40, 80, 160, 320, 640, 640] {
            assert_eq!(until_change(&mut probation, Sample::Slow), Some(8));
            assert_eq!(until_change(&mut probation, Sample::Unknown), None);
            assert_eq!(until_change(&mut probation, Sample::Marginal), None);
            assert_eq!(until_change(&mut probation, Sample::Well), Some(length));
        }
        assert_eq!(until_change(&mut probation, Sample::Well), None);
        probation.start();
        assert_eq!(until_change(&mut probation, Sample::Well), Some(40));
    }

    #[test]
    fn intermittent_trouble_keeps_the_probation_running() {
        let mut probation = Probation::default();
        probation.start();
        for at in 0..1000 {
            probation.observe(if at % 40 < 8 {
                Sample::Slow
            } else {
                Sample::Well
            });
            assert!(probation.is_active());
        }
    }

    #[test]
    fn peak_outlasts_the_slow_syncs_of_peers() {
        let mut reported = ReportedLatency::default();
        reported.observe(Some(5000 * MS));
        assert!((0..40).all(|_| reported.observe(Some(MS)) == 5000 * MS));
        assert_eq!([None; 4].map(|idle| reported.observe(idle))[3], MS);
    }
}
