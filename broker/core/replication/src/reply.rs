//! How a session hands a leader's answer to the caller that made the request.

use std::fmt::Debug;

use leveret_queue::transaction::Failure;
use leveret_queue::{ConsumerSlot, GetResult, StreamAnswer};

/// A leader's answer to a request about a queue.
#[derive(Debug, Clone)]
pub enum QueueReply {
    /// The numbers of ready messages and of consumers.
    Counts(u64, u32),
    /// The slot of the attached consumer, or `None` if an exclusive consumer blocks it.
    Attached(Option<ConsumerSlot>),
    /// The message for `basic.get`, or `None` if the queue is empty.
    Got(Option<GetResult>),
    /// The number of messages that a purge or a delete removed.
    Purged(u64),
    /// The outcome of a transaction's step.
    Outcome(Result<(), Failure>),
    /// The consumer is cancelled, or its queue no longer exists.
    Ended,
}

/// The receiver of a leader's answer.
///
/// A session keeps the receiver in an `Arc` until the leader answers. When the session holds the
/// only reference, it treats the request as abandoned.
pub trait Reply: Debug + Send + Sync + 'static {
    /// Delivers the answer. The session's lock may be held, so this must not call the session.
    fn complete(&self, reply: QueueReply);

    /// Like [`Reply::complete`], for the answer of a stream.
    fn complete_query(&self, answer: StreamAnswer);
}
