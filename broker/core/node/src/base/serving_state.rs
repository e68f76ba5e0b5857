//! Whether the operator wants this node to serve clients: the state that `stop_app` sets, and that
//! `drain` sets on a standalone node.
//!
//! The state lasts as long as the process. In a cluster, the metadata records that a node is
//! drained.

use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use tokio::sync::Notify;

/// The serving state that an operator has requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Presence {
    /// The node serves clients.
    Here = 0,
    /// The node serves no clients, in preparation for a shutdown.
    Drained = 1,
    /// The node behaves as if it were stopped (`stop_app`).
    Stopped = 2,
}

/// The requested serving state, which the server watches, and whether the server is listening.
#[derive(Debug, Default)]
pub struct ServingState {
    presence: AtomicU8,
    suspended: AtomicBool,
    listening: AtomicBool,
    wakeup: Notify,
}

impl ServingState {
    /// The requested state.
    pub fn presence(&self) -> Presence {
        match self.presence.load(Ordering::Acquire) {
            0 => Presence::Here,
            1 => Presence::Drained,
            _ => Presence::Stopped,
        }
    }

    /// Requests a state and wakes the server to apply it. Also ends a suspension.
    pub fn set(&self, presence: Presence) {
        self.presence.store(presence as u8, Ordering::Release);
        self.suspend(false);
    }

    /// Whether the listeners are suspended: open connections stay and new ones are not accepted.
    pub fn is_suspended(&self) -> bool {
        self.suspended.load(Ordering::Acquire)
    }

    /// Suspends or resumes the listeners and wakes the server to apply that.
    pub fn suspend(&self, suspended: bool) {
        self.suspended.store(suspended, Ordering::Release);
        self.wakeup.notify_one();
    }

    /// Wakes the server, because the cluster has drained this node or it lacks a majority.
    pub(crate) fn review(&self) {
        self.wakeup.notify_one();
    }

    /// Waits until the server may have to open or close its listeners.
    pub async fn changed(&self) {
        self.wakeup.notified().await;
    }

    /// Whether the server accepts connections.
    pub fn is_listening(&self) -> bool {
        self.listening.load(Ordering::Acquire)
    }

    /// Records whether the server accepts connections.
    pub fn set_listening(&self, listening: bool) {
        self.listening.store(listening, Ordering::Release);
    }
}

/// RabbitMQ's connection.close text when a node stops.
pub const STOPPED: &str = "broker forced connection closure with reason 'shutdown'";
/// The connection.close text when a node is drained.
pub const DRAINED: &str =
    "broker forced connection closure with reason 'maintenance: this node is drained'";
