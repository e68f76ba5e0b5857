//! Exports the queues of a standalone node as the state of a replicated group.
//!
//! A replica refers to the journal for every message. Messages that are already journaled stay
//! where they are, and the others are copied there from memory and from the pager.

use std::collections::BTreeMap;

use bytes::Bytes;
use leveret_bytes::{Location, QueueId};

use super::Machine;
use super::recovery::snapshot_queue;
use crate::capture::{CaptureReader, QueueCapture};
use crate::handover::GroupNotes;
use crate::queue::Queue;
use crate::ready::Hot;
use crate::{
    EntryBuilder, Message, QueueState, Run, RunSet, Seq, Store, StoreError, Stored, TtlHistory,
};

/// Size at which an entry of copied messages is written.
const ENTRY_BYTES: usize = 64 << 10;
/// Limit on messages per read.
const READ_MAX: u32 = 256;
/// Estimated journal bytes per message besides its body.
pub(super) const OVERHEAD_BYTES: u64 = 128;

/// Appends an entry to the journal and returns its location.
pub(super) type Append<'a> = &'a mut dyn FnMut(Bytes) -> Result<Location, StoreError>;

impl Machine {
    /// Returns the state of a queue with all its live messages, including transient and
    /// unacknowledged ones. `append` journals those that are not journaled yet. The machine does
    /// not change.
    ///
    /// # Errors
    /// The queue does not exist, a message cannot be read, or `append` fails.
    pub fn export(
        &self,
        id: QueueId,
        store: &dyn Store,
        append: Append<'_>,
    ) -> Result<QueueState, StoreError> {
        let mut states = self.export_together(&[id], store, append)?;
        Ok(states.remove(&id).unwrap_or_default())
    }

    /// Like [`Machine::export`], for queues that go to one replicated group. A message that several
    /// of them hold is copied once.
    ///
    /// # Errors
    /// As [`Machine::export`].
    pub fn export_together(
        &self,
        ids: &[QueueId],
        store: &dyn Store,
        append: Append<'_>,
    ) -> Result<BTreeMap<QueueId, QueueState>, StoreError> {
        let mut copier = Copier {
            machine: self,
            append,
            entry: EntryBuilder::default(),
            pending: Vec::new(),
            queues: BTreeMap::new(),
        };
        let mut captures = Vec::new();
        for id in ids {
            let missing = || StoreError(format!("queue {id} is not in its group"));
            let queue = self.queues.get(id).ok_or_else(missing)?;
            let mut state = snapshot_queue(queue);
            captures.push(capture_unjournaled(queue, &mut state));
            let levels = usize::from(queue.settings.max_priority) + 1;
            state.levels.resize_with(levels, RunSet::default);
            let copied = vec![RunSet::default(); levels];
            copier.queues.insert(*id, (state, copied));
        }
        let (mut reader, mut positions) = (CaptureReader::new(captures), Vec::new());
        while let Some(message) = reader.next(store, &mut positions)? {
            let references: Vec<_> = positions.iter().map(|p| (p.queue, p.seq)).collect();
            copier.add(&references, &message)?;
        }
        copier.finish()
    }

    /// The queues that a restart would drop or take messages from, in ascending order.
    pub fn transient_queues(&self) -> Vec<QueueId> {
        let is_transient = |queue: &Queue| {
            !queue.settings.durable || queue.account().waiting > queue.journaled_messages
        };
        let queues = self.queues.values().filter(|queue| is_transient(queue));
        let mut ids = Vec::from_iter(queues.map(|queue| queue.id));
        ids.sort_unstable();
        ids
    }

    /// The notes of a checkpoint that has the [exports](Machine::export) of the queues `ids`.
    pub fn notes_with_exports(&self, ids: &[QueueId]) -> GroupNotes {
        let mut all = self.notes();
        let exported = ids.iter().filter_map(|id| self.queues.get(id));
        for queue in exported.filter(|queue| queue.has_notes()) {
            let mut notes = queue.export_notes();
            notes.bounds = queue.checkpoint_notes().bounds;
            all.0.insert(queue.id, notes);
        }
        all
    }

    /// An estimate of the bytes that [`Machine::export`] appends for all queues.
    pub fn unjournaled_bytes(&self) -> u64 {
        let bytes = self.queues.values().map(|queue| {
            let messages = queue
                .account()
                .waiting
                .saturating_sub(queue.journaled_messages);
            queue.body_bytes().saturating_sub(queue.journaled_bytes) + messages * OVERHEAD_BYTES
        });
        bytes.sum()
    }

    /// Finds a queue with a message whose body exceeds `limit` bytes. A run is read only as far as
    /// `may_hold` allows such a message at or after a location of its segment.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn find_body_over(
        &self,
        limit: u64,
        store: &dyn Store,
        may_hold: &dyn Fn(Location) -> bool,
    ) -> Result<Option<QueueId>, StoreError> {
        for queue in self.queues.values() {
            let mut found = in_memory(queue).any(|hot| u64::from(hot.size) > limit);
            let runs = queue.runs().flat_map(RunSet::iter);
            let bytes = queue.body_bytes();
            for run in runs.filter(|run| bytes > limit && may_hold(run.location)) {
                read_run(queue.id, run, store, &mut |stored| {
                    let chunk = stored.message.chunk_of_view();
                    let op = chunk.map_or(&stored.message, |(op, _)| op);
                    found |= u64::from(op.body_len()) > limit;
                    Ok(!found && may_hold(stored.location))
                })?;
            }
            if found {
                return Ok(Some(queue.id));
            }
        }
        Ok(None)
    }
}

/// The live messages that are tracked one by one instead of in runs.
pub(super) fn in_memory(queue: &Queue) -> impl Iterator<Item = &Hot> {
    let held = queue.consumers.iter().flat_map(|(_, c)| c.held());
    let waiting = queue.ready.parts().flat_map(|(_, hot, _)| hot);
    // Number 0 is a dead letter that the queue refused and never held.
    held.chain(queue.aside())
        .chain(waiting)
        .filter(|hot| hot.seq > 0)
}

/// Captures the live messages that are not in the journal, and adds their delivery counts to
/// `state`.
fn capture_unjournaled(queue: &Queue, state: &mut QueueState) -> QueueCapture {
    let mut capture = QueueCapture::new(queue.id, queue.next_seq, false, TtlHistory::default(), 0);
    // A stream's consumer holds only the number of a journaled message.
    let has_body = |hot: &&Hot| hot.message.is_some() || hot.location.is_some();
    let unjournaled = in_memory(queue).filter(|hot| !hot.location.is_journaled());
    for hot in unjournaled.filter(has_body) {
        capture.add_hot(hot, false);
        if hot.returns > 0 {
            state.returns.insert(hot.seq, hot.returns);
        }
    }
    let tails = queue.ready.parts().map(|(level, _, tail)| (level, tail));
    for (level, tail) in tails.chain(queue.letter_runs().map(|runs| (0, runs))) {
        let mut paged = RunSet::default();
        let runs = tail.iter_in(|id| !Location(u64::from(id) << 32).is_journaled());
        runs.for_each(|run| paged.push_run(run));
        capture.add_runs(level, &paged);
    }
    capture
}

/// Passes the messages of a run to `visit` until it returns `false`.
pub(super) fn read_run(
    queue: QueueId,
    run: Run,
    store: &dyn Store,
    visit: &mut dyn FnMut(&Stored) -> Result<bool, StoreError>,
) -> Result<(), StoreError> {
    let (mut next, mut from) = (run.first, run.location);
    while next < run.end() {
        let count = ((run.end() - next) as u32).min(READ_MAX);
        let mut read = Vec::with_capacity(count as usize);
        store.read(queue, next, count, from, count as usize, &mut read)?;
        if read.is_empty() || read.iter().zip(next..).any(|(s, seq)| s.seq != seq) {
            return Err(StoreError(format!(
                "message {next} of queue {queue} is missing from its recorded location"
            )));
        }
        for stored in &read {
            if !visit(stored)? {
                return Ok(());
            }
            (next, from) = (stored.seq + 1, stored.location);
        }
    }
    Ok(())
}

/// Copies messages into journal entries. Each priority level of a queue comes in ascending order.
struct Copier<'a> {
    machine: &'a Machine,
    append: Append<'a>,
    entry: EntryBuilder,
    /// The messages in `entry`, with their priorities.
    pending: Vec<(QueueId, Seq, u8)>,
    /// Each queue's state, and its copied messages by priority level.
    queues: BTreeMap<QueueId, (QueueState, Vec<RunSet>)>,
}

impl Copier<'_> {
    fn add(&mut self, references: &[(QueueId, Seq)], message: &Message) -> Result<(), StoreError> {
        if !self.entry.has_slots(references.len()) {
            self.flush()?;
        }
        self.entry.relocated(references, message);
        for (id, seq) in references {
            let queue = self.machine.queues.get(id);
            let level = queue.map_or(0, |queue| queue.ready.level_of(message));
            self.pending.push((*id, *seq, level));
            if let Some((state, _)) = self.queues.get_mut(id) {
                state.bytes += u64::from(message.body_len());
            }
        }
        if self.entry.weight() >= ENTRY_BYTES && !self.entry.is_inside_chunk() {
            self.flush()
        } else {
            Ok(())
        }
    }

    fn flush(&mut self) -> Result<(), StoreError> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let at = (self.append)(std::mem::take(&mut self.entry).finish(None).to_bytes())?;
        for (id, seq, priority) in self.pending.drain(..) {
            let copied = self.queues.get_mut(&id).map(|(_, copied)| copied);
            let level =
                copied.and_then(|c| c.iter_mut().take(usize::from(priority) + 1).next_back());
            if let Some(level) = level {
                level.insert_behind(seq, at, at);
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<BTreeMap<QueueId, QueueState>, StoreError> {
        self.flush()?;
        let states = self.queues.into_iter().map(|(id, (mut state, copied))| {
            for (level, copied) in state.levels.iter_mut().zip(copied) {
                level.merge(copied);
            }
            (id, state)
        });
        Ok(states.collect())
    }
}
