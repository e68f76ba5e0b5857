//! Measured sync times, round trips and load of the nodes, and the timeouts that follow them.
//!
//! A measurement only ever delays a suspicion or an election. No lease depends on one, so a wrong
//! value costs time and never safety. `docs/internals/timing.md` has the argument.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::NodeId;

/// A node whose worker threads make no progress for this long stops sending heartbeats.
pub(crate) const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeouts follow the sync time up to this value.
const SYNC_MAX: Duration = Duration::from_secs(5);
/// Timeouts follow the round trip up to this value.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// The fixed timers leave an election this much time, so a shorter allowance counts as none.
const ALLOWANCE_MIN: Duration = Duration::from_millis(100);
/// From this sync time on, the target of a leadership transfer may not flush its log in time.
const SLOW_SYNC: Duration = Duration::from_millis(200);

/// The measurements of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTiming {
    /// The node's latest journal sync, or the one in progress if that is longer.
    pub sync: Duration,
    /// The shortest recent round trip from this node to that one.
    pub round_trip: Duration,
    /// The round trip within which the node reaches a majority.
    pub majority_round_trip: Duration,
    /// The node's worker threads ran late in the last two seconds.
    pub is_busy: bool,
}

/// The measurements of a cluster, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timings {
    /// This node and its reachable peers, by node id.
    pub nodes: BTreeMap<NodeId, NodeTiming>,
    /// The number of nodes, including the unreachable ones.
    pub members: usize,
}

/// Returns the current measurements. It must not block.
pub(crate) type TimingSource = Arc<dyn Fn() -> Timings + Send + Sync>;

impl Timings {
    /// The value that the fastest majority achieves; without a majority, the slowest one.
    pub(crate) fn of_majority(&self, value: impl Fn(&NodeTiming) -> Duration) -> Duration {
        let mut values: Vec<Duration> = self.nodes.values().map(value).collect();
        values.sort_unstable();
        let needed = values.get(self.members / 2).or(values.last());
        needed.copied().unwrap_or_default()
    }

    /// The sync time of the fastest majority. One slow disk of three does not raise it.
    pub fn majority_sync(&self) -> Duration {
        self.of_majority(|node| node.sync)
    }

    /// The round trip among the closest majority. One slow link of three does not raise it.
    pub fn majority_round_trip(&self) -> Duration {
        self.of_majority(|node| node.majority_round_trip)
    }

    /// Whether the disks of a majority are too slow for a smooth leadership transfer.
    pub fn has_slow_disks(&self) -> bool {
        self.majority_sync() >= SLOW_SYNC
    }

    /// The majority's round trip, as far as timeouts follow it.
    pub fn bounded_round_trip(&self) -> Duration {
        self.majority_round_trip().min(ROUND_TRIP_MAX)
    }

    /// How long a healthy election or append may show no progress; zero on fast hardware.
    ///
    /// A write waits for the sync in progress and then for its own. The longest step of an election
    /// is two writes in a row, which makes four syncs; the fifth is the margin.
    pub(crate) fn allowance(&self) -> Duration {
        let allowance = self.majority_sync().min(SYNC_MAX) * 5 + self.bounded_round_trip() * 4;
        if allowance < ALLOWANCE_MIN {
            Duration::ZERO
        } else {
            allowance
        }
    }

    /// How long a reachable leader may be out of touch with its followers and keep its term.
    pub(crate) fn leader_allowance(&self) -> Duration {
        if self.nodes.values().any(|node| node.is_busy) {
            self.allowance().max(STUCK_TIMEOUT)
        } else {
            self.allowance()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn syncs(members: usize, millis: &[u64]) -> Timings {
        let node = |ms: &u64| NodeTiming {
            sync: Duration::from_millis(*ms),
            ..NodeTiming::default()
        };
        let nodes = (1..).map(NodeId).zip(millis.iter().map(node)).collect();
        Timings { nodes, members }
    }

    #[test]
    fn allowance_follows_the_fastest_majority_within_its_bounds() {
        let allowance = |members, millis: &[u64]| syncs(members, millis).allowance().as_millis();
        assert_eq!(allowance(3, &[]), 0);
        assert_eq!(allowance(3, &[1, 19, 19]), 0);
        assert_eq!(allowance(3, &[1, 5000, 2]), 0);
        assert_eq!(allowance(3, &[1, 1000]), 5000);
        assert_eq!(allowance(5, &[1, 2, 1000, 2000, 3000]), 5000);
        assert_eq!(allowance(3, &[60_000, 60_000, 60_000]), 25_000);
    }
}
