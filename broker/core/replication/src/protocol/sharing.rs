//! Keeps a large message in memory once while a leader sends it to many consumers on another node.
//!
//! The sender's frames refer to the message instead of copying it. A receiver that gets it again
//! replaces the copy by an identical one that it still holds: see [`ReceivedBodies`].

use bytes::Bytes;
use leveret_body_store::sharing::{ReceivedBodies, SHARED_BYTES_MIN};
use leveret_queue::memory::{Area, Charge};
use leveret_queue::{EntryBuf, Message, has_copies};

use super::codec::Writer;
use super::{FromLeader, Malformed};

/// Whether an op is a part of its own in a frame. The transport finds the copies that several groups
/// deliver only in such parts.
fn is_own_part(op: &[u8]) -> bool {
    op.len() >= SHARED_BYTES_MIN || has_copies(op)
}

/// A message as the owner of its encoded bytes.
struct Op(Message);

impl AsRef<[u8]> for Op {
    fn as_ref(&self) -> &[u8] {
        self.0.op_bytes()
    }
}

/// A received frame that counts in the memory breakdown while deliveries refer to it.
struct Counted {
    frame: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.frame
    }
}

/// A message's op, without a copy.
pub(super) fn op_of(message: &Message) -> Bytes {
    Bytes::from_owner(Op(message.clone()))
}

/// The message of an op, which counts in the memory breakdown. `None` if the op is malformed.
pub(super) fn counted(op: Bytes) -> Option<Message> {
    let _charge = Charge::new(Area::RemoteDeliveries, op.len());
    let entry = EntryBuf::shared(Bytes::from_owner(Counted { frame: op, _charge }));
    Message::in_buffer(&entry, 0..entry.len())
}

/// A frame that is being encoded, in which each large message is a part of its own.
#[derive(Default)]
pub(super) struct Parts {
    done: Vec<Bytes>,
    open: Vec<u8>,
}

impl Parts {
    pub(super) fn writer(&mut self) -> Writer<'_> {
        Writer(&mut self.open)
    }

    /// Appends a message's op after its length.
    pub(super) fn put(&mut self, message: &Message) {
        let op = message.op_bytes();
        self.writer().count(op.len());
        if !is_own_part(op) {
            return self.open.extend_from_slice(op);
        }
        self.done
            .extend([std::mem::take(&mut self.open).into(), op_of(message)]);
    }

    pub(super) fn finish(mut self) -> Vec<Bytes> {
        self.done
            .extend((!self.open.is_empty()).then(|| self.open.into()));
        self.done
    }
}

impl FromLeader {
    /// Returns `head` followed by the bytes of [`FromLeader::encode`], in parts. Large delivered
    /// messages are parts of their own, and are not copied.
    pub fn encode_parts(&self, mut head: Vec<u8>, version: u16) -> Vec<Bytes> {
        let items = match self {
            FromLeader::Deliver { items }
                if items
                    .iter()
                    .any(|(_, item)| is_own_part(item.message.op_bytes())) =>
            {
                items
            }
            _ => {
                self.encode(&mut head, version);
                return vec![head.into()];
            }
        };
        let mut out = Parts {
            done: Vec::new(),
            open: head,
        };
        out.writer().u8(4).count(items.len());
        for (key, item) in items {
            out.writer().u64(*key).item_head(item);
            out.put(&item.message);
        }
        out.finish()
    }
}

impl FromLeader {
    /// Decodes like [`FromLeader::decode`], and shares large messages with earlier deliveries.
    ///
    /// # Errors
    /// As [`FromLeader::decode`].
    pub fn decode_sharing(
        frame: Bytes,
        received: &ReceivedBodies,
    ) -> Result<FromLeader, Malformed> {
        if frame.len() < SHARED_BYTES_MIN {
            return FromLeader::decode(&frame);
        }
        let _charge = Charge::new(Area::RemoteDeliveries, frame.len());
        let mut decoded = FromLeader::decode(&Bytes::from_owner(Counted { frame, _charge }))?;
        if let FromLeader::Deliver { items } = &mut decoded {
            for (_, item) in items {
                received.share(&mut item.message);
            }
        }
        Ok(decoded)
    }
}

#[cfg(test)]
mod tests {
    use leveret_cluster::version::NEWEST;

    use leveret_queue::{EntryBuilder, NewMessage};

    use super::*;
    use crate::protocol::Item;

    fn deliver(bodies: &[&[u8]]) -> FromLeader {
        let item = |(key, body): (u64, &&[u8])| {
            let message = NewMessage {
                exchange: b"e",
                routing_key: b"k",
                properties: &[0, 0],
                body: &[body],
                persistent: true,
                expiration_ms: None,
                priority: 0,
                time_ms: 0,
            };
            let item = Item {
                number: key,
                seq: key,
                redelivered: false,
                delivery_count: None,
                message: EntryBuilder::single(&message).unwrap(),
            };
            (key, item)
        };
        let items = (1..).zip(bodies).map(item).collect();
        FromLeader::Deliver { items }
    }

    fn address(reply: &FromLeader, at: usize) -> *const u8 {
        let FromLeader::Deliver { items } = reply else {
            panic!("not a delivery");
        };
        items[at].1.message.op_bytes().as_ptr()
    }

    #[test]
    fn parts_have_the_bytes_of_the_plain_encoding_without_a_copy() {
        let large = vec![7; SHARED_BYTES_MIN];
        let reply = deliver(&[b"a", &large, &large, b"b"]);
        let mut plain = b"head".to_vec();
        reply.encode(&mut plain, NEWEST);
        let parts = reply.encode_parts(b"head".to_vec(), NEWEST);
        assert!(parts.concat() == plain);
        assert_eq!(parts[1].as_ptr(), address(&reply, 1));
    }

    #[test]
    fn only_identical_messages_are_shared() {
        let received = ReceivedBodies::default();
        let receive = |body: &[u8]| {
            let sent = deliver(&[body]);
            let frame = sent.encode_parts(Vec::new(), NEWEST).concat();
            let decoded = FromLeader::decode_sharing(frame.into(), &received).unwrap();
            assert!(decoded == sent);
            decoded
        };
        let mut body = vec![7; SHARED_BYTES_MIN];
        let (first, second) = (receive(&body), receive(&body));
        assert_eq!(address(&first, 0), address(&second, 0));
        body[SHARED_BYTES_MIN / 2] = 8;
        assert_ne!(address(&first, 0), address(&receive(&body), 0));
    }
}
