//! Converts between the `now_ms` of the machine's caller and the times in the log.
//!
//! `now_ms` is *steady time*: it never steps, and it belongs to one process. The log outlives that
//! process and is shared by several nodes, so it has *queue time*. `docs/internals/clocks.md`
//! explains how a node keeps that time.

use crate::Message;

/// [`Rewind`] ends this long before new messages get the times that it covers. A caller's `now_ms`
/// can be older than the newest message.
const REWIND_MARGIN_MS: u64 = 60_000;

/// How queue time relates to steady time. By default they are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueClock {
    /// Queue time minus steady time.
    pub shift_ms: i64,
    /// The steady time at which the process started.
    pub started_ms: u64,
    /// How much of the time before `started_ms` may not have passed, because only an unconfirmed
    /// host clock says that it did.
    pub doubt_ms: u64,
    /// The last correction that set queue time back.
    pub rewind: Option<Rewind>,
}

/// Messages that were published before queue time was set back have times in the future. Their age
/// counts from the correction, so that they do not hold up the messages behind them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rewind {
    /// The first queue time of such a message.
    pub from_ms: u64,
    /// The steady time of the correction.
    pub at_ms: u64,
}

impl QueueClock {
    /// Converts a steady time to queue time.
    #[inline]
    pub fn to_queue(&self, steady_ms: u64) -> u64 {
        steady_ms.saturating_add_signed(self.shift_ms)
    }

    /// The latest steady time that a queue time can stand for.
    #[inline]
    pub(crate) fn to_steady(self, queue_ms: u64) -> u64 {
        let steady_ms = queue_ms.saturating_add_signed(self.shift_ms.saturating_neg());
        if steady_ms < self.started_ms {
            steady_ms.saturating_add(self.doubt_ms)
        } else {
            steady_ms
        }
    }

    /// The queue time that has certainly been reached at `now_ms`.
    pub fn reached_ms(&self, now_ms: u64) -> u64 {
        self.to_queue(now_ms).saturating_sub(self.doubt_ms)
    }

    /// The steady time from which the age of a message with this `time_ms` counts.
    #[inline]
    pub fn published_ms(&self, time_ms: u64, now_ms: u64) -> u64 {
        let future_ms = self.to_queue(now_ms).saturating_add(REWIND_MARGIN_MS);
        match self.rewind {
            Some(rewind) if (future_ms..=time_ms).contains(&rewind.from_ms) => rewind.at_ms,
            _ => self.to_steady(time_ms),
        }
    }

    /// The steady time at which a message of a delay queue is due.
    pub fn due_ms(&self, message: &Message, now_ms: u64) -> u64 {
        let delay_ms = message.expiration_ms().unwrap_or(0);
        let published_ms = self.published_ms(message.time_ms(), now_ms);
        published_ms.saturating_add(delay_ms)
    }
}
