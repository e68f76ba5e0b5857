//! The request to stop the node, and whether the process then exits or restarts.

use std::time::Duration;

use leveret_net::WorkTracker;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::Presence;

/// How long a stopped node waits for a cancelled thread. Only a stalled disk delays one.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// The signal that tells the server to stop the node.
#[derive(Debug, Default)]
pub struct Stop {
    reason: Mutex<Option<String>>,
    wakeup: Notify,
    next: Mutex<Next>,
    conversion: Notify,
    rejoin: Notify,
    removal: Notify,
    /// The threads that block on the node's runtime.
    blocked: WorkTracker,
}

/// What the process does after the node has stopped.
#[derive(Debug, Default)]
struct Next {
    /// The process restarts, in this serving state.
    restart: Option<Presence>,
    /// The process exits. This overrides any earlier or later restart request.
    exit: bool,
    /// The standalone node first becomes the first member of a cluster.
    convert: bool,
    /// The node has learned that its data are an older copy, which it must set aside.
    rejoin: bool,
}

impl Stop {
    /// Releases the threads that block on a stopped node's runtime, so that it can shut down.
    pub async fn cancel_blocked_threads(&self) {
        self.blocked.cancel(CANCEL_TIMEOUT).await;
    }

    /// Blocks until `future` completes. Returns `None` if the node has stopped first. Use this and
    /// not `leveret_host::block_on`, which panics once `runtime` is shut down.
    pub(crate) fn block_on<T>(
        &self,
        runtime: &Handle,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        self.blocked.block_on(runtime, future)
    }

    /// Requests a stop. Only the first reason is kept.
    pub fn request(&self, reason: &str) {
        self.reason.lock().get_or_insert_with(|| reason.to_owned());
        self.wakeup.notify_one();
    }

    /// Makes the process restart in the given serving state after the node has stopped, unless an
    /// exit is requested too.
    pub fn request_restart(&self, presence: Presence) {
        self.next.lock().restart = Some(presence);
    }

    /// Makes the process exit after the node has stopped, as a signal or an operator demands.
    pub fn request_exit(&self) {
        self.next.lock().exit = true;
    }

    /// Makes a standalone node shut down, convert its data and restart as a cluster member.
    pub(crate) fn request_conversion(&self) {
        self.request_restart(Presence::Here);
        self.next.lock().convert = true;
        self.conversion.notify_one();
    }

    /// Whether the node must convert its data when it closes its store.
    pub(crate) fn is_converting(&self) -> bool {
        self.next.lock().convert
    }

    /// Waits until a conversion is requested.
    pub async fn conversion_requested(&self) {
        while !self.is_converting() {
            self.conversion.notified().await;
        }
    }

    /// Records that the node must not begin to serve. Returns `false` if that is known already.
    pub(crate) fn begin_rejoin(&self) -> bool {
        !std::mem::replace(&mut self.next.lock().rejoin, true)
    }

    pub(crate) fn is_rejoining(&self) -> bool {
        self.next.lock().rejoin
    }

    /// Makes the node shut down and restart, to set its data aside and rejoin its cluster.
    pub(crate) fn request_rejoin(&self, presence: Presence) {
        self.request_restart(presence);
        self.rejoin.notify_one();
    }

    /// Waits until the node must shut down to rejoin its cluster. Only one waiter is woken.
    pub async fn rejoin_requested(&self) {
        self.rejoin.notified().await;
    }

    /// Makes the node shut down and exit without an error, because an operator has removed it.
    pub(crate) fn request_removal(&self) {
        self.request_exit();
        self.removal.notify_one();
    }

    /// Waits until the node must shut down because it was removed. Only one waiter is woken.
    pub async fn removal_requested(&self) {
        self.removal.notified().await;
    }

    /// Whether the node stops because of an error.
    pub(crate) fn has_failed(&self) -> bool {
        self.reason.lock().is_some()
    }

    /// Whether a stop was requested.
    pub(crate) fn is_requested(&self) -> bool {
        self.has_failed() || self.is_exiting()
    }

    /// Whether an exit was requested.
    pub fn is_exiting(&self) -> bool {
        self.next.lock().exit
    }

    /// The serving state to restart in, or `None` if the process is not to restart.
    pub fn restart_state(&self) -> Option<Presence> {
        let next = self.next.lock();
        next.restart.filter(|_| !next.exit)
    }

    /// Waits for a stop request and returns its reason.
    pub async fn wait(&self) -> String {
        loop {
            if let Some(reason) = self.reason.lock().clone() {
                return reason;
            }
            self.wakeup.notified().await;
        }
    }
}
