//! The ranges of messages that a consumer settles, and the encoding of their cause.

use crate::{FAILED, Seq, Settle};

/// Why deliveries are settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettleCause {
    /// The client acks, drops or requeues them without a failure.
    Plain,
    /// The client drops or requeues them because it could not process them.
    Failed,
    /// A [mover](crate::Link::is_mover) acks them.
    Moved,
}

impl SettleCause {
    /// The cause of a settle that states none.
    #[inline]
    pub fn implied_by(how: Settle) -> SettleCause {
        match how {
            Settle::Ack | Settle::Requeue => SettleCause::Plain,
            Settle::Drop => SettleCause::Failed,
        }
    }

    /// Splits an encoded delivery number into the number and the cause. The bit [`FAILED`] selects
    /// the cause that `how` does not imply.
    #[inline]
    pub fn split(encoded: u64, how: Settle) -> (u64, SettleCause) {
        let cause = match how {
            _ if encoded & FAILED == 0 => SettleCause::implied_by(how),
            Settle::Ack => SettleCause::Moved,
            Settle::Drop => SettleCause::Plain,
            Settle::Requeue => SettleCause::Failed,
        };
        (encoded & !FAILED, cause)
    }

    /// Encodes the cause into a delivery number, as [`SettleCause::split`] reads it.
    #[inline]
    pub fn join(self, number: u64, how: Settle) -> u64 {
        if self == SettleCause::implied_by(how) {
            number
        } else {
            number | FAILED
        }
    }
}

/// Settled messages whose delivery numbers and sequence numbers are both consecutive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SettledRange {
    /// The first delivery number. It is only a lookup hint and may be wrong.
    pub number: u64,
    /// The first sequence number.
    pub first: Seq,
    /// The number of messages.
    pub count: u32,
    /// Why the messages are settled.
    pub cause: SettleCause,
}

impl SettledRange {
    /// Returns the encoded delivery number, the first sequence number and the count.
    #[inline]
    pub fn encode(&self, how: Settle) -> (u64, Seq, u32) {
        (self.cause.join(self.number, how), self.first, self.count)
    }

    /// Decodes the output of [`SettledRange::encode`].
    #[inline]
    pub fn decode((number, first, count): (u64, Seq, u32), how: Settle) -> SettledRange {
        let (number, cause) = SettleCause::split(number, how);
        SettledRange {
            number,
            first,
            count,
            cause,
        }
    }
}
