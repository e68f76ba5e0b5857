//! Copies the streams that a tap cannot serve, because stream clients publish without an exchange.
//!
//! The copy goes only to the destination. Each message keeps its offset, so the stored offsets and
//! publisher sequences are valid there too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_topology::PARTITION_ORDER;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::broker::Broker;
use super::listing::{Listing, Object};
use super::report::{Report, line};
use super::{NEW, OLD, PAUSE};
use crate::progress::Progress;
use crate::queues;
use crate::streams::{Step, Streams};

/// The pause between two passes over the streams.
const PASS_PAUSE: Duration = Duration::from_secs(2);
/// After this time, a pass copies one piece of each stream. A long copy would otherwise leave the
/// other streams behind, although their last lines say that they are up to date.
const PASS_TIME: Duration = Duration::from_secs(2);

/// The copier of one virtual host.
pub struct Copier {
    shared: Rc<Shared>,
    task: JoinHandle<()>,
    /// Whether the source lets streams be copied; `None` until it has one to copy.
    is_possible: Option<bool>,
}

struct Shared {
    vhost: String,
    brokers: [Rc<Broker>; 2],
    report: Rc<Report>,
    /// The streams to copy that both sides have.
    wanted: RefCell<BTreeSet<String>>,
}

/// The state of one stream's copy.
#[derive(Default)]
struct Followed {
    /// The source's stored offsets and publisher sequences that the destination has got.
    tracking: Value,
    is_current: bool,
    /// The progress of a copy that the last pass has not finished.
    unfinished: Option<Progress>,
}

impl Copier {
    pub fn start(vhost: &str, brokers: &[Rc<Broker>; 2], report: &Rc<Report>) -> Copier {
        let shared = Rc::new(Shared {
            vhost: vhost.to_owned(),
            brokers: brokers.clone(),
            report: report.clone(),
            wanted: RefCell::default(),
        });
        Copier {
            task: tokio::task::spawn_local(shared.clone().run()),
            shared,
            is_possible: None,
        }
    }

    /// Chooses the streams to copy: those of the source without a tap, whose only bindings are those
    /// of partitions. A publisher could reach any other through the destination's exchanges.
    pub async fn choose(&mut self, [old, new]: &[Listing; 2]) -> Result<BTreeSet<String>, String> {
        let streams = old.queues.iter().filter(|(name, queue)| {
            queue.is_stream() && !old.queues.contains_key(Object::tap(name).name())
        });
        let mut chosen = BTreeSet::from_iter(streams.map(|(name, _)| name.clone()));
        for binding in old.bindings.iter().chain(&new.bindings) {
            if binding.to_queue && !binding.arguments.contains(PARTITION_ORDER) {
                chosen.remove(&binding.destination);
            }
        }
        let Shared {
            vhost,
            brokers,
            wanted,
            ..
        } = &*self.shared;
        if self.is_possible.is_none() && !chosen.is_empty() {
            let (source, destination) = (brokers[OLD].http(), brokers[NEW].http());
            let mut listed = queues::list(&source, Some(vhost)).await?;
            if listed.iter().any(|queue| queue.is_stream) {
                self.is_possible = Some(
                    Streams::take(&source, &destination, &mut listed)
                        .await?
                        .is_some(),
                );
            }
        }
        chosen.retain(|_| self.is_possible != Some(false));
        let before = wanted.replace(
            chosen
                .iter()
                .filter(|name| new.queues.contains_key(*name))
                .cloned()
                .collect(),
        );
        for name in before
            .difference(&chosen)
            .filter(|name| old.queues.get(*name).is_some_and(Object::is_stream))
        {
            line(&format!(
                "Warning: the copy of stream {vhost}/{name} has ended, because the stream has got a \
                 binding. The bridge now carries only its routed messages, and neither stored \
                 offsets nor the messages of stream clients. `--finish` fails unless it can \
                 complete the copy."
            ));
        }
        Ok(chosen)
    }

    /// Adds the running copies to `begun`, and removes the streams that the source has deleted.
    pub fn record(&self, begun: &mut BTreeSet<String>, old: &Listing) {
        begun.retain(|name| old.queues.get(name).is_some_and(Object::is_stream));
        begun.extend(self.shared.wanted.borrow().iter().cloned());
    }

    pub fn copies(&self, stream: &str) -> bool {
        self.shared.wanted.borrow().contains(stream)
    }

    /// The destination completes a piece that it has received, so a copy can stop at any time.
    pub fn stop(&self) {
        self.task.abort();
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    async fn run(self: Rc<Self>) {
        let mut followed = BTreeMap::new();
        loop {
            followed.retain(|name, _| self.wanted.borrow().contains(name));
            if self.wanted.borrow().is_empty() {
                sleep(PAUSE[0]).await;
                continue;
            }
            if self.report.ok(self.pass(&mut followed).await) != Some(true) {
                sleep(PASS_PAUSE).await;
            }
        }
    }

    /// Returns whether a copy is unfinished.
    async fn pass(&self, followed: &mut BTreeMap<String, Followed>) -> Result<bool, String> {
        let (source, destination) = (self.brokers[OLD].http(), self.brokers[NEW].http());
        let mut listed = queues::list(&source, Some(&self.vhost)).await?;
        listed.retain(|queue| self.wanted.borrow().contains(&queue.name));
        let Some(streams) = Streams::take(&source, &destination, &mut listed).await? else {
            return Ok(false);
        };
        let (deadline, mut is_unfinished) = (Instant::now() + PASS_TIME, false);
        for stream in &streams.list {
            let state = followed.entry(stream.name.clone()).or_default();
            let progress = state
                .unfinished
                .get_or_insert_with(|| Progress::new(stream.messages));
            let step = streams
                .follow(stream, &mut state.tracking, progress, deadline)
                .await;
            if !self.wanted.borrow().contains(&stream.name) {
                continue;
            }
            let step = self
                .report
                .ok(step.map_err(|why| format!("stream {stream}: {why}")));
            state.unfinished.take_if(|_| step != Some(Step::Unfinished));
            is_unfinished |= state.unfinished.is_some();
            let is_current = step == Some(Step::NothingNew);
            if std::mem::replace(&mut state.is_current, is_current) != is_current {
                let status = if is_current { "up to date" } else { "behind" };
                line(&format!("The copy of stream {stream} is {status}."));
            }
        }
        Ok(is_unfinished)
    }
}
