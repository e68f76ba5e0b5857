//! The sending end of packed deliveries.

use std::collections::VecDeque;

use bytes::Bytes;
use leveret_body_store::sharing::sample;
use leveret_bytes::QueueId;
use leveret_host::blocking::run_blocking;
use leveret_queue::Message;
use rustc_hash::FxHashMap;

use super::{IN_PLACE_BYTES_MIN, INLINE, REFERENCE, REPEAT};
use crate::protocol::codec::Writer;
use crate::protocol::sharing::{Parts, counted};
use crate::protocol::{FromLeader, Item};

/// A smaller message gets no token, because leaving it out saves too little.
const REPEATED_BYTES_MIN: usize = 512;
/// A smaller message costs less to send than to find in a replica.
const MESSAGE_BYTES_MIN: usize = 8 << 10;
/// References cost a response, so a frame has them only if they stand for this many bytes.
const REFERENCED_BYTES_MIN: usize = 32 << 10;
/// Limit on the bytes that are kept under tokens, besides the newest message.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// Says how the messages of one frame may be left out.
#[derive(Clone, Copy, Debug)]
pub struct Packing {
    /// The queue of the deliveries. A reply to `basic.get` needs none.
    pub queue: QueueId,
    /// The queue is a stream, so other consumers may get the same messages.
    pub is_stream: bool,
    /// The receiver is expected to find the messages in its replica.
    pub has_replica: bool,
}

impl FromLeader {
    /// Whether packing can save bytes of this reply, or of a later one. It reads only headers.
    pub fn is_worth_packing(&self, packing: Packing) -> bool {
        packing.uses_references(self)
            || items(self).any(|(_, item)| packing.may_repeat(&item.message))
    }

    /// Encodes a reply for which [`FromLeader::is_worth_packing`] holds.
    #[inline]
    pub fn pack(&self, packer: &mut Packer, packing: Packing) -> Packed {
        packer.encode(self, packing)
    }
}

impl Packing {
    fn uses_references(self, reply: &FromLeader) -> bool {
        let sizes = items(reply).map(|(_, item)| item.message.encoded_len());
        let bytes: usize = sizes.filter(|size| *size >= MESSAGE_BYTES_MIN).sum();
        self.has_replica && bytes >= REFERENCED_BYTES_MIN
    }

    fn may_repeat(self, message: &Message) -> bool {
        message.encoded_len() >= REPEATED_BYTES_MIN && (self.is_stream || message.slots() > 1)
    }
}

/// Whether a message is sent in full, unless it is from a stream.
pub(crate) fn is_never_packed(message: &Message) -> bool {
    let bytes = message.encoded_len();
    bytes < REPEATED_BYTES_MIN || bytes < MESSAGE_BYTES_MIN && message.slots() <= 1
}

/// The messages of a reply, each with its consumer's key or its request's id.
fn items(reply: &FromLeader) -> impl Iterator<Item = (u64, &Item)> {
    let (delivered, got) = match reply {
        FromLeader::Deliver { items } => (&items[..], None),
        FromLeader::Got { request, item, .. } => (&[][..], Some((*request, item))),
        _ => (&[][..], None),
    };
    delivered.iter().map(|(key, item)| (*key, item)).chain(got)
}

/// An encoded frame.
#[derive(Debug)]
pub struct Packed {
    /// Its bytes. Large messages are not copied.
    pub parts: Vec<Bytes>,
    /// The messages of its references. The sender keeps them until the receiver has found them.
    pub referenced: Vec<Message>,
}

/// Packs the deliveries for one peer. Frames and revocations must be queued in the order of the calls.
#[derive(Debug, Default)]
pub struct Packer {
    /// The messages of the tokens after `revoked`, each with its sample.
    kept: VecDeque<(u64, Message)>,
    kept_bytes: usize,
    revoked: u64,
    tokens_by_sample: FxHashMap<u64, u64>,
}

impl Packer {
    fn encode(&mut self, reply: &FromLeader, packing: Packing) -> Packed {
        let (mut out, mut referenced) = (Parts::default(), Vec::new());
        let (is_get, subject) = match reply {
            FromLeader::Got { remaining, .. } => (1, *remaining),
            _ => (0, packing.queue.0),
        };
        out.writer()
            .u8(is_get)
            .u64(subject)
            .count(items(reply).count());
        let uses_references = packing.uses_references(reply);
        for (key, item) in items(reply) {
            let (message, last_token) = (&item.message, self.last_token());
            let token = packing.may_repeat(message).then(|| self.token_of(message));
            out.writer()
                .u64(key)
                .item_head(item)
                .u64(token.unwrap_or(0));
            if token.is_some_and(|token| token <= last_token) {
                leveret_host::reached("a delivery repeats a message that its node has received");
                out.writer().u8(REPEAT);
            } else if uses_references && message.encoded_len() >= MESSAGE_BYTES_MIN {
                put_reference(out.writer().u8(REFERENCE), message);
                referenced.push(message.clone());
            } else {
                out.writer().u8(INLINE);
                out.put(message);
            }
        }
        let parts = out.finish();
        Packed { parts, referenced }
    }

    /// The token of an identical message, or a new one.
    fn token_of(&mut self, message: &Message) -> u64 {
        let op = message.op_bytes();
        let sample = sample(op);
        if let Some(&token) = self.tokens_by_sample.get(&sample)
            && let Some((_, kept)) = self.kept.get((token - self.revoked - 1) as usize)
            && (std::ptr::eq(kept.op_bytes(), op) || kept.op_bytes() == op)
        {
            return token;
        }
        let copy = (op.len() < IN_PLACE_BYTES_MIN).then(|| counted(op.to_vec().into()));
        let kept = copy.flatten().unwrap_or_else(|| message.clone());
        self.kept.push_back((sample, kept));
        self.kept_bytes += op.len();
        self.tokens_by_sample.insert(sample, self.last_token());
        self.last_token()
    }

    /// The newest token. Tokens count from 1 and are never used again.
    pub fn last_token(&self) -> u64 {
        self.revoked + self.kept.len() as u64
    }

    /// Whether all tokens are revoked.
    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// The token up to which the caller must revoke, if too much is kept. That leaves room for a
    /// quarter of the limit, so revocations are rare.
    pub fn excess(&self) -> Option<u64> {
        let mut bytes = self.kept_bytes - self.kept.back()?.1.encoded_len();
        if bytes <= KEPT_BYTES_MAX {
            return None;
        }
        let last = self.kept.iter().position(|(_, message)| {
            bytes -= message.encoded_len();
            bytes <= KEPT_BYTES_MAX / 4 * 3
        })?;
        Some(self.revoked + 1 + last as u64)
    }

    /// Revokes the tokens up to `last`. The receiver must get all earlier frames before it does so.
    pub fn revoke(&mut self, last: u64) {
        while self.revoked < last
            && let Some((sample, message)) = self.kept.pop_front()
        {
            self.revoked += 1;
            self.kept_bytes -= message.encoded_len();
            if self.tokens_by_sample.get(&sample) == Some(&self.revoked) {
                self.tokens_by_sample.remove(&sample);
            }
        }
        if self.is_empty() {
            (self.kept, self.tokens_by_sample) = Default::default();
        }
    }
}

fn put_reference(out: &mut Writer<'_>, message: &Message) {
    let [head, content, tail] = message.split_op();
    let checksum = run_blocking(content.len(), || crc32c::crc32c(content));
    out.count(content.len())
        .u32(checksum)
        .bytes(head)
        .bytes(tail);
}

/// Encodes [`Packed::referenced`] for [`References::supply`](super::References::supply).
pub fn encode_bodies(referenced: &[Message]) -> Vec<Bytes> {
    let mut out = Parts::default();
    referenced.iter().for_each(|message| out.put(message));
    out.finish()
}
