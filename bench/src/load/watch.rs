//! Watching a scenario while it runs, and the figures that come of it.
//!
//! The watcher sleeps most of the time: it reads counters that the load threads store, notes CPU
//! times at the borders of the measured span, and says when all is drained.

use std::io::Write;
use std::thread;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::busy::{Busy, ThreadTime};
use super::counters::{Counts, Shared};
use super::quiet_client::QuietOutcome;
use crate::clock::{now_ns, seconds};
use crate::error::{Error, Result};
use crate::integrity::{ConsumerLogs, Verdict, distinct_messages};
use crate::stats::procfs::{Broker, Cpu, Memory, own_cpu, stolen_s};
use crate::stats::{Latency, LatencySummary};
use crate::stop;

/// How often the watcher looks.
const WATCH: Duration = Duration::from_millis(10);
/// Length of a sample.
const SAMPLE_NS: u64 = 100_000_000;
/// A progress line is shown for so many samples together.
const SAMPLES_SHOWN: usize = 10;

/// A tenth of a second of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Sample {
    /// Its end, in seconds since the start.
    pub at_s: f64,
    /// Messages since the sample before.
    pub counts: Counts,
}

/// Figures of a run. Rates are messages per second; the warm-up is in none of them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Outcome {
    /// From the end of the warm-up to the last progress, drain included, seconds.
    pub elapsed_s: f64,
    /// Messages in that time.
    pub counts: Counts,
    /// Messages of the whole run, warm-up included.
    pub totals: Counts,
    /// While publishing.
    pub sent_per_s: f64,
    /// While publishing.
    pub confirmed_per_s: f64,
    /// Over `elapsed_s`.
    pub received_per_s: f64,
    /// The figure that counts: delivered, or confirmed, or sent, whichever is last in the scenario.
    pub rate_per_s: f64,
    /// The deliveries that arrived while publishing, in percent of those that were due.
    pub consumed_percent: Option<f64>,
    /// The rate of the bulk load beside the calls.
    pub bulk_per_s: Option<f64>,
    /// The figures of `--quiet-client`.
    pub quiet_client: Option<QuietOutcome>,
    /// Publish to confirm.
    pub confirm: Option<LatencySummary>,
    /// Publish to delivery.
    pub end_to_end: Option<LatencySummary>,
    /// Only of confirms if nothing consumed or messages are too small to be numbered; `None` if there were no confirms either.
    pub integrity: Option<Verdict>,
    /// CPU of the broker over `elapsed_s`; `None` if its processes are unknown.
    pub broker_cpu: Option<Cpu>,
    /// CPU seconds of the broker per million messages.
    pub broker_cpu_per_million: Option<f64>,
    /// Memory of the broker at the end.
    pub broker_memory: Option<Memory>,
    /// CPU of the generator over `elapsed_s`.
    pub generator_cpu: Cpu,
    /// CPU seconds of the generator per million messages.
    pub generator_cpu_per_million: f64,
    /// Of the CPU time that generator and broker used together; `None` if the broker's is unknown.
    pub generator_share: Option<f64>,
    /// How busy the generator was, and whether it was the limit.
    #[serde(default)]
    pub generator_busy: Busy,
    /// Seconds that the machine's host took from its processors, all together, over `elapsed_s`: no broker's fault, and in every latency.
    pub stolen_s: f64,
    /// Seconds in which the broker had at least one connection blocked.
    pub blocked_s: f64,
    /// From the start, a sample each tenth of a second.
    pub series: Vec<Sample>,
    /// With `--rate`: what was to be sent in the time.
    pub due: Option<u64>,
    /// A signal ended it before its time. Reports say so themselves.
    #[serde(skip)]
    pub interrupted: bool,
    /// What ended the load early: the figures are those until then.
    pub failure: Option<String>,
}

impl Outcome {
    /// Describes the failure or the faulty verdict, if there is one.
    pub(crate) fn fault(&self) -> Option<String> {
        let faulty = self.integrity.as_ref().filter(|it| !it.is_clean());
        self.failure.clone().or(faulty.map(|it| format!("{it:?}")))
    }
}

/// Which counter says how many messages went the whole way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Nothing consumes, nothing is confirmed.
    Sent,
    /// Nothing consumes.
    Confirmed,
    /// Consumers or callers are there.
    Received,
}

/// What the watcher must know of a scenario.
pub struct Watch<'a> {
    /// Its broker.
    pub broker: &'a Broker,
    /// The broker's peak of memory counts from the start.
    pub peak_is_new: bool,
    /// Messages that are counted.
    pub goal: Goal,
    /// False for a mere drain.
    pub publishes: bool,
    /// Deliveries that each sent message leads to.
    pub copies: u64,
    /// Deliveries that are due from earlier scenarios.
    pub prior: u64,
    /// The logs of the consumers.
    pub logs: &'a [ConsumerLogs],
    /// Seconds without progress, after publishing, that end the run.
    pub drain_s: f64,
    /// A line each second on stderr.
    pub progress: bool,
}

/// What the watcher noted.
pub struct Watched {
    measured: Snapshot,
    published: Snapshot,
    end: Snapshot,
    memory: Memory,
    blocked_s: f64,
    series: Vec<Sample>,
    copies: u64,
    goal: Goal,
    interrupted: bool,
    busy: Busy,
}

#[derive(Clone, Copy)]
struct Snapshot {
    at_ns: u64,
    counts: Counts,
    broker: Cpu,
    own: Cpu,
    stolen_s: f64,
}

impl Snapshot {
    fn take(shared: &Shared, broker: &Broker, at_ns: u64) -> Self {
        Snapshot {
            at_ns,
            counts: shared.counts(),
            broker: broker.cpu(),
            own: own_cpu(),
            stolen_s: stolen_s(),
        }
    }
}

impl Watch<'_> {
    /// Runs `work` for each of `parts` on a thread of its own and looks on until all is drained, or one of them has ended; then tells them to end.
    ///
    /// # Errors
    /// A thread could not begin its work.
    pub fn over<P: Send, E: Send>(
        &self,
        shared: &Shared,
        parts: Vec<P>,
        work: impl Fn(usize, P) -> Result<E> + Sync,
    ) -> Result<(Watched, Vec<E>)> {
        let work = &|number, part| {
            let first = ThreadTime::now();
            work(number, part).map(|end| (end, (first, ThreadTime::now())))
        };
        thread::scope(|scope| {
            let parts = parts.into_iter().enumerate();
            let threads: Vec<_> = parts
                .map(|(n, part)| scope.spawn(move || work(n, part)))
                .collect();
            let mut watched = self.run(shared, || threads.iter().any(|t| t.is_finished()));
            shared.finish();
            let mut ends = Vec::new();
            let mut times = Vec::new();
            for thread in threads {
                let panicked = |_| Error::Failed("a load thread panicked".into());
                let (end, time) = thread.join().map_err(panicked)??;
                ends.push(end);
                times.push(time);
            }
            watched.busy = Busy::of(&times, watched.end.at_ns);
            Ok((watched, ends))
        })
    }

    /// Looks on until publishing has ended and all is drained, or `dead` says that a thread failed.
    fn run(&self, shared: &Shared, dead: impl Fn() -> bool) -> Watched {
        let mut measured = Snapshot::take(shared, self.broker, shared.start_ns);
        // The load threads are already running, and their first messages belong to the run.
        measured.counts = Counts::default();
        let mut warming = shared.measure_from_ns > shared.start_ns;
        let mut published = None;
        let mut series = Series::new(shared.start_ns, self.progress);
        let mut blocked_s = 0.0;
        let mut interrupted = false;
        loop {
            thread::sleep(WATCH);
            let now = now_ns();
            if stop::asked() && !interrupted {
                interrupted = true;
                shared.end_at(now);
            }
            blocked_s += if shared.blocked() > 0 {
                WATCH.as_secs_f64()
            } else {
                0.0
            };
            if warming && now >= shared.measure_from_ns {
                warming = false;
                measured = Snapshot::take(shared, self.broker, now);
            }
            series.look(shared, now);
            let sending = shared.active() > 0;
            let over = now >= shared.deadline_ns() || !sending;
            if self.publishes && published.is_none() && over {
                published = Some(Snapshot::take(shared, self.broker, now));
            }
            let all_sent = published.is_some() || !self.publishes;
            // What only consumes has no other end than that all has come.
            let enough = interrupted && !self.publishes;
            let over = all_sent && self.is_over(shared, sending, now);
            if dead() || enough || over || self.is_stuck(shared, now) {
                break;
            }
        }
        let at_ns = shared.progress_last_ns().max(measured.at_ns + 1);
        let end = Snapshot::take(shared, self.broker, at_ns);
        let mut memory = self.broker.memory();
        memory.peak_kib = memory.peak_kib.filter(|_| self.peak_is_new);
        Watched {
            measured,
            published: published.unwrap_or(end),
            end,
            memory,
            blocked_s,
            series: series.samples,
            copies: self.copies,
            goal: self.goal,
            interrupted,
            busy: Busy::default(),
        }
    }

    /// Publishing ends with a number of messages, and stands still: a confirm that is missing would hold it up for ever. A broker that has
    /// blocked its publishers said so. The slowest schedule has a message a second.
    fn is_stuck(&self, shared: &Shared, now: u64) -> bool {
        let is_endless = shared.deadline_ns() == u64::MAX && shared.blocked() == 0;
        is_endless && idle_s(shared, now) > self.drain_s + 1.0
    }

    /// Publishing has ended: is all there, or has nothing moved for too long?
    fn is_over(&self, shared: &Shared, waiting_for_confirms: bool, now: u64) -> bool {
        let counts = shared.counts();
        let refused = counts.nacked + counts.returned;
        let wanted = self.prior + (counts.sent * self.copies).saturating_sub(refused);
        let arrived = counts.received.saturating_sub(counts.repeated);
        // A consumer of a shared queue counts each delivery with the redelivered flag as repeated,
        // but a failover also flags first deliveries. Only all logs together tell them apart.
        let drained = || {
            self.goal != Goal::Received
                || arrived >= wanted
                || (counts.received >= wanted && distinct_messages(self.logs) >= wanted)
        };
        let idle_s = idle_s(shared, now);
        // What was refused may have been delivered all the same, and a duplicate may be under way
        // instead of a loss: both get a moment.
        let quiet = if refused > 0 {
            idle_s > 1.0
        } else {
            idle_s > 0.05
        };
        (!waiting_for_confirms && quiet && drained()) || idle_s > self.drain_s
    }
}

/// For how long nothing has moved.
fn idle_s(shared: &Shared, now: u64) -> f64 {
    let last_ns = shared.progress_last_ns().max(shared.start_ns);
    seconds(now.saturating_sub(last_ns))
}

/// The samples, and a line each second for people.
struct Series {
    start_ns: u64,
    next_ns: u64,
    last: Counts,
    progress: bool,
    shown: Counts,
    samples: Vec<Sample>,
}

impl Series {
    fn new(start_ns: u64, progress: bool) -> Self {
        Series {
            start_ns,
            next_ns: start_ns + SAMPLE_NS,
            last: Counts::default(),
            progress,
            shown: Counts::default(),
            samples: Vec::new(),
        }
    }

    fn look(&mut self, shared: &Shared, now: u64) {
        if now < self.next_ns {
            return;
        }
        let total = shared.counts();
        let at_s = seconds(now - self.start_ns);
        self.samples.push(Sample {
            at_s,
            counts: total.since(self.last),
        });
        self.last = total;
        self.next_ns += SAMPLE_NS;
        if self.progress && self.samples.len().is_multiple_of(SAMPLES_SHOWN) {
            let counts = total.since(self.shown);
            show_progress(&Sample { at_s, counts }, &total, shared.blocked());
            self.shown = total;
        }
    }
}

fn show_progress(second: &Sample, total: &Counts, blocked: u64) {
    let blocked = if blocked > 0 {
        format!("  BLOCKED {blocked}")
    } else {
        String::new()
    };
    let line = format!(
        "{:6.1} s  sent {:>9}/s  confirmed {:>9}/s  received {:>9}/s  total {} / {}{blocked}\n",
        second.at_s,
        second.counts.sent,
        second.counts.confirmed,
        second.counts.received,
        total.sent,
        total.received
    );
    // Progress is for people; a closed stderr is no reason to stop.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

impl Watched {
    /// The figures.
    pub fn outcome(
        self,
        totals: Counts,
        confirm: Latency,
        end_to_end: Latency,
        integrity: Option<Verdict>,
    ) -> Outcome {
        let Watched {
            measured,
            published,
            end,
            ..
        } = self;
        let counts = end.counts.since(measured.counts);
        let publishing = published.counts.since(measured.counts);
        let publishing_s = seconds(published.at_ns.saturating_sub(measured.at_ns)).max(1e-9);
        let elapsed_s = seconds(end.at_ns - measured.at_ns);
        let counted = match self.goal {
            Goal::Sent => counts.sent,
            Goal::Confirmed => counts.confirmed,
            Goal::Received => counts.received,
        };
        let per_million = |cpu: Cpu| cpu.total_s() * 1e6 / counted.max(1) as f64;
        let broker_known = end.broker.total_s() > 0.0;
        let broker_cpu = broker_known.then(|| end.broker.since(measured.broker));
        let generator_cpu = end.own.since(measured.own);
        Outcome {
            elapsed_s,
            counts,
            totals,
            sent_per_s: publishing.sent as f64 / publishing_s,
            confirmed_per_s: publishing.confirmed as f64 / publishing_s,
            received_per_s: counts.received as f64 / elapsed_s,
            rate_per_s: counted as f64 / elapsed_s,
            consumed_percent: (self.goal == Goal::Received && publishing.sent > 0).then(|| {
                100.0 * publishing.received as f64 / (publishing.sent * self.copies) as f64
            }),
            bulk_per_s: None,
            quiet_client: None,
            confirm: confirm.summary(),
            end_to_end: end_to_end.summary(),
            integrity,
            broker_cpu,
            broker_cpu_per_million: broker_cpu.map(per_million),
            broker_memory: broker_known.then_some(self.memory),
            generator_cpu,
            generator_cpu_per_million: per_million(generator_cpu),
            generator_share: broker_cpu
                .map(|broker| {
                    generator_cpu.total_s() / (generator_cpu.total_s() + broker.total_s())
                })
                .filter(|share| share.is_finite()),
            generator_busy: self.busy,
            stolen_s: end.stolen_s - measured.stolen_s,
            blocked_s: self.blocked_s,
            series: self.series,
            due: None,
            interrupted: self.interrupted,
            failure: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Stamp;

    fn watch(broker: &Broker) -> Watch<'_> {
        Watch {
            broker,
            peak_is_new: false,
            goal: Goal::Received,
            publishes: true,
            copies: 1,
            prior: 0,
            logs: &[],
            drain_s: 30.0,
            progress: false,
        }
    }

    #[test]
    fn messages_count_even_if_the_watcher_starts_after_them() {
        let shared = Shared::new(1, 0, 0, 0);
        let counts = Counts {
            sent: 100,
            received: 40,
            ..Counts::default()
        };
        shared.thread(0).store(&counts, 1, 0, 0);
        let watched = watch(&Broker::default()).run(&shared, || true);
        let outcome = watched.outcome(counts, Latency::new(), Latency::new(), None);
        assert_eq!(outcome.counts.sent, 100);
        assert_eq!(outcome.consumed_percent, Some(40.0));
    }

    #[test]
    fn load_thread_that_never_sleeps_is_reported_as_the_limit() {
        let shared = Shared::new(1, now_ns(), 0, u64::MAX);
        let spin = |_, ()| {
            let end_ns = now_ns() + 500_000_000;
            while now_ns() < end_ns {}
            shared.thread(0).store(&Counts::default(), end_ns, 1, 0);
            Ok(())
        };
        let broker = Broker::default();
        let (watched, _) = watch(&broker).over(&shared, vec![()], spin).unwrap();
        assert!(watched.busy.is_limit, "{:?}", watched.busy);
    }

    #[test]
    fn what_comes_again_does_not_make_up_for_what_is_missing() {
        let broker = Broker::default();
        let watch = watch(&broker);
        let shared = Shared::new(1, 0, 0, 0);
        let later_ns = 1_000_000_000;
        let is_over = |received, repeated| {
            let counts = Counts {
                sent: 100,
                received,
                repeated,
                ..Counts::default()
            };
            shared.thread(0).store(&counts, 1, 0, 0);
            watch.is_over(&shared, false, later_ns)
        };
        assert!(!is_over(99, 0));
        assert!(is_over(100, 0));
        assert!(!is_over(105, 10));
        assert!(is_over(110, 10));
    }

    #[test]
    fn flagged_first_delivery_from_a_shared_queue_ends_the_drain() {
        let (broker, shared) = (Broker::default(), Shared::new(1, 0, 0, 0));
        let logs = [0, 0].map(|queue| ConsumerLogs::new([queue].into_iter(), 0));
        let watch = Watch {
            logs: &logs,
            ..watch(&broker)
        };
        let mut counts = Counts {
            sent: 2,
            ..Counts::default()
        };
        let mut is_over_after = |consumer: usize, seq, redelivered| {
            let stamp = Stamp {
                stream: 0,
                seq,
                time_ns: 0,
            };
            logs[consumer].lock()[0].1.record(stamp, redelivered);
            counts.received += 1;
            counts.repeated += u64::from(redelivered);
            shared.thread(0).store(&counts, 1, 0, 0);
            watch.is_over(&shared, false, 1_000_000_000)
        };
        assert!(!is_over_after(0, 0, false));
        assert!(!is_over_after(1, 0, true), "the other consumer had it");
        assert!(is_over_after(1, 1, true));
    }
}
