//! `latency`: finds each broker's saturation, and measures the latency at offered rates up to it.
//!
//! A load first runs at full speed. It then runs on a fixed schedule at rising shares of that rate,
//! until the broker falls behind. The brokers take turns in each round of each step.

mod curve;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

use super::broker::Candidate;
use super::child::run_self;
use super::record::Record;
use super::scenario::{self, Scenario};
use super::{quiet, running, work_folder};
use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::load::{Outcome, bounded};
use curve::{Curve, Round};

/// The loads without `--scenarios`.
pub(super) const LOADS: &str = include_str!("../../../scenarios/latency.txt");
/// The poll interval and the timeout, in seconds, of the wait for a previous load's work.
const SETTLE: (Duration, f64) = (Duration::from_millis(100), 5.0);

struct Sweep<'a> {
    rounds: usize,
    time_s: f64,
    warmup_s: f64,
    folder: &'a Path,
}

/// Takes its flags, measures, and writes the report and the charts. Returns false if an integrity
/// verdict found a fault.
///
/// # Errors
/// A broker does not start, a file cannot be written, or a load failed. The report then has the
/// steps that were complete.
pub fn latency(mut flags: Flags) -> Result<bool> {
    let out = flags.text("out")?.unwrap_or_else(|| "latency.md".into());
    let out = PathBuf::from(out);
    let loads = take_loads(&mut flags)?;
    let folder = work_folder(&mut flags)?;
    let sweep = Sweep {
        rounds: bounded(&mut flags, "rounds", 3, 100)?,
        time_s: flags.seconds("time", 6.0)?,
        warmup_s: flags.seconds("warmup", 1.0)?,
        folder: folder.path(),
    };
    if sweep.rounds == 0 || sweep.warmup_s >= sweep.time_s {
        return Err(Error::Usage(
            "--rounds must be at least 1, and --warmup shorter than --time".into(),
        ));
    }
    let mut brokers = Candidate::take(&mut flags, folder.path())?;
    flags.finish()?;
    Candidate::require_one(&brokers)?;
    let parent = out.parent().unwrap_or(Path::new(""));
    fs::create_dir_all(parent).context(format!("creating {}", parent.display()))?;
    let mut versions = Vec::new();
    for broker in &mut brokers {
        broker.start()?;
        versions.push(broker.version()?);
        broker.pause();
    }
    let mut curves = Vec::new();
    for load in &loads {
        let new =
            |(broker, version): (&Candidate, &String)| Curve::new(load, &broker.name, version);
        let mut of_load: Vec<Curve> = brokers.iter().zip(&versions).map(new).collect();
        while of_load.iter().any(|curve| curve.next_rate().is_some()) {
            sweep.step(load, &mut brokers, &mut of_load);
        }
        curves.extend(of_load);
    }
    let machine = Record::machine(folder.path(), sweep.time_s, sweep.warmup_s, "");
    report::write(&out, &curves, &machine, sweep.rounds)?;
    if curves.iter().any(|curve| curve.is_faulty) {
        return Ok(false);
    }
    match curves.iter().find_map(|curve| curve.failure.as_ref()) {
        Some(failure) => Err(Error::Failed(format!("a load failed: {failure}"))),
        None => Ok(true),
    }
}

fn take_loads(flags: &mut Flags) -> Result<Vec<Scenario>> {
    let text = match flags.text("scenarios")? {
        Some(path) => fs::read_to_string(&path).context(format!("reading {path}"))?,
        None if flags.clone().switch("rabbitmq-mirrored") => {
            return Err(Error::Usage(
                "the built-in loads use quorum queues; --rabbitmq-mirrored needs --scenarios"
                    .into(),
            ));
        }
        None => LOADS.to_owned(),
    };
    let loads = scenario::parse(&text, flags.text("only")?.as_deref())?;
    for load in &loads {
        let is_own = |word: &String| {
            let flag = word.split('=').next().unwrap_or_default();
            ["--rate", "--time", "--warmup", "--messages"].contains(&flag)
        };
        let command = load.words().first().map(String::as_str);
        if !matches!(command, Some("run" | "rpc")) || load.words().iter().any(is_own) {
            return Err(Error::Usage(format!(
                "the load {:?} must be run or rpc, without --rate, --time, --warmup or --messages",
                load.name
            )));
        }
    }
    Ok(loads)
}

impl Sweep<'_> {
    /// Runs all rounds of the next rate of each curve. `curves` are in the order of `brokers`.
    fn step(&self, load: &Scenario, brokers: &mut [Candidate], curves: &mut [Curve]) {
        let mut rounds: Vec<Vec<Round>> = curves.iter().map(|_| Vec::new()).collect();
        for round in 0..self.rounds {
            // Another broker begins in each round.
            for turn in 0..curves.len() {
                let index = (turn + round) % curves.len();
                let curve = &mut curves[index];
                let Some(rate) = curve.next_rate() else {
                    continue;
                };
                quiet(&running(brokers), SETTLE);
                let outcome = self.measure(load, &mut brokers[index], rate);
                brokers[index].pause();
                let measured = curve.judge(outcome);
                eprintln!("{}", curve.progress(rate, round, self.rounds, measured));
                rounds[index].extend(measured);
            }
        }
        for (curve, rounds) in curves.iter_mut().zip(rounds) {
            curve.add(&rounds);
        }
    }

    /// One round at `rate` a second, or at full speed if it is 0.
    fn measure(&self, load: &Scenario, broker: &mut Candidate, rate: u64) -> Result<Outcome> {
        crate::stop::check()?;
        broker.resume()?;
        if broker.is_pausable() {
            quiet(&[broker], SETTLE);
        }
        let mut words = load.words().to_vec();
        words.extend([
            format!("--rate={rate}"),
            format!("--time={}", self.time_s),
            format!("--warmup={}", self.warmup_s),
            "--broker-pid=none".into(),
        ]);
        if !words.iter().any(|word| word.contains("x-queue-type=")) {
            words.extend(broker.flags());
        }
        let is_durable = words.iter().any(|word| word == "--durable");
        words.extend(broker.addresses(load.clients, is_durable)?);
        let report = run_self(&words, self.folder)?;
        Outcome::deserialize(&report["outcome"])
            .map_err(|error| Error::Failed(format!("cannot read the load's report: {error}")))
    }
}
