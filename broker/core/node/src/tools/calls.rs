//! Drives the views of calls: polls the peers' sightings, and answers the operator's queries.
//!
//! Nodes exchange nothing while no view is on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_calls::{
    Cursor, Feed, Gap, Metrics, NodeReport, NodeTroubles, ServiceTrouble, Summary, View,
};
use leveret_topology::{Name, NodeInfo};
use litemap::LiteMap;
use parking_lot::MutexGuard;
use serde::de::DeserializeOwned;
use serde_json::to_vec;

use crate::Base;
use crate::base::call_views::SharedView;
use crate::base::clock::wall_ms;
use crate::replicas::mode::Mode;
use crate::replicas::rpc::{AdminRequest, CallQuery, NodeQuery, PeerRequest};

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
        let Some(own) = self.own_report(vhost, id) else {
            return Summary::default();
        };
        let mut answers = self.ask_all(CallQuery::Report {
            vhost: vhost.into(),
            id: id.map(str::to_owned),
        });
        let mut reports = vec![(self.base.name().to_owned(), Some(own))];
        for peer in self.peers() {
            reports.push((peer.name.to_string(), answers.remove(&peer.id)));
        }
        Summary::of(reports, wall_ms())
    }

    /// The services whose calls went wrong in the last `window_s` seconds, on all nodes, with their
    /// virtual hosts. Blocks.
    pub fn troubles(&self, window_s: u64) -> Vec<(Name, ServiceTrouble)> {
        let mut troubles = Vec::new();
        for vhost in self.base.call_views.all().into_keys() {
            let own = self.own_troubles(&vhost, window_s);
            let others = self.ask_all::<NodeTroubles>(CallQuery::Stalls {
                vhost: vhost.clone(),
                window_s,
                lists_calls: true,
            });
            let parts = others.into_iter().map(|(_, part)| part);
            let sums = ServiceTrouble::of(parts.chain(own).collect(), in_us(window_s));
            troubles.extend(sums.into_iter().map(|trouble| (vhost.clone(), trouble)));
        }
        troubles
    }

    /// This node's metrics, by virtual host.
    pub fn metrics(&self) -> Vec<(Name, Metrics)> {
        let views = self.base.call_views.all().into_iter();
        views
            .map(|(vhost, view)| (vhost, view.lock().metrics()))
            .collect()
    }

    /// Answers a peer in JSON. Blocks.
    pub(crate) fn answer(&self, query: CallQuery) -> Option<Vec<u8>> {
        let feed = |(vhost, from): (Name, Cursor)| {
            let feed = self
                .base
                .call_views
                .get(&vhost)?
                .lock()
                .feed(from, self.now_us())?;
            Some((vhost, feed))
        };
        let answer = match query {
            CallQuery::Feeds(cursors) => {
                to_vec(&BTreeMap::from_iter(cursors.into_iter().filter_map(feed)))
            }
            CallQuery::Report { vhost, id } => to_vec(&self.own_report(&vhost, id.as_deref())?),
            CallQuery::Stalls {
                vhost, window_s, ..
            } => to_vec(&self.own_troubles(&vhost, window_s)?),
        };
        answer.ok()
    }

    fn own_report(&self, vhost: &str, id: Option<&str>) -> Option<NodeReport> {
        let view = self.updated(vhost)?;
        Some(
            view.lock()
                .report(id, self.base.clock.stepped_ms(), self.now_us()),
        )
    }

    fn own_troubles(&self, vhost: &str, window_s: u64) -> Option<NodeTroubles> {
        let view = self.updated(vhost)?;
        let stepped_ms = self.base.clock.stepped_ms();
        Some(
            view.lock()
                .troubles(in_us(window_s), stepped_ms, self.now_us()),
        )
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
            let (query, asked_us) = (CallQuery::Feeds(cursors.collect()), self.now_us());
            let answer = self.poll(peer.id, query);
            let now_us = self.now_us();
            let feeds = answer.and_then(|json| serde_json::from_slice(&json).ok());
            let mut feeds: BTreeMap<Name, Feed> = feeds.unwrap_or_default();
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

    /// Locks a view for its next step, and tells it whether this node is in trouble itself.
    fn step<'a>(&self, view: &'a SharedView) -> MutexGuard<'a, View> {
        let has_majority = (self.mode).is_standalone_or(|member| member.detector.has_majority());
        let mut view = view.lock();
        view.note_own_state(self.base.name(), has_majority, self.now_us());
        view
    }

    fn poll(&self, peer: u64, query: CallQuery) -> Option<bytes::Bytes> {
        let json = to_vec(&NodeQuery::Calls(query)).ok()?;
        let request = PeerRequest::Admin(AdminRequest::Query(&json));
        self.mode.member()?.rpc.ask(peer, &request, POLL_TIMEOUT)
    }

    fn ask_all<T: DeserializeOwned>(&self, query: CallQuery) -> LiteMap<u64, T> {
        let member = self.mode.member();
        member.map_or_else(LiteMap::new, |member| {
            member.rpc.query_all(&NodeQuery::Calls(query))
        })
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
