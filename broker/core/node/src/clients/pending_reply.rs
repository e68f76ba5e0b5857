//! Pending replies: how a protocol method waits for an answer from another node.
//!
//! A method's handler asks the node. If the answer is not available at once, the handler returns a
//! "not yet" fault and its frame stays unread. The answer wakes the connection, which reads the
//! frame again and reruns the handler from the start; this time the handler finds the stored
//! answer.
//!
//! Handlers therefore keep no state of their own. Whatever a handler does before it asks must be a
//! check that is safe to repeat.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_bytes::{GroupId, Location};
use leveret_queue::{ConsumerSlot, GetResult, StreamAnswer};
use leveret_topology::{Outcome, Refusal};
use parking_lot::Mutex;

use crate::clients::outbox::Outbox;
use crate::{Committed, InUse, Taken};
use leveret_replication::{QueueReply, Reply};

/// The outcome of a metadata command, and the location that must be durable before the client is
/// answered.
pub type Proposed = Result<(Outcome, Option<Location>), Refusal>;

/// The answer to a [`Question`]. Few are in flight at a time, so the size does not matter.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "one for each method that waits")]
pub enum Answer {
    /// The result of a metadata command.
    Proposed(Proposed),
    /// A queue's numbers of ready messages and consumers.
    Counts(u64, u32),
    /// The attached consumer. `None` if exclusivity forbids it or, on a standalone node, the queue
    /// is gone.
    Attached(Option<ConsumerSlot>),
    /// The result of `basic.get`; `None` for an empty queue.
    Got(Option<GetResult>),
    /// The number of messages that a purge or a delete removed.
    Purged(u64),
    /// The request ended without a value: a cancel is complete, the queue of a consumer to attach
    /// is gone, or a wait for the metadata or for the other nodes is over.
    Ended,
    /// The result of `tx.commit`.
    Committed(Committed),
    /// Whether a direct reply-to consumer or a connection exists on another node.
    Found(bool),
    /// The outcome of a direct reply to a consumer on another node.
    Replied(Taken),
    /// The other nodes' connection and channel counts.
    InUse(InUse),
    /// The responsible node is gone or did not answer in time.
    Unavailable(String),
}

/// The kind of request that a method waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// A metadata change.
    Proposal,
    /// A queue's numbers of ready messages and consumers.
    Counts,
    /// Attaching a consumer.
    Attach,
    /// Cancelling a consumer.
    Cancel,
    /// A `basic.get`.
    Get,
    /// A `queue.purge`.
    Purge,
    /// A `queue.delete` with `if-empty` or `if-unused`.
    Delete,
    /// A `tx.commit`.
    Commit,
    /// The existence of a direct reply-to consumer, or the outcome of a reply to one.
    Reply,
    /// A wait until this node's metadata is up to date.
    Metadata,
    /// A wait until all nodes have applied a metadata change.
    Everywhere,
    /// The other nodes' connection and channel counts, to enforce a limit.
    InUse,
    /// Whether the connection that owns an exclusive queue is still open.
    Owner,
    /// A wait until a queue has become durable with its messages.
    Durable,
}

/// Consumers, with their groups, whose connection ended before it saw the answer to their attach.
/// They must be released, or they would hold messages forever.
#[derive(Debug, Default)]
pub(crate) struct Orphans(Mutex<Vec<(GroupId, ConsumerSlot)>>);

impl Orphans {
    /// Takes all recorded consumers.
    pub fn take(&self) -> Vec<(GroupId, ConsumerSlot)> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// One request that waits for its answer.
#[derive(Debug)]
pub struct PendingReply {
    question: Question,
    answer: Mutex<Option<Answer>>,
    /// The answer of a stream, for which `answer` is [`Answer::Ended`].
    of_stream: OnceLock<Box<StreamAnswer>>,
    outbox: Arc<Outbox>,
    /// The handler has taken the answer.
    taken: AtomicBool,
    /// The list that receives an attached consumer if the answer is never taken. Empty unless the
    /// request attaches a consumer in a replicated group.
    orphans: OnceLock<(GroupId, Arc<Orphans>)>,
}

impl Drop for PendingReply {
    fn drop(&mut self) {
        // The dropping thread may hold the lock of the consumer's session, so the consumer is only
        // recorded here and released later.
        if !*self.taken.get_mut()
            && let Some(Answer::Attached(Some(slot))) = self.answer.get_mut()
            && let Some((group, orphans)) = self.orphans.get()
        {
            orphans.0.lock().push((*group, *slot));
        }
    }
}

impl Reply for PendingReply {
    fn complete(&self, reply: QueueReply) {
        self.answer(match reply {
            QueueReply::Counts(ready, consumers) => Answer::Counts(ready, consumers),
            QueueReply::Attached(slot) => Answer::Attached(slot),
            QueueReply::Got(message) => Answer::Got(message),
            QueueReply::Purged(messages) => Answer::Purged(messages),
            QueueReply::Outcome(outcome) => Answer::Committed(Committed {
                at: None,
                failure: outcome.err(),
            }),
            QueueReply::Ended => Answer::Ended,
        });
    }

    fn complete_query(&self, answer: StreamAnswer) {
        self.of_stream.get_or_init(|| Box::new(answer));
        self.answer(Answer::Ended);
    }
}

impl PendingReply {
    /// Creates a request whose answer wakes the connection that owns `outbox`.
    pub fn new(question: Question, outbox: Arc<Outbox>) -> Arc<PendingReply> {
        Arc::new(PendingReply {
            question,
            answer: Mutex::default(),
            of_stream: OnceLock::new(),
            outbox,
            taken: AtomicBool::new(false),
            orphans: OnceLock::new(),
        })
    }

    /// The outbox of the connection that waits for the answer.
    pub(crate) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Marks this as a request to attach a consumer in `group`. If the answer is never taken, the
    /// consumer is added to `orphans`.
    pub(crate) fn track_orphan(&self, group: GroupId, orphans: &Arc<Orphans>) {
        // Called once per request.
        let _ = self.orphans.set((group, Arc::clone(orphans)));
    }

    /// Returns the answer to the handler that asked, and marks it as taken.
    pub fn take(&self) -> Option<Answer> {
        let answer = self.get()?;
        self.taken.store(true, Ordering::Release);
        Some(answer)
    }

    /// Stores an answer that is available at once, without waking the connection.
    pub fn set(&self, answer: Answer) {
        self.answer.lock().get_or_insert(answer);
    }

    /// Stores the answer and wakes the connection. A second answer is ignored.
    pub fn answer(&self, answer: Answer) {
        self.set(answer);
        self.outbox.wake();
    }

    /// The answer, if it has arrived.
    pub fn get(&self) -> Option<Answer> {
        self.answer.lock().clone()
    }

    /// The answer of a stream, if it has arrived.
    pub(crate) fn stream_answer(&self) -> Option<&StreamAnswer> {
        self.of_stream.get().map(Box::as_ref)
    }

    /// Whether the answer has arrived.
    pub(crate) fn is_answered(&self) -> bool {
        self.answer.lock().is_some()
    }
}

/// The requests of the method that is being handled, in the order in which it made them.
#[derive(Debug, Default)]
pub(crate) struct Asked {
    replies: Vec<Arc<PendingReply>>,
    /// The position in `replies` that the current run of the handler has reached.
    at: usize,
}

impl Asked {
    /// The next request of this kind, if an earlier run made it. Requests that the handler does not
    /// repeat are skipped.
    pub fn next(&mut self, question: Question) -> Option<Arc<PendingReply>> {
        let rest = self.replies.get(self.at..)?;
        let found = rest.iter().position(|t| t.question == question)?;
        self.at += found + 1;
        rest.get(found).cloned()
    }

    /// Whether an earlier run made such a request, and so has passed the checks before it.
    pub fn was_asked(&self, question: Question) -> bool {
        self.replies.iter().any(|t| t.question == question)
    }

    /// Whether an earlier run has read the metadata and made a request based on it. After
    /// [`Question::Owner`] the metadata is read again, so that request does not count.
    pub fn has_read_metadata(&self) -> bool {
        let again = [Question::Metadata, Question::Owner];
        self.replies.iter().any(|t| !again.contains(&t.question))
    }

    /// The request that the handler has just made or repeated.
    pub(crate) fn current(&self) -> Option<&PendingReply> {
        self.replies.get(self.at.checked_sub(1)?).map(Arc::as_ref)
    }

    /// Records a new request.
    pub fn push(&mut self, reply: Arc<PendingReply>) {
        self.replies.push(reply);
        self.at = self.replies.len();
    }

    /// Whether the method has made no request.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// Whether the last request is one that a queue's leader answers.
    pub(crate) fn asks_leader(&self) -> bool {
        let of_leader = [Question::Counts, Question::Attach, Question::Delete];
        let last = self.replies.last();
        last.is_some_and(|last| of_leader.contains(&last.question))
    }

    /// Fails the last request. It is replaced, so that its late answer counts as not taken.
    pub(crate) fn give_up(&mut self, reason: &str) {
        if let Some(last) = self.replies.last_mut() {
            *last = PendingReply::new(last.question, Arc::clone(&last.outbox));
            last.set(Answer::Unavailable(reason.to_owned()));
        }
    }

    /// Rewinds for the next run of the handler.
    pub fn restart(&mut self) {
        self.at = 0;
    }

    /// Forgets all requests once the method is done.
    pub fn clear(&mut self) {
        self.replies.clear();
        self.at = 0;
    }

    /// Whether the last request still waits for its answer.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.replies.last().is_some_and(|last| !last.is_answered())
    }
}

#[cfg(test)]
mod tests {
    use leveret_bytes::QueueId;
    use leveret_queue::{ConsumerSpec, Machine, Settings};

    use super::*;

    #[test]
    fn untaken_attach_answer_leaves_an_orphan() {
        let mut machine = Machine::new(GroupId(1));
        machine.create(QueueId(1), Settings::default(), 0);
        let spec = ConsumerSpec {
            passive: true,
            ..ConsumerSpec::new(Arc::new(()), 0)
        };
        let slot = machine.consume(QueueId(1), spec, 0);
        let orphans = Arc::new(Orphans::default());
        let attached = |answer: Option<ConsumerSlot>| {
            let reply = PendingReply::new(Question::Attach, Arc::default());
            reply.track_orphan(GroupId(300), &orphans);
            reply.answer(Answer::Attached(answer));
            reply
        };
        drop(attached(None));
        let taken = attached(slot);
        assert!(matches!(taken.take(), Some(Answer::Attached(Some(_)))));
        drop(taken);
        assert!(orphans.take().is_empty());
        drop(attached(slot));
        assert_eq!(
            orphans.take(),
            [(GroupId(300), slot.expect("the queue is there"))]
        );
        assert!(orphans.take().is_empty());
    }
}
