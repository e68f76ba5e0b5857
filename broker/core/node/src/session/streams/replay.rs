//! A replay: a reader that is behind takes blocks from this node's replica in place of deliveries.
//!
//! The reader's consumer stays attached, and its full inbox stops the deliveries. A replay may end
//! after any message, because the stream then delivers the following ones.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Poll, ready};

use leveret_body_store::{Block, BlockRequest};
use leveret_bytes::Location;
use leveret_queue::{Message, Seq};
use parking_lot::Mutex;

use crate::Subscription;
use crate::queues::streams::{has_lease, local_run, skip_replayed};
use crate::session::ClientSession;

/// The bytes of the journal in one block, and the same while the node's blocks exceed their limit.
const BLOCK_BYTES: u64 = 512 << 10;
const SMALL_BLOCK_BYTES: u64 = 64 << 10;
/// While a node's blocks have this many bytes, a reader that has to wait gives its block up.
const NODE_BYTES_MAX: usize = 16 << 20;
/// While they have this many, no reader gets its following block in advance.
const FOLLOWING_BYTES_MAX: usize = 12 << 20;
/// A replay that has met cold data keeps this many bytes of the journal requested ahead of it.
const AHEAD_BYTES: u64 = 8 << 20;
/// It renews the request after this many bytes.
const AHEAD_STEP_BYTES: u64 = 1 << 20;
/// A block pays for its system calls and its report with this many bytes of messages.
const BLOCK_COST_BYTES: usize = 32 << 10;
/// One byte of messages pays for reading this many bytes of records.
const RECORD_BYTES_PER_BYTE: usize = 8;
/// Limit on [`Replay::balance`].
const BALANCE_MAX: usize = 512 << 10;

/// The result of a read on a reader thread.
type Load = Arc<Mutex<Poll<Option<Arc<Block>>>>>;

/// Returns a pending read, and the function that completes it and wakes the connection.
fn new_load(client: &ClientSession) -> (Load, impl FnOnce(Option<Arc<Block>>) + Send + use<>) {
    let load = Arc::new(Mutex::new(Poll::Pending));
    let result = Arc::downgrade(&load);
    let outbox = Arc::clone(&client.outbox);
    let complete = move |block| {
        if let Some(result) = result.upgrade() {
            *result.lock() = Poll::Ready(block);
            outbox.wake();
        }
    };
    (load, complete)
}

/// A block's share of the bytes of all blocks of the node.
#[derive(Debug)]
struct Counted {
    bytes: usize,
    node_bytes: Arc<AtomicUsize>,
}

impl Counted {
    fn new(bytes: usize, node_bytes: &Arc<AtomicUsize>) -> Counted {
        node_bytes.fetch_add(bytes, Ordering::Relaxed);
        let node_bytes = Arc::clone(node_bytes);
        Counted { bytes, node_bytes }
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The block whose messages the reader has.
#[derive(Debug)]
struct Current {
    /// The number and the record after its last message.
    end: (Seq, Location),
    /// Other replays find the block while it is held.
    _block: Arc<Block>,
    _counted: Counted,
}

/// The block after the current one, which a reader thread takes from the page cache meanwhile.
#[derive(Debug)]
struct Following {
    load: Load,
    /// Set by the thread when it begins to read, or by the replay when it withdraws the request.
    /// The threads may all be waiting for the disk, so a replay waits only for a read that has begun.
    is_claimed: Arc<AtomicBool>,
    _counted: Counted,
}

impl Following {
    /// The block; `None` if it was not cached, or if no thread has begun to read it.
    fn take(&self) -> Poll<Option<Arc<Block>>> {
        if self.is_claimed.swap(true, Ordering::AcqRel) {
            std::mem::replace(&mut *self.load.lock(), Poll::Pending)
        } else {
            Poll::Ready(None)
        }
    }

    fn is_being_read(&self) -> bool {
        self.is_claimed.load(Ordering::Acquire) && self.load.lock().is_pending()
    }
}

impl Drop for Following {
    fn drop(&mut self) {
        self.is_claimed.store(true, Ordering::Release);
    }
}

#[derive(Debug)]
pub(super) struct Replay {
    consumer: Subscription,
    /// The reader is the active member of a consumer group.
    is_member: bool,
    /// The messages that the reader has read so far.
    pub seqs: Range<Seq>,
    /// The record of the next message, or an earlier one.
    position: Location,
    current: Option<Current>,
    /// The result of the read that a reader thread does.
    loading: Option<Load>,
    following: Option<Following>,
    /// The requested bytes after `position`, once a block was not in the page cache.
    ahead_bytes: Option<u64>,
    /// The bytes by which recent blocks exceeded their cost. The replay ends at 0, because
    /// deliveries are cheaper for a sparse stream and at a stream's end.
    balance: usize,
}

impl Replay {
    pub fn new(consumer: &Subscription, seq: Seq, is_member: bool) -> Replay {
        Replay {
            consumer: consumer.clone(),
            is_member,
            seqs: seq..seq,
            position: Location::NONE,
            current: None,
            loading: None,
            following: None,
            ahead_bytes: None,
            balance: BALANCE_MAX,
        }
    }

    /// Whether the replay has ended because its blocks had too few messages.
    pub fn is_sparse(&self) -> bool {
        self.balance == 0
    }

    /// Whether a reader thread has yet to finish the next block. It then wakes the connection.
    pub fn is_loading(&self) -> bool {
        let following = self.following.as_ref().filter(|_| self.current.is_none());
        let is_pending = |result: &Load| result.lock().is_pending();
        self.loading.as_ref().is_some_and(is_pending)
            || following.is_some_and(Following::is_being_read)
    }

    /// Gives the current block up if the node is short of memory. The caller then drops the block's
    /// unread messages, which a later block has again.
    pub fn gives_up_block(&mut self, client: &ClientSession) -> bool {
        let gives_up = self.current.take_if(|_| is_tight(client)).is_some();
        self.following.take_if(|_| gives_up);
        gives_up
    }

    /// The messages that follow [`Replay::seqs`], or `None` if the replay has to end.
    pub fn next_block(&mut self, client: &ClientSession) -> Poll<Option<Vec<(Seq, Message)>>> {
        let queues = &client.parts.queues;
        if let Some(finished) = self.current.take() {
            debug_assert_eq!(self.seqs.end, finished.end.0);
            self.position = finished.end.1;
            skip_replayed(queues, &self.consumer, self.seqs.clone(), client.now_ms);
        }
        // A member that is cut off from the leader does not learn that it has been replaced.
        if self.is_sparse() || self.is_member && !has_lease(queues, &self.consumer, client.now_ms) {
            return Poll::Ready(None);
        }
        if let Some(following) = &self.following {
            let block = ready!(following.take());
            self.following = None;
            if let Some(block) = block {
                return Poll::Ready(self.begin(block, client));
            }
        }
        let block = match &self.loading {
            Some(result) => std::mem::replace(&mut *result.lock(), Poll::Pending),
            None => self.read(client),
        };
        block.map(|block| {
            self.loading = None;
            self.begin(block?, client)
        })
    }

    /// The block from `seq` on, if the replica has that. `position` may be its record.
    fn request(
        &self,
        seq: Seq,
        position: Location,
        client: &ClientSession,
    ) -> Option<BlockRequest> {
        let stream = &self.consumer.queue;
        let (group, run) = local_run(&client.parts.queues, stream, seq)?;
        let is_known = seq > run.first && run.covers(position);
        Some(BlockRequest {
            group,
            stream: stream.id,
            seq,
            run,
            position: if is_known { position } else { run.location },
            bytes: block_bytes(client),
        })
    }

    fn read(&mut self, client: &ClientSession) -> Poll<Option<Arc<Block>>> {
        let Some(request) = self.request(self.seqs.end, self.position, client) else {
            return Poll::Ready(None);
        };
        let store = client.base.bodies();
        if let Some(block) = store.cached_block(&request) {
            return Poll::Ready(Some(block));
        }
        // A search from the start of a run can also be too long for this thread.
        if request.position == self.position || request.seq == request.run.first {
            self.ahead_bytes.get_or_insert(0);
        }
        let (load, complete) = new_load(client);
        self.loading = Some(load);
        store.load_block(request, complete);
        Poll::Pending
    }

    /// Makes `block` the current one.
    fn begin(&mut self, block: Arc<Block>, client: &ClientSession) -> Option<Vec<(Seq, Message)>> {
        let Range { start, end } = block.records.clone();
        let message_bytes = block
            .messages
            .iter()
            .map(|(_, message)| message.encoded_len());
        let cost = BLOCK_COST_BYTES + block.record_bytes / RECORD_BYTES_PER_BYTE;
        self.balance = (self.balance + message_bytes.sum::<usize>())
            .saturating_sub(cost)
            .min(BALANCE_MAX);
        if let Some(ahead_bytes) = &mut self.ahead_bytes {
            // The replay may have skipped records of other queues, or left its segment.
            let skipped = if start.segment() == self.position.segment() {
                start.0.abs_diff(self.position.0)
            } else {
                u64::MAX
            };
            *ahead_bytes = ahead_bytes.saturating_sub(skipped.saturating_add(end.0 - start.0));
            let missing = AHEAD_BYTES - *ahead_bytes;
            if missing >= AHEAD_STEP_BYTES {
                client.base.bodies().prefetch(end, *ahead_bytes, missing);
                *ahead_bytes = AHEAD_BYTES;
            }
        }
        let last_seq = block.messages.last()?.0;
        let bytes = block.record_bytes + size_of_val(&block.messages[..]);
        let node_bytes = &client.parts.queues.replay_bytes;
        if node_bytes.load(Ordering::Relaxed) < FOLLOWING_BYTES_MAX
            && !is_tight(client)
            && let Some(request) = self.request(last_seq + 1, end, client)
        {
            let (load, complete) = new_load(client);
            let is_claimed = Arc::new(AtomicBool::new(false));
            self.following = Some(Following {
                load,
                is_claimed: Arc::clone(&is_claimed),
                _counted: Counted::new(request.bytes as usize, node_bytes),
            });
            let store = client.base.bodies();
            store.load_cached_block(request, is_claimed, complete);
        }
        self.position = start;
        let messages = block.messages.clone();
        self.current = Some(Current {
            end: (last_seq + 1, end),
            _block: block,
            _counted: Counted::new(bytes, node_bytes),
        });
        Some(messages)
    }
}

fn block_bytes(client: &ClientSession) -> u64 {
    // The simulation's streams are short.
    if leveret_host::is_simulated() {
        2 << 10
    } else if is_tight(client) {
        SMALL_BLOCK_BYTES
    } else {
        BLOCK_BYTES
    }
}

fn is_tight(client: &ClientSession) -> bool {
    client.parts.queues.replay_bytes.load(Ordering::Relaxed) >= NODE_BYTES_MAX
        || client.base.bodies().memory_budget().is_exceeded()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replay_waits_only_for_a_following_block_that_a_thread_has_begun_to_read() {
        let node_bytes = Arc::default();
        let following = |has_begun| Following {
            load: Arc::new(Mutex::new(Poll::Pending)),
            is_claimed: Arc::new(AtomicBool::new(has_begun)),
            _counted: Counted::new(100, &node_bytes),
        };
        let queued = following(false);
        assert!(!queued.is_being_read());
        assert!(matches!(queued.take(), Poll::Ready(None)));
        assert!(
            queued.is_claimed.load(Ordering::Acquire),
            "the thread skips the read"
        );
        drop(queued);

        let begun = following(true);
        assert!(begun.is_being_read() && begun.take().is_pending());
        assert_eq!(node_bytes.load(Ordering::Relaxed), 100);
    }
}
