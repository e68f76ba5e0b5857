//! Copies the streams that a tap cannot serve, because stream clients publish without an exchange.
//!
//! The copy goes only to the destination. Each message keeps its offset, so the stored offsets and
//! publisher sequences are valid there too.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_topology::internal::PARTITION_ORDER;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::broker::Broker;
use super::listing::{Listing, Object};
use super::report::{Report, line};
use super::{NEW, OLD, PAUSE};
use crate::migrate::queues;
use crate::migrate::streams::Streams;

/// The pause between two passes over the streams.
const PASS_PAUSE: Duration = Duration::from_secs(2);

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
        wanted.replace(
            chosen
                .iter()
                .filter(|name| new.queues.contains_key(*name))
                .cloned()
                .collect(),
        );
        Ok(chosen)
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
            self.report.ok(self.pass(&mut followed).await);
            sleep(PASS_PAUSE).await;
        }
    }

    async fn pass(&self, followed: &mut BTreeMap<String, Followed>) -> Result<(), String> {
        let (source, destination) = (self.brokers[OLD].http(), self.brokers[NEW].http());
        let mut listed = queues::list(&source, Some(&self.vhost)).await?;
        listed.retain(|queue| self.wanted.borrow().contains(&queue.name));
        let Some(streams) = Streams::take(&source, &destination, &mut listed).await? else {
            return Ok(());
        };
        for stream in &streams.list {
            let state = followed.entry(stream.name.clone()).or_default();
            let has_changed = streams.follow(stream, &mut state.tracking).await;
            let has_changed = has_changed.map_err(|why| format!("stream {stream}: {why}"));
            let is_current = self.report.ok(has_changed) == Some(false);
            if std::mem::replace(&mut state.is_current, is_current) != is_current {
                let status = if is_current { "up to date" } else { "behind" };
                line(&format!("The copy of stream {stream} is {status}."));
            }
        }
        Ok(())
    }
}
