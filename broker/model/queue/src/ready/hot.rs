//! A message that a queue tracks one by one, and how one is made of a message that was read back.

use leveret_bytes::{Location, QueueId};

use crate::entry::SettledRange;
use crate::handover::Delivered;
use crate::{Message, Seq, Store, Stored};

/// A message that is tracked individually rather than in a run.
#[derive(Clone, Debug)]
pub(crate) struct Hot {
    pub seq: Seq,
    /// `None`: only on disk at `location`.
    pub message: Option<Message>,
    pub location: Location,
    /// Bytes of the body.
    pub size: u32,
    /// Its [overhead](crate::overhead), whether or not its queue counts that.
    pub overhead: u32,
    /// The number of requeues.
    pub returns: u32,
    pub redelivered: bool,
    /// The previous holder may reclaim the message. It predates this leader or was requeued from an
    /// unreachable node, and has not been delivered since.
    pub claimable: bool,
    pub level: u8,
}

impl Hot {
    /// The message as a range of a Settle op.
    #[inline(always)]
    pub fn settled_range(&self) -> SettledRange {
        SettledRange {
            first: self.seq,
            count: 1,
            bytes: self.size,
        }
    }

    /// Records a relocation. Drops a body read from the old location, which would pin the removed
    /// segment's disk space.
    pub fn moved(&mut self, to: Location) {
        self.location = to;
        if self.message.as_ref().is_some_and(Message::is_part) {
            self.message = None;
        }
    }

    /// Copies a small message out of an entry that it pins, or drops the body if it is on disk.
    /// Returns whether it did either.
    pub fn unpin(&mut self) -> bool {
        let Some(message) = self.message.as_ref().filter(|m| m.pins_entry()) else {
            return false;
        };
        if self.location.is_some() {
            self.message = None;
            return true;
        }
        let copy = message.copied();
        let copied = copy.is_some();
        if copied {
            self.message = copy;
        }
        copied
    }
}

/// Builds a value in its place. `Vec::push` would build it on the stack field by field and copy it
/// in wide loads, which stall until those stores are done.
#[inline(always)]
pub(crate) fn push_with<T>(list: &mut Vec<T>, build: impl FnOnce() -> T) {
    list.reserve(1);
    // This lets the compiler leave out the growth within `push`.
    assert!(list.len() < list.capacity());
    list.push(build());
}

/// The context for reading messages back from disk.
pub(crate) struct Refill<'a> {
    pub queue: QueueId,
    pub store: &'a dyn Store,
    pub inherited: &'a Delivered,
    pub returns: &'a rustc_hash::FxHashMap<Seq, u32>,
}

impl Refill<'_> {
    /// A message that was read back.
    #[inline(always)]
    pub(super) fn hot(&self, stored: Stored, level: u8) -> Hot {
        let paged = !stored.location.is_journaled();
        let restored = self.inherited.contains(stored.seq);
        Hot {
            seq: stored.seq,
            size: stored.message.body_len(),
            overhead: stored.message.overhead(),
            location: if paged {
                Location::NONE
            } else {
                stored.location
            },
            returns: self.returns_of(stored.seq),
            redelivered: restored || stored.message.may_be_again(),
            claimable: restored,
            message: Some(stored.message),
            level,
        }
    }

    fn returns_of(&self, seq: Seq) -> u32 {
        if self.returns.is_empty() {
            0
        } else {
            self.returns.get(&seq).copied().unwrap_or(0)
        }
    }
}
