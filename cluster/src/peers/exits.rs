//! Tells a proven exit of a peer from a refused connection.
//!
//! A killed process and a firewall's reject rule look the same: the connections break, and new ones
//! are refused. Either makes the peer [`PeerState::Gone`], which is enough to start an election.
//! Only a goodbye or a later process of the same node proves that the peer uses no lease any more.

use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_bytes::NodeId;

use super::{PeerState, Peers};
use crate::timeouts::FailureTimeout;

/// A peer whose port refuses connections is presumed to have exited after this time without
/// traffic. Its leases have expired by then.
const PRESUMED_EXIT_AFTER: Duration = Duration::from_millis(1500);
/// The longest interval between attempts until then, so that the last refusal is recent.
pub(super) const SUSPECT_REDIAL_MAX: Duration = Duration::from_millis(50);

impl Peers {
    /// A peer's state for decisions that depend on its leases. `Gone` is proven. A peer that only
    /// refuses connections counts as cut off: `Up` until its leases have expired, and then
    /// `Silent`.
    pub fn proven_state(&self, node: NodeId) -> PeerState {
        let inner = &self.0;
        let (state, refusal) = inner.board.state_and_refusal(node);
        let Some((boot, contact_ms)) = refusal else {
            return state;
        };
        let since_contact = Duration::from_millis(inner.clock().saturating_sub(contact_ms));
        if inner.entry(node).and_then(|entry| entry.served_boot()) > Some(boot) {
            PeerState::Gone
        } else if since_contact <= FailureTimeout::SHORTEST.duration() {
            PeerState::Up
        } else {
            PeerState::Silent
        }
    }

    /// Whether a peer's exit is proven, or it refuses connections and has sent nothing for 1.5 s.
    pub fn is_presumed_exited(&self, node: NodeId) -> bool {
        let inner = &self.0;
        self.proven_state(node) == PeerState::Gone
            || inner.board.state_and_refusal(node).1.is_some()
                && inner.entry(node).is_some_and(|entry| {
                    is_overdue(entry.last_contact_ms.load(Ordering::Relaxed), inner.clock())
                })
    }
}

/// Whether a peer has begun to refuse connections so recently that its exit is not yet presumed.
pub(super) fn is_suspected(inner: &super::Inner, node: NodeId) -> bool {
    let refusal = inner.board.state_and_refusal(node).1;
    refusal.is_some_and(|(_, contact_ms)| !is_overdue(contact_ms, inner.clock()))
}

fn is_overdue(contact_ms: u64, now_ms: u64) -> bool {
    Duration::from_millis(now_ms.saturating_sub(contact_ms)) >= PRESUMED_EXIT_AFTER
}
