//! Keeps a large message in memory once, however often a node receives it or reads it from disk.

use std::hash::BuildHasher;
use std::sync::LazyLock;

use leveret_queue::Message;
use leveret_queue::entry::WeakMessage;
use parking_lot::Mutex;
use rustc_hash::{FxBuildHasher, FxHashMap};

/// Messages of this size and larger are shared.
pub const SHARED_BYTES_MIN: usize = 32 << 10;

/// Bytes at each end of a message that select the candidate for a full comparison.
const SAMPLE_BYTES: usize = 512;

/// A hash of both ends of an op.
#[inline]
pub fn sample(op: &[u8]) -> u64 {
    FxBuildHasher.hash_one((op.get(..SAMPLE_BYTES), op.rchunks(SAMPLE_BYTES).next()))
}

/// The large messages that a node has received from leaders and still holds.
#[derive(Debug, Default)]
pub struct ReceivedBodies(Mutex<Known>);

#[derive(Debug, Default)]
struct Known {
    by_sample: FxHashMap<u64, WeakMessage>,
    /// The size of `by_sample` at which freed messages are removed from it.
    prune_at: usize,
}

impl ReceivedBodies {
    /// Replaces a large message by an identical one that is still in memory.
    #[inline]
    pub fn share(&self, message: &mut Message) {
        if message.op_bytes().len() >= SHARED_BYTES_MIN {
            self.share_large(message);
        }
    }

    fn share_large(&self, message: &mut Message) {
        let op = message.op_bytes();
        let sample = sample(op);
        let earlier = self.0.lock().by_sample.get(&sample).cloned();
        match earlier.and_then(|earlier| earlier.upgrade()) {
            Some(earlier) if earlier.op_bytes() == op => *message = earlier,
            _ => {
                let mut known = self.0.lock();
                if known.by_sample.len() >= known.prune_at {
                    known.by_sample.retain(|_, held| held.upgrade().is_some());
                    known.prune_at = 2 * known.by_sample.len() + 64;
                }
                known.by_sample.insert(sample, message.downgrade());
            }
        }
    }
}

/// Replaces a large message that was read from disk by an identical one that is still in memory.
/// Each queue of a fanout reads the message by itself.
#[inline]
pub(crate) fn share_read(message: &mut Message) {
    static READ: LazyLock<ReceivedBodies> = LazyLock::new(ReceivedBodies::default);
    if message.encoded_len() >= SHARED_BYTES_MIN && message.chunk_of_view().is_none() {
        READ.share(message);
    }
}
