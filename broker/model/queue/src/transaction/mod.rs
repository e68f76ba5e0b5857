//! A group's replicated state for transactions. Needs cluster version 10.
//!
//! `docs/internals/transactions.md` has the design. A transaction commits in one group, its *home*.
//! Its settles are *held* in their queues until the commit. Its work for other groups waits in the
//! home's *outbox* until they have stored it. `record` has the log's records and their bytes.

mod record;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::{ByteReader, GroupId, QueueId};

pub use self::record::Record;
use crate::entry::EntryReader;
use crate::{EntryBuf, EntryError, SessionId, Settle, SettledRange};

/// The fences that a group keeps for each node. The node's earlier processes send nothing any more.
const FENCES_PER_NODE: usize = 4;

/// Identifies a transaction in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TransactionId {
    /// The process of the client's node.
    pub session: SessionId,
    /// The transaction's number in that process.
    pub number: u64,
}

impl TransactionId {
    /// The lowest id.
    pub(crate) const MIN: TransactionId = TransactionId {
        session: SessionId::LEADER,
        number: 0,
    };
}

/// The reason why a step of a transaction has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Failure {
    /// A queue refuses a publish.
    Refused = 1,
    /// A consumer has lost one of the deliveries.
    LostDelivery = 2,
    /// A leader has taken the client's node for dead, and has aborted the transaction.
    Fenced = 3,
    /// The commit is paused, its plan is outdated, or the outbox is full. It can be planned again.
    Busy = 4,
    /// A queue has moved to another group. The step can be planned again.
    Moved = 5,
    /// The group has lost its log, and with it the step's outcome.
    Unknown = 6,
}

impl Failure {
    /// Decodes `failure as u8`.
    pub fn from_code(code: u8) -> Option<Failure> {
        use Failure::{Busy, Fenced, LostDelivery, Moved, Refused, Unknown};
        let mut all = [Refused, LostDelivery, Fenced, Busy, Moved, Unknown].into_iter();
        all.find(|failure| *failure as u8 == code)
    }
}

/// The acks, rejects and requeues of one transaction in one queue. No leader delivers these
/// messages until the hold ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeldSettles {
    /// The group that has the transaction's commit point.
    pub home: GroupId,
    /// The transaction has committed, so the leader applies the settles.
    pub is_committed: bool,
    /// The messages, and how each range is settled.
    pub ranges: Vec<(Settle, SettledRange)>,
}

/// The work of a committed transaction for groups other than its home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutboxItem {
    /// The publishes, as one entry without sequence numbers. It is empty if there are none.
    pub entry: Bytes,
    /// The queues that hold settles of the transaction.
    pub holds: Vec<QueueId>,
    /// The groups that had all these queues at the commit.
    pub groups: Vec<GroupId>,
}

impl OutboxItem {
    /// The queues that get a message.
    pub fn targets(&self) -> Vec<QueueId> {
        let entry = EntryBuf::shared(self.entry.clone());
        EntryReader::new(&entry).map_or(Vec::new(), |reader| {
            reader.queues().map(|(queue, _)| queue).collect()
        })
    }
}

/// The place of an item in an outbox. A queue keeps the highest position that it has stored from
/// each outbox, and so recognises an item that a later leader sends again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct OutboxPosition {
    /// A random number, which changes if the group loses its log. It is 0 before the first item.
    pub outbox: u64,
    /// Rises in the order of the group's log.
    pub number: u64,
}

/// One group's state, apart from the holds, which are in their queues' notes.
#[derive(Clone, Debug, Default)]
pub struct Transactions {
    /// The position of the latest item, even if it has left the outbox.
    latest: OutboxPosition,
    outbox: BTreeMap<u64, (TransactionId, u64, Arc<OutboxItem>)>,
    /// The steps that have failed, by session and batch, while their sessions may still ask.
    failures: BTreeMap<(SessionId, u64), Failure>,
    fences: Fences,
    pauses: BTreeMap<TransactionId, Option<QueueId>>,
}

/// For each session, the number up to which its transactions with holds must not commit any more.
#[derive(Clone, Debug, Default)]
pub struct Fences(BTreeMap<SessionId, u64>);

impl Fences {
    /// Fences this transaction, and the earlier ones of its session.
    pub fn add(&mut self, id: TransactionId) {
        let number = self.0.entry(id.session).or_default();
        *number = id.number.max(*number);
        let of_node = self.0.keys().filter(|other| other.node == id.session.node);
        if let Some(oldest) = of_node.rev().nth(FENCES_PER_NODE).copied() {
            self.0.remove(&oldest);
        }
    }

    /// Whether the transaction is fenced.
    pub fn contains(&self, id: TransactionId) -> bool {
        self.0.get(&id.session).is_some_and(|end| id.number <= *end)
    }
}

impl Transactions {
    /// The position of the latest item.
    pub fn latest(&self) -> OutboxPosition {
        self.latest
    }

    /// The items of the outbox whose positions exceed `number`, in order.
    pub fn items_after(
        &self,
        number: u64,
    ) -> impl Iterator<Item = (OutboxPosition, TransactionId, &Arc<OutboxItem>)> {
        let items = self.outbox.range(number.saturating_add(1)..);
        items
            .map(|(&number, &(id, outbox, ref item))| (OutboxPosition { outbox, number }, id, item))
    }

    /// The outcome of the step in an applied batch.
    ///
    /// # Errors
    /// The step has failed.
    pub fn outcome(&self, session: SessionId, batch: u64) -> Result<(), Failure> {
        let failure = self.failures.get(&(session, batch));
        failure.map_or(Ok(()), |failure| Err(*failure))
    }

    /// The fences.
    pub fn fences(&self) -> &Fences {
        &self.fences
    }

    /// The pauses of commits, each with its queue if it is that of a conditional delete.
    pub fn pauses(&self) -> impl Iterator<Item = (TransactionId, Option<QueueId>)> {
        self.pauses.iter().map(|(id, queue)| (*id, *queue))
    }

    /// Applies a record. The caller applies those that change a queue's holds.
    pub(crate) fn apply(&mut self, record: Record) {
        match record {
            Record::Held { .. } | Record::Decided { .. } => {}
            Record::Outgoing { position, id, item } => {
                self.latest = position;
                self.outbox
                    .insert(position.number, (id, position.outbox, item));
            }
            Record::Forwarded { number } => _ = self.outbox.remove(&number),
            Record::Numbered(position) => self.latest = position,
            Record::Failed {
                session,
                batch,
                oldest_open,
                failure,
            } => {
                self.forget_failures(session, oldest_open);
                self.failures.insert((session, batch), failure);
            }
            Record::Fenced(id) => self.fences.add(id),
            Record::Paused(id, queue) => _ = self.pauses.insert(id, queue),
            Record::Resumed(id) => _ = self.pauses.remove(&id),
        }
    }

    /// Forgets the failures of a session's batches below `end`.
    pub(crate) fn forget_failures(&mut self, session: SessionId, end: u64) {
        let answered = (session, 0)..(session, end);
        self.failures
            .extract_if(answered, |_, _| true)
            .for_each(drop);
    }

    /// Appends the records that rebuild this state. A group that never had any appends nothing.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for (position, id, item) in self.items_after(0) {
            let item = Arc::clone(item);
            Record::Outgoing { position, id, item }.encode(out);
        }
        if self.latest != OutboxPosition::default() {
            Record::Numbered(self.latest).encode(out);
        }
        for (&(session, batch), &failure) in &self.failures {
            let failed = Record::Failed {
                session,
                batch,
                oldest_open: 0,
                failure,
            };
            failed.encode(out);
        }
        for (&session, &number) in &self.fences.0 {
            Record::Fenced(TransactionId { session, number }).encode(out);
        }
        for (id, queue) in self.pauses() {
            Record::Paused(id, queue).encode(out);
        }
    }

    pub(crate) fn decode(input: &mut ByteReader<'_>) -> Result<Transactions, EntryError> {
        let mut all = Transactions::default();
        while let Some(record) = Record::decode(input)? {
            all.apply(record);
        }
        Ok(all)
    }
}
