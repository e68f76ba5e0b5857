//! Time series for rates and charts: values sampled every five seconds, their rates of change, and
//! the windows that a query selects (`msg_rates_age`, `msg_rates_incr` and so on).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The sampling interval; RabbitMQ's `collect_statistics_interval`.
pub const INTERVAL_MS: u64 = 5_000;
/// The samples of ten minutes, which is how long a series keeps every sample.
pub const SAMPLES_MAX: usize = 121;
/// How far back a series reaches at which resolution, as (age, step) in seconds.
pub const RETENTION_S: [(u64, u64); 3] = [(600, 5), (3_600, 60), (86_400, 600)];
/// The samples that a series needs for all of [`RETENTION_S`]. This includes those that
/// accumulate in the minute between two thinnings.
pub const DAY_SAMPLES_MAX: usize = 330;
/// Interval at which a series drops the samples that [`RETENTION_S`] does not need.
const THINNING_INTERVAL_MS: u64 = 60_000;
/// Limit on the steps in a requested range.
const RANGE_MAX: u64 = 500;
/// Limit on items times samples in a list response; a larger list gets no samples. Each sample is
/// written for up to a dozen counters.
const LIST_MAX: u64 = 12_500;
/// Memory budget of all series in one sampling pass ([`Look`]), apart from two samples per series.
const PASS_BYTES_MAX: usize = 32 << 20;

/// A query asks for a range that is empty or has too many samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("Invalid range parameters: age {age}, incr {incr}")]
pub struct InvalidRange {
    age: i64,
    incr: i64,
}

/// The time span and the step that a query asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    /// Seconds into the past.
    age_s: u64,
    /// Seconds between samples.
    incr_s: u64,
}

impl Range {
    /// Reads the query parameters `{kind}_age` and `{kind}_incr`; `None` unless both are numbers.
    ///
    /// # Errors
    /// The range is empty or has too many samples.
    pub fn of(query: &[(String, String)], kind: &str) -> Result<Option<Range>, InvalidRange> {
        let number = |end: &str| -> Option<i64> {
            let name = format!("{kind}_{end}");
            let (_, text) = query.iter().find(|(key, _)| *key == name)?;
            text.parse().ok()
        };
        let (Some(age), Some(incr)) = (number("age"), number("incr")) else {
            return Ok(None);
        };
        match (u64::try_from(age), u64::try_from(incr)) {
            (Ok(age_s @ 1..), Ok(incr_s @ 1..)) if age_s / incr_s <= RANGE_MAX => {
                Ok(Some(Range { age_s, incr_s }))
            }
            _ => Err(InvalidRange { age, incr }),
        }
    }
}

impl Range {
    /// Returns this range if a list of `count` items can have it within the response's sample
    /// limit.
    pub fn for_each(self, count: usize) -> Option<Range> {
        let samples = self.age_s.checked_div(self.incr_s).unwrap_or(0) + 1;
        let fits = samples.saturating_mul(count as u64) <= LIST_MAX;
        fits.then_some(self)
    }
}

/// The ranges that a query asks for.
#[derive(Debug, Clone, Copy)]
pub struct Ranges {
    /// For rates of messages: `msg_rates`.
    pub messages: Option<Range>,
    /// For queue lengths: `lengths`.
    pub lengths: Option<Range>,
    /// For bytes of connections: `data_rates`.
    pub data: Option<Range>,
    /// For the resource use of nodes: `node_stats`.
    pub nodes: Option<Range>,
}

impl Ranges {
    /// Reads all ranges from a query.
    ///
    /// # Errors
    /// As [`Range::of`].
    pub fn of(query: &[(String, String)]) -> Result<Ranges, InvalidRange> {
        Ok(Ranges {
            messages: Range::of(query, "msg_rates")?,
            lengths: Range::of(query, "lengths")?,
            data: Range::of(query, "data_rates")?,
            nodes: Range::of(query, "node_stats")?,
        })
    }

    /// Applies [`Range::for_each`] to each range.
    pub fn for_each(self, count: usize) -> Ranges {
        let fits = |range: Option<Range>| range?.for_each(count);
        Ranges {
            messages: fits(self.messages),
            lengths: fits(self.lengths),
            data: fits(self.data),
            nodes: fits(self.nodes),
        }
    }
}

/// The sample times of a range that ends at a fixed moment. All nodes report their values at the
/// same times, so the values can be added.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    range: Range,
    last_ms: u64,
}

impl Window {
    /// The window that ends at the last multiple of the step at or before `now_ms`.
    pub fn until(now_ms: u64, range: Range) -> Window {
        let incr_ms = range.incr_s.saturating_mul(1000).max(1);
        Window {
            range,
            last_ms: now_ms / incr_ms * incr_ms,
        }
    }

    /// A window whose first sample is the value at `ms`, rounded down to a second.
    pub fn at(ms: u64) -> Window {
        let (age_s, incr_s) = (1, 1);
        Window::until(ms, Range { age_s, incr_s })
    }

    /// Returns this window if a list of `count` items can have it within the response's sample
    /// limit.
    pub fn for_each(self, count: usize) -> Option<Window> {
        self.range.for_each(count).map(|_| self)
    }

    /// The sample times in milliseconds since 1970, newest first.
    fn times(self) -> impl Iterator<Item = u64> {
        let Range { age_s, incr_s } = self.range;
        let steps = age_s.checked_div(incr_s).unwrap_or(0).min(RANGE_MAX);
        let incr_ms = incr_s.saturating_mul(1000);
        let times =
            (0..=steps).map_while(move |back| self.last_ms.checked_sub(back.checked_mul(incr_ms)?));
        // A series that was never sampled has the last time 0, and so no sample times.
        times.take_while(|ms| *ms > 0)
    }
}

/// A monotonic counter with its rate.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Counted {
    /// The current value.
    pub count: u64,
    /// The increase per second.
    pub rate: f64,
    /// The value at each time of the requested window.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<u64>,
}

impl std::ops::AddAssign for Counted {
    fn add_assign(&mut self, other: Counted) {
        self.count += other.count;
        self.rate += other.rate;
        if self.samples.is_empty() {
            self.samples = other.samples;
            return;
        }
        for (sum, sample) in self.samples.iter_mut().zip(other.samples) {
            *sum += sample;
        }
    }
}

impl Counted {
    /// Builds this counter's `..._details` object, as in RabbitMQ's management API.
    pub fn details(&self, window: Option<Window>) -> Value {
        details(self.rate, window, self.samples.iter().copied(), 0.0)
    }
}

/// Builds a `..._details` object from a rate and a window's samples. Rates are at least `rate_min`.
fn details(
    rate: f64,
    window: Option<Window>,
    samples: impl Iterator<Item = u64>,
    rate_min: f64,
) -> Value {
    let rate = rate.max(rate_min);
    let Some(window) = window else {
        return json!({"rate": rate});
    };
    let samples: Vec<(u64, u64)> = window.times().zip(samples).collect();
    let (grown, ms) = match (samples.first(), samples.last()) {
        (Some((to, new)), Some((from, old))) => (*new as f64 - *old as f64, to - from),
        _ => (0.0, 0),
    };
    let sum: f64 = samples.iter().map(|(_, value)| *value as f64).sum();
    let list: Vec<Value> = samples
        .iter()
        .map(|(ms, value)| json!({"sample": value, "timestamp": ms}))
        .collect();
    json!({
        "rate": rate,
        "samples": list,
        "avg_rate": grown.max(rate_min) * 1000.0 / ms.max(1000) as f64,
        "avg": sum / samples.len().max(1) as f64,
    })
}

/// One sampling pass over many series that share a memory budget: the more of them change, the
/// fewer samples each may keep.
#[derive(Debug, Default)]
pub struct Look {
    now_ms: u64,
    /// The time of the previous pass; 0 if there was none.
    previous_ms: u64,
    /// Whether every series is reset in this pass.
    forget: bool,
    samples_max: usize,
    /// Bytes of one sample of each series that changes.
    row_bytes: usize,
}

impl Look {
    /// Starts the next pass, with a sample limit derived from the previous one. `forget` resets
    /// every series.
    pub fn begin(&mut self, now_ms: u64, forget: bool) {
        let all = PASS_BYTES_MAX / self.row_bytes.max(1);
        *self = Look {
            now_ms,
            previous_ms: self.now_ms,
            forget,
            samples_max: all.min(DAY_SAMPLES_MAX),
            row_bytes: 0,
        };
    }
}

/// `N` values over time. A sample is valid from its time until the next sample.
#[derive(Debug)]
pub struct Series<const N: usize> {
    samples: VecDeque<(u64, [u64; N])>,
    /// The time of the latest sampling, even if no value had changed.
    sampled_ms: u64,
    /// The time of the sampling before that; 0 if there was none.
    previous_ms: u64,
    /// The earliest time for which the values are known; 0 before the first sampling.
    known_since_ms: u64,
}

impl<const N: usize> Default for Series<N> {
    fn default() -> Self {
        Series {
            samples: VecDeque::new(),
            sampled_ms: 0,
            previous_ms: 0,
            known_since_ms: 0,
        }
    }
}

impl<const N: usize> Series<N> {
    /// A series whose values were zero from `since_ms` to `until_ms`, such as that of a queue
    /// which did not exist yet.
    pub fn zero(since_ms: u64, until_ms: u64) -> Self {
        Series {
            sampled_ms: until_ms,
            known_since_ms: since_ms,
            ..Series::default()
        }
    }

    /// The earliest time for which the values are known; `None` before the first sampling.
    pub fn known_since_ms(&self) -> Option<u64> {
        (self.sampled_ms > 0).then_some(self.known_since_ms)
    }

    /// Whether the series holds more than one sample, and so uses a share of a memory budget.
    pub fn has_history(&self) -> bool {
        self.samples.len() > 1
    }

    /// Records the current values. A sample equal to the previous one is not stored, nor are
    /// leading zeros.
    pub fn push(&mut self, now_ms: u64, values: [u64; N], samples_max: usize) {
        (self.previous_ms, self.sampled_ms) = (self.sampled_ms, now_ms);
        if self.previous_ms == 0 {
            self.known_since_ms = now_ms;
        }
        let last = self.samples.back().map_or([0; N], |(_, last)| *last);
        if last != values {
            if self.samples.is_empty() && self.previous_ms > 0 {
                self.keep(self.previous_ms, last);
            }
            self.keep(now_ms, values);
        }
        if now_ms / THINNING_INTERVAL_MS != self.previous_ms / THINNING_INTERVAL_MS {
            self.thin(now_ms);
        }
        let [.., (age_max_s, step_s)] = RETENTION_S;
        let since_ms = now_ms.saturating_sub((age_max_s + step_s) * 1000);
        while let Some(&(next_ms, _)) = self.samples.get(1)
            && (self.samples.len() > samples_max.max(2) || next_ms <= since_ms)
        {
            self.samples.pop_front();
            self.known_since_ms = next_ms;
        }
        if self.samples.capacity() > 2 * self.samples.len() + 8 {
            self.samples.shrink_to_fit();
        }
    }

    /// Keeps only the last sample of each step of [`RETENTION_S`], so the value at every multiple
    /// of the step stays exact. The first sample stays too.
    fn thin(&mut self, now_ms: u64) {
        let [(fine_s, _), (medium_s, medium_step_s), (_, coarse_step_s)] = RETENTION_S;
        let mut kept = 1;
        for at in 1..self.samples.len() {
            let sample = self.samples[at];
            let is_superseded = self.samples.get(at + 1).is_some_and(|(next_ms, _)| {
                // A window ends up to one step before now, so it starts that much earlier.
                let step_ms = match now_ms.saturating_sub(*next_ms) / 1000 {
                    age_s if age_s > medium_s + medium_step_s => coarse_step_s * 1000,
                    age_s if age_s > fine_s + 10 => medium_step_s * 1000,
                    _ => return false,
                };
                sample.0.div_ceil(step_ms) == next_ms.div_ceil(step_ms)
            });
            if !is_superseded {
                self.samples[kept] = sample;
                kept += 1;
            }
        }
        self.samples.truncate(kept);
    }

    /// Appends a sample. Series are numerous and mostly short, so capacity at most doubles and
    /// grows by at most 16.
    fn keep(&mut self, ms: u64, values: [u64; N]) {
        if self.samples.len() == self.samples.capacity() {
            self.samples.reserve_exact(self.samples.len().clamp(1, 16));
        }
        self.samples.push_back((ms, values));
    }

    /// Records the current values as part of a sampling pass. A series beyond the pass's budget
    /// keeps no samples.
    pub fn look(&mut self, look: &mut Look, values: [u64; N]) {
        if look.forget || look.row_bytes > PASS_BYTES_MAX / 2 {
            *self = Series::default();
        }
        if look.row_bytes > PASS_BYTES_MAX / 2 {
            return;
        }
        if self.sampled_ms == 0 && !look.forget {
            // The counters were created after the previous pass, at zero.
            *self = Series::zero(look.previous_ms, look.previous_ms);
        }
        self.push(look.now_ms, values, look.samples_max);
        if self.has_history() {
            look.row_bytes += size_of::<(u64, [u64; N])>();
        }
    }

    /// The values at a time. A time before the first sample gets that sample.
    pub fn all_at(&self, ms: u64) -> [u64; N] {
        let after = self.samples.partition_point(|(when, _)| *when <= ms);
        let sample = self.samples.get(after.saturating_sub(1));
        sample.map_or([0; N], |(_, values)| *values)
    }

    /// The value with index `at` at a time.
    fn at(&self, ms: u64, at: usize) -> u64 {
        self.all_at(ms).get(at).copied().unwrap_or(0)
    }

    /// Adds series that were sampled together. The sum is valid only for rates and for the given
    /// ranges.
    pub fn sum<'a>(
        all: impl Iterator<Item = &'a Self> + Clone,
        ranges: impl IntoIterator<Item = Range>,
    ) -> Self {
        let seen = |of: fn(&Self) -> u64| all.clone().map(of).max().unwrap_or(0);
        let (sampled_ms, previous_ms) = (seen(|s| s.sampled_ms), seen(|s| s.previous_ms));
        let known_since_ms = seen(|s| s.known_since_ms);
        let windows = ranges.into_iter();
        let windows = windows.map(|range| Window::until(sampled_ms, range));
        let mut times: Vec<u64> = windows.flat_map(Window::times).collect();
        times.extend([previous_ms, sampled_ms]);
        times.sort_unstable();
        times.dedup();
        let mut samples: VecDeque<_> = times.into_iter().map(|ms| (ms, [0; N])).collect();
        for series in all {
            for (ms, sums) in &mut samples {
                for (sum, value) in sums.iter_mut().zip(series.all_at(*ms)) {
                    *sum += value;
                }
            }
        }
        Series {
            samples,
            sampled_ms,
            previous_ms,
            known_since_ms,
        }
    }

    /// The change per second of value `at` between the last two samplings.
    pub fn rate(&self, at: usize) -> f64 {
        let span_ms = self.sampled_ms.saturating_sub(self.previous_ms);
        if span_ms == 0 || self.previous_ms == 0 {
            return 0.0;
        }
        let last = self.at(self.sampled_ms, at) as f64;
        let before = self.at(self.previous_ms, at) as f64;
        (last - before) / (span_ms as f64 / 1000.0)
    }

    /// Reports value `at` as a counter that is now `count`. A decrease means that the counter
    /// restarted on another node, so the rate is never negative.
    pub fn counted(&self, at: usize, count: u64, window: Option<Window>) -> Counted {
        let times = window.into_iter().flat_map(Window::times);
        Counted {
            count,
            rate: self.rate(at).max(0.0),
            samples: times.map(|ms| self.at(ms, at)).collect(),
        }
    }

    /// RabbitMQ's `..._details` for value `at`, over a window that ends at the last sampling.
    pub fn details(&self, at: usize, range: Option<Range>) -> Value {
        self.details_with(at, range, f64::NEG_INFINITY)
    }

    /// Like [`Series::details`], for a monotonic counter: rates are never negative.
    pub fn growing_details(&self, at: usize, range: Option<Range>) -> Value {
        self.details_with(at, range, 0.0)
    }

    fn details_with(&self, at: usize, range: Option<Range>, rate_min: f64) -> Value {
        let window = range.map(|range| Window::until(self.sampled_ms, range));
        let times = window.into_iter().flat_map(Window::times);
        let samples = times.map(|ms| self.at(ms, at));
        let mut details = details(self.rate(at), window, samples, rate_min);
        // As in RabbitMQ, the window is always full. Tell the reader which samples are padding.
        let start_ms = window.and_then(|window| window.times().last());
        if start_ms.is_some_and(|ms| ms < self.known_since_ms) {
            details["known_since"] = json!(self.known_since_ms);
        }
        details
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(text: &str) -> Vec<(String, String)> {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }

    fn range(text: &str) -> Option<Range> {
        Range::of(&query(text), "msg_rates").unwrap()
    }

    #[test]
    fn rates_are_of_the_last_interval() {
        let mut series = Series::<1>::default();
        assert_eq!(series.rate(0), 0.0);
        series.push(10_000, [0], SAMPLES_MAX);
        assert_eq!(series.rate(0), 0.0);
        // An idle series allocates nothing.
        assert_eq!(series.samples.capacity(), 0);
        series.push(15_000, [100], SAMPLES_MAX);
        assert_eq!(series.rate(0), 20.0);
        series.push(20_000, [600], SAMPLES_MAX);
        assert_eq!(series.rate(0), 100.0);
        // The value stops changing.
        series.push(25_000, [600], SAMPLES_MAX);
        assert_eq!(series.rate(0), 0.0);
        assert_eq!(series.samples.len(), 3);
    }

    #[test]
    fn windows_have_a_sample_for_each_step() {
        let mut series = Series::<1>::default();
        for step in 0..=12 {
            series.push(60_000 + step * 5_000, [step * 10], SAMPLES_MAX);
        }
        let range = range("msg_rates_age=60&msg_rates_incr=5");
        let details = series.details(0, range);
        let samples = details["samples"].as_array().unwrap();
        assert_eq!(samples.len(), 13);
        assert_eq!(samples[0], json!({"sample": 120, "timestamp": 120_000}));
        assert_eq!(samples[12], json!({"sample": 0, "timestamp": 60_000}));
        assert_eq!(details["avg_rate"], 2.0);
    }

    #[test]
    fn nodes_are_added_up_at_the_same_times() {
        let (mut one, mut other) = (Series::<1>::default(), Series::<1>::default());
        for step in 1..=6 {
            one.push(step * 5_000 - 900, [step * 10], SAMPLES_MAX);
            other.push(step * 5_000 - 3_000, [step * 100], SAMPLES_MAX);
        }
        let window = Window::until(
            31_000,
            range("msg_rates_age=20&msg_rates_incr=10").expect("is one"),
        );
        let mut sum = Counted::default();
        sum += one.counted(0, 61, Some(window));
        sum += other.counted(0, 602, Some(window));
        assert_eq!((sum.count, sum.rate), (663, 22.0));
        let details = sum.details(Some(window));
        let expected = [(660, 30_000), (440, 20_000), (220, 10_000)];
        let expected = expected.map(|(sample, ms)| json!({"sample": sample, "timestamp": ms}));
        assert_eq!(details["samples"], json!(expected));
        assert_eq!(
            (&details["avg"], &details["avg_rate"]),
            (&json!(440.0), &json!(22.0))
        );
        assert_eq!(sum.details(None), json!({"rate": 22.0}));
    }

    #[test]
    fn sum_adds_series_sample_by_sample() {
        let mut all = [Series::<1>::default(), Series::default(), Series::default()];
        for step in 1..=12 {
            for (times, series) in (1..).zip(&mut all) {
                series.push(step * 5_000, [step * 10 * times], SAMPLES_MAX);
            }
        }
        let range = range("msg_rates_age=20&msg_rates_incr=10");
        let (sum, one) = (Series::sum(all.iter(), range), &all[0]);
        let (sum, one) = (sum.details(0, range), one.details(0, range));
        assert_eq!(
            one["samples"][2],
            json!({"sample": 80, "timestamp": 40_000})
        );
        for (at, sample) in one["samples"].as_array().unwrap().iter().enumerate() {
            let six = sample["sample"].as_u64().unwrap() * 6;
            assert_eq!(sum["samples"][at]["sample"], six);
        }
        assert_eq!((&sum["rate"], &one["rate"]), (&json!(12.0), &json!(2.0)));
        let none = Series::<1>::sum([].iter(), range).details(0, range);
        assert_eq!(none["rate"], 0.0);
    }

    #[test]
    fn windows_are_bounded() {
        let of = |text: &str| Range::of(&query(text), "lengths");
        assert_eq!(of("msg_rates_age=1&msg_rates_incr=1").unwrap(), None);
        assert!(of("lengths_age=500&lengths_incr=1").unwrap().is_some());
        for bad in [
            "age=10&lengths_incr=0",
            "age=0&lengths_incr=1",
            "age=502&lengths_incr=1",
        ] {
            let error = of(&format!("lengths_{bad}")).unwrap_err().to_string();
            assert!(error.starts_with("Invalid range parameters"), "{error}");
        }
        // 2^61 s are a multiple of 2^64 ms.
        let long = of("lengths_age=2305843009213693952&lengths_incr=2305843009213693952");
        let mut series = Series::<1>::default();
        series.push(10_000, [7], SAMPLES_MAX);
        let details = series.details(0, long.unwrap());
        assert_eq!(details["samples"], json!([]));
    }

    #[test]
    fn long_lists_have_no_windows() {
        let minute = range("msg_rates_age=60&msg_rates_incr=5").expect("is one");
        assert!(minute.for_each(500).is_some() && minute.for_each(1000).is_none());
        let ten = range("msg_rates_age=600&msg_rates_incr=5").expect("is one");
        assert!(ten.for_each(100).is_some() && ten.for_each(500).is_none());
    }

    #[test]
    fn old_samples_are_dropped() {
        let mut series = Series::<1>::default();
        for n in 1..1000 {
            series.push(n * INTERVAL_MS, [n], 10);
        }
        assert_eq!(series.samples.len(), 10);
        assert_eq!(series.at(0, 0), 990);
        // A series that is idle for a day keeps only its last value.
        for n in 1000..19_000 {
            series.push(n * INTERVAL_MS, [999], SAMPLES_MAX);
        }
        assert_eq!((series.samples.len(), series.at(0, 0)), (1, 999));
        assert!(series.samples.capacity() <= 10);
    }

    #[test]
    fn a_day_fits_into_a_bounded_number_of_samples() {
        let mut series = Series::<1>::default();
        // The value is the number of the sampling, which is off the grid by 700 ms.
        for n in 1..=2 * 17_280 + 77 {
            series.push(n * INTERVAL_MS - 700, [n], usize::MAX);
            assert!(series.samples.len() <= DAY_SAMPLES_MAX, "{n}");
        }
        for (age, step) in RETENTION_S {
            let query = format!("msg_rates_age={age}&msg_rates_incr={step}");
            let details = series.details(0, range(&query));
            assert_eq!(details.get("known_since"), None, "{query}");
            let samples = details["samples"].as_array().unwrap();
            assert_eq!(samples.len() as u64, age / step + 1);
            for sample in samples {
                let ms = sample["timestamp"].as_u64().unwrap();
                assert_eq!(sample["sample"], ms / INTERVAL_MS, "{query}");
            }
        }
    }

    #[test]
    fn details_mark_samples_that_are_padding() {
        let minute = range("msg_rates_age=60&msg_rates_incr=5");
        let mut series = Series::<1>::default();
        for n in 100..104 {
            series.push(n * INTERVAL_MS, [n], SAMPLES_MAX);
        }
        assert_eq!(series.details(0, minute)["known_since"], 500_000);
        // A small budget drops the oldest samples.
        series.push(104 * INTERVAL_MS, [104], 2);
        assert_eq!(series.details(0, minute)["known_since"], 515_000);
    }

    #[test]
    fn series_created_between_passes_starts_at_zero() {
        let (mut look, mut series) = (Look::default(), Series::<1>::default());
        look.begin(5_000, false);
        look.begin(10_000, false);
        series.look(&mut look, [50]);
        assert_eq!((series.all_at(1_000), series.rate(0)), ([0], 10.0));
    }

    #[test]
    fn series_share_the_memory_budget() {
        let row = size_of::<(u64, [u64; 12])>();
        let fit = PASS_BYTES_MAX / 2 / row;
        let mut look = Look::default();
        let mut all: Vec<Series<12>> = Vec::new();
        all.resize_with(fit + 100, Series::default);
        for n in 1..=4 {
            look.begin(n * INTERVAL_MS, false);
            for series in &mut all {
                series.look(&mut look, [n; 12]);
            }
        }
        assert!(all[..fit].iter().all(|series| series.samples.len() == 2));
        assert!(
            all[fit + 1..]
                .iter()
                .all(|series| series.samples.is_empty())
        );
        // With few series, each keeps more than ten minutes.
        all.truncate(100);
        for n in 5..200 {
            look.begin(n * INTERVAL_MS, false);
            for series in &mut all {
                series.look(&mut look, [n; 12]);
            }
        }
        assert!(all.iter().all(|series| series.samples.len() > SAMPLES_MAX));
        look.begin(200 * INTERVAL_MS, true);
        all[0].look(&mut look, [0; 12]);
        assert!(all[0].samples.is_empty());
    }
}
