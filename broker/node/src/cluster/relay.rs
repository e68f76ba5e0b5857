//! Chooses a relay when the network between two nodes is broken and a third node reaches both.
//!
//! Relaying is transparent to the rest of the node, with one exception: no leadership is
//! transferred to a node that needs a relay to reach a peer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::cluster::ClusterNode;

/// How long a node must be unreachable from here, yet reachable from a peer, before a relay is
/// used. Nodes do not all notice at the same moment that a peer hangs or starts.
const PATIENCE: Duration = Duration::from_millis(700);
/// Timeout for connecting through one relay before the next is tried.
const TRY: Duration = Duration::from_secs(2);

/// Relay selection state for each unreachable node.
#[derive(Default)]
pub(crate) struct Detours(BTreeMap<u64, OutOfReach>);

struct OutOfReach {
    /// Earliest time of the next attempt.
    next: Instant,
    tries: usize,
}

impl Detours {
    /// Returns the candidate through which `node` should be reached from now on; `None` keeps the
    /// current route.
    fn of(
        &mut self,
        node: u64,
        is_up: bool,
        thirds: impl FnOnce() -> Vec<u64>,
        now: Instant,
    ) -> Option<u64> {
        if is_up {
            self.0.remove(&node);
            return None;
        }
        let away = self.0.entry(node).or_insert(OutOfReach {
            next: now + PATIENCE,
            tries: 0,
        });
        let thirds = thirds();
        if thirds.is_empty() {
            away.next = away.next.max(now + PATIENCE);
        }
        if now < away.next {
            return None;
        }
        let third = *thirds.get(away.tries % thirds.len().max(1))?;
        away.tries += 1;
        away.next = now + TRY;
        Some(third)
    }
}

impl ClusterNode {
    /// Routes each unreachable node through a peer that reaches it directly.
    pub(crate) fn find_detours(&self, detours: &mut Detours) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        let up = self.up_nodes();
        for node in peers.nodes() {
            let leads_there = |third: &&u64| {
                let is_near = **third != self.id && peers.through(**third).is_none();
                is_near && self.reach_alone(**third).contains(&node)
            };
            let thirds = || up.iter().filter(leads_there).copied().collect();
            if let Some(third) = detours.of(node, up.contains(&node), thirds, Instant::now()) {
                peers.reach_through(node, third);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relays_are_tried_in_turn_until_node_is_reachable() {
        let mut detours = Detours::default();
        let begin = Instant::now();
        let mut at = |ms: u64, is_up: bool, thirds: &[u64]| {
            let now = begin + Duration::from_millis(ms);
            detours.of(5, is_up, || thirds.to_vec(), now)
        };
        assert_eq!(at(0, false, &[2, 3]), None);
        assert_eq!(at(600, false, &[2, 3]), None);
        // No peer reaches it: it hung, and a peer is the first to see it again.
        assert_eq!(at(1000, false, &[]), None);
        assert_eq!(at(1100, false, &[2]), None);
        assert_eq!(at(1700, false, &[2, 3]), Some(2));
        assert_eq!(at(3600, false, &[2, 3]), None);
        assert_eq!(at(3700, false, &[2, 3]), Some(3));
        assert_eq!(at(5700, false, &[2, 3]), Some(2));
        assert_eq!(at(6000, true, &[2, 3]), None);
        assert_eq!(at(9000, false, &[2, 3]), None);
        assert_eq!(at(9700, false, &[2, 3]), Some(2));
    }
}
