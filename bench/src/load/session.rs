//! One load scenario from declaration to verdict.

use super::consumer::Consumer;
use super::counters::{Counts, Shared};
use super::driver::{Link, LinkEnd, ThreadEnd, run_thread};
use super::pace::Pace;
use super::plan::Plan;
use super::producer::{Producer, Refused};
use super::topology::Topology;
use super::watch::{Goal, Outcome, Watch, Watched};
use crate::clock::now_ns;
use crate::error::Result;
use crate::integrity::{SentStream, judge, share};
use crate::net::Client;
use crate::stats::Latency;
use crate::stats::procfs::Broker;
use crate::stop;
use crate::wire::STAMP_BYTES;

/// What was sent to which queue: what a later drain is judged by.
#[derive(Debug, Default)]
pub struct Ledger {
    /// Streams that feed each queue.
    pub routes: Vec<Vec<u32>>,
    /// Messages of each stream.
    pub sent: Vec<SentStream>,
}

impl Ledger {
    /// Nothing sent yet on the streams of `plan`.
    pub fn new(plan: &Plan) -> Self {
        let topology = Topology::new(plan);
        Ledger {
            routes: topology.streams_by_queue(),
            sent: vec![SentStream::default(); topology.streams()],
        }
    }

    /// What filling with all messages of `plan` leaves, if another process did it.
    pub fn filled(plan: &Plan) -> Self {
        let mut ledger = Ledger::new(plan);
        let topology = Topology::new(plan);
        for p in 0..plan.producers {
            let (total, routes) = (share(plan.messages, p, plan.producers), topology.routes(p));
            let sent = routes.iter().enumerate();
            let sent = sent.map(|(i, route)| (route.stream, share(total, i, routes.len())));
            enter(&mut ledger, sent.collect(), Refused::default());
        }
        ledger
    }

    /// Deliveries that must happen.
    fn expected(&self) -> u64 {
        self.routes
            .iter()
            .flatten()
            .map(|&s| &self.sent[s as usize])
            .map(|s| s.sent - s.refused.len() as u64)
            .sum()
    }
}

/// Runs `plan` against the broker whose processes are `broker`.
///
/// What ended the load early is in the outcome, with all that was seen until then.
///
/// # Errors
/// The broker refuses connections or queues.
pub fn run(plan: &Plan, broker: &Broker, ledger: &mut Ledger, progress: bool) -> Result<Outcome> {
    run_after(|| {}, plan, broker, ledger, progress)
}

/// Like [`run`], but calls `wait` between connecting and publishing.
pub(super) fn run_after(
    wait: impl FnOnce(),
    plan: &Plan,
    broker: &Broker,
    ledger: &mut Ledger,
    progress: bool,
) -> Result<Outcome> {
    let topology = Topology::new(plan);
    let mut control = Client::open(&plan.setup_uri)?;
    if !plan.reuse {
        topology.declare(&mut control)?;
    }
    let links = connect(plan, &topology)?;
    let logs = links.iter().filter_map(|link| match link {
        Link::Consumer(consumer) => Some(consumer.logs()),
        Link::Producer(_) => None,
    });
    let logs: Vec<_> = logs.collect();
    wait();
    let peak_is_new = broker.reset_peaks();
    let start_ns = now_ns();
    let after = |s: f64| start_ns + (s * 1e9) as u64;
    let deadline_ns = if plan.time_s > 0.0 {
        after(plan.time_s)
    } else {
        u64::MAX
    };
    let mut shares: Vec<Vec<Link>> = (0..plan.threads).map(|_| Vec::new()).collect();
    share_out(plan, links, start_ns, &mut shares);
    shares.retain(|links| !links.is_empty());
    let shared = Shared::new(shares.len(), start_ns, after(plan.warmup_s), deadline_ns);
    let watch = Watch {
        broker,
        peak_is_new,
        goal: match (plan.consumers, plan.confirm_window) {
            (0, 0) => Goal::Sent,
            (0, _) => Goal::Confirmed,
            _ => Goal::Received,
        },
        publishes: plan.producers > 0,
        copies: topology.copies(),
        prior: ledger.expected(),
        logs: &logs,
        drain_s: plan.drain_s,
        progress,
    };
    let work = |n, links| run_thread(n, links, &shared);
    let (watched, ends) = watch.over(&shared, shares, work)?;
    let outcome = conclude(plan, &shared, ledger, watched, ends);
    if outcome.failure.is_some() {
        // The broker may be gone, and the queues with it.
        return Ok(outcome);
    }
    if !plan.keep {
        topology.delete(&mut control)?;
    }
    control.close()?;
    Ok(outcome)
}

/// All connections, or those that there are when a signal comes.
fn connect(plan: &Plan, topology: &Topology<'_>) -> Result<Vec<Link>> {
    let mut links = Vec::with_capacity(plan.producers + plan.consumers);
    for c in 0..plan.consumers {
        if stop::asked() {
            return Ok(links);
        }
        let queues: Vec<(usize, String)> = topology
            .subscriptions(c)
            .into_iter()
            .map(|q| (q, topology.queue(q)))
            .collect();
        let client = Client::open(plan.uri(c))?;
        links.push(Link::Consumer(Box::new(Consumer::new(
            client, plan, &queues,
        )?)));
    }
    for p in 0..plan.producers {
        if stop::asked() {
            return Ok(links);
        }
        let client = Client::open(plan.uri(p))?;
        let producer = Producer::new(client, plan, p, &topology.routes(p))?;
        links.push(Link::Producer(Box::new(producer)));
    }
    Ok(links)
}

/// Producers to the first half of the threads, consumers to the second; one thread takes all.
fn share_out(plan: &Plan, links: Vec<Link>, start_ns: u64, shares: &mut [Vec<Link>]) {
    let threads = shares.len();
    let for_producers = if plan.consumers == 0 {
        threads
    } else {
        (threads / 2).max(1)
    };
    let first_consumer = if threads == 1 || plan.producers == 0 {
        0
    } else {
        for_producers
    };
    let (mut producers, mut consumers) = (0, 0);
    for mut link in links {
        let thread = match &mut link {
            Link::Producer(p) => {
                if plan.rate > 0.0 {
                    let phase = producers as f64 / plan.producers as f64;
                    p.set_pace(Pace::new(
                        start_ns,
                        plan.rate / plan.producers as f64,
                        phase,
                    ));
                }
                producers += 1;
                (producers - 1) % for_producers
            }
            Link::Consumer(_) => {
                consumers += 1;
                first_consumer + (consumers - 1) % (threads - first_consumer)
            }
        };
        shares[thread].push(link);
    }
}

fn conclude(
    plan: &Plan,
    shared: &Shared,
    ledger: &mut Ledger,
    watched: Watched,
    ends: Vec<ThreadEnd>,
) -> Outcome {
    let (mut confirm, mut end_to_end) = (Latency::new(), Latency::new());
    let mut logs = Vec::new();
    let mut totals = Counts::default();
    let mut failure = None;
    let mut missing = 0;
    for end in ends {
        failure = failure.or(end.failure);
        totals.add(&end.local.counts);
        confirm.add(end.local.confirm);
        end_to_end.add(end.local.end_to_end);
        for link in end.links {
            match link {
                LinkEnd::Consumer(seen) => logs.extend(seen),
                LinkEnd::Producer {
                    sent,
                    refused,
                    unconfirmed,
                } => {
                    missing += unconfirmed;
                    enter(ledger, sent, refused);
                }
            }
        }
    }
    // Where nothing was sent from here, nobody knows what should have come.
    let known = ledger.sent.iter().any(|stream| stream.sent > 0);
    let judged = plan.consumers > 0 && plan.size >= STAMP_BYTES && known;
    let mut verdict = judged.then(|| judge(&ledger.routes, &ledger.sent, logs));
    if plan.confirm_window > 0 && plan.producers > 0 {
        // Nobody waited for those of a connection that broke.
        let unconfirmed = if failure.is_none() { missing } else { 0 };
        verdict.get_or_insert_default().unconfirmed = unconfirmed;
    }
    let mut outcome = watched.outcome(totals, confirm, end_to_end, verdict);
    if let Some(verdict) = outcome.integrity.as_mut()
        && outcome.interrupted
        && plan.producers == 0
    {
        // Nobody waited for the rest: it is where it was.
        verdict.expected -= verdict.lost;
        verdict.lost = 0;
    }
    outcome.failure = failure.map(|error| error.to_string());
    outcome.due = Pace::due_until_end(plan.rate, shared).map(|due| match plan.messages {
        0 => due,
        messages => due.min(messages),
    });
    outcome
}

fn enter(ledger: &mut Ledger, sent: Vec<(u32, u64)>, refused: Refused) {
    for (stream, count) in sent {
        if let Some(entry) = ledger.sent.get_mut(stream as usize) {
            entry.sent += count;
        }
    }
    for (stream, seq) in refused {
        if let Some(entry) = ledger.sent.get_mut(stream as usize) {
            entry.refused.insert(seq);
        }
    }
}
