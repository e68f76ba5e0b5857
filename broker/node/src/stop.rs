//! The request to stop the node, and whether the process then exits or restarts.

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Presence;

/// The signal that tells the server to stop the node.
#[derive(Debug, Default)]
pub struct Stop {
    reason: Mutex<Option<String>>,
    bell: Notify,
    next: Mutex<Next>,
}

/// What the process does after the node has stopped.
#[derive(Debug, Default)]
struct Next {
    /// The process restarts, in this serving state.
    anew: Option<Presence>,
    /// The process exits. This overrides any earlier or later restart request.
    ends: bool,
}

impl Stop {
    /// Requests a stop. Only the first reason is kept.
    pub fn now(&self, reason: &str) {
        self.reason.lock().get_or_insert_with(|| reason.to_owned());
        self.bell.notify_one();
    }

    /// Makes the process restart in the given serving state after the node has stopped, unless an
    /// exit is requested too.
    pub fn begin_anew(&self, presence: Presence) {
        self.next.lock().anew = Some(presence);
    }

    /// Makes the process exit after the node has stopped, as a signal or an operator demands.
    pub fn end(&self) {
        self.next.lock().ends = true;
    }

    /// Whether an exit was requested.
    pub fn ends(&self) -> bool {
        self.next.lock().ends
    }

    /// The serving state to restart in, or `None` if the process is not to restart.
    pub fn anew(&self) -> Option<Presence> {
        let next = self.next.lock();
        next.anew.filter(|_| !next.ends)
    }

    /// Waits for a stop request and returns its reason.
    pub async fn wait(&self) -> String {
        loop {
            if let Some(reason) = self.reason.lock().clone() {
                return reason;
            }
            self.bell.notified().await;
        }
    }
}
