//! Estimates the offset between this node's clock and each peer's.
//!
//! A message's age counts from when the publisher's node received it, and its entry has that time
//! by that node's clock. The leader may see it much later, if the session had no leader or the
//! leader's process was paused. So the leader must know the offset before the batch arrives. Each
//! node polls its peers' clocks, and also asks just before it announces its leaderships to a peer:
//! the response then precedes everything that the peer's sessions send.
//!
//! The same responses carry the peers' queue times, from which this node takes the majority's.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::ids::Boot;
use leveret_queue::SessionId;
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::Base;
use crate::base::clock::timeline::{Basis, PeerTime, difference};
use crate::base::clock::wall_ms;
use crate::replicas::groups::Groups;
use crate::replicas::rpc::{Answer, PeerRpc, requests};

/// A slower response says little about when the peer read its clock: this process may have been
/// paused.
const ROUND_TRIP_MAX_MS: u64 = 500;
/// A peer's queue time counts for this long after it was requested.
const TIME_VALID_MS: u64 = 2_000;
/// A starting node asks for its peers' clocks at intervals that double between these bounds.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(5);
const LAST_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Differences between the hosts' clocks are logged from this size on.
const SKEW_WARNING_MS: u64 = 2_000;
/// Minimum interval between two warnings about the same peer.
const WARNING_INTERVAL_MS: u64 = 600_000;

requests! {
    /// Asks for the node's clocks.
    struct ReadClocks {} -> ClockReading = CLOCK, Urgent;
}

/// A node's clocks: these fields as `u64`, little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClockReading {
    steady_ms: u64,
    boot: Boot,
    pub wall_ms: u64,
    queue_ms: u64,
    doubt_ms: u64,
    basis: Basis,
}

impl Answer for ClockReading {
    fn encode(self) -> Vec<u8> {
        let words = [
            self.steady_ms,
            self.boot.0,
            self.wall_ms,
            self.queue_ms,
            self.doubt_ms,
            self.basis as u64,
        ];
        words.map(u64::to_le_bytes).concat()
    }

    fn decode(bytes: Bytes) -> Option<ClockReading> {
        let word = |at: usize| bytes.as_chunks().0.get(at).copied().map(u64::from_le_bytes);
        Some(ClockReading {
            steady_ms: word(0)?,
            boot: Boot(word(1)?),
            wall_ms: word(2)?,
            queue_ms: word(3)?,
            doubt_ms: word(4)?,
            basis: match word(5)? {
                1 => Basis::Estimated,
                2 => Basis::Measured,
                3 => Basis::Agreed,
                _ => Basis::HostClock,
            },
        })
    }
}

struct PeerClock {
    boot: Boot,
    /// This node's steady time minus the peer's.
    ahead_ms: i64,
    time: PeerTime,
    asked_ms: u64,
    /// When the skew between the hosts was last logged.
    warned_ms: Option<u64>,
}

/// The peers' clocks. Each process has its own steady time.
#[derive(Default)]
struct Clocks(Mutex<LiteMap<NodeId, PeerClock>>);

impl Clocks {
    /// Records the response of a node that was asked at `asked_ms`. Returns how far this host's
    /// clock, `wall_ms`, is ahead if that should be logged.
    fn record(
        &self,
        node: NodeId,
        response: ClockReading,
        (asked_ms, now_ms): (u64, u64),
        wall_ms: u64,
    ) -> Option<i64> {
        let mut known = self.0.lock();
        let last = known.get(&node).filter(|last| last.boot == response.boot);
        let is_prompt = now_ms.saturating_sub(asked_ms) <= ROUND_TRIP_MAX_MS;
        let skew_ms = difference(wall_ms, response.wall_ms);
        let warned_ms = last.and_then(|k| k.warned_ms);
        let has_warned =
            warned_ms.is_some_and(|at| now_ms.saturating_sub(at) < WARNING_INTERVAL_MS);
        let warns = is_prompt && skew_ms.unsigned_abs() >= SKEW_WARNING_MS && !has_warned;
        let shift_ms = |own_ms| difference(response.queue_ms, own_ms);
        let peer = PeerClock {
            boot: response.boot,
            ahead_ms: match last {
                Some(last) if !is_prompt => last.ahead_ms,
                // Assume that the response took no time, so that no message counts as older than
                // it is.
                _ => difference(now_ms, response.steady_ms),
            },
            time: PeerTime {
                shift_ms: (shift_ms(now_ms), shift_ms(asked_ms)),
                doubt_ms: response.doubt_ms,
                basis: response.basis,
            },
            asked_ms,
            warned_ms: if warns { Some(now_ms) } else { warned_ms },
        };
        known.insert(node, peer);
        warns.then_some(skew_ms)
    }

    /// How far this node's clock is ahead of that of the process `of`.
    fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        let known = self.0.lock();
        let known = known.get(&of.node)?;
        (known.boot == Boot(of.boot)).then_some(known.ahead_ms)
    }

    /// The queue times of those of `nodes` that have answered recently.
    fn times(&self, nodes: &BTreeSet<NodeId>, now_ms: u64) -> Vec<PeerTime> {
        let known = self.0.lock();
        let peers = nodes.iter().filter_map(|node| known.get(node));
        let recent = peers.filter(|peer| now_ms.saturating_sub(peer.asked_ms) <= TIME_VALID_MS);
        recent.map(|peer| peer.time).collect()
    }
}

/// Polls the clocks of the peers.
pub(crate) struct PeerClocks {
    base: Arc<Base>,
    groups: Arc<Groups>,
    rpc: Arc<PeerRpc>,
    clocks: Clocks,
}

impl PeerClocks {
    pub(crate) fn new(base: Arc<Base>, groups: Arc<Groups>, rpc: Arc<PeerRpc>) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            rpc,
            clocks: Clocks::default(),
        })
    }

    /// Compares this node's queue time with that of the voters.
    pub(crate) fn agree_on_time(&self) {
        let voters = self.groups.voters();
        let times = self.clocks.times(&voters, self.base.now_ms());
        let is_voter = voters.contains(&self.groups.id());
        self.base.queue_time.agree(&times, is_voter, voters.len());
    }

    /// Waits until this node has compared its queue time with that of the voters. Until then, a new
    /// node has only its host's clock, by which the cluster's messages may have expired.
    pub(crate) async fn await_agreed_time(self: &Arc<Self>) {
        let is_agreed = || {
            self.agree_on_time();
            self.base.queue_time.report().1 == Basis::Agreed
        };
        let mut pause = FIRST_POLL_INTERVAL;
        while !is_agreed() {
            let mut peers = self.groups.voters();
            peers.remove(&self.groups.id());
            peers.into_iter().for_each(|node| self.request_clock(node));
            tokio::time::sleep(pause).await;
            pause = LAST_POLL_INTERVAL.min(2 * pause);
        }
    }

    /// How far this node's clock is ahead of that of a session's process; `None` if unknown.
    pub(crate) fn ahead_ms(&self, of: SessionId) -> Option<i64> {
        if of == self.groups.session_id() {
            Some(0)
        } else {
            self.clocks.ahead_ms(of)
        }
    }

    /// Encodes the response to a clock request.
    pub(crate) fn read(&self) -> ClockReading {
        let ((clock, basis), steady_ms) = (self.base.queue_time.report(), self.base.now_ms());
        ClockReading {
            steady_ms,
            boot: Boot(self.groups.session_id().boot),
            wall_ms: wall_ms(),
            queue_ms: clock.to_queue(steady_ms),
            doubt_ms: clock.doubt_ms,
            basis,
        }
    }

    /// Asks a peer for its clock and records the offset.
    pub(crate) fn request_clock(self: &Arc<Self>, node: NodeId) {
        let (this, asked_ms) = (Arc::clone(self), self.base.now_ms());
        self.rpc.send(node, &ReadClocks {}, move |reading| {
            if let Some(reading) = reading {
                this.record_response(node, asked_ms, reading);
            }
        });
    }

    /// Records the clock of a peer that was asked at `asked_ms`.
    pub(crate) fn record_response(&self, node: NodeId, asked_ms: u64, response: ClockReading) {
        let round_trip = (asked_ms, self.base.now_ms());
        if let Some(ahead_ms) = self.clocks.record(node, response, round_trip, wall_ms()) {
            tracing::warn!(
                peer = %self.rpc.peer_name(node),
                ahead_ms,
                "clock skew between this node and a peer; timestamps and the validity of \
                 certificates and tokens differ between them. Synchronise the hosts' clocks"
            );
        }
        self.agree_on_time();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(boot: u64) -> SessionId {
        SessionId {
            node: NodeId(2),
            boot,
        }
    }

    /// Records the response of a peer whose three clocks agree.
    fn record(
        clocks: &Clocks,
        boot: u64,
        clock_ms: u64,
        asked_ms: u64,
        now_ms: u64,
    ) -> Option<i64> {
        let words = [clock_ms, boot, clock_ms, clock_ms, 0, 0];
        let response = ClockReading::decode(words.map(u64::to_le_bytes).concat().into()).unwrap();
        assert_eq!(
            ClockReading::decode(response.encode().into()),
            Some(response)
        );
        clocks.record(NodeId(2), response, (asked_ms, now_ms), now_ms)
    }

    #[test]
    fn delayed_response_does_not_change_known_offset() {
        let clocks = Clocks::default();
        assert_eq!(clocks.ahead_ms(process(1)), None);
        record(&clocks, 1, 7_000, 10_000, 10_002);
        assert_eq!(clocks.ahead_ms(process(1)), Some(3_002));
        // This process was paused.
        record(&clocks, 1, 7_200, 10_200, 25_000);
        assert_eq!(clocks.ahead_ms(process(1)), Some(3_002));
        // The peer's machine was suspended.
        record(&clocks, 1, 17_000, 25_100, 25_101);
        assert_eq!(clocks.ahead_ms(process(1)), Some(8_101));
    }

    #[test]
    fn clock_skew_warning_is_rate_limited() {
        let clocks = Clocks::default();
        let record = |clock_ms, asked_ms, now_ms| record(&clocks, 1, clock_ms, asked_ms, now_ms);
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
        record(&clocks, 1, 7_000, 10_000, 10_002);
        assert_eq!(clocks.ahead_ms(process(2)), None);
        // A slow response is used if nothing is known about the process.
        record(&clocks, 2, 12_000, 10_500, 11_500);
        assert_eq!(clocks.ahead_ms(process(2)), Some(-500));
        assert_eq!(clocks.ahead_ms(process(1)), None);
    }
}
