//! Counts the *overhead* of a queue's messages: all that is stored of them besides their bodies.
//!
//! A message's *stored size* is its body plus its overhead. A stream's `max-length-bytes` and a
//! virtual host's `max-bytes` limit that size.
//!
//! A queue's count starts with its first message in an entry that has the flag `COUNTS_OVERHEAD`,
//! and includes all later ones. Earlier messages keep the size of their bodies, so an upgrade
//! removes nothing. The index has no sizes: an Enqueue op adds its overhead to the count, and a
//! Settle op states the overhead that it removes.

use leveret_bytes::QueueId;

use crate::entry::{MESSAGE_HEADER, u32_at};
use crate::history::{self, Event};
use crate::ready::Hot;
use crate::{Message, Seq};

/// The overhead of a message without any content. It covers the header of the op, the message's
/// place in one queue and the padding, which take at most 55 bytes after a relocation.
pub const FIXED_OVERHEAD_BYTES: u32 = 64;

/// The overhead of the message in an Enqueue or Relocated op.
#[inline(always)]
pub(crate) fn of_op(op: &[u8]) -> u32 {
    let Some(head) = op.first_chunk::<MESSAGE_HEADER>() else {
        return FIXED_OVERHEAD_BYTES;
    };
    let names = u32::from(head[16]) + u32::from(head[17]);
    let properties = u32_at(head, 12).unwrap_or(0);
    properties.saturating_add(names + FIXED_OVERHEAD_BYTES)
}

impl Message {
    /// The size of its body and its overhead.
    #[inline]
    pub fn stored_size(&self) -> u64 {
        u64::from(self.body_len()) + u64::from(self.overhead())
    }
}

/// A queue's count, as a replica or a checkpoint has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OverheadCount {
    /// The messages from this number on count.
    pub from: Seq,
    /// The overhead of those that are live.
    pub bytes: u64,
}

/// The count of a queue that serves.
#[derive(Debug)]
pub(crate) struct Overhead {
    /// The messages from this number on count. `Seq::MAX` until the count starts.
    from: Seq,
    /// The overhead of the live messages in the journal.
    journaled: u64,
    /// The overhead of the live messages that are only in memory or in the pager.
    transient: u64,
}

impl Overhead {
    pub const NOT_STARTED: Overhead = Overhead {
        from: Seq::MAX,
        journaled: 0,
        transient: 0,
    };

    /// Continues a stored count, whose messages are all in the journal.
    pub fn restored(count: Option<OverheadCount>) -> Overhead {
        count.map_or(Overhead::NOT_STARTED, |count| Overhead {
            from: count.from,
            journaled: count.bytes,
            transient: 0,
        })
    }

    /// The overhead of all live messages that count.
    #[inline]
    pub fn bytes(&self) -> u64 {
        self.journaled + self.transient
    }

    /// The number from which messages count, once the count has started.
    pub fn first_seq(&self) -> Option<Seq> {
        (self.from != Seq::MAX).then_some(self.from)
    }

    /// The count of all live messages.
    pub fn of_all(&self) -> Option<OverheadCount> {
        let bytes = self.bytes();
        self.first_seq().map(|from| OverheadCount { from, bytes })
    }

    /// The count of the messages that survive a restart.
    pub fn of_journaled(&self) -> Option<OverheadCount> {
        let bytes = self.journaled;
        self.first_seq().map(|from| OverheadCount { from, bytes })
    }

    /// Whether the message with this number counts.
    #[inline(always)]
    pub fn includes(&self, seq: Seq) -> bool {
        seq >= self.from
    }

    /// The overhead with which a message counts.
    #[inline(always)]
    pub fn of(&self, hot: &Hot) -> u64 {
        if self.includes(hot.seq) {
            hot.overhead as u64
        } else {
            0
        }
    }

    /// Adds a new message. `may_start` says that its entry has the flag `COUNTS_OVERHEAD`.
    #[inline(always)]
    pub fn add(&mut self, seq: Seq, overhead: u32, is_journaled: bool, may_start: bool) {
        if seq < self.from {
            if !may_start {
                return;
            }
            self.from = seq;
        }
        if is_journaled {
            self.journaled += overhead as u64;
        } else {
            self.transient += overhead as u64;
        }
    }

    /// Removes the overhead of journaled messages, of which `remaining` stay in the queue.
    #[inline(always)]
    pub fn remove_journaled(&mut self, bytes: u64, remaining: u64) {
        // An empty queue forgets the error of `estimate`, as its replicas do.
        self.journaled = if remaining == 0 {
            0
        } else {
            self.journaled.saturating_sub(bytes)
        };
    }

    #[inline(always)]
    pub fn remove_transient(&mut self, bytes: u64) {
        self.transient = self.transient.saturating_sub(bytes);
    }

    /// Removes all messages except `kept`, and others with this `journaled` and `transient` overhead.
    /// Returns the overhead of the removed journaled ones.
    pub fn keep_only<'a>(
        &mut self,
        kept: impl Iterator<Item = &'a Hot>,
        (journaled, transient): (u64, u64),
    ) -> u64 {
        let before = std::mem::replace(&mut self.journaled, journaled);
        self.transient = transient;
        for hot in kept {
            self.add(hot.seq, hot.overhead, hot.location.is_journaled(), false);
        }
        before.saturating_sub(self.journaled)
    }

    /// The average overhead of `count` of the `all` journaled messages, for those that are unreadable.
    pub fn estimate(&self, count: u64, all: u64) -> u64 {
        (self.journaled / all.max(1)).saturating_mul(count.min(all))
    }

    /// Passes the count to the observer, if there is one.
    #[inline]
    pub fn report(&self, queue: QueueId) {
        history::report(queue, || Event::Overhead(self.of_all()));
    }
}
