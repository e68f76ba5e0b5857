//! Reads a record's messages where they are, without a reference count for each.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::batch::entries;
use super::{EntryBuf, EntryError, EntryReader, MESSAGE_HEADER, MemoryGauge, Message};
use crate::{QueueId, Seq};

/// Visits the record's messages of `queue` that continue `wanted`, and removes their numbers from
/// it. A relocated message that precedes its predecessor is not found.
#[inline]
pub fn visit_messages(
    payload: &Bytes,
    queue: QueueId,
    wanted: &mut Range<Seq>,
    mut visit: impl FnMut(Seq, &Message),
) -> Result<(), EntryError> {
    for entry in entries(payload)? {
        let reader = EntryReader::new(&entry)?;
        let Some((slot, mut next)) = reader.slot_of(queue) else {
            continue;
        };
        let mut message = Message::new(Arc::clone(&entry), 0);
        for op in reader.ops() {
            let op = op?;
            if op.seq_in(slot, &mut next) == Some(wanted.start)
                && let Some(seq) = wanted.next()
            {
                message.move_to(&op);
                visit(seq, &message);
            }
        }
    }
    Ok(())
}

impl Message {
    /// Returns a message whose body is what `write` appends, which is about `bytes` long.
    /// Connections can share such a body in their outputs.
    #[doc(hidden)]
    pub fn with_shared_body(
        gauge: &Arc<MemoryGauge>,
        bytes: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> Message {
        let mut op = gauge.take_buffer(MESSAGE_HEADER + bytes);
        op.resize(MESSAGE_HEADER, 0);
        write(&mut op);
        let length = op.len() as u32;
        op[0] = super::KIND_ENQUEUE;
        op[4..8].copy_from_slice(&length.to_le_bytes());
        op[8..12].copy_from_slice(&(length - MESSAGE_HEADER as u32).to_le_bytes());
        Message::new(EntryBuf::owned(op, Some(Arc::clone(gauge))), 0)
    }
}
