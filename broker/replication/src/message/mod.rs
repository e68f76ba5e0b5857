//! What a session and a group's leader say to each other, and how that looks between nodes.
//!
//! A session speaks to one leader at a time, in order ([`Up`]); the leader answers in order ([`Down`]). On one node the values are
//! handed over as they are; between nodes they are encoded here: little-endian, every count checked against the bytes that are there.

mod codec;
#[cfg(test)]
mod tests;
mod wire;

use bytes::Bytes;
pub use leveret_queue::SessionId;
use leveret_queue::{DeadReason, Message, QueueId, Seq, Standing, Start};

use leveret_queue::Settle;

/// A consumer's key in its session.
pub type ConsumerKey = u64;

/// Settles by sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettleSeqs {
    /// The queue.
    pub queue: QueueId,
    /// Who holds them; `None`: nobody of this session any more.
    pub consumer: Option<ConsumerKey>,
    /// How.
    pub how: Settle,
    /// (the leader's number of the first, its sequence number, how many follow each other in both).
    pub items: Vec<(u64, Seq, u32)>,
}

/// What a consumer asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attach {
    /// Its key.
    pub key: ConsumerKey,
    /// The queue.
    pub queue: QueueId,
    /// Deliveries are settled as they leave.
    pub no_ack: bool,
    /// It refuses others.
    pub exclusive: bool,
    /// It stands for basic.get only.
    pub passive: bool,
    /// It was cancelled and only holds what it has.
    pub cancelled: bool,
    /// `x-priority`.
    pub priority: i32,
    /// Unacknowledged messages at most; 0 means unlimited.
    pub prefetch: u32,
    /// Its channel's consumers share a window: it gets a delivery only for a place that was granted to it ([`Up::Grant`]).
    pub shared: bool,
    /// What an earlier leader said of it; `None` for a new one.
    pub before: Option<Standing>,
    /// Bytes of deliveries that it takes now.
    pub credit: u32,
    /// Where it begins to read a stream, or goes on; `None` for other queues.
    pub start: Option<Start>,
}

/// A consumer that a session had when the leader changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// What it asked for.
    pub attach: Attach,
    /// What it holds, in the order of its numbers: numbers 1 and up from now on.
    pub held: Vec<Seq>,
}

/// From a session to the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Up {
    /// The session begins with this leader; its first batch will be `next`.
    Claim {
        /// Number of the first batch that is not known to be committed.
        next: u64,
        /// Number of the last batch that comes right behind this; below `next`: none.
        last: u64,
        /// Open requests that come behind those batches.
        asked: u32,
        /// Its consumers.
        claims: Vec<Claim>,
    },
    /// To be applied once.
    Batch {
        /// Its number in the session.
        number: u64,
        /// Settles.
        settles: Vec<SettleSeqs>,
        /// An entry without sequence numbers; empty: none.
        entry: Bytes,
    },
    /// A new consumer.
    Attach {
        /// Named by the answer.
        request: u64,
        /// What it asks for.
        attach: Attach,
    },
    /// basic.cancel: it keeps what it holds.
    Cancel {
        /// Named by the answer; 0: its channel is about to go, and its release follows.
        request: u64,
        /// Which.
        key: ConsumerKey,
    },
    /// Its channel is gone: what it holds returns.
    Release {
        /// Which.
        key: ConsumerKey,
    },
    /// It takes more bytes of deliveries.
    Credit {
        /// Which.
        key: ConsumerKey,
        /// How many more.
        bytes: u32,
    },
    /// Places in its channel's window, for as many deliveries.
    Grant {
        /// Whose.
        key: ConsumerKey,
        /// How many; 0: there is none, and more is said when there is.
        places: u32,
    },
    /// Its channel's consumers share a window from now on.
    Share {
        /// Whose.
        key: ConsumerKey,
    },
    /// basic.get.
    Get {
        /// Named by the answer.
        request: u64,
        /// From where.
        queue: QueueId,
        /// Who holds it; `None`: nobody has to acknowledge it.
        holder: Option<ConsumerKey>,
    },
    /// queue.purge.
    Purge {
        /// Named by the answer.
        request: u64,
        /// Which.
        queue: QueueId,
    },
    /// Messages and consumers of a queue.
    Counts {
        /// Named by the answer.
        request: u64,
        /// Which.
        queue: QueueId,
        /// It is declared: restarts `x-expires`.
        touch: bool,
    },
    /// queue.delete on a condition. Answered by [`Down::Purged`] once the queue is gone, or by [`Down::Counts`]: it stays.
    Delete {
        /// Named by the answer.
        request: u64,
        /// Which.
        queue: QueueId,
        /// Only if no message waits in it.
        if_empty: bool,
        /// Only if it has no consumer.
        if_unused: bool,
    },
    /// A dead letter is safe at its targets.
    DeadLettered {
        /// The queue that it leaves.
        queue: QueueId,
        /// Its number there.
        seq: Seq,
        /// Why it left.
        reason: DeadReason,
    },
    /// Messages of a stream that a client has acknowledged: their places in its window are free. Not a batch, as nothing of it is to outlive this leader:
    /// the next one hears what is held.
    Read {
        /// Which, and whose.
        settle: SettleSeqs,
    },
}

impl Up {
    /// Gives a question another number, which its answer will name.
    pub fn ask_as(&mut self, number: u64) {
        match self {
            Up::Attach { request, .. }
            | Up::Cancel { request, .. }
            | Up::Get { request, .. }
            | Up::Purge { request, .. }
            | Up::Counts { request, .. }
            | Up::Delete { request, .. } => *request = number,
            Up::Claim { .. }
            | Up::Batch { .. }
            | Up::Release { .. }
            | Up::Credit { .. }
            | Up::Grant { .. }
            | Up::Share { .. }
            | Up::DeadLettered { .. }
            | Up::Read { .. } => {}
        }
    }
}

/// A message on its way to a session's consumer.
#[derive(Debug, Clone)]
pub struct Item {
    /// The leader's number for it, 0 if it needs no acknowledgement.
    pub number: u64,
    /// Its number in the queue.
    pub seq: Seq,
    /// It may have been delivered before.
    pub redelivered: bool,
    /// Times it came back, if the queue counts them.
    pub delivery_count: Option<u32>,
    /// The message itself.
    pub message: Message,
}

impl PartialEq for Item {
    fn eq(&self, other: &Item) -> bool {
        let fixed = |i: &Item| (i.number, i.seq, i.redelivered, i.delivery_count);
        fixed(self) == fixed(other) && self.message.op_bytes() == other.message.op_bytes()
    }
}

/// From the leader to a session.
#[derive(Debug, Clone, PartialEq)]
pub enum Down {
    /// These batches are committed and applied. It says nothing of those before: their answer may be lost.
    Committed {
        /// Number of the first.
        first: u64,
        /// Number of the last.
        last: u64,
        /// Ops that a queue refused, by batch.
        refused: Vec<(u64, Vec<u32>)>,
    },
    /// A claimed consumer holds less than it claimed: some went elsewhere.
    Claimed {
        /// Which.
        key: ConsumerKey,
        /// The leader's number of each message that was claimed, in that order; 0: it is not the consumer's any more.
        numbers: Vec<u64>,
    },
    /// Answer to [`Up::Attach`].
    Attached {
        /// Whose.
        request: u64,
        /// Otherwise an exclusive one is in the way.
        done: bool,
        /// The number with which it goes on; `None`: its queue is no stream.
        next: Option<Seq>,
    },
    /// What it is among the consumers of its queue.
    Stands {
        /// Which.
        key: ConsumerKey,
        /// For the next leader; `None`: the queue has no single active consumer.
        standing: Option<Standing>,
    },
    /// It has something to get, and no place for it in its channel's window.
    Wanted {
        /// Whose.
        key: ConsumerKey,
    },
    /// Granted places that it had no use for.
    Unused {
        /// Whose.
        key: ConsumerKey,
        /// How many.
        places: u32,
    },
    /// Deliveries of a queue, in its order.
    Deliver {
        /// To whom, and what.
        items: Vec<(ConsumerKey, Item)>,
    },
    /// The queue is gone.
    Cancelled {
        /// Whose.
        key: ConsumerKey,
    },
    /// Answer to [`Up::Cancel`]: nothing is delivered to it after this. To [`Up::Attach`]: the queue is gone.
    Ended {
        /// Whose.
        request: u64,
    },
    /// Answer to [`Up::Get`].
    Got {
        /// Whose.
        request: u64,
        /// The message, and how many wait behind it.
        got: Option<(Item, u64)>,
    },
    /// Answer to [`Up::Purge`], or to [`Up::Delete`].
    Purged {
        /// Whose.
        request: u64,
        /// How many messages went.
        messages: u64,
    },
    /// Answer to [`Up::Counts`], or to [`Up::Delete`].
    Counts {
        /// Whose.
        request: u64,
        /// Messages that wait.
        ready: u64,
        /// Consumers.
        consumers: u32,
    },
    /// It does not lead (any more): the session is to look for another.
    NotLeading,
}

/// Bytes that are no message of this protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("malformed session message at byte {0}")]
pub struct Malformed(pub usize);
