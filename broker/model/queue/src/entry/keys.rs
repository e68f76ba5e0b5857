//! The key records of an entry: what it asks of, or does to, the deduplication keys of its queues.
//!
//! ```text
//! record  0  slot u16, kind u8, flags u8      flags: 1 the message is not journaled
//!         4  capacity u32                     the most keys that the set may hold
//!         8  scope u64
//!        16  number u64
//!        24  time_ms u64
//!        32  key, 16 bytes
//!
//! kind    1  Check       only before admission; number: the Enqueue op; time_ms: the key's TTL
//!         2  Insert      number: the message's sequence number; time_ms: when the key expires
//!         3  Duplicate   a message was dropped; number: the sequence number of its original
//!         4  Trim        the keys of messages with sequence numbers below `number` are removed
//! ```

use super::{u16_at, u32_at, u64_at};
use crate::dedup::{Key, Scope};

/// The size of an encoded record.
pub(crate) const RECORD_BYTES: usize = 48;

/// A Check with this or a higher `number` restores a key without a message.
pub(crate) const NO_MESSAGE: u64 = 1 << 32;

const FLAG_TRANSIENT: u8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum KeyAction {
    #[default]
    Check = 1,
    Insert = 2,
    Duplicate = 3,
    Trim = 4,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyRecord {
    pub slot: u16,
    pub action: KeyAction,
    pub is_transient: bool,
    pub capacity: u32,
    pub scope: Scope,
    pub number: u64,
    pub time_ms: u64,
    pub key: Key,
}

impl KeyRecord {
    pub fn encode(&self, out: &mut Vec<u8>) {
        let flags = u8::from(self.is_transient) * FLAG_TRANSIENT;
        out.extend_from_slice(&self.slot.to_le_bytes());
        out.extend_from_slice(&[self.action as u8, flags]);
        out.extend_from_slice(&self.capacity.to_le_bytes());
        let [low, high] = self.key.0;
        for word in [self.scope.0, self.number, self.time_ms, low, high] {
            out.extend_from_slice(&word.to_le_bytes());
        }
    }

    /// Returns `None` for an unknown kind or flag.
    pub fn decode(bytes: &[u8; RECORD_BYTES]) -> Option<KeyRecord> {
        let action = match bytes.get(2)? {
            1 => KeyAction::Check,
            2 => KeyAction::Insert,
            3 => KeyAction::Duplicate,
            4 => KeyAction::Trim,
            _ => return None,
        };
        let flags = bytes.get(3).filter(|flags| **flags <= FLAG_TRANSIENT)?;
        Some(KeyRecord {
            slot: u16_at(bytes, 0)?,
            action,
            is_transient: *flags == FLAG_TRANSIENT,
            capacity: u32_at(bytes, 4)?,
            scope: Scope(u64_at(bytes, 8)?),
            number: u64_at(bytes, 16)?,
            time_ms: u64_at(bytes, 24)?,
            key: Key([u64_at(bytes, 32)?, u64_at(bytes, 40)?]),
        })
    }
}
