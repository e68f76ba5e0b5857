//! The reserved values through which one field on the wire has several meanings.
//!
//! A value that matches no reserved pattern exactly has its field's plain meaning.
//!
//! A settle that stands for a mode or an event names no message. A leader that does not know the
//! mode or the event therefore ignores it.

use bytes::Bytes;
use leveret_queue::{QueueId, Settle, SettledRange};

use super::{
    Annotations, BatchContent, ConsumerEvent, ConsumerKey, InitialCredit, RefusedPublishes,
    SettleMode, Settlement, ToLeader,
};

/// The number of a batch that is a copy of later acks. Real batches count from 1.
pub const EARLY_ACKS: u64 = 0;
/// Follows the indexes in [`Refused`](crate::session::Refused) if the leader does not know the
/// batch's outcome, so the queues may have its messages. No publish has this index, and older nodes
/// ignore it.
pub const OUTCOME_UNKNOWN: u32 = u32::MAX;
/// The request id of [`ToLeader::StopDeliveries`], which is encoded as a cancel, and of its reply.
pub(crate) const NO_REQUEST: u64 = 0;
/// An id that no queue has. [`ToLeader::LeaseProbe`] is encoded as a get from it, which leaders of
/// all releases answer.
pub(crate) const NO_QUEUE: QueueId = 0;

/// The first byte of annotations, where an entry has its version.
const ANNOTATIONS: u8 = 0x80;
/// The size of that byte, the queue and the sequence number.
const ANNOTATIONS_HEAD_BYTES: usize = 17;
/// The bit of an initial credit that turns its lower 30 bits into the number of a pool.
const POOLED: u32 = 1 << 31;
/// The bit of a pooled credit that says that the consumer is stalled.
const STALLED: u32 = 1 << 30;
/// The bit of a consumer's key that encodes [`super::Attach::is_mover`].
const MOVER: u32 = 1 << 31;

/// The lower half of a new consumer's key. `serial` counts the session's consumers.
pub(crate) fn key_generation(serial: u32, is_mover: bool) -> u32 {
    serial & !MOVER | if is_mover { MOVER } else { 0 }
}

/// Whether [`key_generation`] made this key for a mover.
pub(crate) fn is_mover(key: ConsumerKey) -> bool {
    key & u64::from(MOVER) != 0
}

impl InitialCredit {
    pub(crate) fn encode(self) -> u32 {
        match self {
            InitialCredit::Bytes(bytes) => bytes,
            InitialCredit::Pooled { pool, is_stalled } => {
                POOLED | if is_stalled { STALLED } else { 0 } | (pool % STALLED)
            }
        }
    }

    pub(crate) fn decode(credit: u32) -> InitialCredit {
        match credit & POOLED {
            0 => InitialCredit::Bytes(credit),
            _ => InitialCredit::Pooled {
                pool: credit % STALLED,
                is_stalled: credit & STALLED != 0,
            },
        }
    }
}

impl SettleMode {
    /// The empty settle that ends the settles of a batch with this mode.
    pub(crate) fn marker(self) -> Option<Settlement> {
        (self == SettleMode::Unawaited).then(|| Settlement {
            queue: NO_QUEUE,
            consumer: None,
            how: Settle::Ack,
            ranges: Default::default(),
        })
    }

    /// Removes the marker from a batch's settles, and returns its mode.
    fn take(settles: &mut Vec<Settlement>) -> SettleMode {
        let marker = SettleMode::Unawaited.marker();
        let taken = settles.pop_if(|last| Some(&*last) == marker.as_ref());
        taken.map_or(SettleMode::Prompt, |_| SettleMode::Unawaited)
    }
}

impl BatchContent {
    /// The size of the publishes or annotations.
    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            BatchContent::Empty => 0,
            BatchContent::Publishes(entry) => entry.len(),
            BatchContent::Step(step) => step.bytes(),
            BatchContent::Annotations(added) => ANNOTATIONS_HEAD_BYTES + added.encoded.len(),
        }
    }

    /// The bytes that end a batch. Publishes are not copied.
    pub(crate) fn encode(&self) -> Bytes {
        match self {
            BatchContent::Empty => Bytes::new(),
            BatchContent::Publishes(entry) => entry.clone(),
            BatchContent::Step(step) => step.entry().cloned().unwrap_or_default(),
            BatchContent::Annotations(added) => {
                let (queue, seq) = (added.queue.to_le_bytes(), added.seq.to_le_bytes());
                [&[ANNOTATIONS][..], &queue, &seq, &added.encoded]
                    .concat()
                    .into()
            }
        }
    }

    fn decode(bytes: Bytes) -> BatchContent {
        if bytes.is_empty() {
            BatchContent::Empty
        } else if let [ANNOTATIONS, rest @ ..] = &bytes[..]
            && let Some((queue, rest)) = rest.split_first_chunk()
            && let Some(seq) = rest.first_chunk()
        {
            BatchContent::Annotations(Box::new(Annotations {
                queue: u64::from_le_bytes(*queue),
                seq: u64::from_le_bytes(*seq),
                encoded: bytes.slice(ANNOTATIONS_HEAD_BYTES..),
            }))
        } else {
            BatchContent::Publishes(bytes)
        }
    }
}

impl ConsumerEvent {
    /// The settle of a stream that stands for this event. It has one range of no messages.
    pub(crate) fn encode(self, queue: QueueId, key: ConsumerKey) -> Settlement {
        let (how, range) = match self {
            ConsumerEvent::Unsent { first } => (Settle::Requeue, (first, 0, 0)),
            ConsumerEvent::Detached => (Settle::Drop, (u64::MAX, 0, 0)),
            ConsumerEvent::Late { timeout_ms } => (Settle::Ack, (timeout_ms, 1, 0)),
            ConsumerEvent::Responded => (Settle::Ack, (0, 1, 0)),
            ConsumerEvent::Lost { count } => (Settle::Ack, (count.into(), 2, 0)),
            ConsumerEvent::LostSettled { count } => (Settle::Ack, (count.into(), 3, 0)),
        };
        Settlement {
            queue,
            consumer: Some(key),
            how,
            ranges: [SettledRange::decode(range, how)].into(),
        }
    }

    fn decode(settle: &Settlement) -> Option<ConsumerEvent> {
        let [range] = &settle.ranges[..] else {
            return None;
        };
        match (settle.how, range.encode(settle.how)) {
            (Settle::Requeue, (first, 0, 0)) => Some(ConsumerEvent::Unsent { first }),
            (Settle::Drop, (u64::MAX, 0, 0)) => Some(ConsumerEvent::Detached),
            (Settle::Ack, (0, 1, 0)) => Some(ConsumerEvent::Responded),
            (Settle::Ack, (timeout_ms, 1, 0)) => Some(ConsumerEvent::Late { timeout_ms }),
            (Settle::Ack, (count, 2, 0)) => Some(ConsumerEvent::Lost {
                count: count.try_into().ok()?,
            }),
            (Settle::Ack, (count, 3, 0)) => Some(ConsumerEvent::LostSettled {
                count: count.try_into().ok()?,
            }),
            _ => None,
        }
    }
}

impl RefusedPublishes {
    /// The indexes, followed by [`OUTCOME_UNKNOWN`] if that holds.
    pub(crate) fn encode_ops(&self) -> impl Iterator<Item = u32> {
        let unknown = self.is_outcome_unknown.then_some(OUTCOME_UNKNOWN);
        self.ops.iter().copied().chain(unknown)
    }

    pub(crate) fn decode((batch, mut ops): (u64, Vec<u32>)) -> RefusedPublishes {
        let is_outcome_unknown = ops.pop_if(|op| *op == OUTCOME_UNKNOWN).is_some();
        RefusedPublishes {
            batch,
            ops,
            is_outcome_unknown,
        }
    }
}

/// The message that the fields of a batch stand for.
pub(crate) fn decode_batch(number: u64, mut settles: Vec<Settlement>, rest: Bytes) -> ToLeader {
    if number == EARLY_ACKS && rest.is_empty() {
        return ToLeader::EarlyAcks { acks: settles };
    }
    let mode = SettleMode::take(&mut settles);
    ToLeader::Batch {
        number,
        settles,
        mode,
        content: BatchContent::decode(rest),
    }
}

/// The message that the settle of a stream stands for.
pub(crate) fn decode_stream_settle(settle: Settlement) -> ToLeader {
    let queue = settle.queue;
    match settle.consumer.zip(ConsumerEvent::decode(&settle)) {
        Some((key, event)) => ToLeader::Report { queue, key, event },
        None => ToLeader::SettleStream { settle },
    }
}
