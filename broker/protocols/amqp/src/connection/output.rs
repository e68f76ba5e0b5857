//! The output of a connection: encoded frames, with large bodies shared instead of copied.
//!
//! The frames are in one buffer, `Core::out`, and a [`WriteProgress`] holds the large bodies. A
//! message for many slow consumers is therefore in memory once.

use std::io::IoSlice;

use leveret_node::session::{Message, WriteProgress};
use leveret_protocol::encode::{self, ContentMethod};
use leveret_protocol::frame::FRAME_OVERHEAD;

use super::frames::Frames;
use super::{Connection, Core};

impl Frames<'_> {
    /// Appends a message. `properties` replace those of the message.
    #[inline]
    pub(super) fn put_content(
        &mut self,
        channel: u16,
        method: &impl ContentMethod,
        (message, properties, body): (&Message, &[u8], &[u8]),
    ) {
        let (size, frame_max) = (body.len(), self.frame_max);
        if size < WriteProgress::SHARED_BYTES_MIN {
            return encode::put_content(self.out, channel, method, properties, body, frame_max);
        }
        let at = encode::put_content_frames(self.out, channel, method, properties, size, frame_max);
        let part_max = encode::body_part_max(frame_max);
        self.output
            .share(message, 0..size, at, part_max, FRAME_OVERHEAD);
    }

    /// Notes that the next frame is a first delivery, with its redelivered flag at `flag_offset`.
    #[inline]
    pub(super) fn note_first_delivery(&mut self, flag_offset: usize) {
        self.output
            .note_first_delivery(self.out.len() + flag_offset);
    }
}

/// Sets the redelivered flag with which `bytes` start.
fn set_redelivered(bytes: &mut [u8]) {
    if let Some(flag) = bytes.first_mut() {
        *flag |= 1;
    }
}

impl Core {
    /// The size of the output, with shared bodies. It may include a written prefix.
    #[inline]
    pub(crate) fn output_bytes(&self) -> usize {
        self.output.held_bytes(&self.out)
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
            core.output
                .mark_first_deliveries(&mut core.out, set_redelivered);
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
        self.core.output.slices(&self.core.out, usize::MAX, slices)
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
        let encode = |output: &mut WriteProgress, out: &mut Vec<u8>, redelivered| {
            let mut frames = Frames {
                out,
                output,
                frame_max: 0,
            };
            let content = (&message, properties, body);
            let deliver = encode::Deliver {
                consumer_tag: b"tag",
                delivery_tag: 1,
                redelivered,
                exchange: b"e",
                routing_key: b"k",
            };
            frames.note_first_delivery(deliver_flag(b"tag"));
            frames.put_content(1, &deliver, content);
            let get_ok = GetOk {
                redelivered,
                ..METHOD
            };
            frames.note_first_delivery(GET_OK_FLAG);
            frames.put_content(1, &get_ok, content);
        };
        let (mut output, mut frames, mut expected) =
            (WriteProgress::default(), Vec::new(), Vec::new());
        encode(&mut WriteProgress::default(), &mut expected, true);
        encode(&mut output, &mut frames, false);
        output.advance(&mut frames, expected.len());
        assert!(!output.has_first_deliveries());
        encode(&mut output, &mut frames, false);
        output.mark_first_deliveries(&mut frames, set_redelivered);
        assert_eq!(frames, expected);
    }

    #[test]
    fn shared_bodies_give_the_bytes_of_copied_ones_for_any_write_size() {
        let messages = [20_000, 5, 5 * 4088, 0, 70_000, 70_001].map(message);
        for frame_max in [0, 4096, 131_072] {
            for step in [7, 4088, 4096, 50_000, usize::MAX] {
                let (mut output, mut frames) = (WriteProgress::default(), Vec::new());
                let (mut expected, mut sent) = (Vec::new(), Vec::new());
                let mut pending = messages.iter();
                loop {
                    if let Some(message) = pending.next() {
                        let (_, _, properties, body) = message.content();
                        encode::put_content(&mut expected, 1, &METHOD, properties, body, frame_max);
                        let content = (message, properties, body);
                        let mut encoder = Frames {
                            out: &mut frames,
                            output: &mut output,
                            frame_max,
                        };
                        encoder.put_content(1, &METHOD, content);
                        assert!(frames.len() < 2000, "a body was copied");
                    } else if frames.is_empty() {
                        break;
                    }
                    let before = sent.len();
                    let mut slices = [IoSlice::new(&[]); 64];
                    let filled = output.slices(&frames, step, &mut slices);
                    for slice in &slices[..filled] {
                        sent.extend_from_slice(slice);
                    }
                    output.advance(&mut frames, sent.len() - before);
                }
                assert!(sent == expected, "frame_max {frame_max}, step {step}");
                assert_eq!(output.held_bytes(&frames), 0);
            }
        }
    }
}
