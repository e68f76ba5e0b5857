//! `leveret-bench fleet`: an OpenStack cloud's agents and conductors, as oslo.messaging connects them.

mod cloud;
mod link;
mod plan;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::process::Command;

use rustix::process::{Resource, getrlimit, setrlimit};
use serde::Serialize;

use crate::clock::{now_ns, seconds};
use crate::error::{Context, Error, Result};
use crate::flags::Flags;
use crate::net::Client;
use crate::stats::procfs::Broker;
use crate::stats::{LatencySummary, human};
use crate::stop;
use cloud::Cloud;
use plan::Plan;

/// The time that the last calls of a phase get for their replies.
const REPLY_TIMEOUT_S: f64 = 10.0;

/// The figures of one phase.
#[derive(Serialize)]
struct Phase {
    name: &'static str,
    seconds: f64,
    /// False if the phase ended at its timeout.
    completed: bool,
    /// The agents and conductors that were not ready at the end.
    processes_down: usize,
    disconnects: u64,
    calls: Option<LatencySummary>,
    /// One value for each agent that received a cast.
    casts: Option<LatencySummary>,
    unanswered_calls: usize,
    /// Of the broker's processes that ran throughout the phase.
    broker_cpu_s: f64,
    broker_memory_mib: u64,
}

impl Phase {
    fn row(&self) -> String {
        let show = |latency: &Option<LatencySummary>| {
            latency.as_ref().map_or(String::new(), |l| {
                format!("{}; {}; {}", l.count, human(l.p50_us), human(l.p99_us))
            })
        };
        let Phase {
            name,
            seconds,
            processes_down,
            disconnects,
            unanswered_calls,
            broker_cpu_s,
            broker_memory_mib,
            ..
        } = self;
        let (over, calls, casts) = (
            if self.completed { "" } else { "over " },
            show(&self.calls),
            show(&self.casts),
        );
        format!(
            "| {name} | {over}{seconds:.1} | {processes_down} | {disconnects} | {calls} | {unanswered_calls} | {casts} | {broker_cpu_s:.1} | {broker_memory_mib} |"
        )
    }
}

struct Run<'a> {
    cloud: Cloud<'a>,
    nodes: Vec<Broker>,
    timeout_s: f64,
    phases: Vec<Phase>,
}

impl Run<'_> {
    /// Runs the cloud until `is_done` holds. Returns false after `timeout_s`.
    fn run_until(
        &mut self,
        timeout_s: f64,
        is_done: impl Fn(&Cloud<'_>, f64) -> bool,
    ) -> Result<bool> {
        let began = now_ns();
        loop {
            stop::check()?;
            let elapsed_s = seconds(now_ns() - began);
            if is_done(&self.cloud, elapsed_s) || elapsed_s > timeout_s {
                return Ok(elapsed_s <= timeout_s);
            }
            self.cloud.turn()?;
        }
    }

    /// Measures until `is_done` holds, and then waits for the open calls. Returns whether it came to hold.
    fn phase(
        &mut self,
        name: &'static str,
        is_done: impl Fn(&Cloud<'_>, f64) -> bool,
    ) -> Result<bool> {
        let (began, cpu_before) = (
            now_ns(),
            self.nodes.iter().map(Broker::cpu).collect::<Vec<_>>(),
        );
        let completed = self.run_until(self.timeout_s, is_done)?;
        let seconds = seconds(now_ns() - began);
        let cpu = self
            .nodes
            .iter()
            .zip(cpu_before)
            .map(|(node, before)| node.cpu().since(before).total_s().max(0.0));
        let broker_cpu_s = cpu.sum();
        let processes_down = self.cloud.processes_down();
        self.cloud.stop_traffic();
        self.run_until(REPLY_TIMEOUT_S, |cloud, _| cloud.open_calls.is_empty())?;
        let tally = self.cloud.take_tally();
        let phase = Phase {
            name,
            seconds,
            completed,
            processes_down,
            disconnects: tally.disconnects,
            calls: tally.calls.summary(),
            casts: tally.casts.summary(),
            unanswered_calls: std::mem::take(&mut self.cloud.open_calls).len(),
            broker_cpu_s,
            broker_memory_mib: self
                .nodes
                .iter()
                .map(|node| node.memory().anon_kib)
                .sum::<u64>()
                >> 10,
        };
        println!("{}", phase.row());
        self.phases.push(phase);
        Ok(completed)
    }

    fn start(&mut self, name: &'static str) -> Result<bool> {
        self.cloud.restart();
        self.phase(name, |cloud, _| cloud.missing == 0)
    }

    fn steady(&mut self, name: &'static str, time_s: f64) -> Result<bool> {
        self.cloud.start_traffic();
        self.phase(name, |_, elapsed_s| elapsed_s >= time_s)
    }

    fn lose_node(&mut self, command: &str) -> Result<bool> {
        self.cloud.start_traffic();
        let child = Command::new("sh")
            .args(["-c", command])
            .spawn()
            .context("starting --fault")?;
        let child = RefCell::new(child);
        let has_failed =
            || matches!(child.borrow_mut().try_wait(), Ok(Some(status)) if !status.success());
        let is_back = self.phase("loss of a node", |cloud, _| {
            cloud.disconnects() > 0 && cloud.missing == 0 || has_failed()
        });
        match child.into_inner().wait().context("waiting for --fault")? {
            status if status.success() => is_back,
            status => Err(Error::Failed(format!("--fault ended with {status}"))),
        }
    }
}

/// Deletes the queues and exchanges of `starts` starts, through the first node that answers.
fn delete(plan: &Plan, starts: u32) -> Result<()> {
    let mut client = plan
        .uris
        .iter()
        .find_map(|uri| Client::open(uri).ok())
        .ok_or(Error::Eof)?;
    let mut queues = BTreeSet::new();
    for (process, start) in
        (0..plan.processes()).flat_map(|process| (1..=starts).map(move |start| (process, start)))
    {
        queues.extend(plan.server_queues(process, start));
        queues.insert(plan.reply_queue(process, start));
    }
    for queue in queues {
        stop::check()?;
        client.delete_queue(&queue)?;
    }
    client.delete_exchange(&plan.prefix)?;
    client.close()
}

/// Runs the subcommand. Returns whether every phase completed, and the steady ones lost no call.
pub(crate) fn fleet(mut flags: Flags) -> Result<bool> {
    let plan = Plan::take(&mut flags)?;
    let (time_s, timeout_s) = (
        flags.seconds("time", 30.0)?,
        flags.seconds("timeout", 300.0)?,
    );
    let (fault, json, keep) = (
        flags.text("fault")?,
        flags.text("json")?,
        flags.switch("keep"),
    );
    flags.finish()?;
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    if files
        .maximum
        .is_some_and(|most| most < 3 * plan.processes() as u64 + 64)
    {
        return Err(Error::Usage(
            "the open-file limit is too low for three connections of each process".into(),
        ));
    }
    setrlimit(Resource::Nofile, files).context("raising the open-file limit")?;
    for uri in &plan.uris {
        Client::open(uri)?.close()?;
    }

    let nodes = Broker::behind(&plan.uris)
        .pids
        .into_iter()
        .map(Broker::of)
        .collect();
    let mut run = Run {
        cloud: Cloud::new(&plan)?,
        nodes,
        timeout_s: timeout_s.max(time_s + 1.0),
        phases: Vec::new(),
    };
    println!(
        "| phase | seconds | not ready | disconnects | calls; p50; p99 | unanswered | casts received; p50; p99 | broker CPU s | broker MiB |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|--:|");
    let mut passed =
        run.start("first start")? && run.steady("steady", time_s)? && run.start("cold start")?;
    if let Some(command) = fault.filter(|_| passed) {
        passed = run.lose_node(&command)? && run.steady("steady after the loss", time_s)?;
    }
    if let Some(error) = run.cloud.last_error.take() {
        eprintln!("the last disconnect: {error}");
    }
    let Run { cloud, phases, .. } = run;
    let starts = cloud.start;
    drop(cloud);
    if let Some(path) = json {
        let text = serde_json::to_string_pretty(&phases)
            .map_err(|error| Error::Failed(error.to_string()))?;
        std::fs::write(&path, text).context(format!("writing {path}"))?;
    }
    if !keep {
        delete(&plan, starts)?;
    }
    Ok(passed
        && phases
            .iter()
            .all(|phase| phase.unanswered_calls == 0 || !phase.name.starts_with("steady")))
}
