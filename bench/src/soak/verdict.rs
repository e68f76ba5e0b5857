//! Judges the samples of a soak run.

use std::collections::BTreeMap;
use std::time::Duration;

use super::watch::Sample;
use crate::error::Result;
use crate::flags::Flags;

/// The time that a broker has to release memory and disk space that it does not need any more.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// What the broker must stay within. Sizes are bytes for each node.
pub(super) struct Limits {
    memory: u64,
    /// The disk use beyond twice the live bytes.
    disk_constant: u64,
    pub(super) wait_us: u64,
    /// How far memory and disk use may stay above their starting values.
    memory_slack: u64,
    disk_slack: u64,
}

impl Limits {
    pub(super) fn take(flags: &mut Flags) -> Result<Limits> {
        Ok(Limits {
            memory: flags.count("memory-limit", 512 << 20)?,
            disk_constant: flags.count("disk-constant", 1 << 30)?,
            wait_us: flags.count("wait-limit", 250)?.saturating_mul(1000),
            memory_slack: flags.count("memory-slack", 32 << 20)?,
            disk_slack: flags.count("disk-slack", 256 << 20)?,
        })
    }
}

/// One line of the verdict. `passed` is `None` if the figure could not be measured.
pub(super) struct Judgement {
    pub(super) rule: String,
    pub(super) found: String,
    pub(super) passed: Option<bool>,
}

/// All that a run observed.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) start: Sample,
    pub(super) under_load: Vec<Sample>,
    /// The samples after everything was deleted.
    pub(super) afterwards: Vec<Sample>,
    pub(super) episodes: BTreeMap<&'static str, u64>,
    pub(super) confirmed: u64,
    pub(super) faults: Vec<String>,
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// The largest growth of any node.
fn growth(start: &[u64], end: &[u64]) -> Option<u64> {
    start
        .iter()
        .zip(end)
        .map(|(start, end)| end.saturating_sub(*start))
        .max()
}

fn at_most(
    rule: String,
    found: Option<u64>,
    limit: u64,
    show: impl Fn(u64) -> String,
) -> Judgement {
    Judgement {
        rule,
        found: found.map_or("not measured".into(), show),
        passed: found.map(|found| found <= limit),
    }
}

impl Outcome {
    pub(super) fn new(start: Sample) -> Outcome {
        Outcome {
            start,
            ..Outcome::default()
        }
    }

    pub(super) fn samples(&self) -> impl Iterator<Item = &Sample> {
        std::iter::once(&self.start)
            .chain(&self.under_load)
            .chain(&self.afterwards)
    }

    pub(super) fn has_recovered(&self, limits: &Limits) -> bool {
        !self.afterwards.is_empty()
            && self
                .recovery(limits)
                .iter()
                .all(|judgement| judgement.passed != Some(false))
    }

    /// The most by which a node's disk use exceeded twice the bytes that were live in the last [`RECOVERY_TIMEOUT`].
    fn disk_excess(&self) -> Option<u64> {
        let excess = |(at, sample): (usize, &Sample)| {
            let earlier = self.under_load.get(..=at)?.iter().rev();
            let recent = earlier
                .take_while(|other| sample.at_s - other.at_s <= RECOVERY_TIMEOUT.as_secs_f64());
            let live_bytes = recent.map(|other| other.live_bytes).max()?;
            Some(sample.disk.iter().max()?.saturating_sub(2 * live_bytes))
        };
        self.under_load.iter().enumerate().filter_map(excess).max()
    }

    fn recovery(&self, limits: &Limits) -> [Judgement; 3] {
        let end = self.samples().last().unwrap_or(&self.start);
        let above = |bytes| format!("{} above, after {} s", mib(bytes), self.afterwards.len());
        let near = |what, slack| format!("afterwards, {what} within {} of the start", mib(slack));
        let alarm = |alarms| if alarms > 0 { "an alarm" } else { "none" }.to_owned();
        [
            at_most(
                "afterwards, no alarm".into(),
                end.has_alarm.map(u64::from),
                0,
                alarm,
            ),
            at_most(
                near("memory", limits.memory_slack),
                growth(&self.start.memory, &end.memory),
                limits.memory_slack,
                above,
            ),
            at_most(
                near("disk", limits.disk_slack),
                growth(&self.start.disk, &end.disk),
                limits.disk_slack,
                above,
            ),
        ]
    }

    pub(super) fn judge(&self, limits: &Limits) -> Vec<Judgement> {
        let memory = self
            .samples()
            .flat_map(|sample| &sample.memory)
            .max()
            .copied();
        let down = self
            .samples()
            .filter_map(|sample| sample.is_node_down.map(u64::from))
            .reduce(u64::saturating_add);
        let terms = self.samples().filter_map(|sample| sample.terms).max();
        let elections = terms
            .zip(self.start.terms)
            .map(|(last, first)| last - first);
        let wait_us = self.samples().map(|sample| sample.wait_us).max();
        let faults = |faults| format!("{faults} faults in {} confirmed messages", self.confirmed);
        let mut judgements = vec![
            at_most(
                "nothing lost, no operation failed".into(),
                Some(self.faults.len() as u64),
                0,
                faults,
            ),
            at_most(
                format!("memory of a node at most {}", mib(limits.memory)),
                memory,
                limits.memory,
                mib,
            ),
            at_most(
                format!(
                    "disk of a node at most twice the live bytes plus {}",
                    mib(limits.disk_constant)
                ),
                self.disk_excess(),
                limits.disk_constant,
                |bytes| format!("plus {}", mib(bytes)),
            ),
            at_most("no node unreachable".into(), down, 0, |samples| {
                format!("in {samples} samples")
            }),
            at_most("no election".into(), elections, 0, |elections| {
                elections.to_string()
            }),
            at_most(
                format!(
                    "longest wait of the well-behaved client at most {} ms",
                    limits.wait_us / 1000
                ),
                wait_us,
                limits.wait_us,
                |us| format!("{} ms", us / 1000),
            ),
        ];
        judgements.extend(self.recovery(limits));
        judgements
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn sample(at_s: f64, live_mib: u64, disk_mib: u64) -> Sample {
        Sample {
            at_s,
            memory: vec![20 * MIB, 20 * MIB],
            disk: vec![8 * MIB, disk_mib * MIB],
            live_bytes: live_mib * MIB,
            wait_us: 1000,
            stall_us: 0,
            has_alarm: Some(false),
            is_node_down: Some(false),
            terms: Some(17),
        }
    }

    fn failed(change: impl FnOnce(&mut Outcome)) -> Vec<String> {
        let mut outcome = Outcome::new(sample(0.0, 0, 8));
        outcome.under_load = vec![
            sample(1.0, 1000, 3000),
            sample(20.0, 0, 3000),
            sample(40.0, 0, 500),
        ];
        outcome.afterwards = vec![sample(41.0, 0, 100)];
        change(&mut outcome);
        let judgements = outcome.judge(&Limits::take(&mut Flags::new([])).unwrap());
        judgements
            .into_iter()
            .filter(|j| j.passed == Some(false))
            .map(|j| j.rule)
            .collect()
    }

    #[test]
    fn each_rule_fails_alone() {
        assert_eq!(failed(|_| ()), [""; 0]);
        type Change = fn(&mut Outcome);
        let cases: [(Change, &str); 9] = [
            (|o| o.faults.push("lost".into()), "nothing lost"),
            (
                |o| o.under_load[1].memory[1] = 513 * MIB,
                "memory of a node",
            ),
            (|o| o.under_load[2].disk[1] = 3000 * MIB, "disk of a node"),
            (|o| o.under_load[0].is_node_down = Some(true), "no node"),
            (|o| o.afterwards[0].terms = Some(18), "no election"),
            (|o| o.under_load[0].wait_us = 251_000, "longest wait"),
            (
                |o| o.afterwards[0].has_alarm = Some(true),
                "afterwards, no alarm",
            ),
            (
                |o| o.afterwards[0].memory[0] = 60 * MIB,
                "afterwards, memory",
            ),
            (|o| o.afterwards[0].disk[1] = 300 * MIB, "afterwards, disk"),
        ];
        for (change, rule) in cases {
            let failed = failed(change);
            assert!(
                failed.len() == 1 && failed[0].starts_with(rule),
                "{rule}: {failed:?}"
            );
        }
    }

    #[test]
    fn figures_without_a_source_are_not_judged() {
        let outcome = Outcome::new(Sample::default());
        let judgements = outcome.judge(&Limits::take(&mut Flags::new([])).unwrap());
        assert_eq!(judgements.iter().filter(|j| j.passed.is_none()).count(), 7);
    }
}
