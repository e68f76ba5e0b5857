//! When the network between two nodes is broken, and a third one hears both: they reach each other through it.
//!
//! To everything else it is as if the network were whole, but for leaderships: none goes to a node that reaches others only like that.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Mirror;

/// How long a node has to be out of reach while another one hears it, before it is reached through that one: a node that hangs, or begins, is not
/// heard or lost by all at the same moment.
const PATIENCE: Duration = Duration::from_millis(700);
/// How long a connection through a third node may take before another one is tried.
const TRY: Duration = Duration::from_secs(2);

/// Nodes that are out of reach.
#[derive(Default)]
pub(crate) struct Detours(BTreeMap<u64, OutOfReach>);

struct OutOfReach {
    /// Not before.
    next: Instant,
    tries: usize,
}

impl Detours {
    /// Through which of `thirds` a node is to be reached from now on; `None`: as before.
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

impl Mirror {
    /// Has a node that cannot be reached be reached through one that hears it.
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
    fn one_after_the_other_is_tried_until_the_node_is_reached() {
        let mut detours = Detours::default();
        let begin = Instant::now();
        let mut at = |ms: u64, is_up: bool, thirds: &[u64]| {
            let now = begin + Duration::from_millis(ms);
            detours.of(5, is_up, || thirds.to_vec(), now)
        };
        assert_eq!(at(0, false, &[2, 3]), None);
        assert_eq!(at(600, false, &[2, 3]), None);
        // Nobody hears it: it hung, and one of the others is the first to hear it again.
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
