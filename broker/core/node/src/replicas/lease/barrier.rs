//! Waits for the deliveries that peers queued before this node restored its delivery lease.
//!
//! The peers may have given those messages to other consumers since. The node sends each peer a
//! request whose response follows them, and marks its deliveries until it has all responses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct Barrier {
    is_pending: AtomicBool,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// Counts the restores, so that a late response does not pass for a new one.
    round: u64,
    /// The peers that have not responded, and whether a request to each is in flight.
    awaited: BTreeMap<u64, bool>,
}

impl Barrier {
    #[inline]
    pub(super) fn is_pending(&self) -> bool {
        self.is_pending.load(Ordering::Acquire)
    }

    /// Starts to wait for `peers`.
    pub(super) fn begin(&self, peers: &[u64]) {
        let mut inner = self.inner.lock();
        inner.round += 1;
        inner.awaited = peers.iter().map(|peer| (*peer, false)).collect();
        self.is_pending.store(true, Ordering::Release);
    }

    /// Returns the requests to send, as peer and round. Once no reachable peer is awaited, it calls
    /// `before_end` and ends the wait.
    pub(super) fn advance(&self, reachable: &[u64], before_end: impl FnOnce()) -> Vec<(u64, u64)> {
        let Inner { round, awaited } = &mut *self.inner.lock();
        awaited.retain(|peer, _| reachable.contains(peer));
        if awaited.is_empty() && self.is_pending() {
            before_end();
            self.is_pending.store(false, Ordering::Release);
        }
        let due = awaited.iter_mut().filter_map(|(peer, is_in_flight)| {
            (!std::mem::replace(is_in_flight, true)).then_some((*peer, *round))
        });
        due.collect()
    }

    /// Records the outcome of a request. The next [`Barrier::advance`] repeats one that failed.
    pub(super) fn record(&self, (peer, round): (u64, u64), is_answered: bool) {
        let mut inner = self.inner.lock();
        if inner.round == round && inner.awaited.remove(&peer).is_some() && !is_answered {
            inner.awaited.insert(peer, false);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn barrier_ends_when_each_reachable_peer_has_responded_in_its_round() {
        let barrier = Barrier::default();
        let advance = |reachable| barrier.advance(reachable, || panic!("the barrier ends early"));
        barrier.begin(&[2]);
        assert_eq!(advance(&[2]), [(2, 1)]);
        barrier.begin(&[2, 3]);
        assert_eq!(advance(&[2, 3]), [(2, 2), (3, 2)]);
        barrier.record((2, 1), true);
        assert_eq!(advance(&[2]), []);
        barrier.record((2, 2), false);
        assert_eq!(advance(&[2]), [(2, 2)]);
        barrier.record((2, 2), true);
        barrier.advance(&[2], || assert!(barrier.is_pending()));
        assert!(!barrier.is_pending());
    }
}
