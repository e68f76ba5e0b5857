//! Finds the live messages that a damaged segment has no readable copy of, and collects the
//! failed reads of queue groups.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use leveret_bytes::{GroupId, QueueId};
use leveret_cluster::{METADATA_GROUP, STAGED};
use leveret_queue::entry::{EntryReader, Op, batch};
use leveret_queue::{Run, Seq, StoreError};
use leveret_storage::{Journal, Record, RecordKind};
use parking_lot::Mutex;

/// Consecutive live messages of one queue that this node cannot read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreadable {
    /// The queue.
    pub queue: QueueId,
    /// The messages' sequence numbers.
    pub seqs: Range<Seq>,
    /// An upper bound on the body bytes of all unreadable messages in their segment.
    pub bytes_max: u32,
}

/// Passes the queue and the sequence number of each message in a record to `visit`. The third
/// argument is `true` for a publish and `false` for a relocated copy.
pub fn visit_messages(record: &Record, visit: &mut dyn FnMut(QueueId, Seq, bool)) {
    let header = &record.header;
    let has_messages = matches!(header.kind, RecordKind::Entry | RecordKind::Relocated);
    if has_messages && header.group != METADATA_GROUP {
        visit_payload(&record.payload, visit);
    }
}

/// [`visit_messages`] for the payload of a queue group's record.
pub fn visit_payload(payload: &Bytes, visit: &mut dyn FnMut(QueueId, Seq, bool)) {
    for entry in batch::entries(payload).unwrap_or_default() {
        let Ok(reader) = EntryReader::new(&entry) else {
            continue;
        };
        let mut table: Vec<(QueueId, Seq)> = reader.queues().collect();
        for op in reader.ops().map_while(Result::ok) {
            if matches!(op.op, Op::Enqueue) {
                for slot in op.slots() {
                    if let Some((queue, next)) = table.get_mut(usize::from(slot)) {
                        visit(*queue, *next, true);
                        *next = next.saturating_add(1);
                    }
                }
            } else if matches!(op.op, Op::Relocated) {
                for (slot, seq) in op.places() {
                    if let Some((queue, _)) = table.get(usize::from(slot)) {
                        visit(*queue, seq, false);
                    }
                }
            }
        }
    }
}

/// The live messages of one segment that have not been found in an intact record yet.
#[derive(Debug, Default)]
pub struct Unseen {
    /// By group, queue and one past the last number: the first number and the run's offset.
    runs: BTreeMap<(GroupId, QueueId, Seq), (Seq, u32)>,
    /// A group of each queue. Only a queue that has moved can have two.
    groups: BTreeMap<QueueId, GroupId>,
    placeholder_bytes: u32,
}

impl Unseen {
    /// Adds runs of a group.
    pub fn add(&mut self, group: GroupId, runs: impl IntoIterator<Item = (QueueId, Run)>) {
        for (queue, run) in runs {
            let rest = (run.first, run.location.offset());
            self.groups.insert(queue, group);
            self.runs.insert((group, queue, run.end()), rest);
        }
    }

    /// Removes the messages that a read would find in this intact record.
    pub fn see(&mut self, record: &Record) {
        if self.runs.is_empty() {
            return;
        }
        if let Some(bytes) = Journal::placeholder_bytes(record) {
            self.placeholder_bytes = self.placeholder_bytes.saturating_add(bytes);
        }
        let at = record.location.offset();
        let header = &record.header;
        let is_staged = header.kind == RecordKind::Relocated && header.index == STAGED;
        visit_messages(record, &mut |queue, seq, _| {
            // A replicated group may have taken over the records of a local one.
            let heir = self
                .groups
                .get(&queue)
                .filter(|_| header.group < leveret_cluster::MIRRORED_DURABLE);
            let group = heir.copied().unwrap_or(header.group);
            let later = (group, queue, seq.saturating_add(1))..=(group, queue, Seq::MAX);
            let Some((&key, run)) = self.runs.range_mut(later).next() else {
                return;
            };
            let (first, offset) = *run;
            // A read starts at the run's record, and skips staged copies after it.
            if seq < first || at < offset || is_staged && at != offset {
                return;
            }
            run.0 = seq + 1;
            if seq + 1 == key.2 {
                self.runs.remove(&key);
            }
            if first < seq {
                self.runs.insert((group, queue, seq), (first, offset));
            }
        });
    }

    /// An upper bound on the body bytes of the messages at the placeholders that were seen.
    pub fn placeholder_bytes(&self) -> u32 {
        self.placeholder_bytes
    }

    /// Whether every message was seen.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// The remaining messages by group, sorted by queue and number.
    pub fn finish(self, bytes_max: u32) -> BTreeMap<GroupId, Vec<Unreadable>> {
        let mut groups: BTreeMap<GroupId, Vec<Unreadable>> = BTreeMap::new();
        for ((group, queue, end), (first, _)) in self.runs {
            let found = groups.entry(group).or_default();
            match found.last_mut() {
                Some(last) if last.queue == queue && last.seqs.end == first => last.seqs.end = end,
                _ => found.push(Unreadable {
                    queue,
                    seqs: first..end,
                    bytes_max,
                }),
            }
        }
        groups
    }
}

/// The groups whose queues wait because a read has failed.
#[derive(Debug, Default)]
pub struct ReadFailures {
    count: AtomicU64,
    /// The groups, and the last error.
    pending: Mutex<(BTreeSet<GroupId>, String)>,
    /// When a `basic.get` first had to wait since the last repair, or 0.
    waiting_since_ms: AtomicU64,
}

impl ReadFailures {
    /// Records a failed read. The node resumes the group's queues when it has looked for the cause.
    #[cold]
    pub fn report(&self, group: GroupId, error: StoreError) {
        let mut pending = self.pending.lock();
        pending.0.insert(group);
        pending.1 = error.0;
        self.count.fetch_add(1, Ordering::Relaxed);
    }

    /// When to retry a `basic.get` that has met an unreadable message. Returns `None` if no repair
    /// has come in time; the client is then told that the queue is empty.
    pub fn retry_get(&self, now_ms: u64) -> Option<u64> {
        const RETRY_MS: u64 = 50;
        const TIMEOUT_MS: u64 = 10_000;
        let (since, order) = (&self.waiting_since_ms, Ordering::Relaxed);
        let since_ms = since.compare_exchange(0, now_ms, order, order).err();
        (now_ms < since_ms.unwrap_or(now_ms) + TIMEOUT_MS).then_some(now_ms + RETRY_MS)
    }

    /// Restarts the timeout of [`ReadFailures::retry_get`], because messages were repaired.
    pub fn note_progress(&self) {
        self.waiting_since_ms.store(0, Ordering::Relaxed);
    }

    /// The number of failed reads so far.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Relaxed)
    }

    /// Takes the groups that were reported since the last call.
    pub fn take(&self) -> BTreeSet<GroupId> {
        std::mem::take(&mut self.pending.lock().0)
    }

    /// The error of the last failed read.
    pub fn last_error(&self) -> String {
        self.pending.lock().1.clone()
    }
}
