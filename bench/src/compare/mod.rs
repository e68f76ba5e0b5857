//! `compare`: brokers side by side, scenario by scenario, in several rounds.
//!
//! Every broker that this starts gets a folder of its own and is stopped (SIGSTOP) while another is
//! measured. Each scenario runs in a process of its own, so that the generator's CPU and memory are
//! its own too. Results go to a JSON-lines file as they come; the report is made from that file.

mod bare;
mod broker;
mod child;
mod latency;
mod limit;
mod limits;
mod plot;
mod record;
mod report;
mod scenario;
mod spread;

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crate::clock::{now_ns, seconds};
use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::load::bounded;
use crate::stop;
use broker::Candidate;
use child::run_self;
pub use latency::latency;
pub use limit::limit;
use limits::Limits;
pub(crate) use plot::{Chart, Line, Scale};
use record::Record;
use scenario::{Scenario, Step};

/// A queue that has not all its messages by then, after a start, has lost some.
const FILLED_S: f64 = 120.0;
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// Where a report goes without `--out`.
const RESULTS: &str = "bench/results";

/// Why something was not measured.
const TIME_OVER: &str = "--within was over";
const SIGNALLED: &str = "a signal ended the comparison";
const NOT_FOR_PEERS: &str = "it takes peers too long";

/// Brokers that together take no more than this share of one processor are quiet.
const QUIET_SHARE: f64 = 0.15;
/// How long to look, and after how many seconds whoever is not quiet stays so: of those that are not paused.
const RUNNING: (Duration, f64) = (Duration::from_millis(500), 15.0);
/// Of one that goes on after a pause.
const RESUMED: (Duration, f64) = (Duration::from_millis(100), 1.0);

/// The scenarios without `--scenarios`.
const SINGLE_NODE: &str = include_str!("../../scenarios/single-node.txt");

/// The scenarios without `--scenarios` if there is a cluster among the brokers.
const THREE_NODES: &str = include_str!("../../scenarios/three-nodes.txt");

/// The scenarios of `--scenarios servers`.
const SERVERS: &str = include_str!("../../scenarios/servers.txt");

struct Compare {
    scenarios: Vec<Scenario>,
    rounds: usize,
    time_s: f64,
    warmup_s: f64,
    /// None: not measured.
    limits: Option<Limits>,
    /// When no more measurement begins, on the clock of [`now_ns`].
    deadline_ns: u64,
    folder: PathBuf,
    /// What the report is to say of itself.
    about: String,
    log: File,
    records: Vec<Record>,
}

/// Takes its flags, measures, and writes the report: of what was measured until then, if a signal comes.
///
/// # Errors
/// A broker does not start, or a file cannot be written. A scenario that fails is noted and the
/// comparison goes on.
pub fn compare(mut flags: Flags) -> Result<bool> {
    let out = flags.text("out")?.map_or_else(
        || PathBuf::from(RESULTS).join(today() + ".md"),
        PathBuf::from,
    );
    if let Some(folder) = out.parent() {
        fs::create_dir_all(folder).context(format!("creating {}", folder.display()))?;
    }
    let log_path = out.with_extension("jsonl");
    if flags.switch("report-only") {
        let more = flags.all("results")?;
        flags.finish()?;
        let mut records = match more.as_slice() {
            [] => record::read(&log_path)?,
            _ => Vec::new(),
        };
        for path in more {
            records.extend(record::read(Path::new(&path))?);
        }
        return write_report(&out, &record::once(records)).map(|()| true);
    }
    let folder = work_folder(&mut flags)?;
    let mut brokers = Candidate::take(&mut flags, folder.path())?;
    let text = match flags.text("scenarios")? {
        None if brokers.iter().any(Candidate::is_cluster) => THREE_NODES.to_owned(),
        None => SINGLE_NODE.to_owned(),
        Some(name) if name == "servers" && !Path::new(&name).is_file() => SERVERS.to_owned(),
        Some(path) => fs::read_to_string(&path).context(format!("reading {path}"))?,
    };
    let only = flags.text("only")?;
    let time_s = flags.seconds("time", 8.0)?;
    let relay = !flags.switch("no-relay");
    let limits = !flags.switch("no-limits");
    let within_s = flags.seconds("within", 1e9)?;
    let mut compare = Compare {
        scenarios: scenario::parse(&text, only.as_deref())?,
        rounds: bounded(&mut flags, "rounds", 3, 100)?,
        time_s,
        warmup_s: flags.seconds("warmup", 2.0)?,
        limits: limits.then(|| Limits::new(folder.path(), time_s, relay)),
        deadline_ns: now_ns() + (within_s * 1e9) as u64,
        folder: folder.path().to_owned(),
        about: flags.text("about")?.unwrap_or_default(),
        log: File::create(&log_path).context(format!("creating {}", log_path.display()))?,
        records: Vec::new(),
    };
    flags.finish()?;
    Candidate::require_one(&brokers)?;
    let outcome = compare.run(&mut brokers);
    for broker in &mut brokers {
        broker.stop();
    }
    outcome?;
    write_report(&out, &compare.records)?;
    verdict(&compare.records)
}

/// A new folder under `--work`, for the brokers' data.
fn work_folder(flags: &mut Flags) -> Result<tempfile::TempDir> {
    let parent = flags
        .text("work")?
        .map_or_else(std::env::temp_dir, PathBuf::from);
    tempfile::Builder::new()
        .prefix("leveret-bench-")
        .tempdir_in(&parent)
        .context("temporary folder")
}

/// False if a load had a fault. What `--within` has left out is in the report, and no failure.
///
/// # Errors
/// Something could not be measured.
fn verdict(records: &[Record]) -> Result<bool> {
    let is_faulty = |r: &Record| r.faults().is_some_and(|faults| !faults.is_empty());
    if records.iter().any(is_faulty) {
        return Ok(false);
    }
    match records.iter().filter(|r| r.error.is_some()).count() {
        0 => Ok(true),
        failed => Err(Error::Failed(format!(
            "{failed} measurements failed: see the report"
        ))),
    }
}

/// Waits until brokers do not work any more: they write and clean up for a while after a load.
fn quiet(brokers: &[&Candidate], (look, max_s): (Duration, f64)) {
    if brokers.is_empty() {
        return;
    }
    let cpu = || -> f64 { brokers.iter().map(|b| b.cpu().total_s()).sum() };
    let begin = now_ns();
    let mut before = cpu();
    while seconds(now_ns() - begin) < max_s && !stop::asked() {
        thread::sleep(look);
        let after = cpu();
        if after - before <= QUIET_SHARE * look.as_secs_f64() {
            return;
        }
        before = after;
    }
}

/// Those that nobody pauses.
fn running(brokers: &[Candidate]) -> Vec<&Candidate> {
    brokers.iter().filter(|b| !b.is_pausable()).collect()
}

/// Writes the report, and its plots into a folder beside it.
fn write_report(out: &Path, records: &[Record]) -> Result<()> {
    let stem = out.file_stem().unwrap_or_default().to_string_lossy();
    let folder = format!("{stem}-plots");
    let plots = plot::plots(records);
    let text = report::markdown(records, &plots, &folder);
    write_plots(plots, &out.with_file_name(folder))?;
    fs::write(out, text).context(format!("writing {}", out.display()))?;
    eprintln!("report in {}", out.display());
    Ok(())
}

fn write_plots(plots: Vec<plot::Plot>, folder: &Path) -> Result<()> {
    if !plots.is_empty() {
        fs::create_dir_all(folder).context(format!("creating {}", folder.display()))?;
    }
    for plot in plots {
        fs::write(folder.join(plot.file), plot.svg).context("writing a plot")?;
    }
    Ok(())
}

/// Plots the loads in a report of one run: a run or calls, or the filling and the draining of a backlog.
///
/// # Errors
/// A file cannot be written.
pub fn plot_report(report: &serde_json::Value, folder: &Path) -> Result<()> {
    let scenario = report.get("scenario").and_then(|s| s.as_str());
    let load = |(part, name): (&str, Option<&str>)| {
        let outcome = report.get(part).filter(|outcome| outcome.is_object())?;
        Some(Record::load(name?, scenario?, outcome))
    };
    let parts = [
        ("outcome", scenario),
        ("fill", Some("fill")),
        ("drain", Some("drain")),
    ];
    let records: Vec<Record> = parts.into_iter().filter_map(load).collect();
    write_plots(plot::plots(&records), folder)
}

/// Today in UTC as year-month-day.
fn today() -> String {
    chrono::Utc::now().date_naive().to_string()
}

impl Compare {
    fn run(&mut self, brokers: &mut [Candidate]) -> Result<()> {
        for broker in brokers.iter_mut() {
            let seconds = broker.start()?;
            let version = broker.version()?;
            eprintln!("{}: {version}, started in {seconds:.2} s", broker.name);
            let settings = broker.settings();
            self.note(Record::about(
                &broker.name,
                &version,
                &settings,
                broker.confirm(&version),
            ))?;
            broker.pause();
        }
        let (folder, about) = (&self.folder, &self.about);
        self.note(Record::machine(folder, self.time_s, self.warmup_s, about))?;
        for round in 0..self.rounds {
            for index in 0..self.scenarios.len() {
                let scenario = self.scenarios[index].clone();
                if scenario.once && round > 0 {
                    continue;
                }
                let late = (now_ns() > self.deadline_ns).then_some(TIME_OVER);
                // Another broker begins in each round.
                for turn in 0..brokers.len() {
                    let next = (turn + round) % brokers.len();
                    let why = (scenario.alone && next > 0)
                        .then_some(NOT_FOR_PEERS)
                        .or(late)
                        .or(stop::asked().then_some(SIGNALLED));
                    if why.is_none() {
                        quiet(&running(brokers), RUNNING);
                    }
                    let broker = &mut brokers[next];
                    let record = match why {
                        Some(why) => Record::left_out(&broker.name, &scenario, round, why),
                        None => self.measure(broker, &scenario, round),
                    };
                    // What an earlier round has is not missing.
                    if record.left_out.is_none() || round == 0 {
                        eprintln!("{}", record.line());
                        self.note(record)?;
                    }
                }
                if late.is_none() {
                    self.measure_limits(&scenario, round, brokers)?;
                }
            }
        }
        if stop::asked() {
            self.note(Record::incomplete(SIGNALLED))?;
        }
        Ok(())
    }

    fn measure_limits(
        &mut self,
        scenario: &Scenario,
        round: usize,
        brokers: &[Candidate],
    ) -> Result<()> {
        let limits = self.limits.as_mut().filter(|_| !stop::asked());
        let quiet = || quiet(&running(brokers), RUNNING);
        for record in limits.map_or(Vec::new(), |l| l.beside(scenario, round, &quiet)) {
            // One that a signal ended has not failed.
            if record.error.is_none() || !stop::asked() {
                eprintln!("{}", record.line());
                self.note(record)?;
            }
        }
        Ok(())
    }

    fn note(&mut self, record: Record) -> Result<()> {
        let line = serde_json::to_string(&record).map_err(|e| Error::Failed(e.to_string()))?;
        writeln!(self.log, "{line}").context("writing results")?;
        self.records.push(record);
        Ok(())
    }

    /// One scenario on one broker; a failure becomes part of the record.
    fn measure(&self, broker: &mut Candidate, scenario: &Scenario, round: usize) -> Record {
        let outcome = self.measure_or_fail(broker, scenario);
        broker.pause();
        match outcome {
            Err(_) if stop::asked() => Record::left_out(&broker.name, scenario, round, SIGNALLED),
            outcome => Record::measured(&broker.name, scenario, round, outcome),
        }
    }

    fn measure_or_fail(
        &self,
        broker: &mut Candidate,
        scenario: &Scenario,
    ) -> Result<serde_json::Value> {
        if scenario.fresh {
            broker.restart_empty()?;
        }
        broker.resume()?;
        if broker.is_pausable() {
            // What the load before has left to do, and timers that went off meanwhile.
            quiet(&[broker], RESUMED);
        }
        match &scenario.step {
            Step::Startup { queue, expect } => startup(broker, queue, *expect),
            Step::Command(words) => {
                let mut words = words.clone();
                if matches!(words.first().map(String::as_str), Some("run" | "rpc")) {
                    let timed = words.iter().any(|w| w == "--time" || w == "--messages");
                    if !timed {
                        words.extend(["--time".into(), self.time_s.to_string()]);
                        words.extend(["--warmup".into(), self.warmup_s.to_string()]);
                    }
                }
                let durable = words.iter().any(|w| w == "--durable");
                words.extend(broker.flags());
                words.extend(broker.addresses(scenario.clients, durable)?);
                words.extend(["--broker-pid".into(), broker.pids()]);
                run_self(&words, &self.folder)
            }
        }
    }
}

/// Stops a broker, starts it again, and waits until the queue has its messages.
fn startup(broker: &mut Candidate, queue: &str, expect: u64) -> Result<serde_json::Value> {
    broker.stop();
    let begin = now_ns();
    let accepts_s = broker.start()?;
    let uri = crate::uri::Uri::parse(&broker.uri())?;
    // The leader of a mirrored queue may not be there yet, which some brokers answer by an error.
    let depth = loop {
        stop::check()?;
        let found = crate::net::Client::open(&uri).and_then(|mut client| {
            let depth = client.queue_depth(queue)?;
            client.close()?;
            Ok(u64::from(depth))
        });
        match found {
            Ok(depth) if depth == expect => break depth,
            _ if seconds(now_ns() - begin) < FILLED_S => thread::sleep(LOOK_AGAIN),
            Ok(depth) => {
                let text = format!("{depth} messages after the start, not {expect}");
                return Err(Error::Failed(text));
            }
            Err(failure) => return Err(failure),
        }
    };
    let ready_s = seconds(now_ns() - begin);
    let memory = broker.memory();
    Ok(serde_json::json!({
        "scenario": "startup",
        "accepts_s": accepts_s,
        "ready_s": ready_s,
        "depth": depth,
        "memory": memory,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_exit_status_is_that_of_the_verdicts() {
        let broker = |report| Record {
            report,
            ..Record::about("A", "", "", ["", ""])
        };
        let clean = broker(json!({"outcome": {"integrity": {"lost": 0}}}));
        let late = Record {
            left_out: Some(TIME_OVER.into()),
            ..broker(json!(null))
        };
        let failed = Record {
            error: Some("no".into()),
            ..broker(json!(null))
        };
        assert!(verdict(&[clean.clone(), late]).unwrap());
        assert!(verdict(&[clean.clone(), failed.clone()]).is_err());
        for report in [
            json!({"outcome": {"integrity": {"unconfirmed": 1}}}),
            json!({"fill": {"integrity": {"unconfirmed": 1}}}),
            json!({"fill": null, "drain": {"integrity": {"corrupted": 2}}}),
            json!({"lost": 3}),
            json!({"rows": [{"faults": 0}, {"faults": 1}]}),
        ] {
            let records = [clean.clone(), failed.clone(), broker(report)];
            assert!(!verdict(&records).unwrap(), "{:?}", records[2]);
        }
    }

    #[test]
    fn today_is_an_iso_8601_date() {
        let widths: Vec<usize> = today().split('-').map(str::len).collect();
        assert_eq!(widths, [4, 2, 2]);
    }
}
