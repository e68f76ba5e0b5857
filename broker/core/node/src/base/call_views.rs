//! The views of calls that are switched on. Sessions write to them, and `tools::calls` reads them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_calls::View;
use leveret_topology::{Name, Topology};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::clock::Clock;

/// A virtual host's view. No other lock is taken while this one is held.
pub(crate) type SharedView = Arc<Mutex<View>>;

/// The view of each virtual host that has one.
pub(crate) struct CallViews {
    clock: Clock,
    is_clustered: bool,
    views: Mutex<BTreeMap<Name, SharedView>>,
    epoch: AtomicU64,
    /// Notified when the epoch changes.
    pub changed: Notify,
}

impl CallViews {
    pub(crate) fn new(clock: Clock, is_clustered: bool) -> CallViews {
        CallViews {
            clock,
            is_clustered,
            views: Mutex::default(),
            epoch: AtomicU64::new(0),
            changed: Notify::new(),
        }
    }

    /// A counter that rises when a view starts or ends.
    #[inline]
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self, vhost: &str) -> Option<SharedView> {
        self.views.lock().get(vhost).cloned()
    }

    pub(crate) fn all(&self) -> BTreeMap<Name, SharedView> {
        self.views.lock().clone()
    }

    /// Starts and ends views to match the topology.
    pub(crate) fn follow(&self, topology: &Topology) {
        let ended = self.all().into_keys();
        for vhost in ended.chain(topology.vhosts().map(|vhost| vhost.name().clone())) {
            self.follow_vhost(topology, &vhost);
        }
    }

    pub(crate) fn follow_vhost(&self, topology: &Topology, vhost: &Name) {
        let (mut views, is_on) = (
            self.views.lock(),
            topology
                .vhost(vhost)
                .is_some_and(|vhost| vhost.has_call_view()),
        );
        if is_on == views.contains_key(vhost) {
            return;
        }
        let empty = View::new(self.is_clustered, self.clock.now_us());
        match views.remove(vhost) {
            // An idle connection keeps its reference until its next poll.
            Some(ended) => *ended.lock() = empty,
            None => _ = views.insert(vhost.clone(), Arc::new(Mutex::new(empty))),
        }
        self.epoch.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_one();
    }
}
