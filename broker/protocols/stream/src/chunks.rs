//! Divides a stream's messages into chunks: in a connection's output, or in a block of a replay.
//!
//! Clients derive a message's offset and time from its chunk, so a chunk ends at each gap in the
//! offsets and at each change of the time.

use leveret_amqp10_codec::internal::restore_verbatim;
use leveret_node::internal::streams::{BlockChunk, BlockMessages, StreamMessage};
use leveret_node::session::Message;
use leveret_stream_codec::internal::{ChunkWriter, put_deliver_head};

use crate::writer::Writer;

/// A chunk takes no further message beyond this size.
pub(crate) const CHUNK_BYTES_MAX: usize = 120 << 10;
/// A body of this size ends its chunk, and is written without a copy.
const SHARED_BODY_BYTES_MIN: usize = 64 << 10;
/// A bound on the header and the annotations that a message of another protocol gains.
const CONVERSION_BYTES: usize = 1024;

/// The chunk at the end of a buffer.
struct OpenChunk {
    frame: ChunkWriter,
    timestamp_ms: u64,
    /// The length of the buffer that further messages must not exceed.
    end_max: usize,
}

impl OpenChunk {
    /// Whether the chunk, which ends `out`, takes a message with these stored properties and body.
    #[inline]
    fn takes(&self, out: &[u8], next: StreamMessage<'_>, properties: &[u8], body: &[u8]) -> bool {
        self.frame.continues_at(next.offset)
            && self.timestamp_ms == next.timestamp_ms
            && out.len() + body.len() + 2 * properties.len() + CONVERSION_BYTES <= self.end_max
    }
}

/// Encodes a block for all subscriptions, each of which sends the chunks in frames of its own.
pub(crate) fn encode_block(messages: &mut BlockMessages, out: &mut Vec<u8>) -> Vec<BlockChunk> {
    let (start, mut chunks, mut open) = (out.len(), Vec::new(), None::<OpenChunk>);
    let mut finish = |open: OpenChunk, out: &mut [u8]| {
        chunks.push(BlockChunk {
            bytes: open.frame.chunk_start() - start..out.len() - start,
            offsets: open.frame.offsets(),
        });
        open.frame.finish(out, open.timestamp_ms.cast_signed());
    };
    messages.for_each(|next| {
        let content @ (_, _, properties, body) = next.message.content();
        if let Some(full) = open.take_if(|open| !open.takes(out, next, properties, body)) {
            finish(full, out);
        }
        let open = open.get_or_insert_with(|| OpenChunk {
            end_max: out.len() + CHUNK_BYTES_MAX,
            // This frame's head is not sent. It has the larger version, so that every head fits.
            frame: ChunkWriter::begin(out, 0, Some(0), next.offset),
            timestamp_ms: next.timestamp_ms,
        });
        open.frame
            .push(out, |out| put_tail(restore_verbatim(content, out), out));
    });
    if let Some(last) = open {
        finish(last, out);
    }
    chunks
}

#[inline]
fn put_tail([body, footer]: [&[u8]; 2], out: &mut Vec<u8>) {
    out.extend_from_slice(body);
    if !footer.is_empty() {
        out.extend_from_slice(footer);
    }
}

/// Writes one subscription's chunks to the output.
pub(crate) struct Chunks<'a> {
    subscription: u8,
    committed: Option<u64>,
    credit: &'a mut u32,
    writer: &'a mut Writer,
    open: Option<OpenChunk>,
}

impl<'a> Chunks<'a> {
    pub fn new(
        subscription: u8,
        committed: Option<u64>,
        credit: &'a mut u32,
        writer: &'a mut Writer,
    ) -> Self {
        Chunks {
            subscription,
            committed,
            credit,
            writer,
            open: None,
        }
    }

    /// Takes the credit for one chunk, unless the chunk has to wait.
    fn take_credit(&mut self) -> bool {
        let may_send = *self.credit > 0 && !self.writer.output.is_full();
        *self.credit -= u32::from(may_send);
        may_send
    }

    /// Adds a chunk of a block, before any message. Returns `false` if the chunk has to wait.
    pub fn add_encoded(&mut self, block: &Message, chunk: &BlockChunk) -> bool {
        if !self.take_credit() {
            return false;
        }
        let (output, bytes) = (&mut self.writer.output, &block.body()[chunk.bytes.clone()]);
        let committed = self.committed.map(|offset| offset.max(chunk.offsets.start));
        put_deliver_head(output.buffer(), self.subscription, committed, bytes.len());
        output.put_body(block, bytes);
        true
    }

    /// Returns `false` if the message needs a new chunk that has to wait.
    #[inline]
    pub fn add(&mut self, next: StreamMessage<'_>) -> bool {
        let content @ (_, _, properties, body) = next.message.content();
        let out = self.writer.output.buffer();
        if !self
            .open
            .as_ref()
            .is_some_and(|open| open.takes(out, next, properties, body))
        {
            self.begin(next);
        }
        let Some(open) = &mut self.open else {
            return false;
        };
        let output = &mut self.writer.output;
        let mut shared = None;
        open.frame.push(output.buffer(), |out| {
            match restore_verbatim(content, out) {
                tail @ [body, _] if body.len() >= SHARED_BODY_BYTES_MIN => shared = Some(tail),
                tail => put_tail(tail, out),
            }
        });
        if let Some(tail) = shared
            && let Some(open) = self.open.take()
        {
            open.frame
                .finish_before(output.buffer(), open.timestamp_ms.cast_signed(), &tail);
            for part in tail {
                output.put_body(next.message, part);
            }
        }
        true
    }

    /// Ends the open chunk, and starts another if the credit and the output allow it.
    fn begin(&mut self, first: StreamMessage<'_>) {
        self.finish();
        if !self.take_credit() {
            return;
        }
        let out = self.writer.output.buffer();
        let committed = self.committed.map(|offset| offset.max(first.offset));
        self.open = Some(OpenChunk {
            end_max: out.len() + CHUNK_BYTES_MAX.min(self.writer.frame_max),
            frame: ChunkWriter::begin(out, self.subscription, committed, first.offset),
            timestamp_ms: first.timestamp_ms,
        });
    }

    pub fn finish(&mut self) {
        if let Some(open) = self.open.take() {
            open.frame
                .finish(self.writer.output.buffer(), open.timestamp_ms.cast_signed());
        }
    }
}
