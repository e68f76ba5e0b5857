//! The state of a session's QoS 2 transfers, in both directions (section 4.3.3).
//!
//! A persistent session stores it before the client sees any consequence of a change.

use std::collections::BTreeMap;

use leveret_bytes::QueueId;

/// The token of a message that all of its queues have, or that cannot come again.
pub(crate) const ROUTED: u64 = 0;
/// The token of a refused message of a clean version 3 session. Its resends are ignored, since the
/// queues that have the message would not recognise them.
pub(crate) const WITHHELD: u64 = u64::MAX;
/// Replaces the sequence number of a delivery once PUBREL is sent.
pub(crate) const RELEASED: u64 = 0;
/// Limit on the ranges of `settled`. Only gaps in a queue's numbers keep ranges apart.
const RANGES_MAX: usize = 256;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Progress {
    /// The client's packet ids that await PUBREL, with the tokens of their messages.
    pub received: BTreeMap<u16, u64>,
    /// The broker's packet ids that await PUBREC or PUBCOMP, with their sequence numbers.
    pub sent: BTreeMap<u16, u64>,
    /// The id of the queue to which the sequence numbers belong.
    queue: QueueId,
    /// The first and last sequence numbers of ranges that the client has. The queue may bring them
    /// back, because its acks commit separately.
    settled: Vec<[u64; 2]>,
    /// The highest of them that was sent with QoS 2.
    last_exact: u64,
    /// A change awaits the next save.
    pub is_changed: bool,
}

impl Progress {
    /// Returns `true` if the sequence numbers were those of another queue.
    pub fn follow_queue(&mut self, queue: QueueId) -> bool {
        let is_other = std::mem::replace(&mut self.queue, queue) != queue;
        if is_other {
            (self.settled, self.last_exact) = (Vec::new(), 0);
        }
        is_other
    }

    pub fn is_settled(&self, seq: u64) -> bool {
        self.settled
            .iter()
            .any(|[first, last]| (*first..=*last).contains(&seq))
    }

    /// Records that the client has received a message with QoS 2.
    pub fn settle_exact(&mut self, seq: u64) {
        self.last_exact = self.last_exact.max(seq);
        self.settle(seq);
    }

    /// Records any other settled message, which only joins the ranges.
    #[inline]
    pub fn settle(&mut self, seq: u64) {
        if self.last_exact == 0 || seq == 0 {
            return;
        }
        let at = self.settled.partition_point(|[first, _]| *first < seq);
        self.settled.insert(at, [seq, seq]);
        self.settled.dedup_by(|next, kept| {
            let touches = next[0] <= kept[1].saturating_add(1);
            if touches {
                kept[1] = kept[1].max(next[1]);
            }
            touches
        });
        self.settled
            .drain(..self.settled.len().saturating_sub(RANGES_MAX));
    }

    /// The queue, the lengths of `received` and `sent`, and then the pairs of both and of `settled`.
    pub fn encode(&self) -> Vec<u64> {
        let mut words = vec![
            self.queue.0,
            self.received.len() as u64,
            self.sent.len() as u64,
        ];
        let pairs = self.received.iter().chain(&self.sent);
        words.extend(pairs.flat_map(|(id, value)| [u64::from(*id), *value]));
        // A standalone node that restarts reuses the numbers of its last transient messages.
        let kept = self
            .settled
            .iter()
            .filter(|[first, _]| *first <= self.last_exact);
        words.extend(kept.flat_map(|[first, last]| [*first, self.last_exact.min(*last)]));
        words
    }

    pub fn decode(words: &[u64]) -> Progress {
        let [queue, received, sent, pairs @ ..] = words else {
            return Progress::default();
        };
        let mut pairs = pairs.as_chunks::<2>().0.iter().copied();
        let mut ids = |count: &u64| {
            pairs
                .by_ref()
                .take(*count as usize)
                .map(|[id, value]| (id as u16, value))
                .collect()
        };
        let (received, sent) = (ids(received), ids(sent));
        let settled: Vec<_> = pairs.collect();
        Progress {
            received,
            sent,
            queue: QueueId(*queue),
            last_exact: settled.last().map_or(0, |[_, last]| *last),
            settled,
            is_changed: false,
        }
    }
}
