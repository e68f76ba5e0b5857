//! RPC shaped like oslo.messaging over AMQP 0-9-1.
//!
//! - The request goes through a topic exchange to a request queue, by default one for all servers: persistent,
//!   with an expiration, confirmed; the caller waits for the confirm and for the reply.
//! - Servers take requests from a listening connection and acknowledge each at once. Replies leave
//!   on connections of their own, a pool per server; each carries one reply at a time and waits for
//!   its confirm: persistent, mandatory, through the default exchange.
//! - A caller has a reply queue of its own, not durable unless it is a quorum queue, with `x-expires`, declared and read on
//!   a connection of its own; it acknowledges the reply and makes the next call.

mod caller;
mod content;
mod driver;
mod plan;
mod server;
#[cfg(test)]
mod tests;

use crate::clock::now_ns;
use crate::error::{Error, Result};
use crate::integrity::Verdict;
use crate::load::{self, Counts, Goal, Ledger, Outcome, Pace, Shared, Watch};
use crate::net::{Client, QueueOptions};
use crate::scenario::raise_descriptor_limit;
use crate::stats::Latency;
use crate::stats::procfs::Broker;
use crate::stop;
use caller::Caller;
use driver::{Peer, PeerThread};
pub use plan::RpcPlan;
use server::Server;

/// Runs `plan`. The outcome's `end_to_end` is the latency of calls.
///
/// # Errors
/// A connection failed, or the broker broke the protocol.
pub fn run(plan: &RpcPlan, broker: &Broker, progress: bool) -> Result<Outcome> {
    raise_descriptor_limit();
    let Some(bulk) = plan.bulk_plan()? else {
        return call(plan, broker, progress, || {});
    };
    let (calls, bulk) = std::thread::scope(|scope| {
        let load = || load::run(&bulk, &Broker::default(), &mut Ledger::new(&bulk), false);
        let mut thread = None;
        let calls = call(plan, broker, progress, || thread = Some(scope.spawn(load)));
        (calls, thread.and_then(|thread| thread.join().ok()))
    });
    let mut outcome = calls?;
    let bulk = bulk.ok_or_else(|| Error::Failed("the bulk load panicked".into()))??;
    outcome.bulk_per_s = Some(bulk.rate_per_s);
    outcome.failure = outcome
        .failure
        .or(bulk.fault().map(|why| format!("bulk load: {why}")));
    Ok(outcome)
}

/// Makes the calls. `on_start` runs once all callers and servers are connected.
fn call(
    plan: &RpcPlan,
    broker: &Broker,
    progress: bool,
    on_start: impl FnOnce(),
) -> Result<Outcome> {
    let mut control = Client::open_as_oslo(plan.uri(0))?;
    declare(plan, &mut control)?;
    let mut servers = Vec::new();
    // After a signal nothing is called, so it does not matter who is missing.
    for n in (0..plan.servers).take_while(|_| !stop::asked()) {
        servers.push(Peer::Server(Server::connect(plan, n)?));
    }
    let mut callers = Vec::new();
    for n in (0..plan.callers).take_while(|_| !stop::asked()) {
        callers.push(Peer::Caller(Caller::connect(plan, n)?));
    }
    on_start();
    let peak_is_new = broker.reset_peaks();
    let start_ns = now_ns();
    let after = |s: f64| start_ns + (s * 1e9) as u64;
    if plan.rate > 0.0 {
        let rate = plan.rate / plan.callers as f64;
        for (n, peer) in callers.iter_mut().enumerate() {
            if let Peer::Caller(caller) = peer {
                let phase = n as f64 / plan.callers as f64;
                caller.set_pace(Pace::new(start_ns, rate, phase));
            }
        }
    }
    let shares = share_out(callers, servers, plan.threads);
    let shared = Shared::new(
        shares.len(),
        start_ns,
        after(plan.warmup_s),
        after(plan.time_s),
    );
    let watch = Watch {
        broker,
        peak_is_new,
        goal: Goal::Received,
        publishes: true,
        copies: 1,
        prior: 0,
        logs: &[],
        drain_s: plan.timeout_s + 1.0,
        progress,
    };
    let work = |n, peers| Ok(PeerThread::new(peers)?.run(n, &shared));
    let (watched, ends) = watch.over(&shared, shares, work)?;
    let (mut confirm, mut calls) = (Latency::new(), Latency::new());
    let mut totals = Counts::default();
    let mut verdict = Verdict::default();
    let mut failure = None;
    for end in ends {
        failure = failure.or(end.failure);
        totals.add(&end.counts);
        confirm.add(end.confirm);
        calls.add(end.calls);
        verdict.duplicated += end.duplicated;
        verdict.misrouted += end.misrouted;
        verdict.redelivered += end.redelivered;
    }
    verdict.expected = totals.sent;
    verdict.lost = totals.sent.saturating_sub(totals.received);
    let mut outcome = watched.outcome(totals, confirm, calls, Some(verdict));
    outcome.due = Pace::due_until_end(plan.rate, &shared);
    if let Some(error) = failure {
        outcome.failure = Some(error.to_string());
        return Ok(outcome);
    }
    delete(plan, &mut control)?;
    control.close()?;
    Ok(outcome)
}

/// Gives the callers to the first half of the threads, and the servers to the others.
fn share_out(callers: Vec<Peer>, servers: Vec<Peer>, threads: usize) -> Vec<Vec<Peer>> {
    let mut shares: Vec<Vec<Peer>> = (0..threads).map(|_| Vec::new()).collect();
    let half = threads.div_ceil(2);
    let first_server = half % threads;
    for (n, caller) in callers.into_iter().enumerate() {
        shares[n % half].push(caller);
    }
    for (n, server) in servers.into_iter().enumerate() {
        shares[first_server + n % (threads - first_server)].push(server);
    }
    shares.retain(|peers| !peers.is_empty());
    shares
}

fn declare(plan: &RpcPlan, control: &mut Client) -> Result<()> {
    delete(plan, control)?;
    let requests = QueueOptions {
        durable: plan.durable || plan.is_quorum(),
        arguments: plan.queue_arguments.clone(),
        ..QueueOptions::default()
    };
    control.declare_exchange(&plan.exchange(), "topic", plan.durable)?;
    for queue in (0..plan.request_queues).map(|n| plan.request_queue(n)) {
        control.declare_queue(&queue, &requests)?;
        control.bind_queue(&queue, &plan.exchange(), &queue)?;
    }
    Ok(())
}

fn delete(plan: &RpcPlan, control: &mut Client) -> Result<()> {
    for n in 0..plan.request_queues {
        control.delete_queue(&plan.request_queue(n))?;
    }
    for n in 0..plan.callers {
        control.delete_queue(&plan.reply_queue(n))?;
    }
    control.delete_exchange(&plan.exchange())
}
