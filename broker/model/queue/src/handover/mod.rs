//! The state that a queue's leader hands on besides the messages. Needs data version 8.
//!
//! `Queue::notes` sorts every field of a queue by the way in which it survives. The fields that no
//! other op logs become [`Notes`]. Each handover destructures those, so a new field does not compile
//! until all of them handle it. `docs/internals/handover.md` has the design.

mod bounds;
mod delivered;
pub(crate) mod letters;
pub(crate) mod records;
mod tokens;

use std::collections::BTreeMap;

use leveret_bytes::{ByteReader, QueueId};

pub(crate) use self::bounds::{Gap, StoredBounds};
pub(crate) use self::delivered::{Delivered, SeqSet};
use self::letters::LoggedLines;
pub(crate) use self::tokens::{KeyBuckets, Tokens};
use crate::activity::WaitTimes;
use crate::overhead::OverheadCount;
use crate::streams::tracking::SharedTracking;
use crate::transaction::{HeldSettles, TransactionId};
use crate::{Counters, EntryError, Seq};

/// The most requeued messages, keys or consumers whose order a handover keeps.
pub(crate) const TURNS_MAX: usize = 4096;

/// One queue's notes, as a replica or a checkpoint has them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notes {
    /// The messages above the delivery watermark that may have been delivered.
    pub marks: SeqSet,
    pub counters: Counters,
    /// Set in a queue with a delivery rate.
    pub tokens: Option<Box<Tokens>>,
    /// No message that is due after this queue time has been dead-lettered for its expiry.
    pub horizon_ms: Option<u64>,
    /// Set from a planned handover until the queue serves again. The other fields are exact then.
    pub planned: Option<Box<Planned>>,
    /// A stream's stored offsets and publisher sequences.
    pub tracking: SharedTracking,
    /// Set while a queue of a standalone node has a backlog.
    pub bounds: Option<Box<StoredBounds>>,
    /// Set once the queue counts the overhead of its messages.
    pub overhead: Option<OverheadCount>,
    /// The settles that a replicated queue holds for transactions.
    pub holds: BTreeMap<TransactionId, HeldSettles>,
    /// The dead letters that wait.
    pub lines: LoggedLines,
}

/// The state that only a planned handover keeps.
#[derive(Clone, Debug, Default)]
pub(crate) struct Planned {
    /// The exact delivery watermark.
    pub delivered_below: Seq,
    /// No dead-letter target has a live message from this number on.
    pub doubted_below: Seq,
    /// The time that counts towards `x-expires`.
    pub idle_ms: u64,
    pub turns: Turns,
    pub waits: Option<Box<WaitTimes>>,
}

/// The order of the next deliveries, where the messages alone do not determine it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turns {
    /// The position in the cycle of high and normal priority.
    pub priority: u8,
    /// The requeued messages that go first.
    pub requeued: Vec<Seq>,
    /// The digests of the keys that take turns.
    pub keys: Vec<u64>,
    /// The names of the consumers in the round robin.
    pub consumers: Vec<u64>,
}

/// The restored messages that an earlier leader or process may have dead-lettered.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Doubt {
    /// Their numbers are below this one.
    pub below: Seq,
    /// When this machine took over.
    pub began_ms: u64,
    /// See [`Notes::horizon_ms`].
    pub horizon_ms: Option<u64>,
}

/// The work of a machine's predecessors on its restored messages. It dereferences to the messages
/// that count as delivered, and takes one word in a new queue.
#[derive(Debug, Default)]
pub(crate) struct Inherited(Option<Box<(Delivered, Doubt)>>);

impl Inherited {
    pub fn new(delivered: Delivered, doubt: Doubt) -> Inherited {
        Inherited(Some(Box::new((delivered, doubt))))
    }

    pub fn doubt(&self) -> Doubt {
        self.0.as_ref().map_or_else(Doubt::default, |both| both.1)
    }

    pub fn doubt_mut(&mut self) -> &mut Doubt {
        &mut self.0.get_or_insert_default().1
    }
}

impl std::ops::Deref for Inherited {
    type Target = Delivered;

    #[inline]
    fn deref(&self) -> &Delivered {
        static NONE: Delivered = Delivered::NONE;
        self.0.as_ref().map_or(&NONE, |both| &both.0)
    }
}

impl Notes {
    /// The records that a backup keeps, in pieces of at most 64 KiB.
    pub fn backup_pieces(&self) -> Vec<Vec<u8>> {
        self.pieces_with_floor(self.tracking.as_ref().map_or(0, |all| all.floor))
    }

    fn pieces_with_floor(&self, floor: Seq) -> Vec<Vec<u8>> {
        let Notes {
            tokens,
            tracking,
            // Each message of a backup has its own redelivered flag.
            marks: _,
            horizon_ms: _,
            bounds: _,
            // A restore makes a new queue, which counts its messages as published.
            counters: _,
            planned: _,
            // A backup has the count's start in its queue record, and the restore counts again.
            overhead: _,
            // A backup pauses the commits, so a held message is still in its queue.
            holds: _,
            // Each dead letter of a backup has a mark.
            lines: _,
        } = self;
        let tokens = tokens.as_deref().map(records::token_pieces);
        let tracking = (tracking.as_deref()).map(|all| records::tracking_pieces(all, floor));
        tokens.into_iter().chain(tracking).flatten().collect()
    }

    /// [`Notes::backup_pieces`] for a queue with this many messages and this next number.
    pub fn backup_pieces_at(&self, messages: u64, next_seq: Seq) -> Vec<Vec<u8>> {
        // A restore applies the pieces first, so a floor would take the messages' offsets away.
        self.pieces_with_floor(if messages == 0 { next_seq } else { 0 })
    }
}

/// The notes of a standalone node's group, for its checkpoint.
#[derive(Debug, Default)]
pub struct GroupNotes(pub(crate) BTreeMap<QueueId, Notes>);

impl GroupNotes {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for (id, notes) in &self.0 {
            out.extend_from_slice(&id.to_le_bytes());
            notes.encode(out);
        }
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<GroupNotes, EntryError> {
        let mut all = GroupNotes::default();
        while !input.is_empty() {
            all.0.insert(QueueId(input.u64()?), Notes::decode(input)?);
        }
        Ok(all)
    }
}
