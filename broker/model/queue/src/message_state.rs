//! A queue's knowledge about one message, in a form without sequence numbers and absolute times.
//! A backup stores it; `broker/operate/backup/FORMAT.md` has the bytes.

use leveret_bytes::ByteReader;

use crate::entry::FLAGS_HAND_ON;
use crate::queue::marked;

/// Where a message goes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// To a consumer, after `retry_ms`. It has been requeued `returns` times.
    Deliverable { returns: u32, retry_ms: u64 },
    /// To the dead-letter exchange. `hand_on` is a [`crate::HandOn`], or 0.
    DeadLetter { mark: u32, hand_on: u8 },
}

impl Default for Standing {
    fn default() -> Self {
        Standing::Deliverable {
            returns: 0,
            retry_ms: 0,
        }
    }
}

impl Standing {
    /// `count` is a delivery count as the log has it, and may be a dead-letter mark.
    pub fn of(count: u32, retry_ms: u64, hand_on: u8) -> Standing {
        match marked(count) {
            Some(_) => Standing::DeadLetter {
                mark: count,
                hand_on,
            },
            None => Standing::Deliverable {
                returns: count,
                retry_ms,
            },
        }
    }
}

/// The state of one message in one queue. The default is that of a newly published message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageState {
    pub(crate) standing: Standing,
    /// See [`crate::amendment::Amendment::failures`].
    pub(crate) failures: u32,
    /// The requeues that the delivery count omits.
    pub(crate) requeues: u32,
    /// See [`crate::Message::deaths`].
    pub(crate) deaths: u8,
}

impl MessageState {
    /// Whether the queue owes the message to its dead-letter exchange.
    pub fn is_dead_letter(&self) -> bool {
        matches!(self.standing, Standing::DeadLetter { .. })
    }

    /// For a dead letter: why it has left its queue, and [`crate::Message::deaths`].
    pub fn death(&self) -> Option<(crate::DeadReason, u8)> {
        match self.standing {
            Standing::DeadLetter { mark, .. } => Some((marked(mark)?, self.deaths)),
            Standing::Deliverable { .. } => None,
        }
    }

    /// Appends the state's 22 bytes.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let MessageState {
            standing,
            failures,
            requeues,
            deaths,
        } = *self;
        let (count, retry_ms, hand_on) = match standing {
            Standing::Deliverable { returns, retry_ms } => (returns, retry_ms, 0),
            Standing::DeadLetter { mark, hand_on } => (mark, 0, hand_on),
        };
        out.extend_from_slice(&count.to_le_bytes());
        out.extend_from_slice(&failures.to_le_bytes());
        out.extend_from_slice(&requeues.to_le_bytes());
        out.extend_from_slice(&retry_ms.to_le_bytes());
        out.extend_from_slice(&[deaths, hand_on]);
    }

    /// Reads a state. Returns `None` if it is truncated or has an unknown flag.
    pub fn decode(input: &mut ByteReader<'_>) -> Option<MessageState> {
        let (count, failures) = (input.u32().ok()?, input.u32().ok()?);
        let (requeues, retry_ms) = (input.u32().ok()?, input.u64().ok()?);
        let [deaths, hand_on] = input.array().ok()?;
        let standing = Standing::of(count, retry_ms, hand_on);
        (hand_on & !FLAGS_HAND_ON == 0).then_some(MessageState {
            standing,
            failures,
            requeues,
            deaths,
        })
    }
}
