//! The receiving end of packed deliveries.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use leveret_body_store::sharing::ReceivedBodies;
use leveret_bytes::QueueId;
use leveret_host::blocking::run_blocking;
use leveret_queue::{Message, Seq};

use super::{IN_PLACE_BYTES_MIN, INLINE, REFERENCE, REPEAT};
use crate::protocol::codec::{ITEM_BYTES, ItemHead, Reader};
use crate::protocol::sharing::{counted, op_of};
use crate::protocol::{FromLeader, Malformed};

/// Limit on the tokens in use. A sender keeps about 16,384, and its revocations can be overtaken.
const TOKENS_MAX: usize = 1 << 20;

/// A message that may not have arrived yet.
type Slot = Arc<OnceLock<Message>>;

/// Fills a slot with the op that `parts` form. It shares the bytes of a large `source` if they are
/// the same.
fn fill(slot: &Slot, source: &Message, parts: [&[u8]; 3], received: &ReceivedBodies) {
    let [head, content, tail] = source.split_op();
    let op = if content.len() >= IN_PLACE_BYTES_MIN && (head, tail) == (parts[0], parts[2]) {
        op_of(source)
    } else {
        parts.concat().into()
    };
    if let Some(mut message) = counted(op) {
        received.share(&mut message);
        slot.get_or_init(|| message);
    }
}

/// Decodes the packed deliveries of one connection, in the order of their arrival.
#[derive(Debug, Default)]
pub struct Unpacker {
    kept: BTreeMap<u64, Slot>,
}

impl Unpacker {
    /// Decodes a frame. A repeat may arrive before the frame that supplies its message.
    ///
    /// # Errors
    /// The frame is malformed, or the sender revokes no tokens.
    pub fn unpack(
        &mut self,
        frame: &Bytes,
        received: &ReceivedBodies,
    ) -> Result<(Unpacked, References), Malformed> {
        let (mut reader, mut references) = (Reader::new(frame), Vec::new());
        let (is_get, subject) = (reader.flag()?, reader.u64()?);
        let items = reader.many(ITEM_BYTES, |reader| {
            let (key, item) = (reader.u64()?, reader.item_head()?);
            let (token, source) = (reader.u64()?, reader.u8()?);
            let slot = match token {
                0 => Slot::default(),
                _ => Arc::clone(self.kept.entry(token).or_default()),
            };
            match source {
                INLINE => {
                    let message = reader.message()?;
                    fill(&slot, &message, message.split_op(), received);
                }
                REFERENCE => references.push(Reference {
                    seq: item.seq,
                    length: reader.u32()? as usize,
                    checksum: reader.u32()?,
                    head: reader.slice()?,
                    tail: reader.slice()?,
                    slot: Arc::clone(&slot),
                }),
                REPEAT if token > 0 => {}
                _ => return Err(Malformed(reader.offset() - 1)),
            }
            Ok((key, item, slot))
        })?;
        if is_get && items.len() != 1 || self.kept.len() > TOKENS_MAX {
            return Err(Malformed(0));
        }
        let mut missing: Vec<_> = references
            .iter()
            .map(|reference| reference.seq)
            .zip(0..)
            .collect();
        missing.sort_unstable_by(|a, b| b.cmp(a));
        reader.end((
            Unpacked {
                is_get,
                subject,
                items,
            },
            References {
                all: references,
                missing,
            },
        ))
    }

    /// Drops the messages of the tokens up to `last`. Decoded frames keep theirs.
    pub fn revoke(&mut self, last: u64) {
        self.kept = self.kept.split_off(&last.saturating_add(1));
    }
}

/// A decoded frame, some of whose messages may be missing.
#[derive(Debug)]
pub struct Unpacked {
    is_get: bool,
    subject: u64,
    items: Vec<(u64, ItemHead, Slot)>,
}

impl Unpacked {
    /// The queue, unless the frame is a reply to `basic.get`.
    pub fn queue(&self) -> Option<QueueId> {
        (!self.is_get).then_some(QueueId(self.subject))
    }

    /// The request's id, if the frame is a reply to `basic.get`.
    pub fn request(&self) -> Option<u64> {
        self.items
            .first()
            .filter(|_| self.is_get)
            .map(|item| item.0)
    }

    /// Whether all its messages are there.
    pub fn is_complete(&self) -> bool {
        self.items.iter().rev().all(|item| item.2.get().is_some())
    }
}

impl FromLeader {
    /// The reply in a packed frame, or `None` if a message is missing.
    pub fn from_unpacked(frame: Unpacked) -> Option<FromLeader> {
        let items = frame.items.into_iter();
        let mut items = items.map(|(key, head, slot)| Some((key, head.with(slot.get()?.clone()))));
        if frame.is_get {
            let (request, item) = items.next()??;
            return Some(FromLeader::Got {
                request,
                item,
                remaining: frame.subject,
            });
        }
        let items = items.collect::<Option<_>>()?;
        Some(FromLeader::Deliver { items })
    }
}

#[derive(Debug)]
struct Reference {
    seq: Seq,
    length: usize,
    checksum: u32,
    head: Bytes,
    tail: Bytes,
    slot: Slot,
}

/// The references of one frame.
#[derive(Debug)]
pub struct References {
    all: Vec<Reference>,
    /// The sequence numbers and indexes of those that are not found yet, in descending order.
    missing: Vec<(Seq, usize)>,
}

impl References {
    /// The bytes that they stand for.
    pub fn bytes(&self) -> usize {
        self.all.iter().map(|reference| reference.length).sum()
    }

    /// The range that covers the missing messages, or `None` if all are found.
    pub(crate) fn wanted(&self) -> Option<Range<Seq>> {
        Some(self.missing.last()?.0..self.missing.first()?.0.saturating_add(1))
    }

    /// Takes a message of the replica if it is the first missing one and has the leader's content.
    pub(crate) fn offer(&mut self, seq: Seq, message: &Message, received: &ReceivedBodies) {
        while let Some(&(_, at)) = self.missing.last().filter(|missing| missing.0 == seq) {
            let reference = &self.all[at];
            // A delivery of a whole chunk has the number of its last message.
            let chunk = message.chunk_of_view().map(|(op, _)| op);
            let chunk = chunk.filter(|op| op.split_op()[1].len() == reference.length);
            let message = chunk.unwrap_or(message);
            if message.is_slow_to_unpack() {
                return;
            }
            let [_, content, _] = message.split_op();
            run_blocking(content.len(), || {
                if content.len() == reference.length
                    && crc32c::crc32c(content) == reference.checksum
                {
                    fill(
                        &reference.slot,
                        message,
                        [&reference.head, content, &reference.tail],
                        received,
                    );
                }
            });
            if reference.slot.get().is_none() {
                return;
            }
            self.missing.pop();
        }
    }

    /// Takes all messages from the output of [`encode_bodies`](super::encode_bodies).
    ///
    /// # Errors
    /// The frame is malformed.
    pub fn supply(self, frame: &Bytes, received: &ReceivedBodies) -> Result<(), Malformed> {
        let mut reader = Reader::new(frame);
        for reference in &self.all {
            let message = reader.message()?;
            fill(&reference.slot, &message, message.split_op(), received);
        }
        reader.end(())
    }
}
