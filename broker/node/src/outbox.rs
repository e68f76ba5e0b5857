//! What others put into a connection: deliveries and events.
//!
//! One per connection, shared with the queue groups (as the consumers' [`Link`]), the journal's watch and the node. The
//! connection's task takes everything at once. Whoever adds something wakes the task; nobody waits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::Sender;

use atomic_waker::AtomicWaker;
use leveret_queue::{DELIVERIES_KEPT, Delivery, Link, Waiter};
use leveret_topology::OwnerId;
use parking_lot::Mutex;

use crate::traffic::channel::FlowTotals;
use leveret_queue::ConsumerSlot;
use leveret_topology::QueueInfo;

/// Bytes of deliveries that wait for one connection at most; its consumers are passed over until it has drained.
pub const OUTBOX_BYTES_MAX: usize = 1 << 20;

/// Events that wait for one connection at which its socket is not read any more: with each method it could bring about another one.
const EVENTS_MAX: usize = 1024;

/// Rough bytes of the frames around a delivered body.
const DELIVERY_OVERHEAD: usize = 160;

/// Something that happened to a connection from outside.
#[derive(Debug)]
pub enum Event {
    /// A consumer lost its queue.
    ConsumerCancelled {
        /// The connection's handle of it.
        handle: u64,
    },
    /// An alarm began or ended: connection.blocked with this reason, or connection.unblocked.
    Blocked(Option<String>),
    /// The connection is to be closed, 320 CONNECTION_FORCED with this text.
    Close(String),
    /// An operator asks for its channels.
    Report(Sender<(OwnerId, Vec<ChannelReport>)>),
}

impl Event {
    /// It concerns the connection as a whole, so that its place among deliveries and replies does not matter.
    pub fn is_urgent(&self) -> bool {
        !matches!(self, Event::ConsumerCancelled { .. })
    }
}

#[derive(Debug, Default)]
struct Inner {
    deliveries: Vec<Delivery>,
    events: Vec<Event>,
    /// Consumers that could not deliver, in the order of their coming.
    waiters: VecDeque<Waiter>,
    closed: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub struct Outbox {
    inner: Mutex<Inner>,
    queued_bytes: AtomicUsize,
    /// [`EVENTS_MAX`] is reached.
    crowded: AtomicBool,
    pending: AtomicBool,
    waker: AtomicWaker,
}

impl Outbox {
    /// Sets who is woken; called by the task before it looks for work for the last time.
    pub fn register(&self, waker: &std::task::Waker) {
        self.waker.register(waker);
    }

    /// Wakes the task without adding anything.
    #[inline]
    pub fn wake(&self) {
        // Only the first of several wakes between two turns of the task does the work.
        if !self.pending.swap(true, Ordering::AcqRel) {
            self.waker.wake();
        }
    }

    /// Whether there may be something to take; clears the mark.
    #[inline]
    pub fn take_pending(&self) -> bool {
        self.pending.swap(false, Ordering::AcqRel)
    }

    /// Whether something was added since the last [`Outbox::take_pending`].
    pub fn is_pending(&self) -> bool {
        self.pending.load(Ordering::Acquire)
    }

    /// Adds an event.
    pub fn push(&self, event: Event) {
        let mut inner = self.inner.lock();
        if inner.closed {
            return;
        }
        inner.events.push(event);
        if inner.events.len() >= EVENTS_MAX {
            self.crowded.store(true, Ordering::Relaxed);
        }
        drop(inner);
        self.wake();
    }

    /// Whether so many events wait that the connection had better not cause more.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.crowded.load(Ordering::Relaxed)
    }

    /// Takes everything; the vectors are swapped with the given empty ones.
    pub fn take(&self, deliveries: &mut Vec<Delivery>, events: &mut Vec<Event>) {
        let mut inner = self.inner.lock();
        std::mem::swap(&mut inner.deliveries, deliveries);
        std::mem::swap(&mut inner.events, events);
        self.crowded.store(false, Ordering::Relaxed);
        if inner.deliveries.capacity() > DELIVERIES_KEPT {
            inner.deliveries = Vec::new();
        }
    }

    /// Takes the urgent events only: the connection has no room for the rest.
    pub fn take_urgent(&self, events: &mut Vec<Event>) {
        let mut inner = self.inner.lock();
        events.extend(inner.events.extract_if(.., |event| event.is_urgent()));
    }

    /// Deliveries of these bytes have left; says whether it is time to look for who waits for room.
    pub fn left(&self, bytes: usize) -> bool {
        let before = self.queued_bytes.fetch_sub(bytes, Ordering::AcqRel);
        before - bytes < OUTBOX_BYTES_MAX / 2
    }

    /// Who may go on now, if there is room. One at a time: of thousands of consumers the first few fill it again.
    pub fn next_waiter(&self) -> Option<Waiter> {
        let mut inner = self.inner.lock();
        let is_full = self.queued_bytes.load(Ordering::Acquire) >= OUTBOX_BYTES_MAX;
        (!is_full).then(|| inner.waiters.pop_front())?
    }

    /// Bytes of deliveries that wait.
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes.load(Ordering::Acquire)
    }

    /// What a delivery counts for.
    #[inline]
    pub fn weight(delivery: &Delivery) -> usize {
        DELIVERY_OVERHEAD + delivery.message.encoded_len()
    }

    /// The connection is gone: whatever comes is dropped. Its consumers must be released by the caller.
    pub fn close(&self) {
        let mut inner = self.inner.lock();
        inner.closed = true;
        inner.deliveries = Vec::new();
        inner.events = Vec::new();
        inner.waiters = VecDeque::new();
        self.crowded.store(false, Ordering::Relaxed);
    }
}

impl Link for Outbox {
    #[inline]
    fn room(&self) -> usize {
        OUTBOX_BYTES_MAX.saturating_sub(self.queued_bytes.load(Ordering::Acquire))
    }

    fn deliver(&self, deliveries: &mut Vec<Delivery>) {
        let bytes: usize = deliveries.iter().map(Self::weight).sum();
        let mut inner = self.inner.lock();
        if inner.closed {
            deliveries.clear();
            return;
        }
        self.queued_bytes.fetch_add(bytes, Ordering::AcqRel);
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
        if self.queued_bytes.load(Ordering::Acquire) < OUTBOX_BYTES_MAX {
            return false;
        }
        inner.waiters.push_back(waiter);
        true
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

/// A channel, at the moment it was asked.
#[derive(Debug)]
pub struct ChannelReport {
    /// Its number.
    pub number: u16,
    /// It is in confirm mode.
    pub confirm: bool,
    /// It is in transaction mode.
    pub transactional: bool,
    /// Unacknowledged messages that a consumer to come may have; 0 means unlimited.
    pub prefetch_count: u32,
    /// Unacknowledged messages that all consumers together may have; 0 means unlimited.
    pub global_prefetch_count: u32,
    /// Deliveries that are not acknowledged.
    pub unacknowledged: usize,
    /// Publishes that are not confirmed yet.
    pub unconfirmed: u64,
    /// Messages published, and deliveries settled, in a transaction that is open.
    pub uncommitted: (u64, u64),
    /// Its consumers.
    pub consumers: Vec<ConsumerReport>,
    /// What went through it.
    pub flow: Arc<FlowTotals>,
}

/// A consumer of a channel.
#[derive(Debug)]
pub struct ConsumerReport {
    /// Its tag.
    pub tag: Box<[u8]>,
    /// Its queue.
    pub queue: Arc<QueueInfo>,
    /// Its place in the queue.
    pub slot: ConsumerSlot,
    /// Deliveries are settled as they leave.
    pub no_ack: bool,
}

#[cfg(test)]
mod tests {
    use leveret_queue::ConsumerSlot;

    use super::*;

    #[test]
    fn as_many_go_on_as_there_is_room_for() {
        let outbox = Outbox::default();
        let waiter = |key| Waiter {
            group: 1,
            queue: 1,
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
        assert!(!outbox.left(1), "too little to begin");
        assert!(outbox.left(OUTBOX_BYTES_MAX / 2));
        assert_eq!(outbox.next_waiter(), Some(waiter(1)));
        // What the first one delivers fills it again; the others keep their places.
        outbox
            .queued_bytes
            .store(OUTBOX_BYTES_MAX, Ordering::Release);
        assert_eq!(outbox.next_waiter(), None);
        assert!(outbox.left(OUTBOX_BYTES_MAX));
        let rest: Vec<_> = std::iter::from_fn(|| outbox.next_waiter()).collect();
        assert_eq!(rest, [waiter(2), waiter(3)]);
    }
}
