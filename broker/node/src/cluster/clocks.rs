//! Estimates the offset between this node's clock and each peer's.
//!
//! A message's age counts from when the publisher's node received it, and its entry has that time
//! by that node's clock. The leader may see it much later, if the session had no leader or the
//! leader's process was paused. So the leader must know the offset before the batch arrives. Each
//! node polls its peers' clocks, and also asks just before it announces its leaderships to a peer:
//! the response then precedes everything that the peer's sessions send.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use leveret_queue::SessionId;
use parking_lot::Mutex;

use crate::cluster::ClusterNode;
use crate::cluster::rpc::RequestKind;

/// A slower response says little about when the peer read its clock: this process may have been
/// paused.
const ROUND_TRIP_MAX_MS: u64 = 500;
/// Offsets from this size on are logged. After a leader change, queued messages expire by the new
/// leader's clock.
const SKEW_WARNING_MS: u64 = 2_000;
/// Minimum interval between two warnings about the same peer.
const WARNING_INTERVAL_MS: u64 = 600_000;

struct Offset {
    incarnation: u64,
    ahead_ms: i64,
    /// When the offset was last logged.
    warned_ms: Option<u64>,
}

/// Clock offsets by peer, in milliseconds. Each process has its own monotonic clock.
#[derive(Default)]
pub(crate) struct Clocks(Mutex<BTreeMap<u64, Offset>>);

impl Clocks {
    /// Records the clock of a process that was asked at `asked_ms`. Returns how far this node's
    /// clock is ahead if that should be logged.
    fn record(
        &self,
        process_id: SessionId,
        clock_ms: u64,
        asked_ms: u64,
        now_ms: u64,
    ) -> Option<i64> {
        let mut known = self.0.lock();
        let last = known.get(&process_id.node);
        let last = last.filter(|k| k.incarnation == process_id.incarnation);
        let is_prompt = now_ms.saturating_sub(asked_ms) <= ROUND_TRIP_MAX_MS;
        if last.is_some() && !is_prompt {
            return None;
        }
        // Assume that the response took no time, so that no message counts as older than it is.
        let ahead_ms = now_ms.wrapping_sub(clock_ms).cast_signed();
        let warned_ms = last.and_then(|k| k.warned_ms);
        let has_warned =
            warned_ms.is_some_and(|at| now_ms.saturating_sub(at) < WARNING_INTERVAL_MS);
        let warns = is_prompt && ahead_ms.unsigned_abs() >= SKEW_WARNING_MS && !has_warned;
        let now = Offset {
            incarnation: process_id.incarnation,
            ahead_ms,
            warned_ms: if warns { Some(now_ms) } else { warned_ms },
        };
        known.insert(process_id.node, now);
        warns.then_some(ahead_ms)
    }

    /// How far this node's clock is ahead of that of the process `of`.
    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        let known = self.0.lock();
        let known = known.get(&of.node)?;
        (known.incarnation == of.incarnation).then_some(known.ahead_ms)
    }
}

impl ClusterNode {
    /// How far this node's clock is ahead of that of a session's process; `None` if unknown.
    pub(crate) fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        match of == self.session {
            true => Some(0),
            false => self.clocks.ahead_ms(of),
        }
    }

    /// Encodes the response to a clock request: `clock u64, boot u64`.
    pub(crate) fn encode_clock(&self) -> Vec<u8> {
        let words = [self.now_ms(), self.session.incarnation];
        words.into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Asks a peer for its clock and records the offset.
    pub(crate) fn request_clock(self: &Arc<Self>, node: u64) {
        let (cluster, asked_ms) = (Arc::clone(self), self.now_ms());
        let on_response = move |answer: Option<Bytes>| {
            let answer = answer.as_deref().unwrap_or_default();
            if let Some((clock_ms, rest)) = answer.split_first_chunk::<8>()
                && let Some((incarnation, _)) = rest.split_first_chunk::<8>()
            {
                let process_id = SessionId {
                    node,
                    incarnation: u64::from_le_bytes(*incarnation),
                };
                let clock_ms = u64::from_le_bytes(*clock_ms);
                let now_ms = cluster.now_ms();
                if let Some(ahead_ms) = cluster
                    .clocks
                    .record(process_id, clock_ms, asked_ms, now_ms)
                {
                    tracing::warn!(
                        peer = %cluster.peer_name(node),
                        ahead_ms,
                        "clock skew between this node and a peer; messages with a TTL expire \
                         early or late after a leader change. Synchronise the hosts, then \
                         restart the node whose clock was wrong"
                    );
                }
            }
        };
        self.request(node, RequestKind::Clock, &[], Box::new(on_response));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(incarnation: u64) -> SessionId {
        SessionId {
            node: 2,
            incarnation,
        }
    }

    #[test]
    fn delayed_response_does_not_change_known_offset() {
        let clocks = Clocks::default();
        assert_eq!(clocks.ahead_ms(process(1)), None);
        clocks.record(process(1), 7_000, 10_000, 10_002);
        assert_eq!(clocks.ahead_ms(process(1)), Some(3_002));
        // This process was paused.
        clocks.record(process(1), 7_200, 10_200, 25_000);
        assert_eq!(clocks.ahead_ms(process(1)), Some(3_002));
        // The peer's machine was suspended.
        clocks.record(process(1), 17_000, 25_100, 25_101);
        assert_eq!(clocks.ahead_ms(process(1)), Some(8_101));
    }

    #[test]
    fn clock_skew_warning_is_rate_limited() {
        let clocks = Clocks::default();
        let record =
            |clock_ms, asked_ms, now_ms| clocks.record(process(1), clock_ms, asked_ms, now_ms);
        assert_eq!(record(9_000, 10_000, 10_001), None);
        // The response was delayed in the socket.
        assert_eq!(record(10_000, 11_000, 19_000), None);
        assert_eq!(record(15_000, 20_000, 20_001), Some(5_001));
        assert_eq!(record(15_200, 20_200, 20_201), None);
        let later_ms = 20_001 + WARNING_INTERVAL_MS;
        let ahead_ms = later_ms + 5_000;
        assert_eq!(record(ahead_ms, later_ms, later_ms), Some(-5_000));
    }

    #[test]
    fn offset_is_reset_when_peer_restarts() {
        let clocks = Clocks::default();
        clocks.record(process(1), 7_000, 10_000, 10_002);
        assert_eq!(clocks.ahead_ms(process(2)), None);
        // A slow response is used if nothing is known about the process.
        clocks.record(process(2), 12_000, 10_500, 11_500);
        assert_eq!(clocks.ahead_ms(process(2)), Some(-500));
        assert_eq!(clocks.ahead_ms(process(1)), None);
    }
}
