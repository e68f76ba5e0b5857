//! Takes deliveries and events from a session's outbox, and passes them to its channels.

pub(super) mod checks;
pub(crate) mod originals;
mod withheld;

use std::borrow::BorrowMut;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_queue::{DELIVERIES_KEPT, Delivery};
use leveret_topology::{OwnerId, QueueInfo};

use self::withheld::Withheld;
use super::channels::{each, find_mut};
use super::{Channels, ClientSession, Encoder, SessionChannel, Sessions, generations};
use crate::clients::outbox::{Event, Outbox};

/// Unacknowledged deliveries without a prefetch limit at which a connection gets no more, while
/// memory is critical.
const UNACKED_MAX: usize = 16 * 1024;

/// The deliveries and events of one connection, between its outbox and its encoder.
#[derive(Debug)]
pub struct Deliveries {
    parts: Arc<Sessions>,
    outbox: Arc<Outbox>,
    /// Deliveries taken from the outbox but not yet encoded.
    pub(super) pending: Vec<Delivery>,
    /// Events taken from the outbox but not yet handled.
    pub(super) events: Vec<Event>,
    pub(super) withheld: Withheld,
    /// The batch has acks for deliveries that a stream filter excluded, or that have waited for
    /// their lease.
    pub(super) has_filtered: bool,
    /// Deliveries keep their originals.
    pub(super) gets_originals: bool,
    /// Deliveries have their hidden routing keys in the header `BCC`.
    pub(super) gets_hidden_keys: bool,
    /// The client may be a Celery worker, which holds a task until it is due.
    pub(super) may_be_celery: bool,
    /// The queue of the latest consume or get.
    last_read_queue: Option<QueueId>,
    /// A pause of the deliveries for lack of memory has been logged.
    is_pause_logged: bool,
}

impl Deliveries {
    pub(super) fn new(parts: &Arc<Sessions>, outbox: &Arc<Outbox>) -> Deliveries {
        Deliveries {
            parts: Arc::clone(parts),
            outbox: Arc::clone(outbox),
            pending: Vec::new(),
            events: Vec::new(),
            withheld: Withheld::default(),
            has_filtered: false,
            gets_originals: false,
            gets_hidden_keys: false,
            may_be_celery: false,
            last_read_queue: None,
            is_pause_logged: false,
        }
    }

    /// Makes the deliveries keep their originals.
    pub fn keep_originals(&mut self) {
        self.gets_originals = true;
    }

    /// Records that the connection reads from `queue`, for its listing and its policy changes.
    pub(super) fn note_reader(&mut self, queue: &QueueInfo, connection: OwnerId) {
        if self.last_read_queue.replace(queue.id) != Some(queue.id) {
            self.parts
                .base
                .connections()
                .readers
                .lock()
                .add(queue.id, connection);
        }
    }

    /// Whether the protocol must mark its unwritten deliveries as redelivered, because other nodes
    /// may have given the messages to their consumers. Call this directly before each write.
    /// `has_leased` says that the output has a [leased](super::Outgoing::is_leased) delivery.
    #[inline]
    pub fn take_lost(&mut self, has_leased: bool) -> bool {
        // The lease is read first: the outbox is marked before an expired lease is restored.
        let has_expired = self.has_encoded_lease_expired(has_leased);
        let is_lost = self.outbox.take_marked() || has_expired;
        if is_lost {
            self.withheld.mark_redelivered();
            for delivery in &mut self.pending {
                delivery.redelivered = true;
            }
        }
        is_lost
    }

    /// Whether any delivery taken from the outbox is not encoded yet.
    #[inline]
    pub(crate) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether any event taken from the outbox is still unhandled.
    #[inline]
    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Moves the unhandled events to `events`. With `urgent`, moves only those that may overtake
    /// earlier deliveries and replies.
    pub(crate) fn take_events(&mut self, events: &mut Vec<Event>, urgent: bool) {
        if urgent {
            events.extend(self.events.extract_if(.., |event| event.is_urgent()));
        } else {
            events.append(&mut self.events);
        }
    }

    /// Takes all deliveries and events from the outbox.
    pub(crate) fn take_outbox(&mut self) {
        if self.pending.is_empty() && self.events.is_empty() {
            self.outbox.take(&mut self.pending, &mut self.events);
        } else {
            let (mut deliveries, mut events) = (Vec::new(), Vec::new());
            self.outbox.take(&mut deliveries, &mut events);
            self.pending.append(&mut deliveries);
            self.events.append(&mut events);
        }
    }

    /// Takes from the outbox the events that must not wait for the output to drain.
    pub(crate) fn take_urgent(&mut self) {
        self.outbox.take_urgent(&mut self.events);
    }

    /// Drops the cancel notification of a consumer that the client has cancelled itself. It would
    /// otherwise hit the next consumer that gets the same handle.
    pub(crate) fn forget_cancelled(&mut self, of: u64) {
        let is_stale =
            |event: &Event| matches!(event, Event::ConsumerCancelled { handle } if *handle == of);
        self.events.retain(|event| !is_stale(event));
        if self.events.is_empty() {
            self.withheld.cancellations_sent();
        }
    }

    /// Drops the deliveries and events of a released consumer, whose handle may be used again.
    pub(super) fn forget_consumer(&mut self, handle: u64, now_ms: u64) {
        self.recall_withheld();
        self.take_outbox();
        self.forget_cancelled(handle);
        let dropped = self.pending.extract_if(.., |it| it.handle == handle);
        let bytes = dropped.map(|delivery| Outbox::weight(&delivery)).sum();
        self.return_credit(bytes, now_ms);
    }

    /// Returns `bytes` of credit to the outbox, and resumes consumers that waited for it.
    pub(crate) fn return_credit(&mut self, bytes: usize, now_ms: u64) {
        if !self.outbox.return_credit(bytes) {
            return;
        }
        while let Some(waiter) = self.outbox.next_waiter() {
            self.parts.queues.resume([waiter], now_ms);
        }
    }

    /// The memory that the buffer of deliveries takes.
    #[inline]
    pub(crate) fn buffer_bytes(&self) -> usize {
        self.pending.capacity() * size_of::<Delivery>()
    }
}

impl ClientSession {
    /// Encodes deliveries until `out` is full; the rest follow after its write. The output therefore
    /// stays in the CPU cache and in its allocation, however long the backlog is. Returns `false` if
    /// deliveries must wait, and only urgent events were taken.
    pub fn deliver<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        out: &mut impl Encoder,
    ) -> bool {
        if !self.is_open()
            || out.is_full()
            || self.has_open_request()
            || self.holds_too_many(channels)
        {
            // A peer that does not read must not prevent its connection from being closed.
            self.deliveries.take_urgent();
            return false;
        }
        self.deliveries.begin_run();
        if !self.deliveries.pending.is_empty() {
            self.encode_deliveries(channels, out);
        }
        // Refill at once. The leftovers may all have been for a closed channel, and then no write
        // would wake the task again.
        if self.deliveries.pending.is_empty() {
            self.deliveries.take_outbox();
            self.deliveries.begin_run();
            self.encode_deliveries(channels, out);
        }
        if std::mem::take(&mut self.deliveries.has_filtered) || self.tap.is_some() {
            // Submit the acks of filtered deliveries, and the firehose messages.
            self.flush(generations(channels));
            self.send_confirms(channels, out);
            each(channels).for_each(|channel| channel.resume_filtered(self));
        }
        true
    }

    fn encode_deliveries<C: BorrowMut<SessionChannel>>(
        &mut self,
        channels: &mut Channels<C>,
        out: &mut impl Encoder,
    ) {
        let mut bytes = 0;
        let mut deliveries = std::mem::take(&mut self.deliveries.pending);
        let mut count = 0;
        for delivery in &deliveries {
            if out.is_full() {
                break;
            }
            if count > 0 && self.should_yield() {
                // Filters may have excluded all messages, so that no write wakes the task.
                self.outbox.wake();
                break;
            }
            bytes += Outbox::weight(delivery);
            let (number, generation, index) = SessionChannel::split_handle(delivery.handle);
            if let Some(channel) = find_mut(channels, number)
                && channel.generation() as u16 == generation
                && !channel.is_closing()
            {
                channel.deliver(self, index, delivery, out);
            }
            count += 1;
        }
        deliveries.drain(..count);
        if !deliveries.is_empty() || deliveries.capacity() <= DELIVERIES_KEPT {
            self.deliveries.pending = deliveries;
        }
        if bytes > 0 {
            self.deliveries.return_credit(bytes, self.now_ms);
        }
    }

    /// Whether deliveries must wait for acknowledgements or free memory. Each unacknowledged
    /// message takes memory that cannot move to disk, so one consumer could exhaust it.
    #[inline]
    fn holds_too_many<C: BorrowMut<SessionChannel>>(&mut self, channels: &Channels<C>) -> bool {
        if !self.base.bodies().memory_budget().is_critical() {
            return false;
        }
        let unacked: usize = each(channels).map(SessionChannel::unlimited_unacked).sum();
        if unacked >= UNACKED_MAX && !std::mem::replace(&mut self.deliveries.is_pause_logged, true)
        {
            let fullest = each(channels).max_by_key(|channel| channel.unlimited_unacked());
            let queues = fullest
                .into_iter()
                .flat_map(|channel| channel.consumed_queues());
            let queues = Vec::from_iter(queues.take(5).map(|queue| queue.name.as_str()));
            tracing::warn!(
                connection = self.log_name(),
                vhost = self.principal().vhost.as_str(),
                user = self.principal().user.as_str(),
                client = self.client_name(),
                ?queues,
                unacked,
                "pausing deliveries to a connection with many unacknowledged messages, because \
                 memory is low. Set a prefetch count for its consumers"
            );
        }
        unacked >= UNACKED_MAX
    }

    /// Frees the buffers that are empty and, during a memory alarm, the route cache.
    pub fn free_buffers(&mut self) {
        if self.alarms().memory() {
            self.publisher.routes = Default::default();
        }
        if self.deliveries.pending.is_empty() {
            self.deliveries.pending = Vec::new();
        }
        self.outbox.free_buffers();
    }
}
