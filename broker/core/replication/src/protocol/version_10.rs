//! The forms that this crate exchanges with release 0.7.0. They go when version 10 is not served.
//!
//! Version 10 sends some messages as others, with reserved values in their fields. `disguise` gives
//! that other message, and `reveal` turns it back.
//! A value that matches no reserved pattern exactly has its field's plain meaning.
//!
//! A settle that stands for a mode or an event names no message. A leader that does not know the
//! mode or the event therefore ignores it.

use leveret_bytes::QueueId;
use leveret_queue::{Settle, SettledRange};

use super::{
    Annotations, Attach, BatchContent, ConsumerEvent, ConsumerKey, FromLeader, InitialCredit,
    OUTCOME_UNKNOWN, SettleMode, Settlement, ToLeader,
};

/// The number of a batch that is a copy of later acks. Real batches count from 1.
const EARLY_ACKS: u64 = 0;
/// The request id of [`ToLeader::StopDeliveries`], which is encoded as a cancel, and of its reply.
const NO_REQUEST: u64 = 0;
/// An id that no queue has. [`ToLeader::LeaseProbe`] is encoded as a get from it, which leaders of
/// all releases answer.
const NO_QUEUE: QueueId = QueueId(0);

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
fn is_mover(key: ConsumerKey) -> bool {
    key & u64::from(MOVER) != 0
}

impl InitialCredit {
    fn encode(self) -> u32 {
        match self {
            InitialCredit::Bytes(bytes) => bytes,
            InitialCredit::Pooled { pool, is_stalled } => {
                POOLED | if is_stalled { STALLED } else { 0 } | (pool % STALLED)
            }
        }
    }

    fn decode(credit: u32) -> InitialCredit {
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
    fn marker(self) -> Option<Settlement> {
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
    fn disguise(&self) -> BatchContent {
        let BatchContent::Annotations(added) = self else {
            return self.clone();
        };
        let (queue, seq) = (added.queue.to_le_bytes(), added.seq.to_le_bytes());
        BatchContent::Publishes(
            [&[ANNOTATIONS][..], &queue, &seq, &added.encoded]
                .concat()
                .into(),
        )
    }

    fn reveal(self) -> BatchContent {
        if let BatchContent::Publishes(bytes) = &self
            && let [ANNOTATIONS, rest @ ..] = &bytes[..]
            && let Some((queue, rest)) = rest.split_first_chunk()
            && let Some(seq) = rest.first_chunk()
        {
            BatchContent::Annotations(Box::new(Annotations {
                queue: QueueId(u64::from_le_bytes(*queue)),
                seq: u64::from_le_bytes(*seq),
                encoded: bytes.slice(ANNOTATIONS_HEAD_BYTES..),
            }))
        } else {
            self
        }
    }
}

impl ConsumerEvent {
    /// The settle of a stream that stands for this event. It has one range of no messages.
    fn encode(self, queue: QueueId, key: ConsumerKey) -> Settlement {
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

impl Attach {
    fn disguise(&mut self) {
        debug_assert_eq!(self.is_mover, is_mover(self.key));
        self.credit = InitialCredit::Bytes(self.credit.encode());
        self.is_mover = false;
    }

    fn reveal(&mut self) {
        if let InitialCredit::Bytes(credit) = self.credit {
            self.credit = InitialCredit::decode(credit);
        }
        self.is_mover |= is_mover(self.key);
    }
}

impl ToLeader {
    /// The message that stands for this one in version 10, unless that is the message itself.
    pub(super) fn disguise(&self) -> Option<ToLeader> {
        Some(match *self {
            ToLeader::Batch {
                mode: SettleMode::Prompt,
                ref content,
                ..
            } if !matches!(content, BatchContent::Annotations(_)) => return None,
            ToLeader::Batch {
                number,
                ref settles,
                mode,
                ref content,
            } => ToLeader::Batch {
                number,
                settles: settles.iter().cloned().chain(mode.marker()).collect(),
                mode: SettleMode::Prompt,
                content: content.disguise(),
            },
            ToLeader::EarlyAcks { ref acks } => ToLeader::Batch {
                number: EARLY_ACKS,
                settles: acks.clone(),
                mode: SettleMode::Prompt,
                content: BatchContent::Empty,
            },
            ToLeader::Attach { .. } | ToLeader::Reattach { .. } => {
                self.clone().with_attaches(Attach::disguise)
            }
            ToLeader::StopDeliveries { key } => ToLeader::Cancel {
                request: NO_REQUEST,
                key,
            },
            ToLeader::Get {
                request,
                queue,
                holder: Some(key),
            }
            | ToLeader::Backlog {
                request,
                queue,
                key,
            } => ToLeader::GetOrBacklog {
                request,
                queue,
                key,
            },
            ToLeader::LeaseProbe { request } => ToLeader::Get {
                request,
                queue: NO_QUEUE,
                holder: None,
            },
            ToLeader::WindowFull { key } => ToLeader::Grant { key, slots: 0 },
            ToLeader::Report { queue, key, event } => ToLeader::SettleStream {
                settle: event.encode(queue, key),
            },
            _ => return None,
        })
    }

    /// The message that a decoded one stands for.
    pub(super) fn reveal(self) -> ToLeader {
        match self {
            ToLeader::Batch {
                number: EARLY_ACKS,
                settles,
                content: BatchContent::Empty,
                ..
            } => ToLeader::EarlyAcks { acks: settles },
            ToLeader::Batch {
                number,
                mut settles,
                mode: SettleMode::Prompt,
                content,
            } => ToLeader::Batch {
                number,
                mode: SettleMode::take(&mut settles),
                settles,
                content: content.reveal(),
            },
            ToLeader::Attach { .. } | ToLeader::Reattach { .. } => {
                self.with_attaches(Attach::reveal)
            }
            ToLeader::Cancel {
                request: NO_REQUEST,
                key,
            } => ToLeader::StopDeliveries { key },
            ToLeader::Get {
                request,
                queue: NO_QUEUE,
                holder: None,
            } => ToLeader::LeaseProbe { request },
            ToLeader::Grant { key, slots: 0 } => ToLeader::WindowFull { key },
            ToLeader::SettleStream { settle } => {
                let queue = settle.queue;
                match settle.consumer.zip(ConsumerEvent::decode(&settle)) {
                    Some((key, event)) => ToLeader::Report { queue, key, event },
                    None => ToLeader::SettleStream { settle },
                }
            }
            plain => plain,
        }
    }

    fn with_attaches(mut self, change: fn(&mut Attach)) -> ToLeader {
        match &mut self {
            ToLeader::Attach { attach, .. } => change(attach),
            ToLeader::Reattach { claims, .. } => claims
                .iter_mut()
                .for_each(|claim| change(&mut claim.attach)),
            _ => {}
        }
        self
    }
}

impl FromLeader {
    /// The message that stands for this one in version 10, unless that is the message itself.
    pub(super) fn disguise(&self) -> Option<FromLeader> {
        match *self {
            FromLeader::DeliveriesStopped => Some(FromLeader::Ended {
                request: NO_REQUEST,
            }),
            FromLeader::Committed {
                first,
                last,
                ref refused,
            } if !refused.is_empty() => {
                let mut refused = refused.clone();
                for publishes in &mut refused {
                    publishes.ops = publishes.encode_ops().collect();
                    publishes.is_outcome_unknown = false;
                }
                Some(FromLeader::Committed {
                    first,
                    last,
                    refused,
                })
            }
            _ => None,
        }
    }

    /// The message that a decoded one stands for.
    pub(super) fn reveal(mut self) -> FromLeader {
        match &mut self {
            FromLeader::Ended {
                request: NO_REQUEST,
            } => return FromLeader::DeliveriesStopped,
            FromLeader::Committed { refused, .. } => {
                for publishes in refused {
                    let marker = publishes.ops.pop_if(|op| *op == OUTCOME_UNKNOWN);
                    publishes.is_outcome_unknown |= marker.is_some();
                }
            }
            _ => {}
        }
        self
    }
}
