//! Tracks the writing of an output buffer, and the large bodies that belong between its bytes.
//!
//! A large body is left out of the buffer. [`WriteProgress`] keeps a reference to the message and
//! the offset at which the body belongs, and a vectored write joins the two.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::ops::Range;

use leveret_queue::Message;

/// Held bytes at which deliveries wait: enough for one write.
const DELIVER_BYTES_MAX: usize = 128 << 10;
/// A buffer with more capacity than this is freed when it is empty.
const KEEP_BYTES: usize = 256 << 10;

/// Bytes of a body that are sent from their message, in one or more parts.
#[derive(Debug)]
struct SharedBody {
    message: Message,
    /// The unwritten bytes of the body.
    range: Range<usize>,
    /// The offset in the buffer at which the current part belongs.
    at: usize,
    /// The unwritten bytes of the current part.
    part_left: usize,
    /// The size of a full part.
    part_max: usize,
    /// The bytes of the buffer between two parts.
    gap: usize,
}

/// An [`Output`](crate::session::Output) without its buffer, for a protocol that owns the buffer
/// itself. Every call must pass the same buffer, and the owner may only append to it.
#[derive(Debug, Default)]
pub struct WriteProgress {
    /// The bytes at the front of the buffer that are written.
    written: usize,
    bodies: VecDeque<SharedBody>,
    /// The unwritten bytes of `bodies`.
    shared_bytes: usize,
    /// The offsets that `note_first_delivery` was given.
    first_deliveries: Vec<usize>,
    /// The unwritten size of each frame, if each needs a write of its own.
    frame_sizes: VecDeque<usize>,
}

impl WriteProgress {
    /// Bodies of this size and larger are worth sharing. A smaller one is cheaper to copy.
    pub const SHARED_BYTES_MIN: usize = 4 << 10;
    /// Held bytes at which the broker stops reading from the socket.
    pub const BACKLOG_BYTES_MAX: usize = 4 << 20;

    /// Inserts `range` of the message's body in parts of `part_max` bytes, which must not be 0. The
    /// first part belongs at the offset `at` of the buffer, and each further one `gap` bytes later.
    pub fn share(
        &mut self,
        message: &Message,
        range: Range<usize>,
        at: usize,
        part_max: usize,
        gap: usize,
    ) {
        self.shared_bytes += range.len();
        self.bodies.push_back(SharedBody {
            message: message.clone(),
            part_left: part_max.min(range.len()),
            range,
            at,
            part_max,
            gap,
        });
    }

    /// The size of the buffer and the shared bodies. It may include a written prefix.
    #[inline]
    pub fn held_bytes(&self, buffer: &[u8]) -> usize {
        buffer.len() + self.shared_bytes
    }

    /// Whether deliveries should wait. The written prefix counts, so that a slow reader's buffer
    /// stays in its allocation.
    #[inline]
    pub fn is_full(&self, buffer: &[u8]) -> bool {
        self.held_bytes(buffer) >= DELIVER_BYTES_MAX
    }

    #[inline]
    pub(in crate::session) fn is_backlogged(&self, buffer: &[u8]) -> bool {
        self.held_bytes(buffer) >= Self::BACKLOG_BYTES_MAX
    }

    /// Gives the `size` bytes that were appended last a write of their own, and so a WebSocket
    /// message. A protocol calls this for all of its frames or for none.
    pub fn end_frame(&mut self, size: usize) {
        self.frame_sizes.push_back(size);
    }

    #[inline]
    pub(super) fn unwritten_bytes(&self, buffer: &[u8]) -> usize {
        self.held_bytes(buffer) - self.written
    }

    /// Notes the offset in the buffer at which a leased delivery says that it is a first one.
    #[inline]
    pub fn note_first_delivery(&mut self, at: usize) {
        self.first_deliveries.push(at);
    }

    /// Whether a noted offset is still unwritten.
    #[inline]
    pub fn has_first_deliveries(&self) -> bool {
        !self.first_deliveries.is_empty()
    }

    /// Calls `mark` with the buffer from each noted offset that is still unwritten.
    pub fn mark_first_deliveries(&mut self, buffer: &mut [u8], mark: impl Fn(&mut [u8])) {
        for at in self.first_deliveries.drain(..) {
            mark(buffer.get_mut(at..).unwrap_or_default());
        }
    }

    /// Passes the unwritten bytes to `put` in order, until it returns false. No slice is empty.
    fn visit<'a>(&'a self, buffer: &'a [u8], mut put: impl FnMut(&'a [u8]) -> bool) {
        let mut from = self.written;
        for shared in &self.bodies {
            let (mut at, mut size) = (shared.at, shared.part_left);
            let body = shared.message.body();
            let mut rest = body.get(shared.range.clone()).unwrap_or_default();
            while !rest.is_empty() {
                let (part, later) = rest.split_at(size.min(rest.len()));
                let before = buffer.get(from..at).unwrap_or_default();
                if !(before.is_empty() || put(before)) || !put(part) {
                    return;
                }
                (from, at) = (at, at + shared.gap);
                (rest, size) = (later, shared.part_max);
            }
        }
        if let Some(rest) = buffer.get(from..).filter(|rest| !rest.is_empty()) {
            put(rest);
        }
    }

    /// Fills `slices` with at most `left` of the next unwritten bytes. Returns how many it filled.
    #[inline]
    pub fn slices<'a>(
        &'a self,
        buffer: &'a [u8],
        mut left: usize,
        slices: &mut [IoSlice<'a>],
    ) -> usize {
        left = self
            .frame_sizes
            .front()
            .map_or(left, |size| left.min(*size));
        let mut filled = 0;
        self.visit(buffer, |bytes| {
            let Some(slot) = slices.get_mut(filled).filter(|_| left > 0) else {
                return false;
            };
            *slot = IoSlice::new(bytes.get(..left).unwrap_or(bytes));
            left -= slot.len();
            filled += 1;
            true
        });
        filled
    }

    /// Records that `count` more bytes are written, and releases them.
    pub fn advance(&mut self, buffer: &mut Vec<u8>, mut count: usize) {
        if let Some(size) = self.frame_sizes.pop_front().filter(|size| *size > count) {
            self.frame_sizes.push_front(size - count);
        }
        while count > 0
            && let Some(shared) = self.bodies.front_mut()
        {
            let before = count.min(shared.at - self.written);
            let of_body = (count - before).min(shared.part_left);
            self.written += before;
            shared.range.start += of_body;
            shared.part_left -= of_body;
            self.shared_bytes -= of_body;
            count -= before + of_body;
            if shared.range.is_empty() {
                self.bodies.pop_front();
            } else if shared.part_left == 0 {
                shared.at += shared.gap;
                shared.part_left = shared.part_max.min(shared.range.len());
            }
        }
        let written = buffer.len().min(self.written + count);
        self.written = written;
        if written == buffer.len() {
            self.first_deliveries.clear();
        } else {
            self.first_deliveries.retain(|at| *at >= written);
        }
        // Dropping the written prefix moves the remainder, so it waits until half is written.
        if written == buffer.len() || written > KEEP_BYTES.max(buffer.len() / 2) {
            buffer.drain(..written);
            self.written = 0;
            let bodies = self.bodies.iter_mut().map(|shared| &mut shared.at);
            for at in bodies.chain(&mut self.first_deliveries) {
                *at -= written;
            }
        }
        if buffer.capacity() > KEEP_BYTES {
            self.free(buffer);
        }
    }

    /// Frees the buffer if everything is written.
    pub(in crate::session) fn free(&mut self, buffer: &mut Vec<u8>) {
        if self.held_bytes(buffer) == 0 {
            self.discard(buffer);
        }
    }

    /// Drops everything that is not written, and frees the buffer.
    pub fn discard(&mut self, buffer: &mut Vec<u8>) {
        (*self, *buffer) = Default::default();
    }
}
