//! A queue's length, which every check of `max-length` and `max-length-bytes` uses.

use super::{Ctx, Queue};
use crate::Overflow;
use crate::entry::Offer;

/// A number of messages, and the bytes of their bodies. In a stream, the bytes are the stored size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Length {
    pub messages: u64,
    pub bytes: u64,
}

impl Length {
    pub(super) fn of((messages, bytes): (u64, u64)) -> Length {
        Length { messages, bytes }
    }

    pub(super) fn exceeds(self, limit: Length) -> bool {
        self.messages > limit.messages || self.bytes > limit.bytes
    }

    pub(super) fn plus(self, other: Length) -> Length {
        Length {
            messages: self.messages.saturating_add(other.messages),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    pub(super) fn minus(self, other: Length) -> Length {
        Length {
            messages: self.messages.saturating_sub(other.messages),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }

    /// Up to `messages` of these messages. Individual sizes are unknown, so each has the average.
    pub(super) fn part(self, messages: u64) -> Length {
        if messages >= self.messages {
            return self;
        }
        let bytes = u128::from(self.bytes) * u128::from(messages) / u128::from(self.messages);
        Length::of((messages, u64::try_from(bytes).unwrap_or(self.bytes)))
    }
}

/// What a queue can still accept within its length limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    /// The distance to the limits.
    left: Length,
    /// The further messages that consumers have room for.
    room: u64,
    counts_overhead: bool,
}

impl Capacity {
    /// Takes the capacity for one message. Returns `false` if the queue refuses it.
    pub fn take(&mut self, offer: Offer) -> bool {
        let overhead = if self.counts_overhead {
            offer.overhead
        } else {
            0
        };
        let message = Length::of((1, u64::from(offer.bytes) + u64::from(overhead)));
        let fits = self.left.messages > 0 && self.left.bytes >= message.bytes;
        if fits && self.room > 0 {
            self.room -= 1;
        } else if fits {
            self.left = self.left.minus(message);
        }
        fits
    }
}

impl Queue {
    /// Whether the queue has a length limit of either kind.
    #[inline]
    pub fn has_length_limit(&self) -> bool {
        self.settings.max_length.is_some() || self.settings.max_length_bytes.is_some()
    }

    /// Whether the queue has a length limit at which it refuses messages.
    pub fn refuses_at_limit(&self) -> bool {
        self.settings.overflow != Overflow::DropHead && self.has_length_limit()
    }

    pub(super) fn limit(&self) -> Length {
        Length {
            messages: self.settings.max_length.unwrap_or(u64::MAX),
            bytes: self.settings.max_length_bytes.unwrap_or(u64::MAX),
        }
    }

    /// The messages that consumers get next: ready, or being requeued.
    fn deliverable(&self) -> Length {
        let unacked = Length::of((self.unacked, self.unacked_bytes));
        let returning = unacked.part(self.returning_messages());
        Length::of((self.ready.messages(), self.ready.bytes())).plus(returning)
    }

    /// The messages that count towards the limits.
    pub fn length(&self) -> Length {
        let overhead = self.stream.as_ref().map_or(0, |_| self.overhead.bytes());
        self.deliverable()
            .plus(Length::of((0, overhead)))
            .plus(Length::of(self.retrying()))
            .plus(Length::of(self.reserved_depth()))
            .plus(self.letters_in_length())
    }

    /// Whether the length exceeds a limit.
    #[inline]
    pub(super) fn is_over_limit(&self) -> bool {
        self.has_length_limit() && self.length().exceeds(self.limit())
    }

    /// Whether a rate or `key-concurrency` can keep a message from a consumer that has room.
    pub(super) fn may_wait(&self) -> bool {
        let dispatch = self.ready.dispatch.as_ref();
        dispatch.is_some_and(|it| it.has_limits())
    }

    /// Whether the length has reached half of a limit.
    pub(super) fn is_half_full(&self) -> bool {
        let (length, limit) = (self.length(), self.limit());
        length.messages >= limit.messages / 2 || length.bytes >= limit.bytes / 2
    }

    /// Takes restored dead letters out of the ready list, for [`Self::capacity`] or during a restore,
    /// as far as that needs no wait for the disk. The queue's next run reports a failed read.
    pub fn prepare_capacity(&mut self, ctx: &mut Ctx<'_>) {
        if self.has_marks() {
            let _ = self.bounded(ctx, Queue::take_marked);
        }
    }

    /// The capacity for `new` messages. Admitted messages count, and those that consumers have room
    /// for do not. While a new leader `is_armed`, neither do those that consumers may reclaim.
    /// Restored dead letters that are not read yet never cause a refusal.
    pub fn capacity(&self, new: u32, is_armed: bool, now_ms: u64) -> Capacity {
        let (claimable, claimable_end) = if is_armed {
            (self.ready.claimable(&self.inherited), self.inherited.below)
        } else {
            (0, 0)
        };
        let marked = Length::of(self.uncounted_marks(claimable_end));
        let exempt = self.deliverable().part(claimable).plus(marked);
        let admitted = Length::of(self.admitted);
        let next = self.deliverable().minus(exempt).plus(admitted);
        let may_wait = self.may_wait();
        let serves = self.serves_consumers(now_ms) && !may_wait && !self.waiting.is_overdue(now_ms);
        let room = if serves {
            self.consumers.room(next.messages + u64::from(new))
        } else {
            0
        };
        let taken = next.part(room);
        let backlog = self.length().plus(self.set_aside());
        let length = backlog.plus(admitted).minus(exempt).minus(taken);
        Capacity {
            left: self.limit().minus(length),
            room: room - taken.messages,
            counts_overhead: false,
        }
    }

    /// The capacity of a `drop-head` queue or a stream for refusable messages. The room of consumers
    /// does not count, because they may leave before the messages are committed.
    pub fn capacity_without_drops(&self) -> Capacity {
        let backlog = self.length().plus(self.set_aside());
        let length = backlog.plus(Length::of(self.admitted));
        Capacity {
            left: self.limit().minus(length),
            room: 0,
            counts_overhead: self.stream.is_some(),
        }
    }

    /// The bytes of a message that count towards `max-length-bytes`.
    pub fn counted_bytes(&self, body_bytes: u32, overhead: u32) -> u64 {
        u64::from(body_bytes) + self.stream.as_ref().map_or(0, |_| overhead.into())
    }
}
