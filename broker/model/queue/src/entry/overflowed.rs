//! Reads the entry that releases up to 0.2.0 wrote for a dead letter with 65,536 or more targets in
//! one group.
//!
//! Its two counts of queues and its slots wrapped around, and its sequence numbers are unreliable.
//! The queue table and the message are complete. Recovery enqueues the message again, and all other
//! readers skip the entry.

use leveret_bytes::QueueId;

use super::keys::RECORD_BYTES;
use super::{
    EntryBuf, HEADER, KIND_ENQUEUE, MESSAGE_HEADER, Message, TABLE_ITEM, VERSION, u16_at, u32_at,
    u64_at,
};

/// The content of an entry whose count of queues overflowed.
#[derive(Debug)]
pub struct Overflowed {
    /// The dead letter.
    pub message: Message,
    /// Its targets.
    pub queues: Vec<QueueId>,
}

impl Overflowed {
    /// Returns `None` for any other entry, valid or not.
    pub fn read(entry: &[u8]) -> Option<Overflowed> {
        let table_at = u32_at(entry, 8)? as usize;
        let keys = (u32_at(entry, 12)? as usize).checked_mul(RECORD_BYTES)?;
        let table = entry.get(table_at..entry.len().checked_sub(keys)?)?;
        let count = table.len() / TABLE_ITEM;
        if count <= usize::from(u16::MAX) || !table.len().is_multiple_of(TABLE_ITEM) {
            return None;
        }
        let ops = entry.get(HEADER..table_at)?;
        let op = ops.get(..u32_at(ops, 4)? as usize)?;
        let starts = |bytes: &[u8], first: u8| {
            bytes.first() == Some(&first) && u16_at(bytes, 2) == Some(count as u16)
        };
        if !starts(entry, VERSION) || !starts(op, KIND_ENQUEUE) {
            return None;
        }
        // The same op without slots.
        let content = op.get(MESSAGE_HEADER + 2 * count..)?;
        let mut op = [&op[..MESSAGE_HEADER], content].concat();
        let length = op.len();
        op[2..4].fill(0);
        op[4..8].copy_from_slice(&u32::try_from(length).ok()?.to_le_bytes());
        let items = table.as_chunks::<TABLE_ITEM>().0.iter();
        Some(Overflowed {
            message: Message::in_buffer(&EntryBuf::owned(op, None), 0..length)?,
            queues: items
                .filter_map(|item| u64_at(item, 0))
                .map(QueueId)
                .collect(),
        })
    }
}
