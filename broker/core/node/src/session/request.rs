//! Requests that wait for an answer from another node.
//!
//! Such a request returns a fault with [`Fault::waits`] set. The answer wakes the connection, the
//! protocol repeats the request, and its handler finds the answers to its earlier questions.
//! Everything that a handler does before it asks must therefore be safe to repeat.

use std::sync::Arc;

use leveret_amqp_codec::ReplyCode;
use leveret_topology::Name;

use super::{ClientSession, Fault, Sessions};
use crate::InUse;
use crate::clients::outbox::Outbox;
use crate::clients::pending_reply::{Answer, Asked, PendingReply, Question};

/// What a session keeps between the runs of its current request.
#[derive(Debug, Default)]
pub(crate) struct Request {
    /// The questions that the request has asked the node.
    pub(crate) asked: Asked,
    /// The generated name of a queue whose declare waits for an answer.
    pub(super) declaring: Option<Name>,
    /// The request has replaced the login, and waits for the checks that follow.
    pub(super) has_renewed: bool,
    /// The audit entry of a purge or delete that waits for an answer.
    pub(super) discarding: Option<Box<leveret_audit::Pending>>,
}

impl Request {
    /// Whether an earlier run of the handler has passed its checks and made its proposal, directly
    /// or through a queue's leader.
    pub(super) fn has_proposed(&self) -> bool {
        self.asked.was_asked(Question::Proposal) || self.asked.was_asked(Question::Delete)
    }

    /// Makes the request wait until the result is answered. Its handler then reads the metadata
    /// again.
    pub(super) fn suspend(&mut self, outbox: &Arc<Outbox>) -> Arc<PendingReply> {
        let reply = PendingReply::new(Question::Metadata, Arc::clone(outbox));
        self.asked.push(Arc::clone(&reply));
        reply
    }
}

impl ClientSession {
    /// Starts a request, or the repetition of one that had to wait.
    #[inline]
    pub fn begin_request(&mut self) {
        self.request.asked.restart();
    }

    /// Ends a request that has succeeded or failed, or that the protocol gives up.
    #[inline]
    pub fn end_request(&mut self) {
        if !self.request.asked.is_empty() || self.request.declaring.is_some() {
            self.request.asked.clear();
            self.request.declaring = None;
            self.request.has_renewed = false;
            self.request.discarding = None;
        }
    }

    /// Whether a request had to wait and has not ended. Deliveries must wait for it, because it can
    /// change their target.
    #[inline]
    pub fn has_open_request(&self) -> bool {
        !self.request.asked.is_empty()
    }

    /// Whether the session takes no request now, because an answer is missing or a large message is
    /// still being submitted.
    #[inline]
    pub fn is_waiting(&self) -> bool {
        self.request.asked.is_waiting() || self.publisher.large_fanout.is_some()
    }

    /// How long a transaction's commit has waited for its outcome, if one waits.
    pub fn commit_wait_ms(&self) -> Option<u64> {
        let waits =
            self.request.asked.is_waiting() && self.request.asked.was_asked(Question::Commit);
        waits.then(|| self.base.now_ms().saturating_sub(self.waits.answer_ms))
    }

    /// Asks the node a question whose answer may come later. `start` either returns the answer, or
    /// keeps the pending reply and completes it later. It is not called if an earlier run of the
    /// handler has asked the same question.
    ///
    /// # Errors
    /// A fault with [`Fault::waits`] set if the answer has not arrived: the handler must return,
    /// and runs again from its start. 541 INTERNAL_ERROR if no answer will come.
    pub fn ask(
        &mut self,
        question: Question,
        start: impl FnOnce(&Sessions, &Arc<PendingReply>) -> Option<Answer>,
    ) -> Result<Answer, Fault> {
        let reply = match self.request.asked.next(question) {
            Some(reply) => reply,
            None => {
                self.flow.count_request();
                let reply = PendingReply::new(question, Arc::clone(&self.outbox));
                if let Some(answer) = start(&self.parts, &reply) {
                    reply.set(answer);
                }
                self.waits.answer_ms = self.now_ms;
                self.request.asked.push(Arc::clone(&reply));
                reply
            }
        };
        match reply.take() {
            Some(Answer::Unavailable(text)) => Err(Fault::new(ReplyCode::InternalError, text)),
            Some(answer) => Ok(answer),
            None => Err(Fault::wait()),
        }
    }

    /// Waits until the node's metadata is current. Call this before reading metadata for a client:
    /// a method sent after a `-ok` must see that change, even on a node that was unreachable when
    /// the change was made.
    ///
    /// # Errors
    /// As [`ClientSession::ask`].
    #[inline]
    pub fn await_metadata(&mut self) -> Result<(), Fault> {
        if self.parts.metadata.metadata_is_current(self.now_ms) {
            return Ok(());
        }
        self.ask_for_metadata()
    }

    #[cold]
    fn ask_for_metadata(&mut self) -> Result<(), Fault> {
        if self.request.asked.has_read_metadata() {
            // An earlier run of the handler has read the metadata and asked a follow-up question.
            return Ok(());
        }
        // An earlier answer may be stale by now.
        self.request.asked.clear();
        self.ask(Question::Metadata, |parts, reply| {
            parts.metadata.await_metadata(reply)
        })?;
        Ok(())
    }

    /// Waits until every node has applied metadata command `index`, or the latest command if
    /// `index` is `None`.
    ///
    /// Call this before a `-ok` that changes nothing because the metadata is already as the client
    /// wants it. Another client may have made that change a moment ago, and a node that has not
    /// applied it would route the next publish without it.
    ///
    /// # Errors
    /// As [`ClientSession::ask`].
    pub(crate) fn await_propagation(&mut self, index: Option<u64>) -> Result<(), Fault> {
        let lagging = self.parts.metadata.unpropagated_command(index);
        if lagging.is_some() || self.request.asked.was_asked(Question::Everywhere) {
            self.ask(Question::Everywhere, |parts, reply| {
                parts.metadata.await_propagation(lagging.or(index), reply)
            })?;
        }
        Ok(())
    }

    /// Returns the connections and channels that a user and a virtual host have open on other
    /// nodes. Call this only if a limit is set, because it may take a round trip.
    ///
    /// # Errors
    /// As [`ClientSession::ask`].
    pub(crate) fn in_use_elsewhere(&mut self, user: &str, vhost: &str) -> Result<InUse, Fault> {
        let answer = self.ask(Question::InUse, |parts, reply| {
            parts.peers.in_use_elsewhere_for(user, vhost, reply)
        })?;
        match answer {
            Answer::InUse(in_use) => Ok(in_use),
            other => Err(Fault::unexpected_answer(&other)),
        }
    }
}
