//! `run`: producers, consumers, queues.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::compare::plot_report;
use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::integrity::Verdict;
use crate::load::{Ledger, Outcome, Plan, QuietClient, run as run_load};
use crate::stats::procfs::Broker;
use crate::stop;
use crate::uri::Uri;

/// Takes its flags and runs; false if the verdict finds a fault.
///
/// # Errors
/// See [`Error`].
pub fn run(mut flags: Flags) -> Result<bool> {
    let plan = Plan::take(&mut flags)?;
    let quiet_client = QuietClient::take(&mut flags, &plan)?;
    let common = Common::take(&mut flags, &plan.uris)?;
    flags.finish()?;
    let (broker, progress) = (&common.broker, !common.quiet);
    let outcome = match quiet_client {
        Some(client) => client.beside(&plan, broker, progress)?,
        None => run_load(&plan, broker, &mut Ledger::new(&plan), progress)?,
    };
    let report = Report {
        scenario: "run".into(),
        plan: plan_json(&plan),
        outcome,
    };
    common.write(&report)?;
    print!("{}", table(&report.outcome));
    finish(&report.outcome)
}

/// Whether the verdict found nothing.
///
/// # Errors
/// Something ended the load early.
pub fn finish(outcome: &Outcome) -> Result<bool> {
    match &outcome.failure {
        Some(failure) => Err(Error::Failed(format!("ended early: {failure}"))),
        None => Ok(outcome.integrity.as_ref().is_none_or(|v| v.is_clean())),
    }
}

/// Flags that every scenario has.
pub struct Common {
    /// `--broker-pid`.
    pub broker: Broker,
    /// `--json`.
    json: Option<String>,
    /// `--plots`: a folder.
    plots: Option<String>,
    /// `--quiet`: no progress.
    pub quiet: bool,
}

impl Common {
    /// `--broker-pid auto` (the default) looks for who listens on the ports of loopback URIs.
    ///
    /// # Errors
    /// A malformed value.
    pub fn take(flags: &mut Flags, uris: &[Uri]) -> Result<Common> {
        let broker = match flags.text("broker-pid")?.as_deref() {
            None | Some("auto") => Broker::behind(uris),
            Some("none") => Broker::default(),
            Some(list) => {
                let wrong = |_| Error::Usage(format!("--broker-pid {list:?}"));
                let pids = list.split(',').map(|pid| pid.parse().map_err(wrong));
                Broker {
                    pids: pids.collect::<Result<_>>()?,
                }
            }
        };
        if !broker.is_alive() {
            return Err(Error::Usage(format!(
                "--broker-pid: no such process {:?}",
                broker.pids
            )));
        }
        Ok(Common {
            broker,
            json: flags.text("json")?,
            plots: flags.text("plots")?,
            quiet: flags.switch("quiet"),
        })
    }

    /// Writes the report where `--json` says, and its plots where `--plots` does.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(&self, report: &impl Serialize) -> Result<()> {
        let report = &Written {
            report,
            interrupted: stop::asked(),
        };
        if let Some(folder) = &self.plots {
            let report = serde_json::to_value(report)
                .map_err(|e| Error::Failed(format!("cannot plot the report: {e}")))?;
            plot_report(&report, Path::new(folder))?;
        }
        let Some(path) = &self.json else {
            return Ok(());
        };
        let text = serde_json::to_string_pretty(report)
            .map_err(|e| Error::Failed(format!("cannot write the report: {e}")))?;
        if path == "-" {
            println!("{text}");
            return Ok(());
        }
        fs::write(path, text).context(format!("writing {path}"))
    }
}

/// A report with what all have in common.
#[derive(Serialize)]
struct Written<'a, R> {
    #[serde(flatten)]
    report: &'a R,
    /// A signal ended it before its time.
    interrupted: bool,
}

/// What `--json` writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    /// Name of the subcommand.
    pub scenario: String,
    /// The flags as understood.
    pub plan: serde_json::Value,
    /// The figures.
    pub outcome: Outcome,
}

/// A plan for a report.
pub fn plan_json(plan: &Plan) -> serde_json::Value {
    serde_json::to_value(plan).unwrap_or_default()
}

/// The figures for people.
pub fn table(o: &Outcome) -> String {
    let mut rows = vec![
        (
            "rate",
            format!("{:.0} msg/s over {:.2} s", o.rate_per_s, o.elapsed_s),
        ),
        (
            "sent",
            format!(
                "{}  ({:.0}/s while publishing; confirmed {:.0}/s)",
                o.totals.sent, o.sent_per_s, o.confirmed_per_s
            ),
        ),
        (
            "received",
            format!("{}  ({:.0}/s)", o.totals.received, o.received_per_s),
        ),
    ];
    if let Some(percent) = o.consumed_percent {
        rows.push(("consumed", format!("{percent:.1} % while publishing")));
    }
    if let Some(rate) = o.bulk_per_s {
        rows.push(("bulk load", format!("{rate:.0} msg/s")));
    }
    if o.interrupted {
        rows.push(("ended", "by a signal, before its time".into()));
    }
    // A thousandth is what the ends of schedules differ by.
    if let Some(due) = o.due.filter(|due| o.totals.sent + due / 1000 < *due) {
        let missing = due - o.totals.sent;
        rows.push((
            "not sent",
            format!("{missing} of {due} that were due: the latencies lack them"),
        ));
    }
    if let Some(l) = &o.confirm {
        rows.push(("confirm latency", l.line()));
    }
    if let Some(l) = &o.end_to_end {
        rows.push(("end to end", l.line()));
    }
    if let Some(quiet) = &o.quiet_client {
        rows.extend(quiet.confirm.iter().map(|l| ("quiet confirm", l.line())));
        rows.extend(
            quiet
                .end_to_end
                .iter()
                .map(|l| ("quiet delivery", l.line())),
        );
        if let (Some(share), Some(alone)) = (quiet.bulk_share, quiet.alone_per_s) {
            rows.push((
                "bulk share",
                format!("{share:.2} of {alone:.0} msg/s alone"),
            ));
        }
    }
    if let (Some(cpu), Some(per)) = (o.broker_cpu, o.broker_cpu_per_million) {
        rows.push((
            "broker CPU",
            format!(
                "{per:.2} s/million  ({:.2} s user, {:.2} s system)",
                cpu.user_s, cpu.system_s
            ),
        ));
    }
    if let Some(m) = o.broker_memory {
        rows.push((
            "broker memory",
            format!(
                "peak {} MiB, now {} MiB",
                m.peak_kib
                    .map_or("unknown".into(), |kib| (kib / 1024).to_string()),
                m.rss_kib / 1024
            ),
        ));
    }
    rows.push((
        "generator CPU",
        format!(
            "{:.2} s/million  ({:.2} s user, {:.2} s system{})",
            o.generator_cpu_per_million,
            o.generator_cpu.user_s,
            o.generator_cpu.system_s,
            o.generator_share.map_or(String::new(), |s| format!(
                "; {:.0} % of what both used",
                100.0 * s
            ))
        ),
    ));
    rows.extend(o.generator_busy.warning().map(|text| ("warning", text)));
    if o.stolen_s > 0.01 * o.elapsed_s {
        rows.push((
            "taken by host",
            format!("{:.2} s of the processors' time", o.stolen_s),
        ));
    }
    if o.blocked_s > 0.0 {
        rows.push((
            "blocked",
            format!("{:.1} s by connection.blocked", o.blocked_s),
        ));
    }
    rows.push((
        "integrity",
        o.integrity.as_ref().map_or("not judged".into(), words),
    ));
    rows.iter()
        .map(|(name, value)| format!("{name:<16} {value}\n"))
        .collect()
}

/// A verdict for people.
fn words(v: &Verdict) -> String {
    let verdict = if v.is_clean() { "CLEAN" } else { "FAULTY" };
    if v.expected + v.refused == 0
        && v.faults()
            .iter()
            .all(|(what, n)| *n == 0 || *what == "unconfirmed")
    {
        let missing = v.unconfirmed;
        return format!("{verdict}: {missing} unconfirmed; deliveries are not judged");
    }
    let faults = v.faults().map(|(what, n)| format!("{n} {what}")).join(", ");
    let (expected, redelivered, refused) = (v.expected, v.redelivered, v.refused);
    format!(
        "{verdict}: {expected} expected, {faults} ({redelivered} redelivered, {refused} refused)"
    )
}
