//! A replay: a reader that is behind takes blocks from this node's replica in place of deliveries.
//!
//! The reader's consumer stays attached, and its full inbox stops the deliveries. A replay may end
//! after any block, because the stream then delivers the following messages.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use leveret_queue::{Location, Message, Seq};

use crate::Subscription;
use crate::queues::replay_blocks::{
    BlockChunk, BlockEncoder, BlockRead, BlockStart, ReplayBlocks, SEARCH_BYTES_MAX,
};
use crate::queues::streams::{local_run, skip_replayed};
use crate::session::ClientSession;

/// A block pays for its thread's wakeup with this many bytes of messages.
const BLOCK_COST_BYTES: usize = 32 << 10;
/// One byte of messages pays for reading this many bytes of records.
const RECORD_BYTES_PER_BYTE: usize = 8;
/// Limit on [`Replay::balance`].
const BALANCE_MAX: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct Replay {
    consumer: Subscription,
    blocks: Arc<ReplayBlocks>,
    encode: BlockEncoder,
    /// The messages of the blocks so far, including the current one.
    pub seqs: Range<Seq>,
    /// The record after the current block.
    position: Location,
    /// The block that is being sent, and the index of its next chunk.
    current: Option<(Arc<BlockRead>, usize)>,
    following: Option<Arc<BlockRead>>,
    /// The bytes by which recent blocks exceeded their cost. The replay ends at 0, because
    /// deliveries are cheaper for a sparse stream and at a stream's end.
    balance: usize,
}

impl Replay {
    /// Starts a replay at message `seq`, if this node can read that.
    pub fn start(
        client: &ClientSession,
        consumer: &Subscription,
        seq: Seq,
        encode: BlockEncoder,
    ) -> Option<Replay> {
        let blocks = Arc::clone(&client.parts.queues.replay_blocks);
        blocks.add_replay(consumer.queue.id.0);
        let mut replay = Replay {
            consumer: consumer.clone(),
            blocks,
            encode,
            seqs: seq..seq,
            position: Location::NONE,
            current: None,
            following: None,
            balance: BALANCE_MAX,
        };
        replay.following = Some(replay.read_following(client)?);
        Some(replay)
    }

    fn read_following(&self, client: &ClientSession) -> Option<Arc<BlockRead>> {
        // A trace needs each message by itself.
        if self.balance == 0 || client.tap.is_some() {
            return None;
        }
        let (stream, seq) = (&self.consumer.queue, self.seqs.end);
        let (group, run) = local_run(&client.parts.queues, stream, seq)?;
        let skipped_bytes = (seq - run.first) * u64::from(run.span) / u64::from(run.count);
        let position = match seq > run.first && run.covers(self.position) {
            true => self.position,
            false if skipped_bytes <= SEARCH_BYTES_MAX / 2 => run.location,
            false => return None,
        };
        let start = BlockStart {
            group,
            stream: stream.id.0,
            seq,
            run,
            position,
        };
        self.blocks.read(&client.base, start, self.encode)
    }

    /// Offers chunks until `take` declines one or a read is in flight. It is ready once the replay
    /// has ended, and `take` then has had all of [`Replay::seqs`].
    pub fn poll(
        &mut self,
        client: &ClientSession,
        mut take: impl FnMut(&Message, &BlockChunk) -> bool,
    ) -> Poll<()> {
        loop {
            while let Some((read, index)) = &mut self.current
                && let Some(block) = read.block()
                && let Some(chunk) = block.chunks.get(*index)
            {
                if !take(&block.encoded, chunk) {
                    return Poll::Pending;
                }
                *index += 1;
            }
            self.current = None;
            let Some(read) = self.following.take() else {
                return Poll::Ready(());
            };
            if read.is_pending(&client.outbox) {
                self.following = Some(read);
                return Poll::Pending;
            }
            let Some(block) = read.block().filter(|_| client.tap.is_none()) else {
                return Poll::Ready(());
            };
            let cost = BLOCK_COST_BYTES + block.record_bytes / RECORD_BYTES_PER_BYTE;
            self.balance = (self.balance + block.message_bytes)
                .saturating_sub(cost)
                .min(BALANCE_MAX);
            (self.seqs.end, self.position) = block.next;
            self.following = self.read_following(client);
            self.current = Some((read, 0));
            skip_replayed(
                &client.parts.queues,
                &self.consumer,
                self.seqs.clone(),
                client.now_ms,
            );
        }
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.blocks.remove_replay(self.consumer.queue.id.0);
    }
}
