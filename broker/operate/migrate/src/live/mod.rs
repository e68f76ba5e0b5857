//! `migrate --live`: a bridge between two brokers, while clients move from one to the other.
//!
//! Every queue gets a *twin* on the other broker, with the same name and bindings. A message is
//! routed once, by the broker that it was published to. If a queue has consumers on one side only,
//! the bridge forwards the messages of the other side to it through the default exchange. That
//! routes nothing again, so no message loops or multiplies.
//!
//! A stream has readers on both sides. On each side a *tap*, a queue with the stream's bindings,
//! collects the messages for the other side's stream. `copier` serves the streams of stream clients.
//!
//! A broker must not delete a queue whose consumers are on the other one: see `pins` and `spares`.
//!
//! Messages wait in the brokers, never in the bridge, so it can be killed at any time.

mod bridge;
mod broker;
mod control;
mod copier;
mod finish;
mod forwarder;
mod link;
mod listing;
mod pins;
mod plan;
mod polls;
mod report;
mod restore;
mod spares;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use self::bridge::Bridge;
pub(super) use self::bridge::LOCK;
use self::broker::{Broker, NODE_TIMEOUT};
use self::report::Report;
pub(super) use self::report::line;
use super::definitions::Definitions;
use super::dry_run::DryRun;
use super::state::State;
use super::streams::warn_of_bridge;
use super::{Options, advise_compatibility, open, text};

/// The index of the source in a pair. The other side of `side` is `1 - side`.
const OLD: usize = 0;
/// The index of the destination in a pair.
const NEW: usize = 1;
/// The pause between two rounds is as long as a round took, within these bounds.
const PAUSE: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(5)];
/// The time without clients at the source before the bridge finishes. RabbitMQ lists a new
/// connection up to 5 s late.
const QUIET: Duration = Duration::from_secs(6);
/// The time until RabbitMQ's listings show a change: twice its statistics interval.
const STATISTICS_LAG: Duration = Duration::from_secs(10);
/// Timeout for the last rounds after SIGINT or SIGTERM.
const LAST_ROUNDS_TIMEOUT: Duration = Duration::from_secs(10);

struct Migration {
    brokers: [Rc<Broker>; 2],
    vhost: Option<String>,
    state: State,
    bridges: BTreeMap<String, Bridge>,
    report: Rc<Report>,
}

pub async fn run(
    options: &Options,
    finish: bool,
    stop: Pin<&mut dyn Future<Output = Result<(), String>>>,
) -> Result<ExitCode, String> {
    let old = Broker::parse("source", &options.from).map_err(|e| format!("--from: {e}"))?;
    let new = Broker::parse("destination", &options.to).map_err(|e| format!("--to: {e}"))?;
    let (vhost, mut state) = open(options, &old.first, &new.first)?;
    old.discover().await?;
    // A dry run reports an unusable destination together with the other problems.
    new.discover()
        .await
        .or_else(|why| options.dry_run.then_some(()).ok_or(why))?;
    let (source, destination) = (old.http(), new.http());
    let advice = advise_compatibility(&source, &destination, options.dry_run);
    let lacks_setting = timeout(NODE_TIMEOUT, advice).await == Ok(true);
    let _ = timeout(NODE_TIMEOUT, warn_of_bridge(&source, vhost.as_deref())).await;
    let report = Rc::new(Report::default());
    if options.dry_run || !state.definitions_done() {
        let definitions =
            Definitions::fetch(&source, &destination, vhost.as_deref(), false).await?;
        if !state.definitions_done() {
            println!("Definitions: {}.", definitions.counts());
            for line in definitions.remarks() {
                report::line(&format!("  {line}"));
            }
        }
        if options.dry_run {
            report.clients(old.clients(vhost.as_deref()).await?);
            let dry_run = DryRun {
                source: &source,
                destination: &destination,
                vhost: vhost.as_deref(),
                state: &state,
                definitions: &definitions,
                streams: None,
                is_live: true,
                lacks_setting,
                empties_source: finish,
                leaves_skipped: options.leave_skipped,
            };
            return Ok(dry_run.run().await);
        }
        let definitions = definitions.without_queues();
        definitions.import(&destination, vhost.as_deref()).await?;
        state.set_definitions_done()?;
        let hint = "the definitions may have changed this user's password to the source's";
        new.get("/whoami")
            .await
            .map_err(|why| format!("{why} ({hint})"))?;
    }
    let brokers = [old, new].map(Rc::new);
    let mut migration = Migration {
        brokers,
        vhost,
        state,
        bridges: BTreeMap::new(),
        report,
    };
    tokio::select! {
        biased;
        stopped = stop => stopped?,
        result = migration.run(options, finish) => return result,
    }
    let last_rounds = async {
        for bridge in migration.bridges.values_mut() {
            bridge.prepare_stop(&mut migration.state).await;
        }
    };
    let _ = timeout(LAST_ROUNDS_TIMEOUT, last_rounds).await;
    migration.stop().await;
    report::line("The bridge has stopped. Messages for the other side wait until it runs again.");
    Ok(ExitCode::from(u8::from(finish)))
}

impl Migration {
    async fn run(&mut self, options: &Options, finish: bool) -> Result<ExitCode, String> {
        self.find_vhosts().await?;
        for bridge in self.bridges.values() {
            bridge.check().await?;
        }
        let (mut is_announced, mut used_at) = (false, Instant::now());
        loop {
            let started = Instant::now();
            let is_complete = self.round(finish).await;
            if is_complete && !std::mem::replace(&mut is_announced, true) {
                report::line("The bridge is ready. Services can move now, in any order.");
            }
            if !self.is_source_unused().await {
                used_at = Instant::now();
            } else if finish
                && is_complete
                && used_at.elapsed() >= QUIET
                && !self.bridges.values().any(Bridge::is_last_consumer)
            {
                self.stop().await;
                let vhost = self.vhost.as_deref();
                return finish::finish(
                    options,
                    &self.brokers,
                    vhost,
                    &self.bridges,
                    &mut self.state,
                )
                .await;
            }
            let sum = |side: usize| self.bridges.values().map(|it| it.links[side].moved()).sum();
            self.report.traffic([OLD, NEW].map(sum));
            sleep(started.elapsed().clamp(PAUSE[0], PAUSE[1])).await;
        }
    }

    /// Keeps one bridge for each virtual host of the source.
    async fn find_vhosts(&mut self) -> Result<(), String> {
        let names = match &self.vhost {
            Some(vhost) => vec![vhost.clone()],
            None => {
                let listed = self.brokers[OLD].list("/vhosts?columns=name").await?;
                listed
                    .iter()
                    .map(|it| text(it, "name").to_owned())
                    .collect()
            }
        };
        self.bridges.retain(|name, _| names.contains(name));
        for name in names {
            let start = |name: &String| Bridge::start(name, &self.brokers, &self.report);
            self.bridges.entry(name).or_insert_with_key(start);
        }
        Ok(())
    }

    /// Runs a round of every bridge. Returns whether all twins exist and all links are connected.
    async fn round(&mut self, finish: bool) -> bool {
        let found = self.find_vhosts().await;
        let mut is_complete = self.report.ok(found).is_some();
        for bridge in self.bridges.values_mut() {
            let result = bridge.round(&mut self.state, finish).await;
            is_complete &= self.report.ok(result).unwrap_or(false);
        }
        is_complete
    }

    /// Reports the clients of the source. Returns true if it certainly has none.
    async fn is_source_unused(&self) -> bool {
        let clients = self.brokers[OLD].clients(self.vhost.as_deref()).await;
        let Some(mut clients) = self.report.ok(clients) else {
            return false;
        };
        if clients.is_empty() {
            clients.extend(self.bridges.values().flat_map(Bridge::old_consumers));
        }
        let is_unused = clients.is_empty();
        self.report.clients(clients);
        is_unused
    }

    /// Ends the links after their confirms have arrived, so that no message is repeated.
    async fn stop(&mut self) {
        self.bridges
            .values()
            .for_each(|bridge| bridge.copier.stop());
        for link in self.bridges.values_mut().flat_map(|it| &mut it.links) {
            link.stop().await;
        }
    }
}
