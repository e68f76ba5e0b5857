//! Puts a stream's stored chunks and single messages into the chunks of a connection's output.
//!
//! Clients derive a message's offset and time from its chunk, so a chunk ends at each gap in the
//! offsets and at each change of the time. A stored chunk with a batch is never joined with another,
//! because a client may take the kind of a chunk's first entry for that of all.

use leveret_amqp10_codec::restore_verbatim;
use leveret_node::session::WriteProgress;
use leveret_node::streams::StreamMessage;
use leveret_stream_codec::{CHUNK_BYTES_MAX, ChunkWriter, StoredChunk};

use crate::writer::Writer;

/// A body of this size ends its chunk, and is written without a copy.
const SHARED_BODY_BYTES_MIN: usize = 64 << 10;
/// A bound on the header and the annotations that a message of another protocol gains.
const CONVERSION_BYTES: usize = 1024;

/// The chunk at the end of the output.
struct OpenChunk {
    frame: ChunkWriter,
    timestamp_ms: u64,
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

    /// Whether this many entries with at most `bytes`, from `next` on, fit into the open chunk.
    #[inline]
    pub fn continues_with(&self, next: StreamMessage<'_>, entries: u16, bytes: usize) -> bool {
        self.open.as_ref().is_some_and(|open| {
            open.frame.continues_at(next.offset, entries)
                && open.timestamp_ms == next.timestamp_ms
                && open.frame.bytes(self.writer.output.parts().0) + bytes
                    <= CHUNK_BYTES_MAX.min(self.writer.frame_max)
        })
    }

    /// Returns `false` if `next` needs a new chunk that has to wait.
    #[inline]
    pub fn add(&mut self, next: StreamMessage<'_>) -> bool {
        match next.message.as_chunk() {
            Some(stored) => self.add_stored(next, &stored),
            None => self.add_single(next),
        }
    }

    fn add_stored(&mut self, next: StreamMessage<'_>, stored: &StoredChunk<'_>) -> bool {
        let has_batch = stored.has_batch();
        if has_batch || !self.continues_with(next, stored.entries, stored.data.len()) {
            self.begin(next);
        }
        let Some(open) = &mut self.open else {
            return false;
        };
        let output = &mut self.writer.output;
        let is_copied = stored.data.len() < WriteProgress::SHARED_BYTES_MIN;
        open.frame.push_stored(output.buffer(), stored, is_copied);
        if !is_copied {
            output.put_body(next.message, stored.data);
        }
        if has_batch {
            self.finish();
        }
        true
    }

    #[inline]
    fn add_single(&mut self, next: StreamMessage<'_>) -> bool {
        let content @ (_, _, properties, body) = next.message.content();
        if !self.continues_with(
            next,
            1,
            body.len() + 2 * properties.len() + CONVERSION_BYTES,
        ) {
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
                tail => tail.iter().for_each(|part| out.extend_from_slice(part)),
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
        if *self.credit == 0 || self.writer.output.is_full() {
            return;
        }
        *self.credit -= 1;
        let out = self.writer.output.buffer();
        let committed = self.committed.map(|offset| offset.max(first.offset));
        self.open = Some(OpenChunk {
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
