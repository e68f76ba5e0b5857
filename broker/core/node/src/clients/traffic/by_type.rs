//! Splits a channel's deliveries and acknowledgements by the type of their queues.
//!
//! Only the types other than classic are counted, once per run of messages. The rest is classic.

use leveret_bytes::QueueId;
use leveret_stats::MessageStats;
use leveret_topology::QueueType;
use rustc_hash::FxHashMap;

use super::counters::{Counters, QUEUE_TYPES};

/// Indexes in [`QUEUE_TYPES`].
const CLASSIC: usize = 0;
const QUORUM: usize = 1;
const STREAM: usize = 2;
const VOLATILE: usize = QUEUE_TYPES.len() - 1;
/// The most queues without statistics of their own whose type a channel remembers.
const REMEMBERED_MAX: usize = 64 * 1024;

/// The counts since the last flush.
#[derive(Debug, Default)]
pub(super) struct ByType {
    quorum: MessageStats,
    stream: MessageStats,
    replies: u64,
    /// An acknowledgement names only the id of its queue.
    kinds: FxHashMap<QueueId, QueueType>,
}

impl ByType {
    #[inline]
    pub fn add(this: &mut Option<Box<ByType>>, kind: QueueType, stats: &MessageStats) {
        match kind {
            QueueType::Classic => {}
            QueueType::Quorum => this.get_or_insert_default().quorum.add(stats),
            QueueType::Stream => this.get_or_insert_default().stream.add(stats),
        }
    }

    pub fn add_reply(&mut self) {
        self.replies += 1;
    }

    pub fn remember(&mut self, queue: QueueId, kind: QueueType) {
        if self.kinds.len() >= REMEMBERED_MAX {
            // Most of them are deleted, and a delivery adds each of the others again.
            self.kinds = FxHashMap::default();
        }
        self.kinds.insert(queue, kind);
    }

    pub fn recall(&self, queue: QueueId) -> Option<QueueType> {
        self.kinds.get(&queue).copied()
    }

    pub fn clear(&mut self) {
        (self.quorum, self.stream, self.replies) = Default::default();
    }

    /// Adds the counts to `counters`. `all` has those of all queues.
    #[inline]
    pub fn flush(this: &mut Option<Box<ByType>>, all: &MessageStats, counters: &Counters) {
        let Some(this) = this else {
            return counters.add_of_type(CLASSIC, all);
        };
        let (all, quorum, stream) = (all.values(), this.quorum.values(), this.stream.values());
        let classic = std::array::from_fn(|at| all[at].saturating_sub(quorum[at] + stream[at]));
        let replies = MessageStats {
            deliver_no_ack: this.replies,
            ..MessageStats::default()
        };
        counters.add_of_type(CLASSIC, &MessageStats::of(classic));
        counters.add_of_type(QUORUM, &this.quorum);
        counters.add_of_type(STREAM, &this.stream);
        counters.add_of_type(VOLATILE, &replies);
        this.clear();
    }
}
