//! `transactions`: workers that consume a job, publish its results and ack it, in one transaction.

use std::sync::Barrier;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::Serialize;

use super::progress::shown;
use super::run::Common;
use crate::clock::{now_ns, seconds};
use crate::error::Result;
use crate::flags::Flags;
use crate::load::{bounded, take_arguments, take_uris};
use crate::net::{Client, QueueOptions};
use crate::parallel::in_parallel;
use crate::stats::{Latency, LatencySummary};
use crate::stop;
use crate::uri::Uri;
use crate::wire::{MessageTemplate, Properties, id, put_ack};

const JOBS: &str = "bench-jobs";
/// The jobs that one transaction stores before the workers start.
const FILL_BATCH: u64 = 500;
/// How long the queues may take to show their final lengths.
const COUNT_TIMEOUT_NS: u64 = 10_000_000_000;

/// What `--json` writes.
#[derive(Serialize)]
struct Report {
    scenario: &'static str,
    workers: usize,
    commits: u64,
    per_s: f64,
    /// From the first publish of a transaction to its `commit-ok`.
    latency: Option<LatencySummary>,
    broker_cpu_per_million: Option<f64>,
    /// Each queue has exactly the messages that the commits account for.
    is_clean: bool,
}

struct Load {
    uris: Vec<Uri>,
    /// The queues that get a result of each job. Without any, a job returns to its own queue.
    targets: Vec<String>,
    jobs: u64,
    size: usize,
    prefetch: u16,
    time_s: f64,
    options: QueueOptions,
}

/// Takes its flags and runs. Returns `false` if a queue has too many or too few messages.
///
/// # Errors
/// A flag is wrong, or the broker closes a connection.
pub fn transactions(mut flags: Flags) -> Result<bool> {
    let workers = bounded(&mut flags, "workers", 1, 1000)?.max(1);
    let targets = bounded(&mut flags, "targets", 2, 1000)?;
    let load = Load {
        uris: take_uris(&mut flags)?,
        targets: (0..targets).map(|n| format!("bench-results-{n}")).collect(),
        jobs: flags.count("messages", 100_000)?,
        size: bounded(&mut flags, "size", 100, 64 << 20)?,
        prefetch: bounded(&mut flags, "prefetch", 10, u16::MAX.into())? as u16,
        time_s: flags.seconds("time", 5.0)?,
        options: QueueOptions {
            durable: flags.switch("durable"),
            arguments: take_arguments(&mut flags)?,
            ..QueueOptions::default()
        },
    };
    let common = Common::take(&mut flags, &load.uris)?;
    flags.finish()?;
    let report = load.run(workers, &common)?;
    let verdict = if report.is_clean { "CLEAN" } else { "FAULTY" };
    println!("rate             {:.0} commits/s", report.per_s);
    if let Some(latency) = &report.latency {
        println!("commit latency   {}", latency.line());
    }
    println!("integrity        {verdict}: {} commits", report.commits);
    common.write(&report)?;
    Ok(report.is_clean)
}

fn commit(client: &mut Client) -> Result<()> {
    let reply = client.call(1, id::TX_COMMIT, id::TX_COMMIT_OK, |m| m);
    reply.map(drop)
}

impl Load {
    fn connect(&self, number: usize) -> Result<Client> {
        let mut client = Client::open(&self.uris[number % self.uris.len()])?;
        client.call(1, id::TX_SELECT, id::TX_SELECT_OK, |m| m)?;
        Ok(client)
    }

    fn queues(&self) -> impl Iterator<Item = &str> {
        std::iter::once(JOBS).chain(self.targets.iter().map(String::as_str))
    }

    fn publish(&self, queue: &str, client: &Client) -> Vec<u8> {
        let properties = Properties {
            delivery_mode: self.options.durable.then_some(2),
            ..Properties::default()
        };
        let frame_max = client.frame_max;
        MessageTemplate::publish(1, "", queue, false, &properties, self.size, frame_max).bytes
    }

    fn fill(&self, client: &mut Client) -> Result<()> {
        for queue in self.queues() {
            client.delete_queue(queue)?;
            client.declare_queue(queue, &self.options)?;
        }
        let job = self.publish(JOBS, client);
        for number in 1..=self.jobs {
            client.output().extend_from_slice(&job);
            let is_full = number % FILL_BATCH == 0 || client.output().len() > 1 << 20;
            if is_full || number == self.jobs {
                commit(client)?;
            }
        }
        Ok(())
    }

    fn run(&self, workers: usize, common: &Common) -> Result<Report> {
        let mut client = self.connect(0)?;
        self.fill(&mut client)?;
        let clients = (0..workers).map(|number| self.connect(number));
        let clients = clients.collect::<Result<Vec<_>>>()?;
        let cpu_before = common.broker.cpu();
        let begun = AtomicU64::new(0);
        let start = Barrier::new(workers);
        let work = || in_parallel(clients, |client| self.work(client, &start, &begun));
        let parts = shown(common.quiet, "commits", &begun, work)?;
        let cpu = common.broker.cpu().since(cpu_before);
        let mut latency = Latency::new();
        let mut elapsed_ns = 1;
        for (part, ns) in parts {
            latency.add(part);
            elapsed_ns = elapsed_ns.max(ns);
        }
        let commits = begun.into_inner();
        let is_clean = self.await_lengths(&mut client, commits)?;
        for queue in self.queues() {
            client.delete_queue(queue)?;
        }
        client.close()?;
        Ok(Report {
            scenario: "transactions",
            workers,
            commits,
            per_s: commits as f64 / seconds(elapsed_ns),
            latency: latency.summary(),
            broker_cpu_per_million: (!common.broker.pids.is_empty())
                .then(|| cpu.total_s() * 1e6 / commits.max(1) as f64),
            is_clean,
        })
    }

    /// Returns the latencies of one worker's commits, and how long it has worked in nanoseconds.
    fn work(
        &self,
        mut client: Client,
        start: &Barrier,
        begun: &AtomicU64,
    ) -> Result<(Latency, u64)> {
        let destinations = self.queues().skip(usize::from(!self.targets.is_empty()));
        let results = Vec::from_iter(destinations.flat_map(|queue| self.publish(queue, &client)));
        start.wait();
        client.qos(self.prefetch)?;
        client.consume(JOBS, "worker", false)?;
        let mut latency = Latency::new();
        let start_ns = now_ns();
        let take_job = |begun| (begun < self.jobs).then_some(begun + 1);
        while seconds(now_ns() - start_ns) < self.time_s
            && !stop::asked()
            && begun.try_update(Relaxed, Relaxed, take_job).is_ok()
        {
            let tag = client.next_delivery()?;
            let before = now_ns();
            client.output().extend_from_slice(&results);
            put_ack(client.output(), tag, false);
            commit(&mut client)?;
            latency.record(now_ns() - before);
        }
        let elapsed_ns = now_ns() - start_ns;
        client.close()?;
        Ok((latency, elapsed_ns))
    }

    /// Whether all queues reach the lengths that `commits` implies. Requeues may take a moment.
    fn await_lengths(&self, client: &mut Client, commits: u64) -> Result<bool> {
        let consumed = if self.targets.is_empty() { 0 } else { commits };
        let deadline = now_ns() + COUNT_TIMEOUT_NS;
        for queue in self.queues() {
            let expected = if queue == JOBS {
                self.jobs - consumed
            } else {
                commits
            };
            while u64::from(client.queue_depth(queue)?) != expected {
                if now_ns() > deadline {
                    return Ok(false);
                }
                std::thread::sleep(Duration::from_millis(10));
            }
        }
        Ok(true)
    }
}
