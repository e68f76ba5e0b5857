//! The output of a connection: encoded frames, with large bodies shared instead of copied.
//!
//! The frames are in one buffer, `Core::out`. A large body is left out of it: [`Output`] keeps a
//! reference to the message and the offset at which the body belongs, and a vectored write joins
//! the two. A message for many slow consumers is therefore in memory once.

use std::collections::VecDeque;
use std::io::IoSlice;

use leveret_node::session::Message;
use leveret_protocol::encode::{self, ContentMethod};
use leveret_protocol::frame::FRAME_OVERHEAD;

use super::{Connection, Core};

/// Bodies of this size and larger are shared. A smaller one is cheaper to copy.
const SHARED_BYTES_MIN: usize = 16 << 10;
/// An output buffer with more capacity than this is freed when it is empty.
const KEEP_BYTES: usize = 256 << 10;

/// A body that is sent from its message.
#[derive(Debug)]
struct SharedBody {
    message: Message,
    /// The position in the frames at which the next unwritten byte of the body belongs.
    position: u64,
    /// The bytes of the body that are written.
    written: usize,
    /// The payload size of a full body frame.
    part_max: usize,
}

/// The write progress of a connection's frames, and the shared bodies between them.
///
/// A *position* counts the bytes appended to the frame buffer since the connection opened. Shared
/// bodies do not count.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The position of the buffer's first byte.
    start: u64,
    /// The bytes at the front of the buffer that are written.
    written: usize,
    bodies: VecDeque<SharedBody>,
    /// The unwritten bytes of `bodies`.
    shared_bytes: usize,
    /// The positions of the redelivered flags that are not set, in ascending order.
    first_deliveries: Vec<u64>,
}

impl Output {
    /// The size of `frames` and the shared bodies.
    #[inline]
    pub(super) fn bytes(&self, frames: &[u8]) -> usize {
        frames.len() + self.shared_bytes
    }

    /// Appends a message to `frames`. `properties` replace those of the message.
    #[inline]
    pub(crate) fn put_content(
        &mut self,
        frames: &mut Vec<u8>,
        channel: u16,
        method: &impl ContentMethod,
        (message, properties, body): (&Message, &[u8], &[u8]),
        frame_max: u32,
    ) {
        if body.len() < SHARED_BYTES_MIN {
            return encode::put_content(frames, channel, method, properties, body, frame_max);
        }
        let at =
            encode::put_content_frames(frames, channel, method, properties, body.len(), frame_max);
        self.shared_bytes += body.len();
        self.bodies.push_back(SharedBody {
            message: message.clone(),
            position: self.start + at as u64,
            written: 0,
            part_max: encode::body_part_max(frame_max),
        });
    }

    /// Notes that the next frame is a first delivery, with its redelivered flag at `flag_offset`.
    #[inline]
    pub(crate) fn note_first_delivery(&mut self, frames: &[u8], flag_offset: usize) {
        self.first_deliveries
            .push(self.start + (frames.len() + flag_offset) as u64);
    }

    #[inline]
    pub(super) fn has_first_deliveries(&self) -> bool {
        !self.first_deliveries.is_empty()
    }

    /// Sets the redelivered flag of all first deliveries in `frames`.
    pub(super) fn mark_redelivered(&mut self, frames: &mut [u8]) {
        for position in self.first_deliveries.drain(..) {
            if let Some(flag) = frames.get_mut((position - self.start) as usize) {
                *flag |= 1;
            }
        }
    }

    /// The unwritten bytes, in order.
    fn slices<'a>(&'a self, frames: &'a [u8], mut put: impl FnMut(&'a [u8]) -> bool) {
        let mut from = self.written;
        for shared in &self.bodies {
            let mut at = (shared.position - self.start) as usize;
            let mut rest = shared.message.body().get(shared.written..);
            let mut size = shared.part_max - shared.written % shared.part_max;
            while let Some(body) = rest.filter(|body| !body.is_empty()) {
                let (part, later) = body.split_at(size.min(body.len()));
                let before = frames.get(from..at).unwrap_or_default();
                if !(before.is_empty() || put(before)) || !put(part) {
                    return;
                }
                (from, at) = (at, at + FRAME_OVERHEAD);
                (rest, size) = (Some(later), shared.part_max);
            }
        }
        if let Some(rest) = frames.get(from..).filter(|rest| !rest.is_empty()) {
            put(rest);
        }
    }

    /// Records that `count` more bytes are written, and releases them.
    fn advance(&mut self, frames: &mut Vec<u8>, mut count: usize) {
        while count > 0
            && let Some(shared) = self.bodies.front_mut()
        {
            let before = count.min((shared.position - self.start) as usize - self.written);
            self.written += before;
            let len = shared.message.body_len() as usize;
            let part_end = len.min((shared.written / shared.part_max + 1) * shared.part_max);
            let of_body = (count - before).min(part_end - shared.written);
            shared.written += of_body;
            self.shared_bytes -= of_body;
            count -= before + of_body;
            if shared.written == len {
                self.bodies.pop_front();
            } else if shared.written == part_end {
                shared.position += FRAME_OVERHEAD as u64;
            }
        }
        self.written = frames.len().min(self.written + count);
        // Dropping the written prefix moves the remainder, so it waits until half is written.
        if self.written == frames.len() || self.written > KEEP_BYTES.max(frames.len() / 2) {
            frames.drain(..self.written);
            self.start += std::mem::take(&mut self.written) as u64;
            let dropped = self.first_deliveries.partition_point(|at| *at < self.start);
            self.first_deliveries.drain(..dropped);
        }
        if frames.is_empty() && frames.capacity() > KEEP_BYTES {
            *frames = Vec::new();
            self.first_deliveries = Vec::new();
        }
    }

    /// Drops everything that is not written.
    fn discard(&mut self, frames: &mut Vec<u8>) {
        *self = Output {
            start: self.start + std::mem::take(frames).len() as u64,
            ..Output::default()
        };
    }

    /// Copies the shared bodies into `frames` and drops the written prefix.
    pub(super) fn flatten(&mut self, frames: &mut Vec<u8>) {
        // The caller may remove bytes, which voids all positions.
        self.first_deliveries.clear();
        if self.written == 0 && self.bodies.is_empty() {
            return;
        }
        let mut flat = Vec::with_capacity(frames.len() + self.shared_bytes);
        self.slices(frames, |slice| {
            flat.extend_from_slice(slice);
            true
        });
        self.discard(frames);
        *frames = flat;
    }
}

impl Core {
    /// The size of the output, with shared bodies. It may include a written prefix.
    #[inline]
    pub(crate) fn output_bytes(&self) -> usize {
        self.output.bytes(&self.out)
    }
}

impl Connection {
    /// Marks the unwritten deliveries as redelivered if this node has lost its hold on them. The flag
    /// must be true as of the write, so the task calls this directly before it writes.
    #[inline]
    pub fn mark_lost_deliveries(&mut self) {
        let core = &mut self.core;
        let has_leased = core.output.has_first_deliveries();
        if core.client.take_lost_deliveries(has_leased) {
            core.output.mark_redelivered(&mut core.out);
        }
    }

    /// Whether any output waits to be written.
    #[inline]
    pub fn has_output(&self) -> bool {
        !self.core.out.is_empty()
    }

    /// Fills `slices` with the next unwritten bytes, in order. Returns how many it filled.
    #[inline]
    pub fn output_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let mut filled = 0;
        self.core.output.slices(&self.core.out, |bytes| {
            let slot = slices.get_mut(filled);
            let fits = slot.map(|slot| *slot = IoSlice::new(bytes)).is_some();
            filled += usize::from(fits);
            fits
        });
        filled
    }

    /// Records that the socket took the first `count` bytes of [`Connection::output_slices`].
    #[inline]
    pub fn advance_output(&mut self, count: usize) {
        self.core.output.advance(&mut self.core.out, count);
    }

    /// Drops the unwritten output, because the peer is gone.
    pub fn discard_output(&mut self) {
        self.core.output.discard(&mut self.core.out);
    }
}

#[cfg(test)]
mod tests {
    use leveret_protocol::encode::GetOk;
    use leveret_queue::{EntryBuilder, NewMessage};

    use super::*;

    const METHOD: GetOk<'static> = GetOk {
        delivery_tag: 1,
        redelivered: false,
        exchange: b"e",
        routing_key: b"k",
        message_count: 0,
    };

    fn message(size: usize) -> Message {
        let body: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
        let message = NewMessage {
            exchange: b"e",
            routing_key: b"k",
            properties: &[0, 0],
            body: &[&body],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: 0,
        };
        EntryBuilder::single(&message).unwrap()
    }

    #[test]
    fn marking_gives_the_frames_of_redeliveries() {
        use crate::connection::frames::{GET_OK_FLAG, deliver_flag};

        let message = message(100);
        let (_, _, properties, body) = message.content();
        let encode = |output: &mut Output, frames: &mut Vec<u8>, redelivered| {
            let content = (&message, properties, body);
            let deliver = encode::Deliver {
                consumer_tag: b"tag",
                delivery_tag: 1,
                redelivered,
                exchange: b"e",
                routing_key: b"k",
            };
            output.note_first_delivery(frames, deliver_flag(b"tag"));
            output.put_content(frames, 1, &deliver, content, 0);
            output.note_first_delivery(frames, GET_OK_FLAG);
            output.put_content(
                frames,
                1,
                &GetOk {
                    redelivered,
                    ..METHOD
                },
                content,
                0,
            );
        };
        let (mut output, mut frames, mut expected) = (Output::default(), Vec::new(), Vec::new());
        encode(&mut Output::default(), &mut expected, true);
        encode(&mut output, &mut frames, false);
        output.advance(&mut frames, expected.len());
        assert!(!output.has_first_deliveries());
        encode(&mut output, &mut frames, false);
        output.mark_redelivered(&mut frames);
        assert_eq!(frames, expected);
    }

    #[test]
    fn shared_bodies_give_the_bytes_of_copied_ones_for_any_write_size() {
        let messages = [20_000, 5, 5 * 4088, 0, 70_000, 70_001].map(message);
        for frame_max in [0, 4096, 131_072] {
            for step in [7, 4088, 4096, 50_000, usize::MAX] {
                let (mut output, mut frames) = (Output::default(), Vec::new());
                let (mut expected, mut sent) = (Vec::new(), Vec::new());
                let mut pending = messages.iter();
                loop {
                    if let Some(message) = pending.next() {
                        let (_, _, properties, body) = message.content();
                        encode::put_content(&mut expected, 1, &METHOD, properties, body, frame_max);
                        let content = (message, properties, body);
                        output.put_content(&mut frames, 1, &METHOD, content, frame_max);
                        assert!(frames.len() < 2000, "a body was copied");
                    } else if frames.is_empty() {
                        break;
                    }
                    let before = sent.len();
                    output.slices(&frames, |slice| {
                        let room = step - (sent.len() - before);
                        sent.extend_from_slice(&slice[..slice.len().min(room)]);
                        slice.len() < room
                    });
                    output.advance(&mut frames, sent.len() - before);
                }
                assert!(sent == expected, "frame_max {frame_max}, step {step}");
                assert_eq!((output.shared_bytes, output.bodies.len()), (0, 0));
            }
        }
    }
}
