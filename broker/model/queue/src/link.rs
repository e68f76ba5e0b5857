//! The machine's two interfaces: `Link` takes deliveries, and `Store` supplies bodies.

use std::sync::Arc;

use leveret_bytes::{GroupId, Location, QueueId};

use crate::{ConsumerSlot, Message, Run, Seq, Standing, UnderWay};

/// The capacity that an emptied delivery vector retains: enough for one socket read. Freeing and
/// regrowing it on each read would cause page faults.
pub const DELIVERIES_KEPT: usize = 2048;

/// A message in flight to a consumer.
#[derive(Debug)]
pub struct Delivery {
    /// The connection's own handle of the consumer, from [`crate::ConsumerSpec::handle`].
    pub handle: u64,
    /// Its number among the consumer's deliveries; settles name it.
    pub number: u64,
    /// The message's number in its queue.
    pub seq: Seq,
    /// The message itself.
    pub message: Message,
    /// It may have been delivered before.
    pub redelivered: bool,
    /// The number of requeues, if the queue counts them.
    pub delivery_count: Option<u32>,
    /// Grows with every delivery of the queue, so that those of several consumers can be put in order.
    pub turn: u64,
}

/// A consumer that waits for credit; passed back to [`crate::Machine::resume`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Waiter {
    /// The group of the queue, as given to [`crate::Machine::new`].
    pub group: GroupId,
    /// The queue.
    pub queue: QueueId,
    /// The consumer in that queue.
    pub consumer: ConsumerSlot,
}

/// A consumer's connection, seen from the queue.
pub trait Link: Send + Sync {
    /// The connection's credit: the bytes of deliveries that it accepts now.
    fn room(&self) -> usize;
    /// Takes the deliveries (leaves the vector empty) and wakes the connection.
    fn deliver(&self, deliveries: &mut Vec<Delivery>);
    /// Requests a [`crate::Machine::resume`] once there is credit. Returns `false` without
    /// registering if there already is.
    fn wait_room(&self, waiter: Waiter) -> bool;
    /// Whether the credit returns by itself as long as the client reads. Messages then wait for it
    /// briefly, instead of expiring or being dropped.
    fn is_draining(&self) -> bool {
        false
    }
    /// Cancels the consumer because its queue was deleted or handed over (RabbitMQ's
    /// consumer_cancel_notify).
    fn cancelled(&self, handle: u64);
    /// Other consumers may have got the messages that wait in this link: marks them as redelivered.
    fn mark_redelivered(&self) {}
    /// Reports the consumer's new status; `None` if its queue no longer uses single active
    /// consumer.
    fn stands(&self, _handle: u64, _standing: Option<Standing>) {}
    /// Whether the connection takes messages to publish them elsewhere, as a shovel does. Its acks
    /// count as [`crate::account::Reason::Moved`].
    fn is_mover(&self) -> bool {
        false
    }
}

/// Why a body could not be read back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreError(pub String);

impl StoreError {
    const DEFERRED: &str = "the read is deferred";

    /// The result of a [`Store::try_read`] that has to be repeated later. It is not a failure.
    pub fn deferred() -> StoreError {
        StoreError(Self::DEFERRED.to_owned())
    }

    /// Whether this is [`StoreError::deferred`].
    pub fn is_deferred(&self) -> bool {
        self.0 == Self::DEFERRED
    }
}

/// A message read back from disk.
#[derive(Clone, Debug)]
pub struct Stored {
    /// Its number.
    pub seq: Seq,
    /// Its bytes, a slice of the record.
    pub message: Message,
    /// The location of its record.
    pub location: Location,
}

/// Bodies that are not in memory.
pub trait Store: Send + Sync {
    /// Reads messages of `queue` with numbers in `first..first + count`, walking forward from `from`; appends at most
    /// `max` of them, in order, to `out`.
    ///
    /// # Errors
    /// A record is damaged or missing; the text names it.
    fn read(
        &self,
        queue: QueueId,
        first: Seq,
        count: u32,
        from: Location,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> Result<(), StoreError>;

    /// Like [`Store::read`] for the messages of `run`, but never waits for the disk. It may return
    /// only the first of them. `group` is the queue's group. Returns the bytes that it examined.
    ///
    /// # Errors
    /// [`StoreError::deferred`] if the first message is being loaded in the background; otherwise
    /// as [`Store::read`].
    fn try_read(
        &self,
        _group: GroupId,
        queue: QueueId,
        run: Run,
        out: &mut Vec<Stored>,
    ) -> Result<u64, StoreError> {
        let max = run.count as usize;
        self.read(queue, run.first, run.count, run.location, max, out)?;
        Ok(0)
    }

    /// Says that the queue needs a block of its index from the disk. Returns whether the queue is
    /// to stop with [`StoreError::deferred`] and retry, instead of waiting.
    fn defer(&self) -> bool {
        false
    }

    /// Whether deduplication keys use all the memory that they may. Their sets then stop growing.
    fn keys_are_full(&self) -> bool {
        false
    }

    /// A hint that the queue will soon read these runs, in this order.
    fn read_ahead(&self, _group: GroupId, _queue: QueueId, _runs: Vec<Run>) {}

    /// Drops a value that takes long to free, on another thread if the store has one.
    fn dispose(&self, _garbage: Box<dyn Send>) {}

    /// Runs long work, on another thread if the store has one.
    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    /// Writes one transient message out; the location has [`Location::PAGED`] set.
    ///
    /// # Errors
    /// The pager's disk failed or is full: the message stays in memory.
    fn page_out(&self, queue: QueueId, seq: Seq, message: &Message)
    -> Result<Location, StoreError>;

    /// Writes one transient message out for several queues. Each of them releases the location by
    /// itself. `None`: nothing was written, and each queue may try [`Store::page_out`].
    fn page_out_shared(&self, _queues: &[(QueueId, Seq)], _message: &Message) -> Option<Location> {
        None
    }

    /// Releases `count` paged messages of the run at `location`, which were loaded or removed.
    fn release(&self, _location: Location, _count: u32) {}

    /// Whether the memory budget is exceeded: new waiting messages go to disk.
    fn memory_tight(&self) -> bool;

    /// Reports that a queue has dropped a consumer's annotations, because they exceed a limit.
    fn annotations_dropped(&self, _queue: QueueId) {}

    /// How the times in the log relate to the `now_ms` that the machine is given.
    fn clock(&self) -> crate::QueueClock {
        crate::QueueClock::default()
    }

    /// The delayed retry of a queue. It is asked for when messages are requeued.
    fn retry(&self, _queue: QueueId) -> Option<crate::Retry> {
        None
    }

    /// The time, as a `now_ms`, until which a consumer's annotations hold a requeued message back.
    fn delivery_time_ms(&self, _amendment: crate::amendment::Amendment<'_>) -> Option<u64> {
        None
    }

    /// The rules of a queue. It asks before its first run, and after [`crate::Machine::update`].
    fn dispatch_rules(&self, _queue: QueueId) -> crate::dispatch::Rules {
        crate::dispatch::Rules::default()
    }

    /// Whether the indexes of message keys use all the memory that they may.
    fn key_indexes_are_full(&self) -> bool {
        false
    }

    /// Whether a message that a consumer has returned to this queue outlives its own expiration.
    /// The queue's `message-ttl` still applies.
    fn resends_expired(&self, _queue: QueueId) -> bool {
        false
    }

    /// The counter of in-flight dead letters across all queues. Without it, only the per-queue
    /// limit applies.
    fn under_way(&self) -> Option<&Arc<UnderWay>> {
        None
    }
}

/// An empty store, for machines that keep all messages in memory (tests, simulation).
#[derive(Debug, Default)]
pub struct NoStore;

impl Store for NoStore {
    fn read(
        &self,
        queue: QueueId,
        first: Seq,
        _count: u32,
        _from: Location,
        _max: usize,
        _out: &mut Vec<Stored>,
    ) -> Result<(), StoreError> {
        Err(StoreError(format!(
            "message {first} of queue {queue}: no store"
        )))
    }

    fn page_out(&self, _: QueueId, _: Seq, _: &Message) -> Result<Location, StoreError> {
        Err(StoreError(
            "this store cannot page messages out to disk".into(),
        ))
    }

    fn memory_tight(&self) -> bool {
        false
    }
}
