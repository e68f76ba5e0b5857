//! Reading bodies without holding up the group.
//!
//! While a queue runs, its reads go through [`Bounded`]. A read is *deferred* if it would wait for
//! the disk, or if the current slice has read its budget. The queue then stops where it is and
//! retries by its timer. After a read that needed the disk, the queue names its next messages to the
//! store, which loads them in the background.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use leveret_bytes::{GroupId, Location, QueueId};

use super::{Ctx, Queue};
use crate::{Message, Run, Seq, Store, StoreError, Stored, UnderWay};

/// Bytes that one slice may read from the page cache, over all queues of the group.
const SLICE_BYTES: u64 = 16 << 20;
/// The longest interval between retries of a deferred read.
const RETRY_MS_MAX: u64 = 500;
/// Messages that leave a queue between two read-ahead requests, unless it has to wait.
const AHEAD_STEP: u64 = 32;
/// Read-ahead covers this many times the messages that have left since the first read from disk.
const AHEAD_GROWTH: u64 = 8;
/// The maximum number of messages in a read-ahead request.
const AHEAD_MESSAGES_MAX: u64 = 16 * 1024;

/// The bytes that the current slice has read. All calls of one slice pass the same time, so a new
/// time starts a new slice.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadBudget {
    at_ms: u64,
    bytes: u64,
}

impl ReadBudget {
    #[inline]
    fn used(self, now_ms: u64) -> u64 {
        if self.at_ms == now_ms { self.bytes } else { 0 }
    }

    /// Whether the slice at `now_ms` may read no more.
    pub fn is_spent(self, now_ms: u64) -> bool {
        self.used(now_ms) >= SLICE_BYTES
    }
}

/// The state of a queue from its first read that needed the disk until its backlog ends.
#[derive(Debug)]
pub(crate) struct Reading {
    /// When the current wait for the disk began.
    waits_since_ms: Option<u64>,
    /// [`Queue::departed`] at the first read from disk.
    first: u64,
    /// [`Queue::departed`] at the last read-ahead request.
    requested: u64,
}

/// A store whose reads never wait for the disk and end with the slice's budget.
struct Bounded<'a> {
    store: &'a dyn Store,
    group: GroupId,
    bytes: AtomicU64,
    /// The number of messages that were read.
    messages: AtomicU64,
    /// A read was deferred because the budget is spent.
    is_spent: AtomicBool,
    /// A read was deferred because it needs the disk.
    is_cold: AtomicBool,
}

impl Store for Bounded<'_> {
    fn read(
        &self,
        queue: QueueId,
        first: Seq,
        count: u32,
        from: Location,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> Result<(), StoreError> {
        let run = Run {
            first,
            location: from,
            count: count.min(u32::try_from(max).unwrap_or(u32::MAX)),
            span: 0,
        };
        self.try_read(self.group, queue, run, out).map(drop)
    }

    fn try_read(
        &self,
        group: GroupId,
        queue: QueueId,
        run: Run,
        out: &mut Vec<Stored>,
    ) -> Result<u64, StoreError> {
        if self.bytes.load(Relaxed) >= SLICE_BYTES {
            self.is_spent.store(true, Relaxed);
            return Err(StoreError::deferred());
        }
        let before = out.len();
        let read = self.store.try_read(group, queue, run, out);
        let count = out.len().saturating_sub(before);
        self.messages.fetch_add(count as u64, Relaxed);
        match &read {
            Ok(bytes) => drop(self.bytes.fetch_add(*bytes, Relaxed)),
            Err(error) if error.is_deferred() => self.is_cold.store(true, Relaxed),
            Err(_) => {}
        }
        read
    }

    fn defer(&self) -> bool {
        self.is_cold.store(true, Relaxed);
        true
    }

    fn read_ahead(&self, group: GroupId, queue: QueueId, runs: Vec<Run>) {
        self.store.read_ahead(group, queue, runs);
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        self.store.spawn(work);
    }

    fn page_out(
        &self,
        queue: QueueId,
        seq: Seq,
        message: &Message,
    ) -> Result<Location, StoreError> {
        self.store.page_out(queue, seq, message)
    }

    fn release(&self, location: Location, count: u32) {
        self.store.release(location, count);
    }

    fn clock(&self) -> crate::QueueClock {
        self.store.clock()
    }

    fn retry(&self, queue: QueueId) -> Option<crate::Retry> {
        self.store.retry(queue)
    }

    fn delivery_time_ms(&self, amendment: crate::amendment::Amendment<'_>) -> Option<u64> {
        self.store.delivery_time_ms(amendment)
    }

    fn dispatch_rules(&self, queue: QueueId) -> crate::dispatch::Rules {
        self.store.dispatch_rules(queue)
    }

    fn resends_expired(&self, queue: QueueId) -> bool {
        self.store.resends_expired(queue)
    }

    fn memory_tight(&self) -> bool {
        self.store.memory_tight()
    }

    fn under_way(&self) -> Option<&Arc<UnderWay>> {
        self.store.under_way()
    }
}

impl Queue {
    /// Runs `work` with reads that can be deferred, and sets the timer for a retry if one was.
    /// Returns the result, and whether a read was deferred.
    #[inline]
    pub(super) fn bounded<R>(
        &mut self,
        ctx: &mut Ctx<'_>,
        work: impl FnOnce(&mut Queue, &mut Ctx<'_>) -> R,
    ) -> (R, bool) {
        let now_ms = ctx.now_ms;
        let mut store = Bounded {
            store: ctx.store,
            group: ctx.group,
            bytes: AtomicU64::new(ctx.effects.reads.used(now_ms)),
            messages: AtomicU64::new(0),
            is_spent: AtomicBool::new(false),
            is_cold: AtomicBool::new(false),
        };
        let mut inner = Ctx {
            store: &store,
            effects: &mut *ctx.effects,
            staging: &mut *ctx.staging,
            totals: &mut *ctx.totals,
            ..*ctx
        };
        let result = work(self, &mut inner);
        ctx.effects.reads = ReadBudget {
            at_ms: now_ms,
            bytes: *store.bytes.get_mut(),
        };
        if let reads @ 1.. = *store.messages.get_mut() {
            if let Some(reading) = self
                .reading
                .as_mut()
                .filter(|_| self.ready.key_index().is_some())
            {
                // Indexing makes progress although no message leaves.
                reading.waits_since_ms = None;
            }
            self.usage.get_or_insert_default().reads += reads;
            ctx.totals.disk_reads += reads;
        }
        let (is_spent, is_cold) = (*store.is_spent.get_mut(), *store.is_cold.get_mut());
        if is_spent {
            self.ring(now_ms.saturating_add(1), ctx);
        }
        if is_cold || self.reading.is_some() {
            self.follow_disk(is_cold, ctx);
        }
        (result, is_spent || is_cold)
    }

    /// Continues [`Ready::load`](crate::ready::Ready::load). Returns `false` if the call must be
    /// repeated later. A failed read is left to the operation that needs the message.
    pub fn load_ready(&mut self, seqs: &Range<Seq>, budget: &mut usize, ctx: &mut Ctx<'_>) -> bool {
        if self.stream.is_some() {
            return true;
        }
        let (loaded, is_deferred) = self.bounded(ctx, |queue, ctx| {
            let (ready, refill, _) = queue.refill(ctx.store);
            ready.load(&refill, seqs, budget)
        });
        if is_deferred {
            let runs = self.ready.runs_to_load(seqs);
            ctx.store.read_ahead(ctx.group, self.id, runs);
        }
        !is_deferred && loaded != Ok(false)
    }

    /// The number of messages that were delivered, fetched, expired or dropped so far.
    fn departed(&self) -> u64 {
        let counters = &self.counters;
        self.turn + counters.got + counters.got_no_ack + counters.expired + counters.dropped
    }

    /// Schedules the retry of a read that waits for the disk, and keeps read-ahead going.
    #[cold]
    fn follow_disk(&mut self, waits: bool, ctx: &mut Ctx<'_>) {
        let (now_ms, departed) = (ctx.now_ms, self.departed());
        let reading = self.reading.get_or_insert_with(|| {
            Box::new(Reading {
                waits_since_ms: None,
                first: departed,
                requested: departed,
            })
        });
        let progress = departed - reading.requested;
        if !waits || progress > 0 {
            reading.waits_since_ms = None;
        }
        // Backing off keeps thousands of waiting queues cheap, and adds at most a quarter to a wait.
        let retry_ms = waits.then(|| {
            let waited_ms = now_ms.saturating_sub(*reading.waits_since_ms.get_or_insert(now_ms));
            (waited_ms / 4).clamp(1, RETRY_MS_MAX)
        });
        if progress >= if waits { 1 } else { AHEAD_STEP } {
            reading.requested = departed;
            let messages = ((departed - reading.first) * AHEAD_GROWTH).min(AHEAD_MESSAGES_MAX);
            let runs = match &self.stream {
                Some(stream) => self.ready.runs_after(stream.last_read(), messages),
                None => self.ready.upcoming(0, messages),
            };
            if !runs.is_empty() {
                ctx.store.read_ahead(ctx.group, self.id, runs);
            } else if !waits {
                self.reading = None;
            }
        } else if !waits && self.ready.is_empty() {
            self.reading = None;
        }
        if let Some(retry_ms) = retry_ms {
            self.ring(now_ms.saturating_add(retry_ms), ctx);
        }
    }
}
