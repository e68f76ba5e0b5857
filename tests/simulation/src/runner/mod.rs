//! Runs each seed in a process of its own, and sums up the outcomes.
//!
//! A fresh process gives every seed the same static variables, and keeps a crash to that seed.

mod coverage;
mod options;

use std::collections::BTreeMap;
use std::process::{Command, ExitCode, Stdio};

use parking_lot::Mutex;

use crate::trace::{Failure, Outcome};
use coverage::Coverage;
pub(crate) use options::Options;

/// Failing seeds that the summary lists for each check.
const LISTED_SEEDS_MAX: usize = 20;

#[derive(Default)]
struct Summary {
    seeds: u64,
    steps: u64,
    simulated_ms: u64,
    cpu_ms: u64,
    failures: BTreeMap<String, Vec<u64>>,
    coverage: Coverage,
}

impl Summary {
    fn add(&mut self, options: &Options, seed: u64, outcome: Outcome) {
        self.seeds += 1;
        self.steps += outcome.steps;
        self.simulated_ms += outcome.simulated_ms;
        self.cpu_ms += outcome.cpu_ms;
        self.coverage.add(outcome.reached);
        if let Some(Failure { check, detail }) = outcome.failure {
            let (ms, replay) = (outcome.simulated_ms, options.replay_command(seed));
            println!("seed {seed} failed at {ms} ms: {check}: {detail}\n  replay: {replay}");
            self.failures.entry(check).or_default().push(seed);
        }
    }

    fn is_complete(&self, options: &Options) -> bool {
        let is_spent = |minutes| self.cpu_ms / 60_000 >= minutes;
        options.cpu_minutes.is_some_and(is_spent) || options.fail_fast && !self.failures.is_empty()
    }

    /// Prints the summary, and returns whether the run has passed.
    fn report(mut self, options: &Options) -> bool {
        let is_reported = options.coverage || options.require_coverage;
        let is_covered = is_reported && self.coverage.report();
        for (check, seeds) in &mut self.failures {
            seeds.sort_unstable();
            let listed = &seeds[..seeds.len().min(LISTED_SEEDS_MAX)];
            println!("{} failed: {check}: {listed:?}", seeds.len());
        }
        println!(
            "{} seeds, {} failed; {} polls and {} simulated seconds in {:.1} s of processor time",
            self.seeds,
            self.failures.values().map(Vec::len).sum::<usize>(),
            self.steps,
            self.simulated_ms / 1000,
            self.cpu_ms as f64 / 1000.0,
        );
        self.failures.is_empty() && (is_covered || !options.require_coverage)
    }
}

pub(crate) fn run(options: &Options) -> ExitCode {
    if !cfg!(debug_assertions) {
        eprintln!(
            "warning: this build has no debug assertions, so a seed checks few invariants of the \
             nodes. Build it with `--profile simulation`"
        );
    }
    let seeds = Mutex::new(options.seeds.clone());
    let summary = Mutex::new(Summary::default());
    let work = || {
        while !summary.lock().is_complete(options) {
            let Some(seed) = seeds.lock().next() else {
                return;
            };
            let mut outcome = run_child(seed);
            if options.twice {
                compare(&mut outcome, &run_child(seed));
            }
            summary.lock().add(options, seed, outcome);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..options.jobs {
            scope.spawn(work);
        }
    });
    if summary.into_inner().report(options) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn compare(first: &mut Outcome, second: &Outcome) {
    first.cpu_ms += second.cpu_ms;
    if first.digest != second.digest || first.reached != second.reached {
        first.failure = Some(Failure {
            check: "two runs of a seed differ".to_owned(),
            detail: format!("{} and {} polls", first.steps, second.steps),
        });
    }
}

fn run_child(seed: u64) -> Outcome {
    // This path still names the running program after a build has replaced its file.
    let output = Command::new("/proc/self/exe")
        .args(["--child", &seed.to_string()])
        .args(std::env::args_os().skip(1))
        .env_clear()
        .stderr(Stdio::inherit())
        .output();
    let outcome = output.map_err(|e| e.to_string()).and_then(|output| {
        let text = String::from_utf8_lossy(&output.stdout);
        let last = text.lines().last().unwrap_or_default();
        serde_json::from_str(last).map_err(|_| output.status.to_string())
    });
    outcome.unwrap_or_else(|detail| Outcome {
        failure: Some(Failure {
            check: "the seed's process crashed".to_owned(),
            detail,
        }),
        ..Outcome::default()
    })
}
