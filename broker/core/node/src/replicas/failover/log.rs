//! Logs a failover as two lines: when a peer is lost, and when this node serves all queues again.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::peers::PeerState;

use crate::replicas::failover::Failover;

/// The failover in progress. Peers that are lost before it completes are part of it.
#[derive(Default)]
pub(crate) struct FailoverLog {
    /// Peers that were lost and have not returned. An unreachable peer may be lost a second time,
    /// when its process exits.
    lost: BTreeSet<NodeId>,
    /// When the first peer of this failover failed, and all of its peers.
    current: Option<(Instant, BTreeSet<NodeId>)>,
}

impl FailoverLog {
    /// Records that a peer failed at `at`. Returns whether this starts a failover.
    fn peer_lost(&mut self, node: NodeId, at: Instant) -> bool {
        if !self.lost.insert(node) {
            return false;
        }
        let is_first = self.current.is_none();
        let (_, peers) = self.current.get_or_insert((at, BTreeSet::new()));
        peers.insert(node);
        is_first
    }

    /// Records that a peer is reachable.
    pub(super) fn peer_returned(&mut self, node: NodeId) {
        self.lost.remove(&node);
    }

    /// Ends the failover in progress, and returns its duration and its peers.
    fn complete(&mut self, now: Instant) -> Option<(Duration, BTreeSet<NodeId>)> {
        let (since, peers) = self.current.take()?;
        Some((now.saturating_duration_since(since), peers))
    }
}

impl Failover {
    /// Warns of an unreachable peer, unless this node exits. No peer answers a removed node.
    pub(super) fn log_silence(&self, node: NodeId) {
        if self.base.stop().is_exiting() {
            return;
        }
        tracing::warn!(
            peer = %self.rpc.peer_name(node),
            state = ?PeerState::Silent,
            "node is silent: it has sent no heartbeat within cluster.silence_ms. If the other \
             nodes are a majority, they take over its queues, keep all confirmed messages, and \
             redeliver what its consumers held. Check its host and the network"
        );
    }

    /// Logs the end of a peer's process. Only one that it has not planned is a warning.
    pub(super) fn log_exit(&self, node: NodeId, is_planned: bool) {
        let peer = self.rpc.peer_name(node);
        if is_planned {
            tracing::info!(%peer, "node has stopped as planned");
            return;
        }
        tracing::warn!(
            %peer,
            state = ?PeerState::Gone,
            "node is gone: it has failed or was killed, or its port refuses connections. If the \
             other nodes are a majority, they take over its queues, keep all confirmed messages, \
             and redeliver what its consumers held. Read its log and restart it, or check the \
             firewall"
        );
    }

    /// Logs the start of a failover. Call after the lost peer's leaderships were cleared.
    pub(super) fn log_failover_start(&self, node: NodeId, state: PeerState) {
        if self.groups.is_shutting_down() {
            return;
        }
        // Clients have waited for an unreachable peer since its last heartbeat.
        let undetected_ms = match state {
            PeerState::Silent => self.base.config.cluster.silence_ms,
            _ => 0,
        };
        let now = leveret_host::now();
        let failed_at = now.checked_sub(Duration::from_millis(undetected_ms));
        // Log under the lock, so that the end cannot be logged first.
        let mut log = self.log.lock();
        if log.peer_lost(node, failed_at.unwrap_or(now)) {
            tracing::info!(
                peer = %self.rpc.peer_name(node),
                "failover started; queues that the peer led pause until they have new leaders"
            );
        }
    }

    /// Logs the end of a failover once this node has a majority, a leader for every group and the
    /// metadata lease. Call on every tick.
    pub(crate) fn log_failover_end(&self) {
        let is_pending = self.log.lock().current.is_some();
        let serves = is_pending
            && self.detector.has_majority()
            && self.groups.proposals().leader().is_some()
            && self
                .groups
                .all_groups()
                .all(|m| self.majorities.is_led_or_waiting(m))
            && self.leases.has_metadata_lease(self.base.now_ms());
        if !serves {
            return;
        }
        let completed = self.log.lock().complete(leveret_host::now());
        if let Some((took, peers)) = completed {
            let names: Vec<String> = peers.iter().map(|id| self.rpc.peer_name(*id)).collect();
            let except = if self.majorities.has_waiting_groups() {
                " whose groups have a majority"
            } else {
                ""
            };
            tracing::info!(
                peer = %names.join(","),
                after_ms = took.as_millis() as u64,
                "failover complete; service is back for all queues{except}"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_losses_are_one_failover() {
        let (mut log, base) = (FailoverLog::default(), Instant::now());
        let at = |ms| base + Duration::from_millis(ms);
        assert_eq!(log.complete(at(0)), None);
        assert!(log.peer_lost(NodeId(2), at(10)));
        assert!(!log.peer_lost(NodeId(3), at(50)));
        let expected = (
            Duration::from_millis(290),
            BTreeSet::from([2, 3].map(NodeId)),
        );
        assert_eq!(log.complete(at(300)), Some(expected));
        assert_eq!(log.complete(at(350)), None);
    }

    #[test]
    fn lost_peer_starts_another_failover_only_after_its_return() {
        let (mut log, now) = (FailoverLog::default(), Instant::now());
        assert!(log.peer_lost(NodeId(2), now));
        assert!(log.complete(now).is_some());
        assert!(!log.peer_lost(NodeId(2), now));
        assert_eq!(log.complete(now), None);
        log.peer_returned(NodeId(2));
        assert!(log.peer_lost(NodeId(2), now));
    }
}
