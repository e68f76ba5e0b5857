//! Disk access for message bodies: reading them back and paging them out.
//!
//! A body that is not in memory is in the journal or in the *pager*, a second journal for messages
//! that were evicted from memory without being journaled.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use crossbeam_utils::atomic::AtomicCell;
use leveret_bytes::{GroupId, Location, QueueId};
use leveret_cluster::log::compactor::{Compactable, Compactor};
use leveret_cluster::log::reclaim::{LIVE_SHARE, Live, RELOCATE_BYTES_MAX, ReclaimError};
use leveret_host::Age;
use leveret_queue::amendment::Amendment;
use leveret_queue::entry::MemoryGauge;
use leveret_queue::memory::Area;
use leveret_queue::{
    DeadReason, EntryBuilder, Message, QueueClock, QueueState, Retry, Seq, Store, StoreError,
    Stored, UnderWay,
};
use leveret_storage::{AppendError, Journal, RecordKind, SegmentInfo};
use parking_lot::Mutex;

use crate::Pins;
use crate::budget::MemoryBudget;
use crate::damage::ReadFailures;
use crate::dispatch_rules::DispatchRules;
use crate::index::IndexStore;
use crate::reader::Reader;
use crate::reader::blocks::SharedBlocks;
use crate::retries::Retries;
use crate::tenants::Tenants;

/// The group id of all records in the pager.
const PAGER_GROUP: GroupId = GroupId(1);

/// A callback that stops the node with the given reason. Called at most once.
pub type Fatal = Box<dyn Fn(&str) + Send + Sync>;

/// Implements [`Store::delivery_time_ms`], which needs the node's clock and AMQP 1.0's types.
type DeliveryTimes = Box<dyn Fn(Amendment<'_>) -> Option<u64> + Send + Sync>;

/// The queue machines' [`Store`], backed by the journal and the pager.
pub struct BodyStore {
    journal: Arc<Journal>,
    pager: Arc<Journal>,
    gauge: Arc<MemoryGauge>,
    budget: Arc<MemoryBudget>,
    failed: AtomicBool,
    fatal: Fatal,
    read_failures: ReadFailures,
    /// Message counts of each pager segment.
    paged: Mutex<HashMap<u32, PagerSegment>>,
    compactor: Compactor,
    pager_compactor: Compactor,
    /// The pager is not compacted again before this time.
    pager_pause: Mutex<Instant>,
    under_way: Arc<UnderWay>,
    pins: Pins,
    clock: AtomicCell<QueueClock>,
    delivery_times: OnceLock<DeliveryTimes>,
    pub(crate) reader: Reader,
    index: IndexStore,
    /// How often a queue has dropped the annotations of a consumer.
    annotations_dropped: AtomicU64,
    retries: Retries,
    dispatch: DispatchRules,
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) blocks: Arc<SharedBlocks>,
    discards: Mutex<leveret_queue::Discards>,
    pub(crate) reference_warnings: crate::references::ReferenceWarnings,
}

/// What was written to one pager segment. A message counts once for each queue that holds it.
#[derive(Clone, Copy, Default)]
struct PagerSegment {
    /// Messages that are still live.
    live: u64,
    /// Messages ever written.
    total: u64,
    /// Bytes of all records, and of the largest one.
    bytes: u64,
    largest: u64,
}

impl PagerSegment {
    /// Whether so many messages have left that less than half of the bytes may be live. On a full
    /// disk, any message that has left can make the segment sparse.
    fn may_be_sparse(&self, is_disk_full: bool) -> bool {
        let lost_bytes = (self.total - self.live).saturating_mul(self.largest);
        let may_be_below_half = self.bytes.saturating_sub(lost_bytes) * LIVE_SHARE < self.bytes;
        self.live > 0 && (may_be_below_half || is_disk_full && lost_bytes > 0)
    }
}

/// The number of sparse segments to leave alone, because consumers are usually draining them.
const SPARSE_KEPT: usize = 4;
/// The pause after a compaction of the pager, as a multiple of its duration.
const PAGER_PAUSE_FACTOR: u32 = 4;

/// Estimated bytes of a message in a segment besides its body.
const OVERHEAD_BYTES: u64 = 80;

impl std::fmt::Debug for BodyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "BodyStore({} bytes in memory)", self.gauge.bytes())
    }
}

impl BodyStore {
    /// Creates a store. Ready messages are evicted from memory while the process exceeds
    /// `budget_bytes`.
    pub fn new(
        journal: Arc<Journal>,
        pager: Arc<Journal>,
        gauge: Arc<MemoryGauge>,
        budget_bytes: u64,
        fatal: Fatal,
    ) -> Self {
        let budget = Arc::new(MemoryBudget::new(Arc::clone(&gauge), budget_bytes));
        let tenants = Arc::new(Tenants::new(Arc::clone(&budget)));
        BodyStore {
            reader: Reader::new(Arc::clone(&journal), Arc::clone(&pager)),
            journal,
            pager,
            budget,
            gauge,
            failed: AtomicBool::new(false),
            annotations_dropped: AtomicU64::new(0),
            retries: Retries::default(),
            dispatch: DispatchRules::default(),
            discards: Mutex::default(),
            reference_warnings: Default::default(),
            fatal,
            read_failures: ReadFailures::default(),
            paged: Mutex::default(),
            compactor: Compactor::default(),
            pager_compactor: Compactor::default(),
            pager_pause: Mutex::new(leveret_host::now()),
            under_way: UnderWay::default().with_budgets(tenants.clone()),
            tenants,
            blocks: Arc::default(),
            clock: AtomicCell::default(),
            delivery_times: OnceLock::new(),
            pins: Pins::default(),
            index: IndexStore::default(),
        }
    }

    /// Replaces the default limits on dead letters in flight.
    #[must_use]
    pub fn with_dead_letter_limits(mut self, limits: UnderWay) -> Self {
        self.under_way = limits.with_budgets(self.tenants.clone());
        self
    }

    /// Sets the function behind [`Store::delivery_time_ms`]. Only the first call has an effect.
    pub fn set_delivery_times(&self, read: DeliveryTimes) {
        self.delivery_times.get_or_init(|| read);
    }

    /// Sets the result of [`Store::clock`].
    pub fn set_clock(&self, clock: QueueClock) {
        self.clock.store(clock);
    }

    /// The queues' settings of delayed retry.
    #[inline]
    pub fn retries(&self) -> &Retries {
        &self.retries
    }

    /// The queues' rules for message keys, rates and backoff.
    #[inline]
    pub fn dispatch(&self) -> &DispatchRules {
        &self.dispatch
    }

    /// Adds the messages that a group's queues have discarded to the node's counts.
    #[inline]
    pub fn count_discards(&self, effects: &mut leveret_queue::Effects) {
        if let Some(more) = effects.take_discards() {
            self.discards.lock().add(&more);
        }
        self.report_refused_references(effects);
    }

    /// See [`leveret_queue::Discards::count_at_most_once`].
    pub fn count_at_most_once(&self, is_quorum: bool, reason: DeadReason, has_exchange: bool) {
        let mut discards = self.discards.lock();
        discards.count_at_most_once(is_quorum, reason, has_exchange);
    }

    /// The messages that this node's queues have discarded since it started.
    pub fn discards(&self) -> leveret_queue::Discards {
        self.discards.lock().clone()
    }

    /// Adds a queue's live messages and their estimated bytes to `live`, by segment.
    pub fn add_live(&self, _id: QueueId, queue: &QueueState, live: &mut BTreeMap<u32, Live>) {
        let each = OVERHEAD_BYTES + queue.bytes.checked_div(queue.messages()).unwrap_or(0);
        for (segment, messages) in queue.levels.iter().flat_map(|level| level.segments()) {
            let segment = live.entry(segment).or_default();
            segment.messages += messages;
            segment.bytes += messages * each;
        }
    }

    /// The reader of message bodies.
    #[inline]
    pub fn reader(&self) -> &Reader {
        &self.reader
    }

    /// The files of the queues' index.
    #[inline]
    pub fn index(&self) -> &IndexStore {
        &self.index
    }

    /// The pins that keep segments for backups.
    #[inline]
    pub fn pins(&self) -> &Pins {
        &self.pins
    }

    /// Adds the pinned journal segments to `live` as full ones, so that they are neither removed
    /// nor compacted.
    pub fn add_pinned(&self, live: &mut BTreeMap<u32, Live>) {
        if self.pins.is_empty() {
            return;
        }
        for segment in self.journal.segments() {
            if self.pins.contains(segment.id) {
                live.entry(segment.id).or_default().bytes += segment.bytes_used;
            }
        }
    }

    /// The journal segments that backups have pinned.
    pub fn pinned_segments(&self) -> BTreeSet<u32> {
        let mut pinned = BTreeMap::new();
        self.add_pinned(&mut pinned);
        pinned.into_keys().collect()
    }

    /// The memory budget, for holders that must not keep the journal open.
    #[inline]
    pub fn memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.budget
    }

    /// The journal's compactor.
    pub fn compactor(&self) -> &Compactor {
        &self.compactor
    }

    /// The node's pager.
    pub fn pager(&self) -> &Arc<Journal> {
        &self.pager
    }

    /// The gauge of body bytes in memory.
    #[inline]
    pub fn gauge(&self) -> &Arc<MemoryGauge> {
        &self.gauge
    }

    /// The node's journal.
    #[inline]
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Records a measurement of the whole process's memory. Until the next one, the budget follows
    /// the gauge of bodies and takes the rest as constant.
    pub fn set_process_bytes(&self, bytes: u64) {
        let bodies = u64::try_from(self.gauge.bytes()).unwrap_or(0);
        let other = bytes.saturating_sub(bodies);
        self.budget.other_bytes.store(other, Ordering::Relaxed);
    }

    /// The memory budget in bytes.
    pub fn budget(&self) -> u64 {
        self.budget.limit_bytes.load(Ordering::Relaxed)
    }

    /// Changes the memory budget.
    pub fn set_budget(&self, bytes: u64) {
        self.budget.limit_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The groups that wait because a body is unreadable.
    #[inline]
    pub fn read_failures(&self) -> &ReadFailures {
        &self.read_failures
    }

    /// Stops the node because an entry is corrupt.
    pub fn failed(&self, error: &StoreError) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            (self.fatal)(&error.0);
        }
    }

    /// Removes sealed pager segments that have no live messages and no pin.
    pub fn trim_pager(&self) {
        for segment in self.pager.segments() {
            let mut paged = self.paged.lock();
            let live = paged.get(&segment.id).map_or(0, |pages| pages.live);
            if segment.sealed && live == 0 && !self.is_page_pinned(segment.id) {
                paged.remove(&segment.id);
                drop(paged);
                if let Err(error) = self.pager.remove_segment(segment.id) {
                    tracing::warn!(
                        %error,
                        "cannot remove a file of paged-out transient messages; its disk space \
                         stays in use. Check the file system"
                    );
                }
            }
        }
    }

    fn is_page_pinned(&self, segment: u32) -> bool {
        self.pins
            .contains(segment | Location(Location::PAGED).segment())
    }

    /// The sealed pager segments that may be less than half live, each with its number of live
    /// messages.
    fn pages_to_survey(&self) -> Vec<(SegmentInfo, u64)> {
        let mut segments = self.pager.segments();
        segments.retain(|segment| segment.sealed && !self.is_page_pinned(segment.id));
        let is_disk_full = self.compactor.headroom() == 0;
        let paged = self.paged.lock();
        let sparse = segments.into_iter().filter_map(|segment| {
            let pages = paged
                .get(&segment.id)
                .filter(|p| p.may_be_sparse(is_disk_full))?;
            Some((segment, pages.live))
        });
        let mut sparse: Vec<_> = sparse.collect();
        if !is_disk_full {
            sparse.truncate(sparse.len().saturating_sub(SPARSE_KEPT));
        }
        sparse
    }

    /// Moves the messages out of some sparse pager segments. `groups` supply
    /// their [paged messages](BodyStore::paged_messages).
    ///
    /// # Errors
    /// Returns an error if the pager cannot be read or written.
    pub fn compact_pager(&self, groups: &[&dyn Compactable]) -> Result<u64, ReclaimError> {
        let (started, mut pause) = (leveret_host::now(), self.pager_pause.lock());
        if started < *pause {
            return Ok(0);
        }
        let (compactor, segments) = (&self.pager_compactor, self.pages_to_survey());
        compactor.set_headroom(self.compactor.headroom());
        let written = compactor.run(&self.pager, &segments, groups, RELOCATE_BYTES_MAX);
        *pause = leveret_host::now() + started.age() * PAGER_PAUSE_FACTOR;
        written
    }

    /// Appends an entry to the pager. Its segment stays until `references` messages are released.
    pub(crate) fn append_page(
        &self,
        entry: Bytes,
        references: usize,
    ) -> Result<Location, AppendError> {
        let bytes = entry.len() as u64;
        // Hold the lock until the messages are counted. Otherwise their segment could be sealed and
        // removed as empty.
        let mut paged = self.paged.lock();
        let kind = RecordKind::Entry;
        let at = self
            .pager
            .append(kind, 0, PAGER_GROUP, 0, 0, entry, false)?;
        let pages = paged.entry(at.segment()).or_default();
        pages.live += references as u64;
        pages.total += references as u64;
        pages.bytes += bytes;
        pages.largest = pages.largest.max(bytes);
        Ok(at)
    }

    fn page(&self, queues: &[(QueueId, Seq)], message: &Message) -> Result<Location, StoreError> {
        let bytes = message.encoded_len() + 96 + 32 * queues.len();
        if !self.pager.has_room(bytes as u64) {
            // The message stays in memory until there is free space. A failed write would poison
            // the pager.
            return Err(StoreError("no free disk space for the pager".into()));
        }
        let mut entry = EntryBuilder::with_capacity(bytes);
        entry.relocated(queues, message);
        let at = self.append_page(entry.finish(None).to_bytes(), queues.len());
        let at = at.map_err(|e| StoreError(e.to_string()))?;
        Ok(Location(at.0 | Location::PAGED))
    }
}

impl Store for BodyStore {
    fn annotations_dropped(&self, queue: QueueId) {
        let count = self.annotations_dropped.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_power_of_two() {
            let (vhost, name) = self.tenants.names(queue).unzip();
            tracing::warn!(
                vhost = vhost.as_deref(),
                queue = name.as_deref(),
                count,
                "dropped the annotations of a modified outcome; the message is kept without them. \
                 Keep annotations below 32 KiB for a message and 64 MiB for a queue"
            );
        }
    }

    #[inline]
    fn retry(&self, queue: QueueId) -> Option<Retry> {
        self.retries.get(queue)
    }

    fn delivery_time_ms(&self, amendment: Amendment<'_>) -> Option<u64> {
        self.delivery_times.get()?(amendment)
    }

    fn dispatch_rules(&self, queue: QueueId) -> leveret_queue::dispatch::Rules {
        self.dispatch.get(queue)
    }

    fn key_indexes_are_full(&self) -> bool {
        Area::MessageKeys.bytes() as u64 >= self.budget.key_indexes_limit()
    }

    fn resends_expired(&self, queue: QueueId) -> bool {
        self.retries.is_resending(queue)
    }

    fn under_way(&self) -> Option<&Arc<UnderWay>> {
        Some(&self.under_way)
    }

    fn read(
        &self,
        queue: QueueId,
        first: Seq,
        count: u32,
        from: Location,
        max: usize,
        out: &mut Vec<Stored>,
    ) -> Result<(), StoreError> {
        let seqs = first..first.saturating_add(u64::from(count));
        self.reader.read(queue, seqs, from, max, out)
    }

    fn try_read(
        &self,
        group: GroupId,
        queue: QueueId,
        run: leveret_queue::Run,
        out: &mut Vec<Stored>,
    ) -> Result<u64, StoreError> {
        self.reader.set_tight(self.memory_tight());
        self.reader
            .try_read(group, queue, run, out)
            .map_err(|error| {
                if !error.is_deferred()
                    && let Some((vhost, name)) = self.tenants.names(queue)
                {
                    return StoreError(format!("{} (queue '{name}' in vhost '{vhost}')", error.0));
                }
                error
            })
    }

    fn read_ahead(&self, group: GroupId, queue: QueueId, runs: Vec<leveret_queue::Run>) {
        self.reader.read_ahead(group, queue, runs);
    }

    fn dispose(&self, garbage: Box<dyn Send>) {
        self.reader.spawn(Box::new(move || drop(garbage)));
    }

    fn spawn(&self, work: Box<dyn FnOnce() + Send>) {
        self.reader.spawn(work);
    }

    fn page_out(
        &self,
        queue: QueueId,
        seq: Seq,
        message: &Message,
    ) -> Result<Location, StoreError> {
        self.page(&[(queue, seq)], message)
    }

    fn page_out_shared(&self, queues: &[(QueueId, Seq)], message: &Message) -> Option<Location> {
        self.page(queues, message).ok()
    }

    fn release(&self, location: Location, count: u32) {
        let segment = location.segment() & 0x7fff_ffff;
        if let Some(pages) = self.paged.lock().get_mut(&segment) {
            pages.live = pages.live.saturating_sub(u64::from(count));
        }
    }

    #[inline]
    fn clock(&self) -> QueueClock {
        self.clock.load()
    }

    #[inline]
    fn memory_tight(&self) -> bool {
        self.budget.is_exceeded()
    }

    fn keys_are_full(&self) -> bool {
        Area::Deduplication.bytes() as u64 >= self.budget.deduplication_limit()
    }
}
