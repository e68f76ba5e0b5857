//! The latency of one load on one broker by offered rate, and the choice of the next rate.

use serde::Serialize;

use crate::compare::scenario::Scenario;
use crate::compare::spread::{Spread, short};
use crate::error::Result;
use crate::load::Outcome;
use crate::stats::LatencySummary;

/// The offered rates, as shares of the rate at full speed. A schedule can exceed that rate, because
/// it changes the size of the batches.
const SHARES: [f64; 11] = [0.1, 0.3, 0.5, 0.7, 0.85, 1.0, 1.15, 1.3, 1.5, 2.0, 3.0];
/// A broker keeps up if it completes this share of the offered rate.
pub(super) const KEEPS_UP_SHARE: f64 = 0.95;
/// The percentiles of [`Round::latency_ms`].
pub(super) const PERCENTILES: [&str; 3] = ["p50", "p99", "p99.9"];

/// The figures of one round, or their medians.
#[derive(Debug, Clone, Copy, Serialize)]
pub(super) struct Round {
    /// Messages or calls that were completed in a second while the load was sent.
    pub achieved_per_s: f64,
    /// For each percentile, the later of the confirm and the delivery or reply.
    pub latency_ms: [f64; 3],
    /// The number of latencies.
    pub samples: f64,
    pub generator_is_limit: bool,
}

impl Round {
    fn of(outcome: &Outcome) -> Option<Round> {
        let summaries = || outcome.confirm.iter().chain(&outcome.end_to_end);
        let later_ms = |percentile: fn(&LatencySummary) -> f64| {
            summaries().map(percentile).fold(0.0, f64::max) / 1e3
        };
        // A delivery does not count before its confirm, and a fanout counts once.
        let delivered = outcome
            .consumed_percent
            .map(|percent| outcome.sent_per_s * percent / 100.0);
        let confirmed = outcome.confirm.as_ref().map(|_| outcome.confirmed_per_s);
        let achieved = delivered.into_iter().chain(confirmed).reduce(f64::min);
        Some(Round {
            achieved_per_s: achieved.unwrap_or(0.0),
            latency_ms: [
                later_ms(|summary| summary.p50_us),
                later_ms(|summary| summary.p99_us),
                later_ms(|summary| summary.p999_us),
            ],
            samples: summaries().map(|summary| summary.count).max()? as f64,
            generator_is_limit: outcome.generator_busy.is_limit,
        })
    }

    fn median(rounds: &[Round]) -> Option<Round> {
        let median = |figure: &dyn Fn(&Round) -> f64| {
            Spread::of(rounds.iter().map(figure).collect()).map(|spread| spread.median)
        };
        let latency_ms = |index: usize| median(&|round| round.latency_ms[index]);
        Some(Round {
            achieved_per_s: median(&|round| round.achieved_per_s)?,
            latency_ms: [latency_ms(0)?, latency_ms(1)?, latency_ms(2)?],
            samples: median(&|round| round.samples)?,
            generator_is_limit: median(&|round| f64::from(round.generator_is_limit))? >= 0.5,
        })
    }
}

/// One offered rate.
#[derive(Debug, Serialize)]
pub(super) struct Step {
    pub offered_per_s: u64,
    pub keeps_up: bool,
    #[serde(flatten)]
    pub median: Round,
}

/// One load on one broker.
#[derive(Debug, Default, Serialize)]
pub(super) struct Curve {
    pub load: String,
    pub command: String,
    pub broker: String,
    pub version: String,
    /// The load without a schedule.
    pub full_speed: Option<Round>,
    pub steps: Vec<Step>,
    /// The highest offered rate that the broker kept up with.
    pub saturation_per_s: Option<u64>,
    /// The reason why the curve ends early.
    pub failure: Option<String>,
    /// The failure is a faulty integrity verdict.
    pub is_faulty: bool,
}

impl Curve {
    pub fn new(load: &Scenario, broker: &str, version: &str) -> Curve {
        Curve {
            load: load.name.clone(),
            command: load.words().join(" "),
            broker: broker.to_owned(),
            version: version.to_owned(),
            ..Curve::default()
        }
    }

    /// The rate of the next step, which is 0 for full speed. `None` if the curve is complete.
    pub fn next_rate(&self) -> Option<u64> {
        if self.failure.is_some() {
            return None;
        }
        let Some(full_speed) = self.full_speed else {
            return Some(0);
        };
        let share = *SHARES.get(self.steps.len())?;
        // The broker has reached its full speed before, so a miss below it does not end the curve.
        let is_behind = self.steps.last().is_some_and(|step| !step.keeps_up);
        let rate = (share * full_speed.achieved_per_s).max(1.0) as u64;
        (share <= 1.0 || !is_behind).then_some(rate)
    }

    /// The figures of a round. A failed or faulty round has none, and ends the curve.
    pub fn judge(&mut self, outcome: Result<Outcome>) -> Option<Round> {
        let round = outcome
            .map_err(|error| error.to_string())
            .and_then(|outcome| {
                let verdict = outcome.integrity.as_ref();
                self.is_faulty = verdict.is_some_and(|verdict| !verdict.is_clean());
                match outcome.fault() {
                    Some(fault) => Err(fault),
                    None => Round::of(&outcome).ok_or("no latency was measured".to_owned()),
                }
            });
        self.failure = round.as_ref().err().cloned();
        round.ok()
    }

    /// Completes the step of [`Curve::next_rate`].
    pub fn add(&mut self, rounds: &[Round]) {
        let (Some(offered_per_s), Some(median)) = (self.next_rate(), Round::median(rounds)) else {
            return;
        };
        if offered_per_s == 0 {
            self.full_speed = Some(median);
            return;
        }
        let keeps_up = median.achieved_per_s >= KEEPS_UP_SHARE * offered_per_s as f64;
        if keeps_up {
            self.saturation_per_s = Some(offered_per_s);
        }
        self.steps.push(Step {
            offered_per_s,
            keeps_up,
            median,
        });
    }

    /// Whether the generator limited the last step, so that the saturation is only a lower bound.
    pub fn is_generator_bound(&self) -> bool {
        let last = self.steps.last();
        last.is_some_and(|step| step.median.generator_is_limit)
    }

    /// The progress line after round `number` of `rounds`, counted from 0.
    pub fn progress(
        &self,
        rate: u64,
        number: usize,
        rounds: usize,
        round: Option<Round>,
    ) -> String {
        let step = match rate {
            0 => "full speed".to_owned(),
            _ => format!("{:.0} %, {rate}/s", 100.0 * SHARES[self.steps.len()]),
        };
        let result = match round {
            None => format!("FAILED: {}", self.failure.as_deref().unwrap_or_default()),
            Some(round) => {
                let [p50, p99, p999] = round.latency_ms.map(short);
                let limit = round
                    .generator_is_limit
                    .then_some("; the generator was the limit");
                format!(
                    "{:>9.0}/s  p50 {p50}  p99 {p99}  p99.9 {p999} ms{}",
                    round.achieved_per_s,
                    limit.unwrap_or_default()
                )
            }
        };
        let load = &self.load;
        let broker = &self.broker;
        format!(
            "{load:<8} {broker:<18} {step:<18} round {}/{rounds} {result}",
            number + 1
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The curve of a broker that completes `achieved(offered)` a second, and 1,000 at full speed.
    fn sweep(achieved: impl Fn(f64) -> f64) -> Curve {
        let mut curve = Curve::default();
        while let Some(rate) = curve.next_rate() {
            let achieved_per_s = if rate == 0 {
                1000.0
            } else {
                achieved(rate as f64)
            };
            let round = |share: f64| Round {
                achieved_per_s: share * achieved_per_s,
                latency_ms: [1.0 / share; 3],
                samples: 1.0,
                generator_is_limit: false,
            };
            curve.add(&[round(0.1), round(1.0), round(1.01)]);
        }
        curve
    }

    fn offered(curve: &Curve) -> Vec<u64> {
        curve.steps.iter().map(|step| step.offered_per_s).collect()
    }

    #[test]
    fn sweep_ends_after_the_first_miss_from_full_speed_on() {
        let curve = sweep(|offered| offered.min(1200.0));
        assert_eq!(offered(&curve), [100, 300, 500, 700, 850, 1000, 1150, 1300]);
        assert_eq!(curve.saturation_per_s, Some(1150));
        assert_eq!(curve.steps[0].median.latency_ms, [1.0; 3]);
    }

    #[test]
    fn misses_below_full_speed_do_not_end_the_sweep() {
        let curve = sweep(|offered| offered.min(500.0));
        assert_eq!(offered(&curve), [100, 300, 500, 700, 850, 1000]);
        assert_eq!(curve.saturation_per_s, Some(500));
        let stalled = sweep(|offered| {
            if offered == 300.0 {
                0.0
            } else {
                offered.min(1e3)
            }
        });
        assert_eq!(stalled.saturation_per_s, Some(1000));
    }

    #[test]
    fn sweep_is_bounded_and_may_find_no_saturation() {
        assert_eq!(sweep(|offered| offered).steps.len(), SHARES.len());
        assert_eq!(sweep(|_| 0.0).saturation_per_s, None);
    }
}
