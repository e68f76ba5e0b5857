//! Consumers with link credit, as in AMQP 1.0. Each delivery uses one credit, and only the client
//! grants more: unlike a prefetch slot, a credit does not return with the settlement.
//!
//! The queue takes the credit from a [`Limiter`]; in a cluster, its leader borrows it in grants.
//! Credit that the queue has taken is *in flight* until its delivery is encoded or it is returned.

use std::sync::Arc;
use std::time::Duration;

use leveret_queue::Limiter;
use leveret_topology::Budget;

use super::{SessionChannel, Subscribe};
use crate::clients::pending_reply::{Answer, PendingReply, Question};
use crate::session::{ClientSession, Fault};

/// The bounds of the growing interval at which a drain checks again. No event reports that another
/// consumer has taken the messages that the drain waits for.
const RETRY_MS_MIN: u64 = 4;
const RETRY_MS_MAX: u64 = 1000;

/// The time after its attach for which a consumer gets none of a queue's waiting messages.
/// Programs for RabbitMQ's Python client rely on getting the attach in a read of its own: their
/// handlers use the object that the attaching call returns.
const START_MS: u64 = 5;
/// The same for a stream, whose readers attach rarely.
const STREAM_START_MS: u64 = 20;

/// Selects the messages that a stream consumer gets.
pub trait MessageFilter: std::fmt::Debug + Send + Sync {
    /// Whether the consumer gets the message with these stored properties, and the steps that the
    /// test took. A step evaluates one operator or scans 32 bytes. Returns `None` if it needs more
    /// than `steps_max`.
    fn matches(&self, properties: &[u8], steps_max: usize) -> Option<(bool, usize)>;
}

/// The credit of one consumer.
#[derive(Debug)]
pub(super) struct Credit {
    pub limiter: Arc<Limiter>,
    /// The limiter's credit plus that in flight. It is negative if the client has withdrawn credit
    /// that was in flight.
    pub left: i64,
    pub filter: Option<Box<dyn MessageFilter>>,
    /// The filter was over budget, so the consumer gets no further message.
    pub has_failed: bool,
    /// The pending query for the consumer's backlog.
    query: Option<Arc<PendingReply>>,
    retry_ms: u64,
    interval_ms: u64,
    /// Credit that arrives before this time takes effect then.
    starts_ms: u64,
}

impl Credit {
    pub fn new() -> Credit {
        Credit {
            limiter: Arc::new(Limiter::with_credit()),
            left: 0,
            filter: None,
            has_failed: false,
            query: None,
            retry_ms: 0,
            interval_ms: 0,
            starts_ms: 0,
        }
    }

    /// Whether the consumer's filter excludes a message, or `None` if it is over budget.
    pub fn filters_out(&self, client: &mut ClientSession, properties: &[u8]) -> Option<bool> {
        let Some(filter) = &self.filter else {
            return Some(false);
        };
        if self.has_failed {
            return Some(true);
        }
        let mut budget = Budget::default();
        let is_match = client.base.long_work.run(&mut budget, |budget| {
            let steps_max = budget.unit_steps_left();
            let result = filter.matches(properties, steps_max);
            budget.spend(result.map_or(steps_max + 1, |(_, steps)| steps))?;
            Ok(result.is_some_and(|(is_match, _)| is_match))
        });
        client.flow.count_steps(budget.used());
        is_match.map(|is_match| !is_match)
    }

    fn set(&mut self, credit: i64) {
        self.limiter.add_credit(credit - self.left);
        self.left = credit;
    }

    /// Resumes the consumer at its start. Further credit resumes it at once.
    fn start_later(&mut self, client: &ClientSession) {
        let delay = Duration::from_millis(std::mem::take(&mut self.starts_ms) - client.now_ms);
        let (base, queues) = (Arc::clone(&client.base), Arc::clone(&client.parts.queues));
        let limiter = Arc::clone(&self.limiter);
        leveret_host::spawn(async move {
            tokio::time::sleep(delay).await;
            queues.resume(limiter.take_waiters(), base.now_ms());
        });
    }

    fn retry_later(&mut self, client: &ClientSession) {
        self.interval_ms = (self.interval_ms * 5 / 4).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
        self.retry_ms = client.now_ms + self.interval_ms;
        let delay = Duration::from_millis(self.interval_ms + 1);
        let outbox = Arc::clone(&client.outbox);
        leveret_host::spawn(async move {
            tokio::time::sleep(delay).await;
            outbox.wake();
        });
    }
}

impl SessionChannel {
    /// Starts a consumer that has no credit yet, and returns its tag. `request.no_ack` must be
    /// false. `filter` applies to a stream only.
    pub fn subscribe_with_credit(
        &mut self,
        client: &mut ClientSession,
        request: &Subscribe<'_>,
        filter: Option<Box<dyn MessageFilter>>,
    ) -> Result<Box<[u8]>, Fault> {
        // A rerun keeps the limiter that the first run gave to the queue.
        let mut credit = self
            .attaching_credit
            .take()
            .unwrap_or_else(|| Box::new(Credit::new()));
        let subscribed = self.attach(client, request, Some(&credit.limiter), None);
        match &subscribed {
            Ok(tag) => {
                credit.filter = filter;
                let index = self.consumers.by_tag(tag);
                let consumer = index.and_then(|index| self.consumers.get(index));
                let is_stream = consumer.is_some_and(|it| it.is_stream);
                credit.starts_ms =
                    client.now_ms + if is_stream { STREAM_START_MS } else { START_MS };
                self.consumers
                    .credits
                    .extend(index.map(|index| (index, *credit)));
            }
            Err(fault) if fault.waits => self.attaching_credit = Some(credit),
            Err(_) => {}
        }
        subscribed
    }

    /// Allows a consumer `credit` deliveries after those that are encoded. If this lowers its
    /// credit, the deliveries in flight still follow.
    pub fn set_credit(&mut self, client: &ClientSession, tag: &[u8], credit: u32) {
        let index = self.consumers.by_tag(tag);
        if let Some(own) = index.and_then(|index| self.consumers.credits.get_mut(&index)) {
            own.set(credit.into());
            (own.query, own.retry_ms, own.interval_ms) = (None, 0, 0);
            if credit > 0 && client.now_ms < own.starts_ms {
                own.start_later(client);
            } else if credit > 0 {
                client
                    .parts
                    .queues
                    .resume(own.limiter.take_waiters(), client.now_ms);
            }
        }
    }

    /// Returns the number of messages that wait for a consumer. After `None`, the outbox wakes the
    /// protocol to call this again.
    ///
    /// With `drain`, the answer comes when the credit is used up or no message is left, and the
    /// rest of the credit is withdrawn. No delivery follows an answer that leaves no credit.
    pub fn poll_credit(&mut self, client: &ClientSession, tag: &[u8], drain: bool) -> Option<u64> {
        let Some((consumer, credit)) = self.consumers.with_credit(tag) else {
            return Some(0);
        };
        if credit.left > 0 && client.now_ms < credit.retry_ms {
            return None;
        }
        let query = credit.query.get_or_insert_with(|| {
            let reply = PendingReply::new(Question::Counts, Arc::clone(&client.outbox));
            crate::queues::subscription::backlog(
                &client.parts.queues,
                &consumer.subscription,
                &reply,
            );
            reply
        });
        let backlog = match query.get()? {
            Answer::Counts(messages, _) => messages,
            _ => 0,
        };
        if drain && backlog == 0 {
            credit.set(0);
        }
        let is_done = match credit.left {
            1.. => !drain,
            left => left == credit.limiter.credit(),
        };
        if is_done || credit.left > 0 {
            credit.query = None;
        }
        if !is_done && client.now_ms >= credit.retry_ms {
            credit.retry_later(client);
        }
        is_done.then_some(backlog)
    }

    /// Ends a consumer whose filter is over budget at `offset`. Skipping the message instead would
    /// hide it from a consumer that it may match.
    #[cold]
    pub(super) fn fail_filter(&mut self, client: &mut ClientSession, index: u32, offset: i64) {
        if let Some(credit) = self.consumers.credits.get_mut(&index) {
            credit.has_failed = true;
        }
        if !self.is_cancelling(index) {
            let reason = Fault::precondition(format!(
                "the filter takes too much work for the message at offset {offset}. Use a simpler \
                 filter, or continue after that offset"
            ));
            self.begin_cancel(client, index, reason);
            client.checks.is_cancelling = true;
            client.outbox.wake();
        }
    }

    /// Resumes the consumers whose filters have returned credit.
    pub(in crate::session) fn resume_filtered(&self, client: &ClientSession) {
        let credits = self.consumers.credits.values();
        for credit in credits.filter(|it| it.limiter.credit() > 0) {
            client
                .parts
                .queues
                .resume(credit.limiter.take_waiters(), client.now_ms);
        }
    }

    /// The tag of the consumer with the index from [`SessionChannel::split_handle`].
    pub fn consumer_tag(&self, index: u32) -> Option<&[u8]> {
        Some(&self.consumers.get(index)?.tag)
    }

    /// Removes a consumer if it exists, and requeues its unacknowledged deliveries. The session must
    /// be flushed. Unlike [`SessionChannel::cancel`], this never waits.
    pub fn release_consumer(&mut self, client: &mut ClientSession, tag: &[u8]) {
        let Some(index) = self.consumers.by_tag(tag) else {
            return self.cancel_replies(client, tag);
        };
        let Some(consumer) = self.consumers.remove(index) else {
            return;
        };
        let own = &consumer.subscription;
        consumer.emit_deleted(client, self.number);
        let held = self
            .tags
            .iter()
            .filter(|(_, it)| (it.queue, it.slot) == (own.queue.id, own.slot));
        let held: Vec<_> = held.map(|(tag, it)| (tag, it.number)).collect();
        let unsent = held.last().map_or(0, |(_, number)| number + 1);
        if let Some(group) = client.parts.queues.group_handle(own.queue.group) {
            group.mark_detached(own.queue.id, own.slot);
        }
        crate::queues::subscription::release(&client.parts.queues, own, unsent, client.now_ms);
        client
            .deliveries
            .forget_consumer(self.handle_of(index), client.now_ms);
        for (tag, _) in held {
            if let Some(unacked) = self.tags.take(tag).filter(|_| client.tap.is_some()) {
                super::tap::settled(client, self.number, "returned", &unacked);
            }
        }
    }
}
