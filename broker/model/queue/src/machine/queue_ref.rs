//! Reads the state of one queue, for listings, metrics and the tools that inspect messages.

use leveret_bytes::QueueId;

use super::GetResult;
use crate::account::{Account, Reason};
use crate::activity::{DiscardRun, WaitTimes};
use crate::queue::Queue;
use crate::{ConsumerView, Depth, QueueView, Seq, Settings, Store, StoreError};

/// A read-only view of one queue.
#[derive(Debug)]
pub struct QueueRef<'a>(pub(super) &'a Queue);

impl QueueRef<'_> {
    /// Its id.
    pub fn id(&self) -> QueueId {
        self.0.id
    }

    /// The queue's message and consumer counts.
    pub fn depth(&self) -> Depth {
        self.0.depth()
    }

    /// The body bytes of all messages of the queue: ready, unacknowledged, reserved by a job,
    /// waiting for a retry or a delay, and dead letters that have not reached their targets.
    pub fn body_bytes(&self) -> u64 {
        self.0.body_bytes()
    }

    /// The stored size of the messages of [`QueueRef::body_bytes`].
    pub fn stored_bytes(&self) -> u64 {
        self.0.stored_bytes()
    }

    /// The messages and the bytes that count towards the queue's length limits: the bodies, or in a
    /// stream the stored size.
    pub fn length(&self) -> (u64, u64) {
        let length = self.0.length();
        (length.messages, length.bytes)
    }

    /// The number of messages that a consumer could get if it had the credit. `None` if the
    /// consumer is passive or gone.
    pub fn backlog(&self, slot: crate::ConsumerSlot) -> Option<u64> {
        self.0.backlog(slot)
    }

    /// Its message account since this machine began.
    pub fn account(&self) -> Account {
        self.0.account()
    }

    /// The reason for which the last message left, and how many in a row have left for it.
    pub fn last_departures(&self) -> (Reason, u64) {
        self.0.tally.streak()
    }

    /// A statistics snapshot for listings.
    pub fn view(&self) -> QueueView {
        self.0.view()
    }

    /// The measurements that a snapshot lacks. This looks at every message in memory.
    pub fn measure(&self, now_ms: u64) -> crate::Measurements {
        self.0.measure(now_ms)
    }

    /// The waits of the queue's delivered messages; `None` if it has delivered none.
    pub fn waits(&self) -> Option<&WaitTimes> {
        let waits = &self.0.usage.as_ref()?.waits;
        (*waits != WaitTimes::default()).then_some(waits)
    }

    /// The queue's latest run of expired and dropped messages.
    pub fn discard_run(&self) -> Option<DiscardRun> {
        self.0.usage.as_ref()?.discards.as_deref().copied()
    }

    /// When the queue was last consumed from, polled or declared; `None` while it has consumers.
    pub fn unused_since_ms(&self) -> Option<u64> {
        (self.0.consumers.attached == 0).then_some(self.0.last_used_ms)
    }

    /// Whether the queue is known to have had a consumer. A new leader knows that only of an
    /// auto-delete queue.
    pub fn has_had_consumer(&self) -> bool {
        self.0.had_consumer
    }

    /// The messages that the queue has read from disk, and those that it has written.
    pub fn disk_messages(&self) -> (u64, u64) {
        self.0.disk_messages()
    }

    /// Whether the queue is empty or has only blocked keys, and a consumer of priority 0 or higher
    /// could take a message.
    pub fn has_demand(&self) -> bool {
        (self.depth().ready == 0 || self.0.wants_other_keys())
            && !self.0.is_paused
            && self.0.consumers.is_any_ready()
    }

    /// Its consumers, for listings.
    pub fn consumers(&self) -> impl Iterator<Item = ConsumerView> {
        self.0.consumers.views()
    }

    /// One attached consumer.
    pub fn consumer(&self, slot: crate::ConsumerSlot) -> Option<ConsumerView> {
        self.0.consumers.peek(slot)?.view(slot.index)
    }

    /// The handles of all its consumers, including passive and cancelled ones.
    pub fn consumer_handles(&self) -> impl Iterator<Item = u64> {
        self.0.consumers.iter().map(|(_, it)| it.spec.handle)
    }

    /// Its settings.
    pub fn settings(&self) -> &Settings {
        &self.0.settings
    }

    /// Reads ready messages in delivery order without changing them. Skips the first `skip`, and
    /// stops at `messages_max` messages or once the bodies reach `bytes_max`. The result may
    /// include messages that have just expired.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn peek(
        &self,
        skip: u64,
        messages_max: usize,
        bytes_max: u64,
        store: &dyn Store,
    ) -> Result<Vec<GetResult>, StoreError> {
        self.0.peek(skip, messages_max, bytes_max, store)
    }

    /// The runs that [`QueueRef::peek`] reads for these arguments, so that the caller can load them
    /// before it takes the group's lock for the peek.
    pub fn runs_to_peek(&self, skip: u64, messages_max: usize) -> Vec<crate::Run> {
        self.0.ready.upcoming(skip, messages_max as u64)
    }

    /// Whether the log records that a message may have been delivered. No client may receive it
    /// earlier.
    pub fn may_have_delivered(&self, seq: Seq) -> bool {
        self.0.ahead.covers(seq)
    }

    /// Messages that wait for a delayed retry. They are not in [`QueueRef::depth`].
    pub fn retrying(&self) -> u64 {
        self.0.retrying().0
    }

    /// When the first and the last message that waits for a delayed retry are due.
    pub fn retry_span_ms(&self) -> Option<(u64, u64)> {
        let parked = self.0.parked.as_ref().filter(|_| self.retrying() > 0);
        parked?.due_span_ms()
    }

    /// The number of deliveries to consumers, or `None` for a stream, which keeps its messages.
    pub fn consumed(&self) -> Option<u64> {
        self.0.stream.is_none().then_some(self.0.turn)
    }

    /// Whether it has ready messages, and all wait for their keys or for a rate.
    pub fn is_limited(&self) -> bool {
        self.0.ready.is_limited()
    }

    /// The totals of its message keys, if it has `message-key`.
    pub fn key_summary(&self) -> Option<crate::dispatch::KeySummary> {
        self.0.key_summary()
    }

    /// Up to `max` of its largest keys, and of its blocked ones. This visits every key, and every
    /// message that is unacked or waits for a retry.
    pub fn key_report(&self, max: usize, now_ms: u64) -> Option<crate::dispatch::KeyReport> {
        self.0.key_report(max, now_ms)
    }

    /// Messages that were admitted and wait to be committed.
    pub fn admitted(&self) -> u64 {
        self.0.admitted.0
    }
}
