//! A replay: a reader that is behind takes blocks from this node's replica in place of deliveries.
//!
//! The reader's consumer stays attached, and its full inbox stops the deliveries. A replay may end
//! after any block, because the stream then delivers the following messages.

use std::ops::Range;
use std::sync::Arc;

use leveret_queue::{Location, Message, Seq};

use crate::Subscription;
use crate::queues::replay_blocks::{
    Block, BlockChunk, BlockEncoder, BlockStart, ReplayBlocks, SEARCH_BYTES_MAX,
};
use crate::queues::streams::{local_run, skip_replayed};
use crate::session::ClientSession;

/// A block pays for its system calls and its report with this many bytes of messages.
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
    current: Option<(Arc<Block>, usize)>,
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
            balance: BALANCE_MAX,
        };
        replay.advance(client)?;
        Some(replay)
    }

    /// Makes the next block the current one. Returns `None` if the replay has to end.
    fn advance(&mut self, client: &ClientSession) -> Option<()> {
        self.current = None;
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
        let block = self.blocks.read(&client.base, start, self.encode)?;
        let cost = BLOCK_COST_BYTES + block.record_bytes / RECORD_BYTES_PER_BYTE;
        self.balance = (self.balance + block.message_bytes)
            .saturating_sub(cost)
            .min(BALANCE_MAX);
        (self.seqs.end, self.position) = block.next;
        self.current = Some((block, 0));
        skip_replayed(
            &client.parts.queues,
            &self.consumer,
            self.seqs.clone(),
            client.now_ms,
        );
        Some(())
    }

    /// Offers chunks until `take` declines one. Returns `false` if the replay has ended instead, and
    /// `take` then has had all of [`Replay::seqs`].
    pub fn offer(
        &mut self,
        client: &ClientSession,
        mut take: impl FnMut(&Message, &BlockChunk) -> bool,
    ) -> bool {
        while let Some((block, index)) = &mut self.current {
            match block.chunks.get(*index) {
                Some(chunk) if take(&block.encoded, chunk) => *index += 1,
                Some(_) => return true,
                None => _ = self.advance(client),
            }
        }
        false
    }
}

impl Drop for Replay {
    fn drop(&mut self) {
        self.blocks.remove_replay(self.consumer.queue.id.0);
    }
}
