//! The connections and tasks that this node has for one peer.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};

use super::{Handler, Inner, Link, Peer, PeerId, Places, Release, dial, pulse};
use crate::name::NodeAddress;
use crate::wire::hello::Purpose;

/// A connection that a peer dialled.
pub(super) struct Served {
    /// The peer's boot number.
    boot: u64,
    task: JoinHandle<()>,
}

/// The state of one current peer.
pub(super) struct Entry {
    /// The peer as first registered. Its port may have changed since.
    pub(super) peer: Peer,
    pub(super) places: Places,
    /// Outgoing connections, indexed like [`Purpose::OF_MEMBERS`].
    pub(super) links: Mutex<[Option<Link>; 3]>,
    /// The time of the last traffic from the peer, in ms of [`Inner::clock`].
    pub(super) last_contact_ms: AtomicU64,
    /// Interrupts the reconnect backoff when the peer shows that it is running.
    pub(super) wake: Notify,
    pub(super) tasks: Mutex<Vec<AbortHandle>>,
    /// The tasks that maintain `links`.
    pub(super) dialling: Mutex<[Option<JoinHandle<()>>; 3]>,
    /// Incoming connections, indexed like `links`.
    pub(super) served: Mutex<[Option<Served>; 3]>,
    /// The address from which the peer has last connected.
    pub(super) source: Mutex<Option<IpAddr>>,
    /// The relay's node id, or zero for a direct link.
    pub(super) through: AtomicU64,
    /// Its build and version range, once it has connected.
    pub(super) release: Mutex<Option<Release>>,
    pub(super) measured: Mutex<pulse::Measured>,
    pub(super) rejection: Mutex<super::Rejection>,
    pub(super) reverse: super::reverse::Reverse,
}

impl Entry {
    /// The peer's last working address.
    pub(super) fn address(&self) -> NodeAddress {
        let port = self.places.first();
        NodeAddress {
            port,
            ..self.peer.address.clone()
        }
    }

    pub(super) fn keep(&self, task: AbortHandle) {
        let mut tasks = self.tasks.lock();
        tasks.retain(|task| !task.is_finished());
        tasks.push(task);
    }

    /// Serves an incoming connection. An earlier one from the same process is aborted first, so
    /// that their frames cannot interleave. One from an earlier process may still deliver its last
    /// frames.
    pub(super) fn serve(
        &self,
        purpose: Purpose,
        peer: PeerId,
        handler: Arc<dyn Handler>,
        served: impl Future<Output = ()> + Send + 'static,
    ) {
        let mut places = self.served.lock();
        let Some(place) = slot(purpose).and_then(|slot| places.get_mut(slot)) else {
            return;
        };
        let boot = peer.boot;
        let earlier = place.take().filter(|earlier| earlier.boot == boot);
        let task = leveret_host::spawn(async move {
            if let Some(earlier) = earlier {
                earlier.task.abort();
                if earlier.task.await.is_err() {
                    handler.replaced(&peer);
                }
            }
            served.await;
        });
        self.keep(task.abort_handle());
        *place = Some(Served { boot, task });
    }

    /// The boot number of the latest process that has connected to this node.
    pub(super) fn served_boot(&self) -> Option<u64> {
        self.served.lock().iter().flatten().map(|it| it.boot).max()
    }

    pub(super) fn links(&self) -> Vec<Link> {
        self.links.lock().iter().flatten().cloned().collect()
    }

    /// Starts a reconnecting task for each purpose, replacing the previous tasks and their
    /// connections.
    pub(super) fn dial(self: &Arc<Self>, inner: &Arc<Inner>, third: Option<NodeId>) {
        let mut dialling = self.dialling.lock();
        self.through
            .store(third.map_or(0, |third| third.0), Ordering::Relaxed);
        for (place, purpose) in dialling.iter_mut().zip(Purpose::OF_MEMBERS) {
            let before = place.take();
            let reached = before.as_ref().and(inner.board.state(self.peer.node).1);
            let keep = dial::keep(Arc::clone(inner), Arc::clone(self), purpose, third, reached);
            let heartbeats = inner.own.runtime.get();
            let runtime = heartbeats.filter(|_| purpose == Purpose::Stream);
            let task = leveret_host::spawn_on(runtime.unwrap_or(&inner.runtime), async move {
                if let Some(before) = before {
                    before.abort();
                    // Report the old connection's end before the new one starts.
                    let _ = before.await;
                }
                keep.await;
            });
            self.keep(task.abort_handle());
            *place = Some(task);
        }
    }

    /// Clears the relay `third`, which has failed or is no longer needed.
    pub(super) fn no_more_through(&self, third: Option<NodeId>) {
        if let Some(third) = third {
            // Another relay may already be in use.
            let _ = self
                .through
                .compare_exchange(third.0, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Ends all its connections.
    pub(super) fn end(&self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

pub(super) fn slot(purpose: Purpose) -> Option<usize> {
    Purpose::OF_MEMBERS.iter().position(|p| *p == purpose)
}
