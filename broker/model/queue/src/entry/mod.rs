//! Entries: batches of commands, encoded once.
//!
//! The same bytes serve as the messages' storage in memory, the journal record's payload and, if
//! replicated, the Raft entry. All fields are little-endian, and everything is aligned to 8 bytes
//! from the entry's start.
//!
//! ```text
//! entry   0  version u8 = 1
//!         1  flags u8                 1: some message was refused by a queue
//!                                     2: restored messages, whose positions are in seq_first; only before admission
//!                                     32: restored messages with their states; see `builder/restored.rs`
//!                                     64: the copy of a moving queue, from cluster version 8 on; see `moves.rs`
//!                                     4: its settles leave the delivery watermark alone; from version 8 on
//!                                     4 in an entry of messages, from version 9 on: they count with their overhead; see `overhead.rs`
//!                                     128 is never set, because it marks a batch
//!                                     16, from cluster version 8 on: bit 63 of a queue_id is a mark, which says
//!                                     that the queue gives priority 4 to a message without that property
//!         2  queues u16               entries of the queue table
//!         4  ops u32
//!         8  table_offset u32         where the queue table begins (the ops end there)
//!        12  keys u32                 key records; 0 below cluster version 5
//!        16  ops
//!         …  queues × { queue_id u64, seq_first u64 }
//!            before admission, from cluster version 11 on, a seq_first of 2^64 - 2 makes the messages refusable
//!         …  keys × record            see `keys.rs`
//!
//! op      0  kind u8
//!         1  flags u8
//!         2  slots u16                how many slots follow the header
//!         4  length u32               of the whole op, a multiple of 8
//!         8  body, then slots × u16   (indices of the queue table; 0xFFFF: refused; 0xFFFE: dropped as a duplicate)
//!
//! Enqueue (1)   flags: 1 persistent, 2 has expiration, 4 expiration is in seconds, 8 may be in its queues already,
//!               16 and 32: a `HandOn`, from cluster version 7 on; after admission, only if a queue passes it on
//!               128: other groups get the message too; see `copies.rs`
//!         8  body_len u32
//!        12  props_len u32
//!        16  exchange_len u8, routing_key_len u8, priority u8, deaths u8
//!            deaths: how many `x-death` entries the broker has written since a client published it; 0.1.0 ignores this
//!        20  expiration u32             milliseconds, or seconds where those do not fit
//!        24  time_ms u64                when it was published, in queue time (docs/internals/clocks.md)
//!        32  slots × u16, exchange, routing key, properties, body, padding
//!            its number in a slot's queue is seq_first + the count of earlier enqueues to that slot in this entry
//!
//! Settle (2)    slots = 1
//!         8  slot u16, reason u8, 5 reserved
//!        16  ranges × { seq_first u64, count u32, bytes u32 }
//!            with op flag 1, from version 9 on, each range ends with: overhead u64
//!
//! Return (3)    slots = 1
//!         8  slot u16, 6 reserved
//!        16  seqs × { seq u64, delivery_count u32, reserved u32 }
//!            bit 31 of a delivery count: a dead letter that waits; see `queue/dead/mark.rs`
//!            in an entry with flag 1: the entry's own messages that the queue passes on;
//!            such an Enqueue has one more slot, 0xFFFF, unless it has a `HandOn`
//!            with op flag 1, from cluster version 7 on, it replaces the amendment of one message:
//!        16  seq u64, amendment, zeros up to a multiple of 16      see `amendment.rs`
//!
//! Deliver (5)   slots = 1; replicated queues only
//!         8  slot u16, 6 reserved
//!        16  end u64, reserved u64      numbers up to here (exclusive) may be delivered from now on
//!            with op flag 1, from version 8 on and in any queue, it changes the queue's notes:
//!        16  0 u64, records, zeros up to a multiple of 16          see `handover/records.rs`
//!            with op flag 2, in an entry with flag 8, it installs the state of a moving queue:
//!        16  0 u64, length u32, piece, zeros as above              see `replica/whole.rs`
//!
//! Ttl (6)       slots = 1; beside the messages of a queue that has, or had, a `message-ttl`
//!         8  slot u16, 6 reserved
//!        16  first u64, ttl_ms u64      messages with numbers from `first` on have this one; all ones: none
//!
//! Relocated (4) as Enqueue, with slots × u16 followed (8-aligned) by slots × seq u64: where a message is now
//!
//! Chunk (7)     from cluster version 9 on: as Enqueue for one stream, with several messages; see `chunk/mod.rs`
//!        20  first u16, count u16       the window, in place of the expiration
//!            the properties are a descriptor, and the body has entries of the stream protocol
//!
//! Relocated chunk (8) as Chunk, with the seq of the window's first message as in Relocated
//! ```

pub mod batch;
mod builder;
pub(crate) mod chunk;
pub(crate) mod copies;
pub(crate) mod keys;
mod message;
mod overflowed;
mod reader;

pub use batch::{BatchBuilder, Part, SessionId};
pub use builder::{BodyBuffer, EntryBuilder, NewMessage};
pub(crate) use builder::{Offer, Verdict, tracking};
pub use message::{EntryBuf, MemoryGauge, Message, WeakMessage};
pub use overflowed::Overflowed;
pub use reader::{EntryReader, Op, OpRef, SeqReturn, SettledRange};

/// The version that this code writes.
pub const VERSION: u8 = 1;
pub(crate) const HEADER: usize = 16;
pub(crate) const OP_HEADER: usize = 8;
pub(crate) const MESSAGE_HEADER: usize = 32;
pub(crate) const TABLE_ITEM: usize = 16;
/// A slot that was refused at admission.
pub const REFUSED: u16 = u16::MAX;
/// The `seq_first` of a queue that must refuse the entry's messages, if it would otherwise drop or
/// dead-letter any message for its length limit. Admission replaces it, so no log has it.
pub const REFUSABLE: crate::Seq = crate::Seq::MAX - 1;
/// A slot whose queue has had the message before. The publish is confirmed.
pub(crate) const DUPLICATE: u16 = u16::MAX - 1;

pub(crate) const KIND_ENQUEUE: u8 = 1;
pub(crate) const KIND_SETTLE: u8 = 2;
pub(crate) const KIND_RETURN: u8 = 3;
pub(crate) const KIND_RELOCATED: u8 = 4;
pub(crate) const KIND_DELIVER: u8 = 5;
pub(crate) const KIND_TTL: u8 = 6;
pub(crate) const KIND_CHUNK: u8 = 7;
pub(crate) const KIND_RELOCATED_CHUNK: u8 = 8;

pub(crate) const FLAG_PERSISTENT: u8 = 1;
pub(crate) const FLAG_EXPIRATION: u8 = 2;
pub(crate) const FLAG_EXPIRATION_SECONDS: u8 = 4;
pub(crate) const FLAG_AGAIN: u8 = 8;
pub(crate) const FLAGS_HAND_ON: u8 = 16 | 32;
/// An amendment follows the padded body. Only a delivery or a dead letter has this, and no log.
pub(crate) const FLAG_AMENDED: u8 = 64;
/// Other groups get the message too.
const FLAG_HAS_COPIES: u8 = 128;
/// Flag of a Settle op whose ranges state their [overhead](crate::overhead).
pub(crate) const SETTLE_HAS_OVERHEAD: u8 = 1;
/// The size of a range in a Settle op, without that flag and with it.
pub(crate) const RANGE_BYTES: usize = 16;
pub(crate) const RANGE_WITH_OVERHEAD_BYTES: usize = 24;
/// Entry flag: the queues of its messages count their overhead from now on. No bit is free, and an
/// entry that keeps the watermark never has messages.
pub(crate) const COUNTS_OVERHEAD: u8 = KEEPS_WATERMARK;
/// Flag of a Return op that has an amendment in place of delivery counts.
pub(crate) const RETURN_AMENDS: u8 = 1;
/// Flag of a Deliver op that has records of notes in place of a watermark.
pub(crate) const DELIVER_NOTES: u8 = 1;
/// Flag of a Deliver op that has a piece of a moving queue, and the flag of its entry.
pub(crate) const DELIVER_PIECE: u8 = 2;
pub(crate) const HAS_PIECES: u8 = 8;
/// Entry flag: a settled message says nothing about the delivery of older ones.
pub(crate) const KEEPS_WATERMARK: u8 = 4;

/// How long a queue keeps a dead letter or a due message for its targets. The message carries this
/// into a target that passes it on, so that no later hop is weaker than the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HandOn {
    /// Until each target has accepted or refused it.
    AtMostOnce = 16,
    /// Also while a target is full.
    WhenRoom = 32,
    /// Also while it has no target, or a target refuses it as a duplicate.
    AtLeastOnce = 48,
}

impl HandOn {
    pub(crate) fn of(flags: u8) -> Option<HandOn> {
        let all = [HandOn::AtMostOnce, HandOn::WhenRoom, HandOn::AtLeastOnce];
        all.into_iter()
            .find(|it| *it as u8 == flags & FLAGS_HAND_ON)
    }
}

/// Flag of a [`crate::CopyEntry`].
pub(crate) const COPIES: u8 = 64;
/// Entry flag: a queue refused one of the messages.
pub(crate) const HAS_REFUSED: u8 = 1;
/// Flag of an entry of [`EntryBuilder::restore`]. Admission clears it, so no log has it.
pub(crate) const RESTORES: u8 = 2;
/// Flag of an entry whose Return ops hold the states of its restored messages.
pub(crate) const HAS_STATES: u8 = 32;
/// Flag of an entry whose queue ids may have [`DEFAULT_PRIORITY_MARK`].
pub(crate) const HAS_MARKS: u8 = 16;
/// Marks a queue that has a default priority. No metadata index reaches this bit.
pub(crate) const DEFAULT_PRIORITY_MARK: u64 = 1 << 63;

/// Flags and value of an expiration.
pub(crate) fn expiration_field(expiration_ms: Option<u64>) -> (u8, u32) {
    match expiration_ms {
        None => (0, 0),
        Some(ms) => match u32::try_from(ms) {
            Ok(ms) => (FLAG_EXPIRATION, ms),
            Err(_) => {
                let seconds = u32::try_from(ms.div_ceil(1000)).unwrap_or(u32::MAX);
                (FLAG_EXPIRATION | FLAG_EXPIRATION_SECONDS, seconds)
            }
        },
    }
}

/// Reason byte of a Settle for an ordinary acknowledgement.
pub const SETTLED_ACKED: u8 = 0;
/// Reason byte of a Settle for a purge.
pub const SETTLED_PURGED: u8 = 5;

/// Bytes that are not an entry of a known version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EntryError {
    /// Written by a later release.
    Version(u8),
    /// Lengths do not add up at this byte of the entry.
    Malformed(usize),
}

impl std::fmt::Display for EntryError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            EntryError::Version(v) => write!(f, "entry of unknown version {v}"),
            EntryError::Malformed(at) => write!(f, "malformed entry at byte {at}"),
        }
    }
}

impl std::error::Error for EntryError {}

impl From<leveret_bytes::Invalid> for EntryError {
    fn from(invalid: leveret_bytes::Invalid) -> Self {
        EntryError::Malformed(invalid.0)
    }
}

pub(crate) fn pad8(n: usize) -> usize {
    (n + 7) & !7
}

#[inline]
pub(crate) fn u16_at(buf: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(buf.get(at..at + 2)?.try_into().ok()?))
}

#[inline]
pub(crate) fn u32_at(buf: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(buf.get(at..at + 4)?.try_into().ok()?))
}

#[inline]
pub(crate) fn u64_at(buf: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(buf.get(at..at + 8)?.try_into().ok()?))
}
