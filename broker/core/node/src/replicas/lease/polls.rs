//! Remembers which nodes have polled for a metadata lease, here or on a peer.

use std::collections::BTreeSet;

use leveret_bytes::NodeId;
use leveret_cluster::timeouts::METADATA_LEASE;
use litemap::LiteMap;

const LEASE_MS: u64 = METADATA_LEASE.as_millis() as u64;
/// Peers answer a removed node until they too have applied its removal.
const REMOVED_MS: u64 = 2 * LEASE_MS;

#[derive(Clone, Copy)]
struct Series {
    /// The first poll after a gap in which the lease could expire.
    first_ms: u64,
    last_ms: u64,
}

#[derive(Default)]
pub(super) struct Polls {
    direct: LiteMap<NodeId, Series>,
    /// When a peer last reported each node's poll.
    reported_ms: LiteMap<NodeId, u64>,
    /// The removal time of each node that metadata changes still waited for.
    removed_ms: LiteMap<NodeId, u64>,
}

impl Polls {
    /// Records a poll by `node`. Returns whether it has just returned, so that peers may not know.
    pub(super) fn record(&mut self, node: NodeId, now_ms: u64) -> bool {
        let series = self
            .direct
            .get(&node)
            .filter(|it| now_ms < it.last_ms + LEASE_MS);
        let (first_ms, last_ms) = (series.map_or(now_ms, |it| it.first_ms), now_ms);
        self.direct.insert(node, Series { first_ms, last_ms });
        now_ms < first_ms + LEASE_MS
    }

    pub(super) fn record_report(&mut self, node: NodeId, now_ms: u64) {
        self.reported_ms.retain(|_, ms| now_ms <= *ms + LEASE_MS);
        self.reported_ms.insert(node, now_ms);
    }

    pub(super) fn record_removal(&mut self, node: NodeId, now_ms: u64) {
        self.removed_ms.retain(|_, ms| now_ms <= *ms + REMOVED_MS);
        self.removed_ms.insert(node, now_ms);
    }

    pub(super) fn last_ms(&self, node: NodeId) -> Option<u64> {
        Some(self.direct.get(&node)?.last_ms)
    }

    /// The nodes that may hold a lease from a reported poll, or from before they left `members`.
    pub(super) fn holders(&self, members: &[NodeId], now_ms: u64) -> BTreeSet<NodeId> {
        let reported = self
            .reported_ms
            .iter()
            .filter(|(_, ms)| now_ms <= *ms + LEASE_MS);
        let mut holders = self.removed(members, now_ms);
        holders.extend(reported.map(|it| *it.0));
        holders
    }

    /// The nodes that may hold a lease from before they left `members`, as far as this node has
    /// seen it itself. A report is not passed on, so two nodes cannot keep it alive.
    pub(super) fn removed(&self, members: &[NodeId], now_ms: u64) -> BTreeSet<NodeId> {
        let polled = self.direct.iter().map(|(node, it)| (node, &it.last_ms));
        let removed = polled
            .filter(|(node, _)| !members.contains(node))
            .chain(&self.removed_ms)
            .filter(|(_, ms)| now_ms <= *ms + REMOVED_MS);
        removed.map(|it| *it.0).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_are_news_for_one_lease_after_a_gap() {
        let mut polls = Polls::default();
        let news = [1000, 1400, 1800, 2200, 3000].map(|ms| polls.record(NodeId(2), ms));
        assert_eq!(news, [true, true, false, false, true]);
    }

    #[test]
    fn removed_and_reported_nodes_hold_a_lease_for_a_bounded_time() {
        let mut polls = Polls::default();
        polls.record(NodeId(2), 1000);
        polls.record(NodeId(3), 1000);
        polls.record_report(NodeId(4), 1000);
        polls.record_removal(NodeId(5), 1000);
        let holders = |ms| Vec::from_iter(polls.holders(&[2, 4].map(NodeId), ms));
        assert_eq!(holders(1000 + LEASE_MS), [3, 4, 5].map(NodeId));
        assert_eq!(
            Vec::from_iter(polls.removed(&[NodeId(2)], 1000)),
            [3, 5].map(NodeId)
        );
        assert_eq!(holders(1001 + LEASE_MS), [3, 5].map(NodeId));
        assert!(holders(1001 + 2 * LEASE_MS).is_empty());
    }
}
