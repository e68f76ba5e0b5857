//! A connection's part in the node's [limit on bulk publishers](crate::session::bulk_limit): a busy
//! connection obeys it, and a quiet one reports its waits. A standalone node has no such limit.

use leveret_replication::session::BULK_BYTES;

use super::Sessions;
use crate::session::bulk_limit::{DELAY_TARGET_MS, PAUSE_MS_MAX};

/// A connection is busy once it has published [`BUSY_BYTES`] more than this rate allows.
const QUIET_BYTES_PER_MS: u64 = 256;
const BUSY_BYTES: u64 = 256 << 10;
/// The longest time until a paused connection checks the limit again.
const RECHECK_MS_MAX: u64 = 20;
/// A longer wait is always reported, because a client that connects under load knows no short one.
const USUAL_MS_MAX: u64 = 100;

/// What a quiet client has waited for.
#[derive(Clone, Copy)]
pub(super) enum Awaited {
    Commit,
    Answer,
}

/// Classifies one connection by its publishes to replicated groups.
#[derive(Debug, Default)]
pub(super) struct BulkMeter {
    /// A leaky bucket of published bytes, and when it was last drained.
    level: u64,
    drained_ms: u64,
    /// The last batch was bulk publishing.
    is_bulk: bool,
    /// When a quiet connection submitted its oldest batch in flight.
    submitted_ms: Option<u64>,
    /// Under a limit: the connection's place in the line, and the latest end of its pause.
    turn: Option<(f64, u64)>,
    recheck_ms: u64,
    /// The shortest wait of each kind, which a slow link or disk causes without any load.
    shortest_ms: [Option<u64>; 2],
}

impl BulkMeter {
    fn is_busy(&mut self, now_ms: u64) -> bool {
        let elapsed = now_ms.saturating_sub(std::mem::replace(&mut self.drained_ms, now_ms));
        self.level = self.level.saturating_sub(elapsed * QUIET_BYTES_PER_MS);
        self.level > BUSY_BYTES
    }

    /// Records a batch of `bytes` that follows `in_flight` uncommitted ones.
    pub(super) fn submitted(
        &mut self,
        node: &Sessions,
        bytes: usize,
        in_flight: usize,
        now_ms: u64,
    ) {
        let is_large = bytes + in_flight >= BULK_BYTES;
        self.is_bulk = self.is_busy(now_ms) && is_large;
        self.level = (self.level + bytes as u64).min(4 * BUSY_BYTES);
        (self.turn, self.recheck_ms) = (None, 0);
        if self.is_bulk {
            let place = node.bulk_limit.lock().charge(bytes, now_ms);
            self.turn = place.map(|place| (place, now_ms + PAUSE_MS_MAX));
        } else if in_flight == 0 && !is_large {
            self.submitted_ms = Some(now_ms);
        }
    }

    /// Records the commit of the oldest batch in flight.
    #[inline]
    pub(super) fn committed(&mut self, node: &Sessions, bytes: usize, now_ms: u64) {
        if let Some(since_ms) = self.submitted_ms.take() {
            self.waited(node, Awaited::Commit, since_ms, now_ms);
        } else if self.is_bulk && node.bulk_limit.lock().committed(bytes, now_ms) {
            node.peers.subscribe_to_delays();
        }
    }

    /// Records the end of a wait for a commit or for a leader's answer.
    pub(super) fn waited(&mut self, node: &Sessions, kind: Awaited, since_ms: u64, now_ms: u64) {
        let delay_ms = now_ms.saturating_sub(since_ms);
        let shortest_ms = self.shortest_ms[kind as usize].get_or_insert(delay_ms);
        *shortest_ms = delay_ms.min(*shortest_ms);
        let usual_ms = (*shortest_ms * 3 / 2).clamp(DELAY_TARGET_MS, USUAL_MS_MAX);
        if delay_ms > usual_ms && !self.is_busy(now_ms) {
            let mut limit = node.bulk_limit.lock();
            limit.delayed(delay_ms, now_ms);
            let recipients = limit.take_recipients(now_ms);
            drop(limit);
            node.peers.send_delay(&recipients, delay_ms);
        }
    }

    /// Whether the limit applied to the connection's last batch.
    #[inline]
    pub(super) fn is_limited(&self) -> bool {
        self.turn.is_some()
    }

    /// Whether the connection waits for its turn.
    #[inline]
    pub(super) fn is_paused(&mut self, node: &Sessions) -> bool {
        let Some((place, until_ms)) = self.turn else {
            return false;
        };
        let now_ms = node.base.now_ms();
        let pause_ms = match now_ms < until_ms {
            true => node.bulk_limit.lock().pause_ms(place, now_ms),
            false => 0,
        };
        self.recheck_ms = RECHECK_MS_MAX.min(pause_ms.div_ceil(2));
        pause_ms > 0
    }

    /// When to call [`BulkMeter::is_paused`] again, or 0 if it returned `false`.
    pub(super) fn recheck_ms(&self) -> u64 {
        self.recheck_ms
    }
}
