//! What a method waits for that another node has to say.
//!
//! A method's handler asks ([`crate::connection::core::Core::ask`]); if the answer is not there at once, the handler ends with a fault that means
//! "not yet" and its frame stays unread. The answer wakes the connection, the frame is read again, and the handler, run from
//! its beginning, finds the answers that it was given. So a handler has no states of its own; what it does before it asks must be
//! checks only, and may be done twice.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use leveret_cluster::GroupId;
use leveret_queue::{ConsumerSlot, GetResult};
use leveret_storage::Location;
use leveret_topology::{Outcome, Refusal};
use parking_lot::Mutex;

use crate::outbox::Outbox;
use crate::{Committed, InUse, Taken};
use leveret_replication::{QueueReply, Reply};

/// What became of a command of the metadata: its outcome, and what must be durable before anyone is told.
pub type Proposed = Result<(Outcome, Option<Location>), Refusal>;

/// An answer. Few are under way at a time, so their size does not matter.
#[derive(Debug, Clone)]
#[allow(clippy::large_enum_variant, reason = "one for each method that waits")]
pub enum Answer {
    /// Of a command of the metadata.
    Proposed(Proposed),
    /// Ready messages and consumers of a queue.
    Counts(u64, u32),
    /// Of an attached consumer; `None`: an exclusive one is in the way, or, on a node alone, the queue is gone.
    Attached(Option<ConsumerSlot>),
    /// Of basic.get.
    Got(Option<GetResult>),
    /// Of queue.purge, or of a delete: how many messages went.
    Purged(u64),
    /// Of basic.cancel: nothing more is delivered. Of a consumer: its queue is gone. Of a wait for the metadata, or for the other nodes: they are there.
    Ended,
    /// Of tx.commit.
    Committed(Committed),
    /// Of a look at another node's consumer of direct replies, or at a connection: whether it is there.
    Found(bool),
    /// Of a direct reply to a consumer on another node.
    Replied(Taken),
    /// What the other nodes have open.
    InUse(InUse),
    /// The node that has it is gone, or gave no answer in time.
    Unavailable(String),
}

/// What is asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// A change of the metadata.
    Proposal,
    /// Messages and consumers of a queue.
    Counts,
    /// A consumer is to be attached.
    Attach,
    /// A consumer is to get nothing more.
    Cancel,
    /// basic.get.
    Get,
    /// queue.purge.
    Purge,
    /// queue.delete of a mirrored queue if it is empty, or unused.
    Delete,
    /// tx.commit.
    Commit,
    /// A consumer of direct replies, or what became of a reply to one.
    Reply,
    /// The metadata, as the cluster has them.
    Metadata,
    /// Whether all nodes know of something that is there.
    Everywhere,
    /// Connections and channels on the other nodes, where they are limited.
    InUse,
    /// Whether the connection is there that has a queue for itself.
    Owner,
}

/// Consumers that were attached for a connection which ended, or failed, before it heard of them: to be released, or they would hold
/// messages for nobody. By group.
#[derive(Debug, Default)]
pub struct Orphans(Mutex<Vec<(GroupId, ConsumerSlot)>>);

impl Orphans {
    /// Takes those that there are.
    pub fn take(&self) -> Vec<(GroupId, ConsumerSlot)> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// One question that waits for its answer.
#[derive(Debug)]
pub struct Ticket {
    question: Question,
    answer: Mutex<Option<Answer>>,
    outbox: Arc<Outbox>,
    /// The method has its answer.
    taken: AtomicBool,
    /// Where a consumer goes that nobody takes.
    orphans: OnceLock<(GroupId, Arc<Orphans>)>,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // Whoever drops it may hold the lock of the consumer's session: it is only noted here.
        if !*self.taken.get_mut()
            && let Some(Answer::Attached(Some(slot))) = self.answer.get_mut()
            && let Some((group, orphans)) = self.orphans.get()
        {
            orphans.0.lock().push((*group, *slot));
        }
    }
}

impl Reply for Ticket {
    fn complete(&self, reply: QueueReply) {
        self.answer(match reply {
            QueueReply::Counts(ready, consumers) => Answer::Counts(ready, consumers),
            QueueReply::Attached(slot) => Answer::Attached(slot),
            QueueReply::Got(message) => Answer::Got(message),
            QueueReply::Purged(messages) => Answer::Purged(messages),
            QueueReply::Ended => Answer::Ended,
        });
    }
}

impl Ticket {
    /// A question of the connection with this outbox.
    pub fn new(question: Question, outbox: Arc<Outbox>) -> Arc<Ticket> {
        Arc::new(Ticket {
            question,
            answer: Mutex::default(),
            outbox,
            taken: AtomicBool::new(false),
            orphans: OnceLock::new(),
        })
    }

    /// A consumer of a group is asked for: if nobody takes it, it is one of these.
    pub fn attaches(&self, group: GroupId, orphans: &Arc<Orphans>) {
        // It asks once.
        let _ = self.orphans.set((group, Arc::clone(orphans)));
    }

    /// The answer, for the method that has asked.
    pub fn take(&self) -> Option<Answer> {
        let answer = self.get()?;
        self.taken.store(true, Ordering::Release);
        Some(answer)
    }

    /// Answers it while it is being asked: nobody waits yet.
    pub fn set(&self, answer: Answer) {
        self.answer.lock().get_or_insert(answer);
    }

    /// Answers it, and wakes the connection. A second answer counts for nothing.
    pub fn answer(&self, answer: Answer) {
        self.set(answer);
        self.outbox.wake();
    }

    /// The answer, if it is there.
    pub fn get(&self) -> Option<Answer> {
        self.answer.lock().clone()
    }

    /// Whether it is answered.
    pub fn is_answered(&self) -> bool {
        self.answer.lock().is_some()
    }
}

/// The questions of the method that is being handled, in the order in which it asks.
#[derive(Debug, Default)]
pub struct Asked {
    tickets: Vec<Arc<Ticket>>,
    /// Questions that this run of the handler has come to.
    at: usize,
}

impl Asked {
    /// The ticket of the next question, if it was asked in an earlier run. Questions that the handler has no need to ask again are
    /// passed over.
    pub fn next(&mut self, question: Question) -> Option<Arc<Ticket>> {
        let rest = self.tickets.get(self.at..)?;
        let found = rest.iter().position(|t| t.question == question)?;
        self.at += found + 1;
        rest.get(found).cloned()
    }

    /// Whether such a question was asked in an earlier run, which has done its checks.
    pub fn before(&self, question: Question) -> bool {
        self.tickets.iter().any(|t| t.question == question)
    }

    /// Whether something was asked that follows a look at the metadata. Behind [`Question::Owner`] they are looked at anew.
    pub fn has_looked(&self) -> bool {
        let again = [Question::Metadata, Question::Owner];
        self.tickets.iter().any(|t| !again.contains(&t.question))
    }

    /// A question that was asked now.
    pub fn push(&mut self, ticket: Arc<Ticket>) {
        self.tickets.push(ticket);
        self.at = self.tickets.len();
    }

    /// Nothing was asked.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.tickets.is_empty()
    }

    /// The handler begins again.
    pub fn restart(&mut self) {
        self.at = 0;
    }

    /// The method is done.
    pub fn clear(&mut self) {
        self.tickets.clear();
        self.at = 0;
    }

    /// An answer is awaited.
    pub fn waits(&self) -> bool {
        self.tickets.last().is_some_and(|last| !last.is_answered())
    }
}

#[cfg(test)]
mod tests {
    use leveret_queue::{ConsumerSpec, Machine, Settings};

    use super::*;

    #[test]
    fn a_consumer_that_nobody_takes_is_an_orphan() {
        let mut machine = Machine::new(1);
        machine.create(1, Settings::default(), 0);
        let spec = ConsumerSpec {
            passive: true,
            ..ConsumerSpec::new(Arc::new(()), 0)
        };
        let slot = machine.consume(1, spec, 0);
        let orphans = Arc::new(Orphans::default());
        let attached = |answer: Option<ConsumerSlot>| {
            let ticket = Ticket::new(Question::Attach, Arc::default());
            ticket.attaches(300, &orphans);
            ticket.answer(Answer::Attached(answer));
            ticket
        };
        drop(attached(None));
        let taken = attached(slot);
        assert!(matches!(taken.take(), Some(Answer::Attached(Some(_)))));
        drop(taken);
        assert!(orphans.take().is_empty());
        drop(attached(slot));
        assert_eq!(orphans.take(), [(300, slot.expect("the queue is there"))]);
        assert!(orphans.take().is_empty());
    }
}
