//! Encodes what the session sends: basic.deliver, get-ok, ack, nack and return.

use leveret_amqp_codec::ReplyCode;
use leveret_amqp_codec::encode::{self, ContentMethod, Deliver, GetOk, Return};
use leveret_amqp_codec::frame::FRAME_OVERHEAD;
use leveret_node::fit_properties;
use leveret_node::session::{Content, Encoder, Outgoing, Recipient, WriteProgress};
use leveret_queue::Message;

/// The offset of the redelivered flag in a basic.get-ok frame: after the frame header, the method
/// id and the delivery tag.
const GET_OK_FLAG: usize = 7 + 4 + 8;

/// The same in a basic.deliver frame, where the consumer tag precedes the delivery tag.
#[inline]
fn deliver_flag(consumer_tag: &[u8]) -> usize {
    GET_OK_FLAG + 1 + consumer_tag.len()
}

/// The output of a connection, borrowed apart from its session.
pub(crate) struct Frames<'a> {
    pub out: &'a mut Vec<u8>,
    pub progress: &'a mut WriteProgress,
    pub frame_max: u32,
    /// The size to which the properties of another protocol's message are cut.
    pub properties_max: u32,
}

impl Frames<'_> {
    /// Appends a message. `properties` replace those of the message.
    #[inline]
    fn put_content(
        &mut self,
        channel: u16,
        method: &impl ContentMethod,
        (message, properties, body): (&Message, &[u8], &[u8]),
    ) {
        let bytes_max = self.properties_max as usize;
        let fitted = (properties.len() > bytes_max)
            .then(|| fit_properties(message, properties, bytes_max))
            .flatten();
        let properties = fitted.as_deref().unwrap_or(properties);
        let (size, frame_max) = (body.len(), self.frame_max);
        if size < WriteProgress::SHARED_BYTES_MIN {
            return encode::put_content(self.out, channel, method, properties, body, frame_max);
        }
        let at = encode::put_content_frames(self.out, channel, method, properties, size, frame_max);
        let part_max = encode::body_part_max(frame_max);
        self.progress
            .share(message, 0..size, at, part_max, FRAME_OVERHEAD);
    }

    /// Notes that the next frame is a first delivery, with its redelivered flag at `flag_offset`.
    #[inline]
    fn note_first_delivery(&mut self, flag_offset: usize) {
        self.progress
            .note_first_delivery(self.out.len() + flag_offset);
    }
}

/// Sets the redelivered flag with which `bytes` start.
pub(super) fn set_redelivered(bytes: &mut [u8]) {
    if let Some(flag) = bytes.first_mut() {
        *flag |= 1;
    }
}

impl Encoder for Frames<'_> {
    #[inline]
    fn is_full(&self) -> bool {
        self.progress.is_full(self.out)
    }

    // Each caller has one kind of recipient, so inlining removes the match.
    #[inline(always)]
    fn deliver(&mut self, outgoing: &Outgoing<'_>) {
        let (delivery_tag, redelivered) = (outgoing.delivery_tag, outgoing.redelivered);
        let (exchange, routing_key, properties, body) = outgoing.content;
        let content = (outgoing.message, properties, body);
        let channel = outgoing.channel;
        match outgoing.recipient {
            Recipient::Consumer(consumer_tag) => {
                if outgoing.is_leased {
                    self.note_first_delivery(deliver_flag(consumer_tag));
                }
                let method = Deliver {
                    consumer_tag,
                    delivery_tag,
                    redelivered,
                    exchange,
                    routing_key,
                };
                self.put_content(channel, &method, content);
            }
            Recipient::Get(remaining) => {
                if outgoing.is_leased {
                    self.note_first_delivery(GET_OK_FLAG);
                }
                let method = GetOk {
                    delivery_tag,
                    redelivered,
                    exchange,
                    routing_key,
                    message_count: u32::try_from(remaining).unwrap_or(u32::MAX),
                };
                self.put_content(channel, &method, content);
            }
        }
    }

    #[inline]
    fn confirm(&mut self, channel: u16, first: u64, last: u64) {
        encode::put_ack(self.out, channel, last, last > first);
    }

    fn reject(&mut self, channel: u16, _: u64, last: u64) {
        // All earlier tags are settled. RabbitMQ then sets `multiple`, even for a single tag.
        encode::put_nack(self.out, channel, last, true);
    }

    fn unroutable(&mut self, channel: u16, reason: &str, content: Content<'_>) {
        let (exchange, routing_key, properties, body) = content;
        let method = Return {
            reply_code: ReplyCode::NoRoute.code(),
            reply_text: reason.as_bytes(),
            exchange,
            routing_key,
        };
        encode::put_content(self.out, channel, &method, properties, body, self.frame_max);
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;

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
        let message = message(100);
        let (_, _, properties, body) = message.content();
        let encode = |output: &mut WriteProgress, out: &mut Vec<u8>, redelivered| {
            let mut frames = Frames {
                out,
                progress: output,
                properties_max: u32::MAX,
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
                            progress: &mut output,
                            properties_max: u32::MAX,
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
