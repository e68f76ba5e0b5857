//! Drives the views of calls: polls the peers' sightings, and answers the operator's queries.
//!
//! Nodes exchange nothing while no view is on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_calls::{
    Cursor, Feed, Gap, Metrics, NodeProblems, NodeReport, ServiceProblem, Summary, View,
};
use leveret_topology::{Name, NodeInfo};
use parking_lot::MutexGuard;

use crate::Base;
use crate::base::call_views::SharedView;
use crate::base::clock::wall_ms;
use crate::replicas::mode::Mode;
use crate::replicas::rpc::query::LIST_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A poll that times out loses nothing: the next one asks for the same sightings.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

fn in_us(seconds: u64) -> u64 {
    seconds.saturating_mul(1_000_000)
}

/// The view of calls of a node.
pub struct Calls {
    base: Arc<Base>,
    mode: Arc<Mode>,
}

crate::queries! {
    /// The node's sightings after these cursors, by virtual host. A view that is off has none.
    pub(crate) struct CallFeeds(BTreeMap<Name, Cursor>);
    fn answer(&self, calls: &Calls) -> Option<BTreeMap<Name, Feed>> {
        let feed = |(vhost, from): (&Name, &Cursor)| {
            let view = calls.base.call_views.get(vhost)?;
            let feed = view.lock().feed(*from, calls.now_us())?;
            Some((vhost.clone(), feed))
        };
        Some(self.0.iter().filter_map(feed).collect())
    }

    /// The node's calls in a virtual host, or those with this message id or request id.
    pub(crate) struct CallReport { vhost: Name, id: Option<String> }
    fn answer(&self, calls: &Calls) -> Option<NodeReport> {
        let view = calls.updated(&self.vhost)?;
        let stepped_ms = calls.base.clock.stepped_ms();
        Some(view.lock().report(self.id.as_deref(), stepped_ms, calls.now_us()))
    }

    /// The node's calls in a virtual host that went wrong in the last `window_s` seconds.
    pub(crate) struct CallStalls { vhost: Name, window_s: u64 }
    fn answer(&self, calls: &Calls) -> Option<NodeProblems> {
        let view = calls.updated(&self.vhost)?;
        let stepped_ms = calls.base.clock.stepped_ms();
        Some(view.lock().problems(in_us(self.window_s), stepped_ms, calls.now_us()))
    }
}

impl Calls {
    pub(crate) fn new(base: &Arc<Base>, mode: &Arc<Mode>) -> Calls {
        Calls {
            base: Arc::clone(base),
            mode: Arc::clone(mode),
        }
    }

    /// Returns the task that keeps the views current. Call this before the node serves clients.
    pub fn start(self: Arc<Self>) -> impl Future<Output = ()> {
        for view in self.base.call_views.all().values() {
            view.lock()
                .note(Gap::Restarted(self.base.name().to_owned()), self.now_us());
        }
        async move {
            loop {
                let (this, views) = (Arc::clone(&self), self.base.call_views.all());
                if views.is_empty() {
                    self.base.call_views.changed.notified().await;
                    continue;
                }
                if leveret_host::spawn_blocking(move || this.update(&views))
                    .await
                    .is_err()
                {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// The calls of a virtual host on all nodes. With `id`, it lists the calls that have this
    /// message id or request id. Blocks.
    pub fn summary(&self, vhost: &str, id: Option<&str>) -> Summary {
        let id = id.map(str::trim).filter(|id| !id.is_empty());
        if self.base.call_views.get(vhost).is_none() {
            return Summary::default();
        }
        let query = CallReport {
            vhost: vhost.into(),
            id: id.map(str::to_owned),
        };
        let nodes = self.mode.nodes();
        let mut answers = nodes.ask_all(self, &query, LIST_TIMEOUT);
        let mut reports = vec![(self.base.name().to_owned(), answers.remove(nodes.own_id()))];
        for peer in self.peers() {
            reports.push((peer.name.to_string(), answers.remove(peer.id)));
        }
        Summary::of(reports, wall_ms())
    }

    /// The services whose calls went wrong in the last `window_s` seconds, on all nodes, with their
    /// virtual hosts. Blocks.
    pub fn problems(&self, window_s: u64) -> Vec<(Name, ServiceProblem)> {
        let mut problems = Vec::new();
        for vhost in self.base.call_views.all().into_keys() {
            let query = CallStalls { vhost, window_s };
            let parts = self.mode.nodes().ask_all(self, &query, LIST_TIMEOUT);
            let sums = ServiceProblem::of(parts.values().collect(), in_us(window_s));
            problems.extend(
                sums.into_iter()
                    .map(|problem| (query.vhost.clone(), problem)),
            );
        }
        problems
    }

    /// This node's metrics, by virtual host.
    pub fn metrics(&self) -> Vec<(Name, Metrics)> {
        let views = self.base.call_views.all().into_iter();
        views
            .map(|(vhost, view)| (vhost, view.lock().metrics()))
            .collect()
    }

    /// A view that has everything that happened before this call.
    fn updated(&self, vhost: &str) -> Option<SharedView> {
        let view = self.base.call_views.get(vhost)?;
        self.update(&BTreeMap::from([(Name::from(vhost), Arc::clone(&view))]));
        Some(view)
    }

    /// Fetches the peers' sightings, and judges the calls that are due. Blocks.
    fn update(&self, views: &BTreeMap<Name, SharedView>) {
        let peers = self.peers();
        for peer in &peers {
            let cursors = views
                .iter()
                .map(|(vhost, view)| (vhost.clone(), view.lock().cursor(&peer.name)));
            let (query, asked_us) = (CallFeeds(cursors.collect()), self.now_us());
            let feeds = self.mode.nodes().ask_peer(peer.id, &query, POLL_TIMEOUT);
            let now_us = self.now_us();
            let mut feeds = feeds.unwrap_or_default();
            for (vhost, view) in views {
                match feeds.remove(vhost) {
                    Some(feed) => self.step(view).follow(&peer.name, feed, asked_us, now_us),
                    None => self.step(view).miss(&peer.name, !peer.up, now_us),
                }
            }
        }
        let names: Vec<&str> = peers.iter().map(|peer| peer.name.as_str()).collect();
        let has_alarm = self.base.alarms().reason().is_some();
        for (vhost, view) in views {
            let is_blocked = has_alarm || self.base.blocker.vhosts.get(vhost).is_some();
            self.step(view).tick(&names, is_blocked, self.now_us());
        }
    }

    /// Locks a view for its next step, and tells it whether this node is itself degraded.
    fn step<'a>(&self, view: &'a SharedView) -> MutexGuard<'a, View> {
        let has_majority = (self.mode).is_standalone_or(|member| member.detector.has_majority());
        let mut view = view.lock();
        view.note_own_state(self.base.name(), has_majority, self.now_us());
        view
    }

    fn peers(&self) -> Vec<NodeInfo> {
        let Some(member) = self.mode.member() else {
            return Vec::new();
        };
        let topology = self.base.topology();
        topology
            .nodes()
            .filter(|node| node.id != member.rpc.id())
            .cloned()
            .collect()
    }

    fn now_us(&self) -> u64 {
        self.base.clock.now_us()
    }
}
