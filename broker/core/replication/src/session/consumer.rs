//! A session's state for one consumer: unacked messages, credit and prefetch slots.

use std::num::NonZeroU64;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::{ConsumerSpec, MemberLink, Seq, SettleCause, Standing, Start, Tags, Turn};

use super::CONSUMER_CREDIT_BYTES;
use crate::protocol::{Attach, ConsumerEvent, ConsumerKey, InitialCredit, Item, ToLeader};

/// An unacked message.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    /// The leader's delivery number, or `None` if the consumer lost the message in a reattach.
    pub(super) number: Option<NonZeroU64>,
    pub(super) seq: Seq,
}

impl Unacked {
    #[inline]
    pub(super) fn of(&Item { number, seq, .. }: &Item) -> Unacked {
        let number = NonZeroU64::new(number);
        Unacked { number, seq }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// The leader has not replied to the attach request yet.
    Attaching,
    /// The consumer receives deliveries.
    Attached,
    /// The consumer only holds its unacked messages.
    Cancelled,
}

#[derive(Debug)]
pub(super) struct Consumer {
    pub(super) key: ConsumerKey,
    /// Set once its queue has moved.
    pub(super) registration: Option<super::forwarding::Registration>,
    pub(super) queue: QueueId,
    pub(super) spec: ConsumerSpec,
    /// Set for a member of a stream's consumer group.
    pub(super) member: Option<Arc<dyn MemberLink>>,
    pub(super) cancel_on_failover: bool,
    /// The link was a mover when the consumer attached.
    pub(super) is_mover: bool,
    pub(super) state: State,
    /// Unacked messages, by the numbers that the connection uses. These survive a failover.
    pub(super) held: Tags<Unacked>,
    /// Delivered bytes that have not been returned to the leader as credit.
    pub(super) owed: u32,
    /// The connection resumes the consumer when it has drained, which returns `owed`.
    pub(super) is_stalled: bool,
    /// The number of its connection's [pool](crate::credit). A passive consumer has none.
    pub(super) pool: Option<u32>,
    /// The number of acks that were sent with a delay and are not known to be committed.
    pub(super) delayed: usize,
    /// Number of the last batch with delayed acks.
    pub(super) delayed_in: u64,
    /// Slots of the channel's shared prefetch window that the leader holds for this consumer.
    pub(super) granted: u32,
    /// The leader has messages for this consumer and waits for a prefetch slot.
    pub(super) wanted: bool,
    /// The leader has been told that no slot is free.
    pub(super) is_declined: bool,
    /// Its grants last one turn, because the window has been full since its queue was last empty.
    pub(super) is_rationed: bool,
    /// Its position among the consumers of its channel's window.
    pub(super) turn: Turn,
    /// The single-active-consumer state from the leader, kept for the next reattach.
    pub(super) standing: Option<Standing>,
    /// The timeout that a late consumer has exceeded, kept for the next reattach.
    pub(super) exceeded_ms: Option<u64>,
    /// The delivery number that the consumer expects next.
    pub(super) next: u64,
    /// The earlier value of `next`, from a reattach to the same leader until the next delivery.
    pub(super) next_before_reconnect: Option<u64>,
    /// The last delivery in `held` that a transaction settles. The client has it and all earlier ones.
    pub(super) last_written: u64,
    /// How many of the messages in the last reattach the client is known to have.
    pub(super) written_claims: usize,
}

impl Consumer {
    /// The cause of this consumer's acks.
    pub(super) fn ack_cause(&self) -> SettleCause {
        if self.spec.link.is_mover() {
            SettleCause::Moved
        } else {
            SettleCause::Plain
        }
    }

    /// The slots of the channel's shared prefetch window that this consumer occupies.
    pub(super) fn prefetch_slots(&self) -> u32 {
        let unacked = if self.spec.no_ack { 0 } else { self.held.len() };
        u32::try_from(unacked).unwrap_or(u32::MAX) + self.granted
    }

    /// Whether the consumer has a prefetch window of its own, which the leader keeps.
    pub(super) fn has_own_window(&self) -> bool {
        self.spec.prefetch > 0 && !self.spec.no_ack
    }

    /// The report that frees the prefetch slots of lost deliveries, if the leader needs one.
    pub(super) fn lost_settled(&self, count: usize) -> Option<ToLeader> {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        (count > 0 && self.has_own_window()).then_some(ToLeader::Report {
            queue: self.queue,
            key: self.key,
            event: ConsumerEvent::LostSettled { count },
        })
    }

    pub(super) fn attach(&self, key: ConsumerKey) -> Attach {
        Attach {
            key,
            queue: self.queue,
            no_ack: self.spec.no_ack,
            exclusive: self.spec.exclusive,
            passive: self.spec.passive,
            cancelled: self.state == State::Cancelled,
            priority: self.spec.priority,
            prefetch: self.spec.prefetch,
            shared: self.spec.limiter.is_some() && !self.spec.no_ack,
            before: self.standing,
            credit: match self.pool {
                Some(pool) => InitialCredit::Pooled {
                    pool,
                    is_stalled: self.is_stalled,
                },
                None => InitialCredit::Bytes(CONSUMER_CREDIT_BYTES.saturating_sub(self.owed)),
            },
            is_mover: self.is_mover,
            start: self.spec.start,
            membership: self.member.as_ref().map(|member| member.membership()),
        }
    }

    /// Whether to accept a delivery, which must not overtake a lost one.
    ///
    /// After a reconnect has lost deliveries, the leader keeps sending later ones until it
    /// gets the reattach. It then resumes after the last message that the consumer received.
    pub(super) fn accepts(&mut self, number: u64) -> bool {
        let is_next = match self.spec.start {
            Some(_) => number == self.next,
            // The number follows the reattached messages, or the last delivery before the reconnect.
            None => (self.next_before_reconnect)
                .is_none_or(|next| number <= self.next || number == next),
        };
        if is_next {
            (self.next, self.next_before_reconnect) = (number.saturating_add(1), None);
        }
        is_next
    }

    /// Records a stream consumer's position, so that the next leader resumes after `seq`.
    pub(super) fn advance_stream(&mut self, seq: Seq) {
        if let Some(start) = &mut self.spec.start {
            *start = Start::After(seq);
        }
    }
}
