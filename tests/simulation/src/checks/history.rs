//! Everything that the clients sent and received. Times are milliseconds of the run.

use std::collections::BTreeSet;
use std::fmt;

use crate::workload::rules::KEY_HEADERS;
use crate::workload::topology::{QueueIndex, Stage};
use crate::world::NodeIndex;

/// An index into [`History::messages`]. A publisher's ids rise.
pub(crate) type MessageId = usize;
/// An index into [`History::connections`].
pub(crate) type ConnectionId = usize;

#[derive(Debug, Default)]
pub(crate) struct ConnectionRecord {
    pub(crate) node: NodeIndex,
    pub(crate) opened_ms: u64,
    /// When the client began to close the connection, or dropped it.
    pub(crate) ended_ms: Option<u64>,
    pub(crate) is_closed_in_order: bool,
    /// Its consumer gives up its messages at any change of leader, even if acks are in flight.
    pub(crate) cancels_on_failover: bool,
    /// The broker has cancelled its consumer.
    pub(crate) is_cancelled: bool,
    /// When and how the broker ended the connection or failed to reply.
    pub(crate) failure: Option<(u64, String)>,
    /// The queue that it reads, by a subscription or with `basic.get`.
    pub(crate) reads: Option<QueueIndex>,
    pub(crate) has_automatic_acks: bool,
    /// Its consumer takes the redelivered flag from AMQP 1.0's `first-acquirer`.
    pub(crate) is_amqp10: bool,
    /// The broker has refused its automatic acks.
    pub(crate) is_refused: bool,
    pub(crate) subscription: Option<Subscription>,
    /// Its consumer settles nothing before this time, unless it leaves.
    pub(crate) hung_until_ms: u64,
    /// When its consumer began to leave, or learned that it was cancelled.
    pub(crate) left_ms: Option<u64>,
    /// Indexes into [`History::deliveries`].
    pub(crate) deliveries: Vec<usize>,
    /// The number of probes that it has received.
    pub(crate) probes: usize,
}

impl ConnectionRecord {
    /// Until when its consumer wanted messages.
    pub(crate) fn stopped_ms(&self) -> u64 {
        self.left_ms.or(self.ended_ms).unwrap_or(u64::MAX)
    }

    /// Like [`Self::stopped_ms`], but as the broker sees it: it ends a channel's consumers before
    /// its error reaches the client.
    pub(crate) fn earliest_stop_ms(&self) -> u64 {
        const TRANSIT_MS: u64 = 5;
        let failed_ms = self.ended_ms.map(|ms| ms.saturating_sub(TRANSIT_MS));
        self.stopped_ms().min(failed_ms.unwrap_or(u64::MAX))
    }
}

#[derive(Debug, Default)]
pub(crate) struct Subscription {
    pub(crate) queue: QueueIndex,
    pub(crate) prefetch: usize,
    /// The offset at which the reader of a stream asked to start.
    pub(crate) from_offset: Option<u64>,
    /// When `consume-ok` arrived.
    pub(crate) started_ms: Option<u64>,
    /// Only the prefetch count limits its deliveries: it never drains its credit or fills a window.
    pub(crate) is_steady: bool,
    /// Its acks free their slots at the commit.
    pub(crate) is_transactional: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// `basic.ack` or `tx.commit-ok`.
    Confirmed,
    /// `basic.nack`, or a commit that failed with 406.
    Refused,
    RolledBack,
}

#[derive(Clone, Debug)]
pub(crate) struct Publish {
    pub(crate) connection: ConnectionId,
    pub(crate) at_ms: u64,
    pub(crate) reply: Option<(u64, Outcome)>,
}

impl Publish {
    pub(crate) fn is(&self, outcome: Outcome) -> bool {
        self.reply.is_some_and(|(_, it)| it == outcome)
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Message {
    pub(crate) route: usize,
    pub(crate) body_bytes: usize,
    pub(crate) has_large_header: bool,
    /// The size of a further header, in a message that is mostly headers.
    pub(crate) context_bytes: usize,
    pub(crate) is_transient: bool,
    /// Each of its publishes had AMQP 0-9-1's `mandatory` flag.
    pub(crate) is_mandatory: bool,
    /// With 0, the message lacks the property.
    pub(crate) priority: u8,
    /// The value of each of [`KEY_HEADERS`].
    pub(crate) keys: [Option<u8>; KEY_HEADERS.len()],
    /// The header `CC` or `BCC`, and the key of the route, if that is not the routing key.
    pub(crate) routed_by: Option<(&'static str, String)>,
    pub(crate) delay_ms: Option<u64>,
    pub(crate) expiration_ms: Option<u64>,
    /// The first message of its transaction.
    pub(crate) transaction: Option<MessageId>,
    /// The first publish and the resends.
    pub(crate) publishes: Vec<Publish>,
    /// Indexes into [`History::deliveries`].
    pub(crate) deliveries: Vec<usize>,
}

impl Message {
    pub(crate) fn published_ms(&self) -> u64 {
        self.publishes[0].at_ms
    }

    /// The approximate size of a delivery.
    pub(crate) fn bytes(&self) -> usize {
        self.body_bytes
            + self.context_bytes
            + if self.has_large_header {
                128 << 10
            } else {
                256
            }
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.publishes.iter().any(|it| it.is(Outcome::Confirmed))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Ack,
    /// An ack, in one transaction with a publish to the next queue.
    Forward,
    Reject,
    Requeue,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Settlement {
    pub(crate) at_ms: u64,
    pub(crate) verdict: Verdict,
    /// When `tx.commit-ok` arrived.
    pub(crate) committed_ms: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Delivery {
    pub(crate) message: MessageId,
    pub(crate) queue: QueueIndex,
    pub(crate) connection: ConnectionId,
    pub(crate) at_ms: u64,
    pub(crate) is_redelivered: bool,
    /// The consumer started after the faults.
    pub(crate) is_drained: bool,
    /// The number of deliveries that the consumer already held.
    pub(crate) unsettled: usize,
    pub(crate) offset: Option<u64>,
    /// The queues and reasons in `x-death`.
    pub(crate) deaths: Vec<(QueueIndex, String)>,
    pub(crate) settlement: Option<Settlement>,
    /// The consumer requeued it with `basic.reject`, which counts towards every delivery limit.
    pub(crate) has_failed: bool,
    /// The consumer requeued it with a delivery time that was this far away.
    pub(crate) wait_ms: Option<u64>,
    /// A full queue has refused the transaction with its settlement.
    pub(crate) is_refused: bool,
}

impl Delivery {
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        self.settlement.map(|it| it.verdict)
    }
}

impl fmt::Display for Delivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "connection {} gets message {} from q{}",
            self.connection, self.message, self.queue
        )?;
        if self.is_redelivered {
            write!(f, ", redelivered")?;
        }
        if let Some(offset) = self.offset {
            write!(f, ", offset {offset}")?;
        }
        for (queue, reason) in &self.deaths {
            write!(f, ", {reason} in q{queue}")?;
        }
        if self.is_refused {
            write!(f, ", refused")?;
        }
        self.settlement.map_or(Ok(()), |it| write!(f, ", {it:?}"))
    }
}

/// A period in which something may happen to a queue.
#[derive(Debug)]
pub(crate) struct Period {
    pub(crate) stage: Stage,
    pub(crate) from_ms: u64,
    /// `u64::MAX` while it lasts. A request without a reply can take effect at any later time.
    pub(crate) until_ms: u64,
}

impl Period {
    /// Adds a period that has not ended to `list`, and returns its index.
    pub(crate) fn open(list: &mut Vec<Period>, stage: Stage, from_ms: u64) -> usize {
        list.push(Period {
            stage,
            from_ms,
            until_ms: u64::MAX,
        });
        list.len() - 1
    }

    pub(crate) fn overlaps(&self, from_ms: u64, until_ms: u64) -> bool {
        self.from_ms <= until_ms && from_ms <= self.until_ms
    }
}

#[derive(Debug)]
pub(crate) struct PolicyChange {
    pub(crate) queue: QueueIndex,
    /// An index into the queue's policies.
    pub(crate) policy: usize,
    pub(crate) requested_ms: u64,
    /// When the command ended, and whether it succeeded.
    pub(crate) reply: Option<(u64, bool)>,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// The lowest replica count that a move has asked for, for a queue or its delay queue.
    pub(crate) fewest_replicas: std::collections::BTreeMap<QueueIndex, usize>,
    pub(crate) connections: Vec<ConnectionRecord>,
    pub(crate) messages: Vec<Message>,
    /// The deliveries of one connection are in their order of arrival.
    pub(crate) deliveries: Vec<Delivery>,
    pub(crate) policy_changes: Vec<PolicyChange>,
    /// The requests to purge a queue or to delete chosen messages.
    pub(crate) purges: Vec<Period>,
    /// When the plan of such a request was made, by the request's index.
    pub(crate) plans: std::collections::BTreeMap<usize, std::ops::RangeInclusive<u64>>,
    /// The `basic.get`s that found no message, from request to reply, in the order of the replies.
    pub(crate) empty_gets: Vec<Period>,
    /// The requests to delete a queue.
    pub(crate) deletes: Vec<Period>,
    /// The periods in which a queue or its binding was missing.
    pub(crate) absences: Vec<Period>,
    /// The connections with automatic acks that broke, from their start until the node dropped them.
    pub(crate) broken_automatic_acks: Vec<Period>,
    /// The move jobs that did not finish. Such a job may leave messages in both queues, and returns
    /// its last batch after consumers have got later messages.
    pub(crate) failed_moves: Vec<Period>,
    /// The queues in which a job may have reserved messages.
    pub(crate) reserved: BTreeSet<QueueIndex>,
    /// The queues in which a consumer has named a delivery time.
    pub(crate) timed: BTreeSet<QueueIndex>,
}

type Occurred = fn(&History) -> bool;

/// Coverage names, each with the test that shows that clients saw it.
pub(crate) const OUTCOMES: [(&str, Occurred); 9] = [
    ("client: refused automatic acks", |it| {
        it.connections.iter().any(|it| it.is_refused)
    }),
    ("client: confirm", |it| it.has_outcome(Outcome::Confirmed)),
    ("client: nack", |it| it.has_outcome(Outcome::Refused)),
    ("client: redelivery", |it| {
        it.deliveries.iter().any(|it| it.is_redelivered)
    }),
    ("client: lost connection", |it| {
        it.connections.iter().any(|it| it.failure.is_some())
    }),
    ("client: expired dead letter", |it| it.has_death("expired")),
    ("client: rejected dead letter", |it| {
        it.has_death("rejected")
    }),
    ("client: dead letter over the length limit", |it| {
        it.has_death("maxlen")
    }),
    ("client: dead letter over the delivery limit", |it| {
        it.has_death("delivery_limit")
    }),
];

impl History {
    pub(crate) fn failed_moves_of(&self, queue: QueueIndex) -> impl Iterator<Item = &Period> {
        let moves = self.failed_moves.iter();
        moves.filter(move |period| period.stage == Stage::Queue(queue))
    }

    /// Records a delivery, and returns its index.
    pub(crate) fn deliver(&mut self, delivery: Delivery) -> usize {
        let index = self.deliveries.len();
        let known = &mut self.messages[delivery.message].deliveries;
        let position = known.partition_point(|&it| self.deliveries[it].at_ms <= delivery.at_ms);
        known.insert(position, index);
        self.connections[delivery.connection].deliveries.push(index);
        self.deliveries.push(delivery);
        index
    }

    /// The deliveries of a message from all queues, in their order of arrival.
    pub(crate) fn deliveries_of(&self, id: MessageId) -> impl Iterator<Item = &Delivery> {
        self.messages[id]
            .deliveries
            .iter()
            .map(|&index| &self.deliveries[index])
    }

    /// The names in [`OUTCOMES`] that have occurred.
    pub(crate) fn outcomes(&self) -> impl Iterator<Item = &'static str> {
        OUTCOMES
            .into_iter()
            .filter_map(|(name, occurred)| occurred(self).then_some(name))
    }

    fn has_outcome(&self, outcome: Outcome) -> bool {
        self.messages
            .iter()
            .flat_map(|it| &it.publishes)
            .any(|it| it.is(outcome))
    }

    fn has_death(&self, reason: &str) -> bool {
        self.deliveries
            .iter()
            .flat_map(|it| &it.deaths)
            .any(|(_, it)| it == reason)
    }
}
