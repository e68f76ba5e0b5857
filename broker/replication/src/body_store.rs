//! Disk access for message bodies: reading them back, paging them out, and relocating them for
//! compaction.
//!
//! A body that is not in memory is in the journal or in the *pager*, a second journal for messages
//! that were evicted from memory without being journaled. Standalone nodes and cluster nodes both
//! use this module.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use leveret_cluster::reclaim::{Live, ReclaimError};
use leveret_cluster::{GroupId, MIRRORED_DURABLE, STAGED};
use leveret_queue::entry::batch;
use leveret_queue::entry::{EntryReader, MemoryGauge, Op};
use leveret_queue::{
    EntryBuf, EntryBuilder, Location, Message, QueueId, QueueState, Seq, Store, StoreError, Stored,
    UnderWay,
};
use leveret_storage::{Journal, Record, RecordKind};
use parking_lot::Mutex;

use crate::Pins;
use crate::damage::ReadFailures;
use crate::reader::Reader;

/// The group id of all records in the pager.
const PAGER_GROUP: u32 = 1;

/// A callback that stops the node with the given reason. Called at most once.
pub type Fatal = Box<dyn Fn(&str) + Send + Sync>;

/// The queue machines' [`Store`], backed by the journal and the pager.
pub struct BodyStore {
    journal: Arc<Journal>,
    pager: Arc<Journal>,
    gauge: Arc<MemoryGauge>,
    budget_bytes: AtomicU64,
    /// The memory of the process that `gauge` does not count, as last measured.
    other_bytes: AtomicU64,
    failed: AtomicBool,
    fatal: Fatal,
    read_failures: ReadFailures,
    /// Message counts of each pager segment.
    paged: Mutex<HashMap<u32, PagerSegment>>,
    /// Estimated bytes per message in a segment besides the body: op header, names and properties.
    /// Learned from relocations. Without it, a segment of messages with large headers would look
    /// mostly dead and be compacted again and again.
    overhead_bytes: AtomicU64,
    /// Measured message sizes in relocated records, by segment. Without them, messages larger than
    /// their queue's average would make their segment look mostly dead and be relocated again and
    /// again.
    moved: Mutex<HashMap<u32, Moved>>,
    under_way: Arc<UnderWay>,
    pins: Pins,
    pub(crate) reader: Reader,
}

/// Message counts of one pager segment.
#[derive(Clone, Copy, Default)]
struct PagerSegment {
    /// Messages that are still live.
    live: u64,
    /// Messages ever written.
    total: u64,
}

/// A pager segment is sparse when fewer than one in this many of its messages are live.
const SPARSE_RATIO: u64 = 4;
/// The number of sparse segments to leave alone, because consumers are usually draining them.
const SPARSE_KEPT: usize = 4;

/// Bytes per message, by (record offset, queue).
type Moved = HashMap<(u32, QueueId), u64>;
/// The total (bytes, messages) of each queue in one record.
type Sizes = HashMap<QueueId, (u64, u64)>;

/// The overhead per message that is assumed until the first relocation.
const OVERHEAD_BYTES: u64 = 80;
/// Cap on the learned overhead, so that a few huge headers do not make all segments look full.
const OVERHEAD_BYTES_MAX: u64 = 1024;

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
        BodyStore {
            reader: Reader::new(Arc::clone(&journal), Arc::clone(&pager)),
            journal,
            pager,
            gauge,
            budget_bytes: AtomicU64::new(budget_bytes),
            other_bytes: AtomicU64::new(0),
            failed: AtomicBool::new(false),
            fatal,
            read_failures: ReadFailures::default(),
            paged: Mutex::default(),
            overhead_bytes: AtomicU64::new(OVERHEAD_BYTES),
            moved: Mutex::default(),
            under_way: Arc::default(),
            pins: Pins::default(),
        }
    }

    /// Adds a queue's live messages and their estimated bytes to `live`, by segment.
    pub fn add_live(&self, id: QueueId, queue: &QueueState, live: &mut BTreeMap<u32, Live>) {
        let body_bytes = queue.bytes.checked_div(queue.messages()).unwrap_or(0);
        let each = self.overhead_bytes.load(Ordering::Relaxed) + body_bytes;
        let moved = self.moved.lock();
        for run in queue.levels.iter().flat_map(|level| level.iter()) {
            let records = moved.get(&run.location.segment());
            let known = records.and_then(|records| records.get(&(run.location.offset(), id)));
            let segment = live.entry(run.location.segment()).or_default();
            segment.messages += u64::from(run.count);
            segment.bytes += u64::from(run.count) * known.copied().unwrap_or(each);
        }
    }

    /// The pins that keep segments for backups.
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

    fn note_moved(&self, at: leveret_storage::Location, sizes: Sizes) {
        let mut moved = self.moved.lock();
        let records = moved.entry(at.segment()).or_default();
        for (queue, (bytes, messages)) in sizes {
            records.insert((at.offset(), queue), bytes / messages.max(1));
        }
    }

    /// Forgets the measured sizes for segments that were removed.
    fn forget_moved(&self) {
        let there = self.journal.segments();
        // Keep segments after the last one listed: the journal's writer may not have created them
        // yet.
        let last = there.last().map_or(0, |segment| segment.id);
        let is_there = |id| {
            there
                .binary_search_by_key(&id, |segment| segment.id)
                .is_ok()
        };
        let mut moved = self.moved.lock();
        moved.retain(|id, _| *id > last || is_there(*id));
    }

    /// The gauge of body bytes in memory.
    pub fn gauge(&self) -> &Arc<MemoryGauge> {
        &self.gauge
    }

    /// The node's journal.
    pub fn journal(&self) -> &Arc<Journal> {
        &self.journal
    }

    /// Records a measurement of the whole process's memory. Until the next one, the budget follows
    /// the gauge of bodies and takes the rest as constant.
    pub fn set_process_bytes(&self, bytes: u64) {
        let bodies = u64::try_from(self.gauge.bytes()).unwrap_or(0);
        let other = bytes.saturating_sub(bodies);
        self.other_bytes.store(other, Ordering::Relaxed);
    }

    /// The memory budget in bytes.
    pub fn budget(&self) -> u64 {
        self.budget_bytes.load(Ordering::Relaxed)
    }

    /// Changes the memory budget.
    pub fn set_budget(&self, bytes: u64) {
        self.budget_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The groups that wait because a body is unreadable.
    pub fn read_failures(&self) -> &ReadFailures {
        &self.read_failures
    }

    /// Stops the node because an entry is corrupt.
    pub fn failed(&self, error: &StoreError) {
        if !self.failed.swap(true, Ordering::AcqRel) {
            (self.fatal)(&error.0);
        }
    }

    fn split(&self, location: Location) -> (&Journal, leveret_storage::Location) {
        let journal = if location.is_journaled() {
            &self.journal
        } else {
            &self.pager
        };
        (
            journal,
            leveret_storage::Location::from_u64(location.0 & !Location::PAGED),
        )
    }

    /// Removes sealed pager segments that have no live messages and no pin.
    pub fn trim_pager(&self) {
        for segment in self.pager.segments() {
            let mut paged = self.paged.lock();
            let live = paged.get(&segment.id).map_or(0, |pages| pages.live);
            let pinned_as = segment.id | Location(Location::PAGED).segment();
            if segment.sealed && live == 0 && !self.pins.contains(pinned_as) {
                paged.remove(&segment.id);
                drop(paged);
                if let Err(error) = self.pager.remove_segment(segment.id) {
                    tracing::warn!(
                        %error,
                        "cannot remove a segment of the pager; its disk space stays in use. \
                         Check the file system"
                    );
                }
            }
        }
    }

    /// Returns the sealed pager segments to compact: those that only a few unconsumed messages keep
    /// alive.
    pub fn sparse_pages(&self) -> Vec<u32> {
        let segments = self.pager.segments();
        let paged = self.paged.lock();
        let is_sparse = |id: &u32| {
            let pages = paged.get(id).copied().unwrap_or_default();
            pages.live * SPARSE_RATIO < pages.total
        };
        let sealed = segments.iter().filter(|segment| segment.sealed);
        let mut sparse: Vec<u32> = sealed.map(|segment| segment.id).filter(is_sparse).collect();
        sparse.truncate(sparse.len().saturating_sub(SPARSE_KEPT));
        sparse
    }

    /// Whether `location` is in one of these pager segments, which must be sorted.
    pub fn is_paged_in(&self, segments: &[u32], location: Location) -> bool {
        let (_, at) = self.split(location);
        !location.is_journaled() && segments.binary_search(&at.segment()).is_ok()
    }
}

impl Store for BodyStore {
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
        group: u32,
        queue: QueueId,
        run: leveret_queue::Run,
        out: &mut Vec<Stored>,
    ) -> Result<u64, StoreError> {
        self.reader.set_tight(self.memory_tight());
        self.reader.try_read(group, queue, run, out)
    }

    fn read_ahead(&self, group: u32, queue: QueueId, runs: Vec<leveret_queue::Run>) {
        self.reader.read_ahead(group, queue, runs);
    }

    fn dispose(&self, garbage: Box<dyn Send>) {
        self.reader.spawn(Box::new(move || drop(garbage)));
    }

    fn page_out(
        &self,
        queue: QueueId,
        seq: Seq,
        message: &Message,
    ) -> Result<Location, StoreError> {
        if !self.pager.has_room(message.encoded_len() as u64) {
            // The message stays in memory until there is free space. A failed write would poison
            // the pager.
            return Err(StoreError("no free disk space for the pager".into()));
        }
        let mut entry = EntryBuilder::with_capacity(message.encoded_len() + 128);
        entry.relocated(&[(queue, seq)], message);
        let entry = entry.finish(None);
        // Hold the lock until the message is counted. Otherwise its segment could be sealed and
        // removed as empty.
        let mut paged = self.paged.lock();
        let at = self
            .pager
            .append(
                RecordKind::Entry,
                0,
                PAGER_GROUP,
                0,
                0,
                entry.to_bytes(),
                false,
            )
            .map_err(|e| StoreError(e.to_string()))?;
        let pages = paged.entry(at.segment()).or_default();
        pages.live += 1;
        pages.total += 1;
        Ok(Location(at.to_u64() | Location::PAGED))
    }

    fn release(&self, location: Location, count: u32) {
        let segment = location.segment() & 0x7fff_ffff;
        if let Some(pages) = self.paged.lock().get_mut(&segment) {
            pages.live = pages.live.saturating_sub(u64::from(count));
        }
    }

    fn memory_tight(&self) -> bool {
        let bodies = u64::try_from(self.gauge.bytes()).unwrap_or(0);
        bodies + self.other_bytes.load(Ordering::Relaxed) > self.budget()
    }
}

/// A compaction job that moves one group's live messages out of journal segments.
pub struct Relocate<'a> {
    /// The store that holds the messages.
    pub store: &'a BodyStore,
    /// The group that the messages belong to.
    pub group: GroupId,
    /// The state of the group's queues, sorted by id. It determines which messages are live.
    pub queues: &'a [(QueueId, QueueState)],
}

impl Relocate<'_> {
    /// Whether a record of `group` may hold messages of this group. A replicated group also has
    /// messages in the records of local groups, if the node was standalone before.
    fn may_own(&self, group: GroupId) -> bool {
        let is_local = |group| (1..MIRRORED_DURABLE).contains(&group);
        group == self.group || (is_local(group) && !is_local(self.group))
    }

    /// Copies the live messages in `segments` into new entries, and returns the bytes written.
    ///
    /// `write` gets each entry with the (queue, sequence number) of its messages, appends it and
    /// returns its location. The job stops after the segment in which it reaches `bytes_max`.
    ///
    /// # Errors
    /// Returns an error if a segment cannot be read or `write` fails.
    pub fn run(
        &self,
        segments: &[u32],
        bytes_max: u64,
        mut write: impl FnMut(
            Bytes,
            Vec<(QueueId, Seq)>,
        ) -> Result<leveret_storage::Location, ReclaimError>,
    ) -> Result<u64, ReclaimError> {
        /// Size at which an entry of relocated messages is written.
        const ENTRY_BYTES: usize = 256 << 10;
        let (mut written, mut messages, mut bodies) = (0, 0, 0);
        let mut entry = EntryBuilder::default();
        let mut moved = Vec::new();
        let mut sizes = Sizes::new();
        let mut flush = |entry: &mut EntryBuilder, moved: &mut Vec<_>, sizes: &mut Sizes| {
            if moved.is_empty() {
                return Ok(0);
            }
            let bytes = std::mem::take(entry).finish(None).to_bytes();
            let len = bytes.len() as u64;
            write(bytes, std::mem::take(moved)).map(|at| {
                self.store.note_moved(at, std::mem::take(sizes));
                len
            })
        };
        self.store.forget_moved();
        for &segment in segments {
            if self.queues.is_empty() || written >= bytes_max {
                break;
            }
            let start = leveret_storage::Location::new(segment, 0);
            for record in self.store.journal.walk_segment(start).skipping_damage() {
                let record = record?;
                if !self.may_own(record.header.group) {
                    continue;
                }
                let bytes = entry.len() + record.payload.len();
                if !self.store.journal.has_room(bytes as u64) {
                    break;
                }
                for (places, message) in live_messages(&record, self.queues) {
                    messages += 1;
                    bodies += u64::from(message.body_len());
                    let before = entry.len();
                    entry.relocated(&places, &message);
                    let each = (entry.len() - before) / places.len().max(1);
                    for (queue, _) in &places {
                        let (bytes, messages) = sizes.entry(*queue).or_default();
                        *bytes += each as u64;
                        *messages += 1;
                    }
                    moved.extend(places);
                    if entry.len() >= ENTRY_BYTES {
                        written += flush(&mut entry, &mut moved, &mut sizes)?;
                    }
                }
            }
            written += flush(&mut entry, &mut moved, &mut sizes)?;
        }
        if let Some(overhead) = written.saturating_sub(bodies).checked_div(messages) {
            let learned = &self.store.overhead_bytes;
            learned.store(overhead.min(OVERHEAD_BYTES_MAX), Ordering::Relaxed);
        }
        Ok(written)
    }
}

/// Whether a record was received in a snapshot transfer.
fn is_staged(record: &Record) -> bool {
    record.header.kind == RecordKind::Relocated && record.header.index == STAGED
}

/// Returns the messages of a record that are live in `queues` (sorted by id), each with its (queue,
/// sequence number) pairs.
fn live_messages(
    record: &Record,
    queues: &[(QueueId, QueueState)],
) -> Vec<(Vec<(QueueId, Seq)>, Message)> {
    let entries = batch::entries(&record.payload).unwrap_or_default();
    let location = Location(record.location.to_u64());
    let mut live = Vec::new();
    for entry in &entries {
        live_in_entry(entry, location, is_staged(record), queues, &mut live);
    }
    live
}

fn live_in_entry(
    entry: &Arc<EntryBuf>,
    location: Location,
    staged: bool,
    queues: &[(QueueId, QueueState)],
    live: &mut Vec<(Vec<(QueueId, Seq)>, Message)>,
) {
    let Ok(reader) = EntryReader::new(entry) else {
        return;
    };
    let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
    let lives = |queue: QueueId, seq: Seq| {
        let Ok(at) = queues.binary_search_by_key(&queue, |(id, _)| *id) else {
            return false;
        };
        queues.get(at).is_some_and(|(_, state)| {
            // Check the location too: an older copy, or a truncated Raft entry, can have the same
            // sequence number.
            let run = state.get(seq);
            run.is_some_and(|run| run.location == location || !staged && run.covers(location))
        })
    };
    for op in reader.ops().map_while(Result::ok) {
        let mut places = Vec::new();
        match op.op {
            Op::Enqueue => {
                for slot in op.slots() {
                    let Some((queue, next)) = table.get_mut(usize::from(slot)) else {
                        continue;
                    };
                    let seq = *next;
                    *next = next.saturating_add(1);
                    if lives(*queue, seq) {
                        places.push((*queue, seq));
                    }
                }
            }
            Op::Relocated => {
                for (slot, seq) in op.places() {
                    let Some((queue, _)) = table.get(usize::from(slot)) else {
                        continue;
                    };
                    if lives(*queue, seq) {
                        places.push((*queue, seq));
                    }
                }
            }
            Op::Settle(..) | Op::Return(_) | Op::Deliver(_) | Op::Ttl(_) => continue,
        }
        if !places.is_empty() {
            live.push((places, reader.message(&op)));
        }
    }
}
