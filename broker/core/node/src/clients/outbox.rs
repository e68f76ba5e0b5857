//! A connection's outbox: the deliveries and events that other threads hand to it.
//!
//! Queue groups (through the consumers' [`Link`]), the journal's durability watch and the node
//! share it. A producer wakes the connection's task and never blocks. The task takes everything at
//! once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;

use atomic_waker::AtomicWaker;
use leveret_body_store::MemoryBudget;
use leveret_queue::{DELIVERIES_KEPT, Delivery, Link, Waiter};
use leveret_topology::OwnerId;
use parking_lot::Mutex;

use crate::clients::traffic::channel::FlowTotals;
use leveret_queue::ConsumerSlot;
use leveret_topology::QueueInfo;

/// The limit on queued delivery bytes per connection. Queues skip the connection's consumers until
/// it has drained.
pub(crate) const OUTBOX_BYTES_MAX: usize = 1 << 20;

/// The same limit while the node's memory budget is exceeded.
const OUTBOX_BYTES_TIGHT: usize = 64 << 10;

/// The bytes that a consumer may add to an outbox while others wait for it.
const TURN_BYTES: usize = 64 << 10;

/// With this many events queued, the broker stops reading from the connection, because each further
/// method could cause another event.
const EVENTS_MAX: usize = 1024;

/// The approximate size of the frames around a delivered body.
const DELIVERY_OVERHEAD: usize = 160;

/// Why the node closes a connection that has made no error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCause {
    /// An operator has asked for the close: by name, or with a stop, a drain or a restore.
    Requested,
    /// The connection has lost something that it needs. The log gets a warning.
    Failure,
}

/// An event that the node sends to a connection.
#[derive(Debug)]
pub enum Event {
    /// The broker cancelled a consumer, because its queue is gone.
    ConsumerCancelled {
        /// The connection's handle for the consumer.
        handle: u64,
    },
    /// Send `connection.blocked` with this reason, or `connection.unblocked` for `None`.
    Blocked(Option<String>),
    /// Close the connection with 320 CONNECTION_FORCED and this text.
    Close(String, CloseCause),
    /// Report the connection's channels to an operator's query.
    Report(Sender<(OwnerId, Vec<ChannelReport>)>),
}

impl Event {
    /// Whether the event concerns the whole connection and may overtake deliveries and replies.
    pub(crate) fn is_urgent(&self) -> bool {
        !matches!(self, Event::ConsumerCancelled { .. })
    }
}

#[derive(Debug, Default)]
struct Inner {
    deliveries: Vec<Delivery>,
    events: Vec<Event>,
    /// Consumers that wait for credit in this outbox, in arrival order.
    waiters: VecDeque<Waiter>,
    closed: bool,
}

/// What a check of a connection's consumers looks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerCheck {
    /// Automatic acks that a queue forbids.
    AutomaticAcks = 1,
    /// Also late deliveries, which takes a visit to each unacked one.
    All = 2,
}

/// The queue of deliveries and events for one connection, with the waker of its task.
#[derive(Debug, Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
    queued_bytes: AtomicUsize,
    /// Consumers wait, so that only the one that was resumed last has credit: `turn_bytes`. Both
    /// change under the lock.
    has_turns: AtomicBool,
    turn_bytes: AtomicUsize,
    /// [`EVENTS_MAX`] events are queued.
    congested: AtomicBool,
    pending: AtomicBool,
    /// [`Link::mark_redelivered`] was called, and the connection has not yet marked what it took.
    marked: AtomicBool,
    is_mover: AtomicBool,
    /// See [`Outbox::request_consumer_check`].
    consumer_check: AtomicU8,
    /// See [`Outbox::request_recheck`].
    recheck: AtomicBool,
    waker: AtomicWaker,
    /// Says whether the memory budget is exceeded.
    budget: Option<Arc<MemoryBudget>>,
}

impl Outbox {
    /// Creates an outbox that takes fewer deliveries while `budget` is exceeded.
    pub(crate) fn within_budget(budget: Arc<MemoryBudget>) -> Outbox {
        Outbox {
            budget: Some(budget),
            ..Outbox::default()
        }
    }

    /// Sets [`Link::is_mover`]. Call it before the connection has a consumer.
    pub(crate) fn set_mover(&self) {
        self.is_mover.store(true, Ordering::Relaxed);
    }

    /// The current limit on queued delivery bytes.
    #[inline]
    fn bytes_max(&self) -> usize {
        match &self.budget {
            Some(budget) if budget.is_exceeded() => OUTBOX_BYTES_TIGHT,
            _ => OUTBOX_BYTES_MAX,
        }
    }

    /// Frees the capacity that an earlier burst left behind.
    pub fn free_buffers(&self) {
        let mut inner = self.inner.lock();
        if inner.deliveries.is_empty() {
            inner.deliveries = Vec::new();
        }
        if inner.waiters.is_empty() {
            inner.waiters = VecDeque::new();
        }
    }

    /// Registers the task's waker. The task calls this before its last check for work.
    #[inline]
    pub fn register(&self, waker: &std::task::Waker) {
        self.waker.register(waker);
    }

    /// Wakes the task without adding anything.
    #[inline]
    pub fn wake(&self) {
        // Only the first wake between two polls calls the waker.
        if !self.pending.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Clears the pending flag and returns whether it was set.
    #[inline]
    pub fn take_pending(&self) -> bool {
        self.pending.swap(false, Ordering::AcqRel)
    }

    /// Whether something was added since the last [`Outbox::take_pending`].
    #[inline]
    pub fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    /// Whether the deliveries that the connection has taken must be marked as redelivered.
    #[inline]
    pub(crate) fn take_marked(&self) -> bool {
        self.marked.load(Ordering::Acquire) && self.marked.swap(false, Ordering::AcqRel)
    }

    /// Like [`Outbox::take_marked`], but leaves the mark.
    #[inline]
    pub(crate) fn is_marked(&self) -> bool {
        self.marked.load(Ordering::Acquire)
    }

    /// Has the connection check its consumers, because of a deadline or a policy change.
    pub(crate) fn request_consumer_check(&self, check: ConsumerCheck) {
        self.consumer_check.fetch_max(check as u8, Ordering::AcqRel);
        self.wake();
    }

    #[inline]
    pub(crate) fn has_consumer_check(&self) -> bool {
        self.consumer_check.load(Ordering::Acquire) != 0
    }

    pub(crate) fn take_consumer_check(&self) -> Option<ConsumerCheck> {
        match self.consumer_check.swap(0, Ordering::AcqRel) {
            0 => None,
            1 => Some(ConsumerCheck::AutomaticAcks),
            _ => Some(ConsumerCheck::All),
        }
    }

    /// Has the connection check its user's permissions again. Repeated requests count as one.
    pub(crate) fn request_recheck(&self) {
        if !self.recheck.swap(true, Ordering::AcqRel) {
            self.wake();
        }
    }

    #[inline]
    pub(crate) fn has_recheck(&self) -> bool {
        self.recheck.load(Ordering::Acquire)
    }

    pub(crate) fn take_recheck(&self) -> bool {
        self.has_recheck() && self.recheck.swap(false, Ordering::AcqRel)
    }

    /// Queues an event and wakes the task.
    pub fn push(&self, event: Event) {
        let mut inner = self.inner.lock();
        if inner.closed {
            return;
        }
        inner.events.push(event);
        if inner.events.len() >= EVENTS_MAX {
            self.congested.store(true, Ordering::Relaxed);
        }
        drop(inner);
        self.wake();
    }

    /// Whether so many events are queued that the connection should stop reading.
    #[inline]
    pub(crate) fn is_congested(&self) -> bool {
        self.congested.load(Ordering::Relaxed)
    }

    /// Whether so many events wait that the connection must read nothing, whatever it needs.
    #[cold]
    pub(crate) fn is_overflowing(&self) -> bool {
        self.inner.lock().events.len() >= 64 * EVENTS_MAX
    }

    /// Takes all deliveries and events by swapping them with the given empty vectors.
    pub fn take(&self, deliveries: &mut Vec<Delivery>, events: &mut Vec<Event>) {
        let mut inner = self.inner.lock();
        std::mem::swap(&mut inner.deliveries, deliveries);
        std::mem::swap(&mut inner.events, events);
        self.congested.store(false, Ordering::Relaxed);
        if inner.deliveries.capacity() > DELIVERIES_KEPT {
            inner.deliveries = Vec::new();
        }
    }

    /// Takes only the urgent events, for a connection whose output buffer is full.
    pub(crate) fn take_urgent(&self, events: &mut Vec<Event>) {
        let mut inner = self.inner.lock();
        events.extend(inner.events.extract_if(.., |event| event.is_urgent()));
        if inner.events.len() < EVENTS_MAX && self.is_congested() {
            self.congested.store(false, Ordering::Relaxed);
        }
    }

    /// Returns credit for `bytes` of deliveries that were sent. The result says whether the outbox
    /// is less than half full, so that waiting consumers should be resumed.
    pub(crate) fn return_credit(&self, bytes: usize) -> bool {
        let before = self.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        before - bytes < OUTBOX_BYTES_MAX / 2
    }

    /// Takes back credit that was returned for deliveries which are not sent yet.
    pub(crate) fn take_credit(&self, bytes: usize) {
        self.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    /// The next consumer to resume, if there is credit. Consumers resume one at a time, each for one
    /// turn. One that has more to deliver then waits behind the others.
    pub(crate) fn next_waiter(&self) -> Option<Waiter> {
        let mut inner = self.inner.lock();
        let is_full = self.queued_bytes.load(Ordering::Acquire) >= self.bytes_max();
        if is_full {
            return None;
        }
        let next = inner.waiters.pop_front();
        self.turn_bytes.store(TURN_BYTES, Ordering::Release);
        self.has_turns
            .store(!inner.waiters.is_empty(), Ordering::Release);
        next
    }

    /// The bytes of deliveries that are queued.
    #[inline]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Ordering::Acquire)
    }

    /// The credit that a delivery uses.
    #[inline]
    pub fn weight(delivery: &Delivery) -> usize {
        DELIVERY_OVERHEAD + delivery.message.encoded_len()
    }

    /// Closes the outbox and drops whatever arrives later. The caller must release the connection's
    /// consumers.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.deliveries = Vec::new();
        inner.events = Vec::new();
        inner.waiters = VecDeque::new();
        self.congested.store(false, Ordering::Relaxed);
    }
}

impl Link for Outbox {
    fn is_mover(&self) -> bool {
        self.is_mover.load(Ordering::Relaxed)
    }

    #[inline]
    fn room(&self) -> usize {
        let free = self.bytes_max().saturating_sub(self.queued_bytes());
        if self.has_turns.load(Ordering::Acquire) {
            free.min(self.turn_bytes.load(Ordering::Acquire))
        } else {
            free
        }
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let bytes: usize = deliveries.iter().map(Self::weight).sum();
        let mut inner = self.inner.lock();
        if inner.closed {
            deliveries.clear();
            return;
        }
        self.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
        let turn_bytes = self.turn_bytes.load(Ordering::Acquire);
        self.turn_bytes
            .store(turn_bytes.saturating_sub(bytes), Ordering::Release);
        if inner.deliveries.is_empty() {
            std::mem::swap(&mut inner.deliveries, deliveries);
        } else {
            inner.deliveries.append(deliveries);
        }
        drop(inner);
        self.wake();
    }

    fn wait_room(&self, waiter: Waiter) -> bool {
        let mut inner = self.inner.lock();
        if inner.closed {
            return true;
        }
        if self.room() > 0 {
            return false;
        }
        // A turn ends only through a delivery, whose credit returns and starts the next turn.
        self.turn_bytes.store(0, Ordering::Release);
        self.has_turns.store(true, Ordering::Release);
        inner.waiters.push_back(waiter);
        true
    }

    fn is_draining(&self) -> bool {
        !self.inner.lock().closed
    }

    fn mark_redelivered(&self) {
        let mut inner = self.inner.lock();
        for delivery in &mut inner.deliveries {
            delivery.redelivered = true;
        }
        self.marked.store(true, Ordering::Release);
        drop(inner);
        self.wake();
    }

    fn cancelled(&self, handle: u64) {
        self.push(Event::ConsumerCancelled { handle });
    }
}

impl leveret_cluster::Notify for Outbox {
    fn notify(&self) {
        self.wake();
    }
}

/// A snapshot of a channel.
#[derive(Debug)]
pub struct ChannelReport {
    /// The channel number.
    pub number: u16,
    /// The channel is in confirm mode.
    pub confirm: bool,
    /// The channel is in transaction mode.
    pub transactional: bool,
    /// The prefetch limit of each new consumer; 0 means unlimited.
    pub prefetch_count: u32,
    /// The prefetch limit that all consumers share; 0 means unlimited.
    pub global_prefetch_count: u32,
    /// The number of unacknowledged deliveries.
    pub unacknowledged: usize,
    /// Publishes that are not confirmed yet.
    pub unconfirmed: u64,
    /// The numbers of publishes and of settlements in the open transaction.
    pub uncommitted: (u64, u64),
    /// The channel's consumers.
    pub consumers: Vec<ConsumerReport>,
    /// The channel's message statistics.
    pub flow: Arc<FlowTotals>,
}

/// A snapshot of a consumer.
#[derive(Debug)]
pub struct ConsumerReport {
    /// The consumer tag.
    pub tag: Box<[u8]>,
    /// The queue that it consumes from.
    pub queue: Arc<QueueInfo>,
    /// The consumer's slot in the queue.
    pub slot: ConsumerSlot,
    /// The consumer uses automatic acknowledgement.
    pub no_ack: bool,
}

#[cfg(test)]
mod tests {
    use leveret_bytes::GroupId;
    use leveret_bytes::QueueId;
    use leveret_queue::ConsumerSlot;

    use super::*;

    #[test]
    fn waiters_resume_in_order_while_there_is_credit() {
        let outbox = Outbox::default();
        let waiter = |key| Waiter {
            group: GroupId(1),
            queue: QueueId(1),
            consumer: ConsumerSlot::from_key(key),
        };
        assert!(!outbox.wait_room(waiter(0)), "there is room");
        outbox
            .queued_bytes
            .store(OUTBOX_BYTES_MAX, Ordering::Release);
        for key in 1..=3 {
            assert!(outbox.wait_room(waiter(key)));
        }
        assert_eq!(outbox.next_waiter(), None);
        assert!(!outbox.return_credit(1), "too little to begin");
        assert!(outbox.return_credit(OUTBOX_BYTES_MAX / 2));
        assert_eq!(outbox.next_waiter(), Some(waiter(1)));
        // The first consumer fills the outbox again. The others keep their order.
        outbox
            .queued_bytes
            .store(OUTBOX_BYTES_MAX, Ordering::Release);
        assert_eq!(outbox.next_waiter(), None);
        assert!(outbox.return_credit(OUTBOX_BYTES_MAX));
        let rest: Vec<_> = std::iter::from_fn(|| outbox.next_waiter()).collect();
        assert_eq!(rest, [waiter(2), waiter(3)]);
    }
}
