//! The delivery lease: the time for which no other node redelivers what this node's consumers hold.
//!
//! Peers requeue those messages once a majority has not heard from this node for the failure
//! detector's timeout. The lease ends earlier: `METADATA_LEASE` after the last poll that a majority answered.
//!
//! A leader also requeues the messages if only its own link to this node is broken. The lease for
//! its groups therefore needs its answers too. Each session derives its own lease from that period.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::NodeId;
use leveret_cluster::timeouts::METADATA_LEASE;
use leveret_replication::LeasePeriod;
use litemap::LiteMap;
use parking_lot::Mutex;

/// The delivery lease of one node. All times are those of [`Base::now_ms`](crate::Base::now_ms).
#[derive(Default)]
pub struct DeliveryLease {
    /// Zero while the lease cannot expire: before the first poll, and on the only voter.
    until_ms: AtomicU64,
    /// Per peer, the send time of the latest poll that it answered.
    answered: Mutex<LiteMap<NodeId, u64>>,
}

impl DeliveryLease {
    /// Whether peers may have redelivered the messages of this node's consumers.
    #[inline]
    pub fn has_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.until_ms.load(Ordering::Acquire))
    }

    /// Records that `node` answered the poll sent at `asked_ms`; the node itself answers each poll
    /// at once. Calls `before_restore` before an expired lease becomes valid again.
    pub fn renew(
        &self,
        peers: &Peers<'_>,
        (node, asked_ms): (NodeId, u64),
        now_ms: impl FnOnce() -> u64,
        before_restore: impl FnOnce(),
    ) {
        let mut answered = self.answered.lock();
        let last = answered.entry(node).or_default();
        *last = asked_ms.max(*last);
        let time = |node: &NodeId| answered.get(node).copied().unwrap_or(0);
        let mut times: Vec<u64> = peers.voters.iter().map(time).collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        let Some(majority_ms) = times.get(times.len() / 2).filter(|ms| **ms > 0) else {
            return;
        };
        let until_ms = self.until_ms.load(Ordering::Acquire);
        let next_ms = majority_ms + METADATA_LEASE.as_millis() as u64;
        let now_ms = now_ms();
        if self.has_expired(now_ms) {
            if next_ms <= now_ms || peers.reachable.iter().any(|peer| time(peer) < until_ms) {
                return;
            }
            before_restore();
        }
        let is_alone =
            peers.voters.len() == 1 && peers.voters.contains(&node) && peers.reachable.is_empty();
        let next_ms = if is_alone { 0 } else { next_ms.max(until_ms) };
        self.until_ms.store(next_ms, Ordering::Release);
    }
}

/// Answers that arrive within this time of each other belong to one burst.
const BURST_MS: u64 = 20;

/// The latest gapless periods of the node's lease and of each peer's answers.
#[derive(Default)]
pub(super) struct Periods {
    /// When the node's lease was last restored.
    restored_ms: u64,
    peers: LiteMap<NodeId, LeasePeriod>,
    /// Per peer, the consecutive answers that came too late to extend its period.
    gaps: LiteMap<NodeId, u32>,
}

impl Periods {
    /// Records that `node` answered the poll sent at `asked_ms`, and renews `lease`. Returns how
    /// many of its answers in a row have begun a period that the next one could not extend.
    pub(super) fn renew(
        &mut self,
        lease: &DeliveryLease,
        peers: &Peers<'_>,
        (node, asked_ms): (NodeId, u64),
        now_ms: u64,
    ) -> u32 {
        lease.renew(
            peers,
            (node, asked_ms),
            || now_ms,
            || self.restored_ms = now_ms,
        );
        let period = self.peers.entry(node).or_default();
        let gaps = self.gaps.entry(node).or_default();
        if period.until_ms > now_ms {
            *gaps = 0;
        } else {
            // A peer that was paused answers many polls at once, which counts as one gap.
            *gaps = gaps.saturating_add(u32::from(now_ms >= period.since_ms + BURST_MS));
            period.since_ms = now_ms;
        }
        period.until_ms = period
            .until_ms
            .max(asked_ms + METADATA_LEASE.as_millis() as u64);
        *gaps
    }

    /// The period for the groups that `peer` leads, or with `None` for those that this node leads.
    pub(super) fn of_leader(&self, lease: &DeliveryLease, peer: Option<NodeId>) -> LeasePeriod {
        let until_ms = match lease.until_ms.load(Ordering::Acquire) {
            0 => u64::MAX,
            until_ms => until_ms,
        };
        let answers = peer.map(|peer| self.peers.get(&peer).copied().unwrap_or_default());
        LeasePeriod {
            since_ms: answers
                .map_or(0, |period| period.since_ms)
                .max(self.restored_ms),
            until_ms: answers.map_or(until_ms, |period| period.until_ms.min(until_ms)),
        }
    }
}

/// The other nodes, as the lease's node sees them.
pub struct Peers<'a> {
    /// The voters of the metadata group.
    pub voters: &'a BTreeSet<NodeId>,
    /// The reachable nodes, without this one.
    pub reachable: &'a [NodeId],
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Node 1 polls at `now_ms`, and `answering` answer at once. Returns the number of restores.
    fn poll(lease: &DeliveryLease, reachable: &[NodeId], answering: &[NodeId], now_ms: u64) -> u32 {
        let voters = &BTreeSet::from([1, 2, 3].map(NodeId));
        let mut restores = 0;
        for node in [NodeId(1)].iter().chain(answering) {
            lease.renew(
                &Peers { voters, reachable },
                (*node, now_ms),
                || now_ms,
                || restores += 1,
            );
        }
        restores
    }

    #[test]
    fn lease_stays_valid_while_a_majority_answers() {
        let lease = DeliveryLease::default();
        assert!(!lease.has_expired(1000));
        for now_ms in (1000..9000).step_by(200) {
            assert_eq!(poll(&lease, &[2, 3].map(NodeId), &[NodeId(2)], now_ms), 0);
            assert!(!lease.has_expired(now_ms + 200));
        }
    }

    #[test]
    fn broken_link_to_a_leader_ends_the_period_of_its_groups_only() {
        let (lease, mut periods) = (DeliveryLease::default(), Periods::default());
        let voters = &BTreeSet::from([1, 2, 3].map(NodeId));
        let reachable = &[2, 3].map(NodeId)[..];
        let mut poll = |answering: &[NodeId], now_ms| {
            for node in answering {
                periods.renew(
                    &lease,
                    &Peers { voters, reachable },
                    (*node, now_ms),
                    now_ms,
                );
            }
            let of_leaders = [2, 3].map(|peer| periods.of_leader(&lease, Some(NodeId(peer))));
            of_leaders.map(|period| (period.since_ms, period.until_ms))
        };
        assert_eq!(
            poll(&[1, 2, 3].map(NodeId), 1000),
            [(1000, 1800), (1000, 1800)]
        );
        assert_eq!(
            poll(&[1, 2].map(NodeId), 1500),
            [(1000, 2300), (1000, 1800)]
        );
        assert_eq!(
            poll(&[1, 2, 3].map(NodeId), 2000),
            [(1000, 2800), (2000, 2800)]
        );
    }

    #[test]
    fn expired_lease_is_restored_once_every_reachable_peer_has_answered() {
        let lease = DeliveryLease::default();
        poll(&lease, &[2, 3].map(NodeId), &[2, 3].map(NodeId), 1000);
        assert_eq!(poll(&lease, &[], &[], 1500), 0);
        assert!(lease.has_expired(1000 + METADATA_LEASE.as_millis() as u64));
        assert_eq!(poll(&lease, &[2, 3].map(NodeId), &[NodeId(2)], 5000), 0);
        assert!(lease.has_expired(5000));
        assert_eq!(
            poll(&lease, &[2, 3].map(NodeId), &[2, 3].map(NodeId), 5100),
            1
        );
        assert!(!lease.has_expired(5100));
    }
}
