//! Frees the memory of a group's queues, a slice at a time, and reports how much they use.
//!
//! An evicted message keeps its place in the head or with its consumer, and is read back from its
//! location. A transient message gets a location in the pager for this. It keeps that location
//! until it is settled or becomes part of a run.

use leveret_bytes::QueueId;

use super::Machine;
use crate::Store;
use crate::queue::Queue;
use crate::ready::Hot;

/// Messages that one slice looks at: a few milliseconds. A queue counts as [`QUEUE_COST`] messages.
const SLICE_MESSAGES: usize = 16 * 1024;
const QUEUE_COST: usize = 8;
/// Bytes that one slice pages out.
const SLICE_BYTES: usize = 2 << 20;
/// The size of a pager record without its message, roughly.
const RECORD_BYTES: usize = 128;

/// How much [`Machine::shed`] frees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shed {
    /// Unused capacity.
    Capacity,
    /// Also the bodies of ready and unacknowledged messages. Transient ones are paged out.
    Messages,
}

/// The work that one call of [`Machine::shed`] has done.
#[derive(Default)]
struct Slice {
    seen: usize,
    paged: u64,
    paged_bytes: usize,
    evicted: usize,
    /// Messages that the pager did not take.
    refused: usize,
}

impl Slice {
    /// Drops a body from memory, after paging it out if it has no copy on disk.
    fn evict(&mut self, queue: QueueId, hot: &mut Hot, store: &dyn Store) {
        self.seen += 1;
        let Some(message) = &hot.message else { return };
        if !hot.location.is_some() {
            if self.paged_bytes >= SLICE_BYTES {
                return;
            }
            let Ok(location) = store.page_out(queue, hot.seq, message) else {
                // The disk is full. A copy at least frees the rest of the message's entry.
                self.evicted += usize::from(hot.unpin());
                self.refused += 1;
                return;
            };
            self.paged += 1;
            self.paged_bytes += RECORD_BYTES + message.encoded_len();
            hot.location = location;
        }
        hot.message = None;
        self.evicted += 1;
    }

    fn evict_all(&mut self, queue: &mut Queue, store: &dyn Store) {
        if let Some(stream) = &mut queue.stream {
            // The messages of a stream are runs already, apart from its cache.
            self.evicted += stream.forget();
            return;
        }
        let held = queue.consumers.iter_mut().flat_map(|c| c.held_mut());
        let parked = queue.parked.iter_mut().flat_map(|it| it.hot_mut());
        for hot in held.chain(parked).chain(queue.ready.hot_mut()) {
            self.evict(queue.id, hot, store);
        }
        if let paged @ 1.. = std::mem::take(&mut self.paged) {
            queue.usage.get_or_insert_default().paged += paged;
        }
        let packed = queue.ready.pack_heads(&queue.inherited);
        self.seen += packed;
        self.evicted += packed;
    }
}

impl Machine {
    /// Frees memory in some of `queues`, and removes those from the list. The caller releases the
    /// group's lock between calls. Returns how many messages were evicted.
    pub fn shed(&mut self, queues: &mut Vec<QueueId>, how: Shed, store: &dyn Store) -> usize {
        let mut slice = Slice::default();
        while slice.seen < SLICE_MESSAGES
            && let Some(id) = queues.pop()
        {
            slice.seen += QUEUE_COST;
            if how != Shed::Capacity
                && let shared @ 1.. = self.evict_shared(id, store)
            {
                queues.push(id);
                return slice.evicted + shared;
            }
            let before = (slice.evicted, slice.refused);
            let Some(queue) = self.queues.get_unrecorded(id) else {
                continue;
            };
            if how != Shed::Capacity {
                let (_, writes) = queue.disk_messages();
                slice.evict_all(queue, store);
                self.totals.disk_writes += queue.disk_messages().1 - writes;
            }
            queue.ready.shrink();
            queue.consumers.iter_mut().for_each(|c| c.shrink());
            if queue.returns.is_empty() {
                queue.returns = Default::default();
            }
            if (slice.evicted, slice.refused) != before {
                // The next pass may free more.
                self.queues.record(id);
            }
            if slice.paged_bytes >= SLICE_BYTES {
                queues.push(id);
                break;
            }
        }
        slice.evicted
    }

    /// Frees the capacity that deleted queues left behind, and lists the queues for
    /// [`Machine::shed`].
    pub fn begin_shed(&mut self) -> Vec<QueueId> {
        self.shrink_tables();
        self.queues.keys().copied().collect()
    }

    /// The memory of the queues, their consumers and their lists of single messages. Bodies and the
    /// index of messages on disk are not included.
    pub fn memory_bytes(&self) -> usize {
        self.queues.values().map(|queue| queue.memory_bytes()).sum()
    }
}
