//! A quiet client beside a load: a few small confirmed messages a second, through its own queue.

use std::sync::mpsc::sync_channel;
use std::thread;

use serde::{Deserialize, Serialize};

use super::plan::{Exchange, Plan, bounded};
use super::session::{Ledger, run, run_after};
use super::watch::Outcome;
use crate::error::{Error, Result};
use crate::flags::Flags;
use crate::stats::LatencySummary;
use crate::stats::procfs::Broker;
use crate::uri::Uri;

const BODY_BYTES: usize = 100;
const RATE_MAX: u64 = 100_000;

/// The quiet client that the flags of `run` ask for.
pub(crate) struct QuietClient {
    plan: Plan,
    /// The load first runs alone, for comparison.
    measures_share: bool,
}

/// The quiet client's latencies, and what it cost the load.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct QuietOutcome {
    /// From when a message was due to its confirm.
    pub confirm: Option<LatencySummary>,
    /// From when a message was due to its delivery.
    pub end_to_end: Option<LatencySummary>,
    /// The load's rate without the quiet client.
    pub alone_per_s: Option<f64>,
    /// The load's rate beside the quiet client, divided by `alone_per_s`.
    pub bulk_share: Option<f64>,
}

impl QuietClient {
    /// Takes `--quiet-client`, `--quiet-client-uri` and `--bulk-share`.
    ///
    /// # Errors
    /// A value is malformed, or contradicts another flag.
    pub(crate) fn take(flags: &mut Flags, load: &Plan) -> Result<Option<Self>> {
        let rate = bounded(flags, "quiet-client", 0, RATE_MAX)?;
        let uri = flags.text("quiet-client-uri")?;
        let measures_share = flags.switch("bulk-share");
        let fail = |why: &str| Err(Error::Usage(why.to_owned()));
        if rate == 0 && (measures_share || uri.is_some()) {
            return fail("--bulk-share and --quiet-client-uri need --quiet-client");
        }
        if rate == 0 {
            return Ok(None);
        }
        if load.messages > 0 {
            return fail("--quiet-client needs --time in place of --messages");
        }
        if measures_share && load.reuse {
            return fail("--bulk-share runs the load twice, so it cannot --reuse queues");
        }
        let uri = uri.map_or_else(|| Ok(load.uri(0).clone()), |text| Uri::parse(&text))?;
        // Durability, queue arguments and times are the load's.
        let plan = Plan {
            uris: vec![uri],
            producers: 1,
            consumers: 1,
            queues: 1,
            size: BODY_BYTES,
            confirm_window: rate,
            prefetch: 0,
            ack_every: 1,
            rate: rate as f64,
            under_way: 0,
            exchange: Exchange::Default,
            bindings: 0,
            threads: 1,
            prefix: format!("{}-quiet", load.prefix),
            keep: false,
            reuse: false,
            ..load.clone()
        };
        Ok(Some(QuietClient {
            plan,
            measures_share,
        }))
    }

    /// Runs `load` beside this client. A fault that the client finds is a failure of the load.
    ///
    /// # Errors
    /// The broker refuses connections or queues.
    pub(crate) fn beside(&self, load: &Plan, broker: &Broker, progress: bool) -> Result<Outcome> {
        let mut alone_per_s = None;
        if self.measures_share {
            let alone = run(load, broker, &mut Ledger::new(load), progress)?;
            if alone.interrupted || alone.fault().is_some() {
                return Ok(alone);
            }
            alone_per_s = Some(alone.rate_per_s).filter(|rate| *rate > 0.0);
        }
        // Both start together. If one cannot connect, it drops its end and releases the other.
        let (ready, started) = sync_channel(0);
        let (outcome, quiet) = thread::scope(|scope| {
            let quiet = scope.spawn(|| {
                let (plan, wait) = (&self.plan, move || _ = ready.send(()));
                run_after(
                    wait,
                    plan,
                    &Broker::default(),
                    &mut Ledger::new(plan),
                    false,
                )
            });
            let wait = move || _ = started.recv();
            let outcome = run_after(wait, load, broker, &mut Ledger::new(load), progress);
            (outcome, quiet.join())
        });
        let mut outcome = outcome?;
        let quiet = quiet.map_err(|_| Error::Failed("the quiet client panicked".into()))??;
        let fault = quiet.fault().map(|why| format!("quiet client: {why}"));
        outcome.failure = outcome.failure.or(fault);
        outcome.quiet_client = Some(QuietOutcome {
            confirm: quiet.confirm,
            end_to_end: quiet.end_to_end,
            alone_per_s,
            bulk_share: alone_per_s.map(|alone| outcome.rate_per_s / alone),
        });
        Ok(outcome)
    }
}
