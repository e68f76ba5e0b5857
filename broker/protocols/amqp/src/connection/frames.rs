//! Encodes what the session sends: basic.deliver, get-ok, ack, nack and return.

use leveret_node::session::{Content, Encoder, Outgoing, Recipient, WriteProgress};
use leveret_protocol::ReplyCode;
use leveret_protocol::encode::{self, Deliver, GetOk, Return};

/// Unwritten output bytes at which deliveries wait: enough for one write.
const DELIVER_BYTES_MAX: usize = 128 << 10;

/// The offset of the redelivered flag in a basic.get-ok frame: after the frame header, the method
/// id and the delivery tag.
pub(crate) const GET_OK_FLAG: usize = 7 + 4 + 8;

/// The same in a basic.deliver frame, where the consumer tag precedes the delivery tag.
pub(crate) fn deliver_flag(consumer_tag: &[u8]) -> usize {
    GET_OK_FLAG + 1 + consumer_tag.len()
}

/// The output of a connection, borrowed apart from its session.
pub(crate) struct Frames<'a> {
    pub out: &'a mut Vec<u8>,
    pub output: &'a mut WriteProgress,
    pub frame_max: u32,
}

impl Encoder for Frames<'_> {
    #[inline]
    fn is_full(&self) -> bool {
        self.output.held_bytes(self.out) >= DELIVER_BYTES_MAX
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
