//! Chooses a relay when the network between two nodes is broken and a third node reaches both.
//! A node that can still connect to this one is also its own relay, by reverse connections.
//!
//! Relaying is transparent to the rest of the node, with one exception: no leadership is
//! transferred to a node that needs a relay to reach a peer.
//!
//! No peer reaches a hung node, so its connections stay as they are. If a relay hangs or exits, the
//! node tries the direct path and then another relay.

use std::time::{Duration, Instant};

use leveret_bytes::NodeId;
use leveret_cluster::peers::Peers;
use litemap::LiteMap;

use crate::replicas::failure_detector::FailureDetector;

/// How long a node must be unreachable from here, yet reachable from a peer, before a relay is
/// used. Nodes do not all notice at the same moment that a peer hangs or starts.
const RELAY_DELAY: Duration = Duration::from_millis(700);
/// Timeout for connecting through one relay before the next is tried.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The same while a node is busy. Each attempt restarts the handshakes, which run on its workers.
const BUSY_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);
/// Round trips until a connection is usable: TCP, TLS, the hellos and the proofs.
const HANDSHAKE_ROUND_TRIPS: u32 = 5;

/// Relay selection state for each unreachable node.
#[derive(Default)]
pub(crate) struct RelaySelector {
    nodes: LiteMap<NodeId, Unreachable>,
    /// What a handshake takes on the measured links. It adds to the delay and to the timeout.
    handshake: Duration,
    /// The workers of some reachable node run late.
    is_busy: bool,
}

struct Unreachable {
    /// Earliest time of the next attempt.
    next: Instant,
    tries: usize,
}

impl RelaySelector {
    /// Returns the candidate through which `node` should be reached from now on; `None` keeps the
    /// current route.
    fn next_relay(
        &mut self,
        node: NodeId,
        is_up: bool,
        candidates: impl FnOnce() -> Vec<NodeId>,
        now: Instant,
    ) -> Option<NodeId> {
        if is_up {
            self.nodes.remove(&node);
            return None;
        }
        let delay = RELAY_DELAY + self.handshake;
        let state = self.nodes.entry(node).or_insert(Unreachable {
            next: now + delay,
            tries: 0,
        });
        let candidates = candidates();
        if candidates.is_empty() {
            state.next = state.next.max(now + delay);
        }
        if now < state.next {
            return None;
        }
        let relay = *candidates.get(state.tries % candidates.len().max(1))?;
        state.tries += 1;
        let timeout = if self.is_busy {
            BUSY_ATTEMPT_TIMEOUT
        } else {
            ATTEMPT_TIMEOUT
        };
        state.next = now + timeout + self.handshake * 2;
        Some(relay)
    }
}

impl FailureDetector {
    /// Routes each unreachable node through a peer that reaches it directly, or else by reverse
    /// connections.
    pub(crate) fn select_relays(&self, peers: &Peers, relays: &mut RelaySelector) {
        let up = self.up_nodes();
        if up.len() <= peers.nodes().len() {
            let timings = peers.timings();
            relays.handshake = timings.bounded_round_trip() * HANDSHAKE_ROUND_TRIPS;
            relays.is_busy = timings.nodes.values().any(|node| node.is_busy);
        }
        for node in peers.nodes() {
            let leads_there = |relay: &&NodeId| {
                let is_near = **relay != self.groups.id() && peers.through(**relay).is_none();
                is_near && self.direct_reach(**relay).contains(&node)
            };
            let candidates = || {
                let itself = peers.needs_reverse_connection(node).then_some(node);
                up.iter()
                    .filter(leads_there)
                    .copied()
                    .chain(itself)
                    .collect()
            };
            if let Some(relay) =
                relays.next_relay(node, up.contains(&node), candidates, leveret_host::now())
            {
                peers.reach_through(node, relay);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_nodes_get_longer_for_each_attempt() {
        let mut relays = RelaySelector {
            is_busy: true,
            ..RelaySelector::default()
        };
        let begin = Instant::now();
        let at = |ms| {
            relays.next_relay(
                NodeId(5),
                false,
                || vec![NodeId(2)],
                begin + Duration::from_millis(ms),
            )
        };
        let chosen = [0, 700, 2700, 6700].map(at);
        assert_eq!(chosen, [None, Some(NodeId(2)), None, Some(NodeId(2))]);
    }

    #[test]
    fn relays_are_tried_in_turn_until_node_is_reachable() {
        let mut relays = RelaySelector::default();
        let begin = Instant::now();
        let mut at = |ms: u64, is_up: bool, candidates: &[NodeId]| {
            let now = begin + Duration::from_millis(ms);
            relays.next_relay(NodeId(5), is_up, || candidates.to_vec(), now)
        };
        assert_eq!(at(0, false, &[2, 3].map(NodeId)), None);
        assert_eq!(at(600, false, &[2, 3].map(NodeId)), None);
        // No peer reaches it: it hung, and a peer is the first to see it again.
        assert_eq!(at(1000, false, &[]), None);
        assert_eq!(at(1100, false, &[NodeId(2)]), None);
        assert_eq!(at(1700, false, &[2, 3].map(NodeId)), Some(NodeId(2)));
        assert_eq!(at(3600, false, &[2, 3].map(NodeId)), None);
        assert_eq!(at(3700, false, &[2, 3].map(NodeId)), Some(NodeId(3)));
        assert_eq!(at(5700, false, &[2, 3].map(NodeId)), Some(NodeId(2)));
        assert_eq!(at(6000, true, &[2, 3].map(NodeId)), None);
        assert_eq!(at(9000, false, &[2, 3].map(NodeId)), None);
        assert_eq!(at(9700, false, &[2, 3].map(NodeId)), Some(NodeId(2)));
    }
}
