//! Reads moving queues from the source's replica in rounds, while they serve.
//!
//! A round has the next live messages, and the removals among those of earlier rounds. Its cost
//! therefore does not depend on the backlog.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret_queue::capture::{CaptureReader, QueueCapture};
use leveret_queue::entry::{EntryReader, Op, Part};
use leveret_queue::internal::{CopyEntry, MoveMark, WholeQueue};
use leveret_queue::{
    Applied, EntryBuilder, PartOutcome, QueueId, QueueState, Replica, RunSet, Seq, SessionId,
    StoreError,
};

use super::Step;
use crate::leader::ReplicatedGroup;
use crate::{BodyStore, SegmentPin};

/// The approximate size of a round. The journal keeps its segments until it is read.
const ROUND_BYTES: u64 = 16 << 20;
/// The size at which an entry is finished.
const ENTRY_BYTES: usize = 768 << 10;
/// One entry with messages is in flight at a time, so its size grows with the round trip between
/// these two. A larger record could not be read ahead of consumers.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);
const FAR_ROUND_TRIP: Duration = Duration::from_millis(8);
/// Estimated bytes of a message besides its body.
const OVERHEAD_BYTES: u64 = 128;

/// The progress of one queue's copy.
#[derive(Default)]
struct Cursor {
    /// The live messages below this number are in a round.
    end: Seq,
    /// Those that were settled after their round began.
    settled: Vec<Range<Seq>>,
}

/// Collects the settles of the moving queues as the replica applies them.
pub(in crate::leader) struct Watch(BTreeMap<QueueId, Cursor>);

impl Watch {
    #[cold]
    pub fn note(&mut self, applied: &Applied) {
        for part in &applied.parts {
            if let (Part::Entry { entry, .. }, PartOutcome::Applied) = part
                && let Ok(reader) = EntryReader::new(entry)
            {
                self.note_settles(&reader);
            }
        }
    }

    /// Asserts that the rounds so far have every message and every removal of the queues.
    fn assert_copied(&self, replica: &Replica) {
        for (id, cursor) in &self.0 {
            debug_assert!(
                cursor.settled.is_empty(),
                "the copy of queue {id} lacks the removals {:?}",
                cursor.settled
            );
            debug_assert!(
                replica
                    .queue(*id)
                    .into_iter()
                    .flat_map(|queue| &queue.levels)
                    .all(|level| level.last().is_none_or(|run| run.end() <= cursor.end)),
                "the copy of queue {id} lacks the messages from {} on",
                cursor.end
            );
        }
    }

    fn note_settles(&mut self, reader: &EntryReader<'_>) {
        for op in reader.ops().map_while(Result::ok) {
            if let Op::Settle(slot, _) = op.op
                && let Some(cursor) = reader.queue(slot).and_then(|id| self.0.get_mut(&id))
            {
                for range in op.ranges() {
                    cursor.settle(range.first..range.first.saturating_add(range.count.into()));
                }
            }
        }
    }
}

impl Cursor {
    fn settle(&mut self, seqs: Range<Seq>) {
        let seqs = seqs.start..seqs.end.min(self.end);
        match self.settled.last_mut() {
            _ if seqs.is_empty() => {}
            Some(last) if last.end == seqs.start => last.end = seqs.end,
            _ => self.settled.push(seqs),
        }
    }

    /// Advances by about `wanted` messages. Returns them, and the number of those that remain.
    fn advance(&mut self, queue: &QueueState, wanted: u64) -> (QueueState, u64) {
        let mut rest = queue.levels.clone();
        rest.iter_mut()
            .for_each(|level| drop(level.split_front(self.end)));
        let mut taken = QueueState {
            levels: vec![RunSet::default(); rest.len()],
            ..QueueState::default()
        };
        for _ in 0..wanted.min(4096) {
            let first = rest.iter().filter_map(RunSet::first_seq).min();
            let Some(first) = first.filter(|_| taken.messages() < wanted) else {
                break;
            };
            self.end = first.saturating_add(wanted).min(queue.next_seq);
            for (level, rest) in taken.levels.iter_mut().zip(&mut rest) {
                level.append(rest.split_front(self.end));
            }
        }
        (taken, rest.iter().map(RunSet::len).sum())
    }
}

fn stored_bytes(queue: &QueueState) -> u64 {
    queue.bytes + queue.messages() * OVERHEAD_BYTES
}

/// The changes that bring the copy up to one moment, or nearer to it.
#[derive(Debug)]
pub struct Round {
    /// The messages that the queues have.
    pub messages: u64,
    /// Those of them that are in this round.
    pub taken: u64,
    /// Those that are left for later rounds.
    pub remaining: u64,
    settled: Vec<(QueueId, Range<Seq>)>,
    body_bytes: BTreeMap<QueueId, u64>,
    /// The queues whose first message is in a later entry of this round. It is empty behind the
    /// fence, where further entries would extend the pause.
    unstarted: BTreeSet<QueueId>,
    /// The messages of each priority level.
    readers: Vec<(u8, CaptureReader)>,
    _pin: SegmentPin,
}

impl Round {
    /// Returns the round's next entry, which must be the first of its step. Blocks.
    ///
    /// # Errors
    /// A message cannot be read.
    pub fn next_entry(
        &mut self,
        store: &BodyStore,
        round_trip: Duration,
    ) -> Result<Option<Bytes>, StoreError> {
        let (mut entry, mut positions, mut places) = (CopyEntry::default(), Vec::new(), Vec::new());
        let empty = entry.bytes();
        let distance = round_trip
            .clamp(NEAR_ROUND_TRIP, FAR_ROUND_TRIP)
            .div_duration_f64(NEAR_ROUND_TRIP);
        let bytes_max = (ENTRY_BYTES as f64 * distance) as usize;
        // A new leader reads the whole record once for each queue that begins in it.
        let mut started = 0;
        while entry.bytes() * started.max(1) < bytes_max {
            if let Some((queue, seqs)) = self.settled.pop() {
                entry.remove(queue, seqs);
                continue;
            }
            let Some((level, reader)) = self.readers.last_mut() else {
                break;
            };
            let Some(message) = reader.next(store, &mut positions)? else {
                self.readers.pop();
                continue;
            };
            places.clear();
            places.extend(
                positions
                    .iter()
                    .map(|position| (position.queue, position.seq)),
            );
            started += places
                .iter()
                .filter(|(queue, _)| self.unstarted.remove(queue))
                .count();
            entry.add(&places, *level, &message);
        }
        let body_bytes = |queue| self.body_bytes.get(&queue).copied().unwrap_or(0);
        Ok((entry.bytes() > empty).then(|| entry.finish(body_bytes)))
    }
}

/// The source's side of one move. A method returns `None` if the move cannot continue on this node.
#[derive(Debug)]
pub struct Outgoing {
    group: Arc<ReplicatedGroup>,
    id: u64,
    queues: Vec<QueueId>,
    /// Each queue's next number at the fence. A recreated group's log may not have it.
    next_seqs: BTreeMap<QueueId, Seq>,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.group.state.lock().moving.watch = None;
    }
}

impl Outgoing {
    /// Starts to watch those of `queues` that the replica has, and returns the first step. A node
    /// has one at a time for a group.
    pub fn begin(group: &Arc<ReplicatedGroup>, id: u64, queues: &[QueueId]) -> (Outgoing, Step) {
        let mut state = group.state.lock_for("move");
        let created = Vec::from_iter(
            queues
                .iter()
                .filter_map(|id| Some((*id, state.replica.max_priority(*id)?))),
        );
        let queues = Vec::from_iter(created.iter().map(|(id, _)| *id));
        state.moving.watch = Some(Watch(
            queues.iter().map(|id| (*id, Cursor::default())).collect(),
        ));
        let outgoing = Outgoing {
            group: Arc::clone(group),
            id,
            queues,
            next_seqs: BTreeMap::new(),
        };
        (
            outgoing,
            Step {
                id,
                number: 1,
                created,
                ..Step::default()
            },
        )
    }

    /// An estimate of the disk space that the queues need.
    pub fn stored_bytes(&self) -> u64 {
        let replica = &self.group.state.lock().replica;
        self.queues
            .iter()
            .filter_map(|id| replica.queue(*id))
            .map(stored_bytes)
            .sum()
    }

    /// Begins the next round.
    pub fn round(&self) -> Option<Round> {
        let pins = self.group.store.pins();
        let _all = pins.pin_all();
        let mut guard = self.group.state.lock_for("move");
        let state = &mut *guard;
        let mut captures = BTreeMap::<u8, Vec<QueueCapture>>::new();
        let (mut settled, mut body_bytes) = (Vec::new(), BTreeMap::new());
        let (mut messages, mut all_taken, mut remaining) = (0, 0, 0);
        let is_fenced = MoveMark::Fence.get(&state.replica) == self.id;
        let mut unstarted = BTreeSet::new();
        // The simulation's backlogs are short.
        let mut budget = if leveret_host::is_simulated() {
            2 << 10
        } else {
            ROUND_BYTES
        };
        for (id, cursor) in &mut state.moving.watch.as_mut()?.0 {
            settled.extend(cursor.settled.drain(..).map(|seqs| (*id, seqs)));
            let Some(queue) = state
                .replica
                .queue(*id)
                .filter(|queue| queue.messages() > 0)
            else {
                continue;
            };
            let size = stored_bytes(queue) / queue.messages();
            unstarted.extend((cursor.end == 0 && !is_fenced).then_some(*id));
            let (taken, left) = cursor.advance(queue, budget.div_ceil(size));
            all_taken += taken.messages();
            budget = budget.saturating_sub(taken.messages() * size);
            (messages, remaining) = (messages + queue.messages(), remaining + left);
            body_bytes.insert(*id, queue.bytes);
            for (level, runs) in (0..=u8::MAX)
                .zip(taken.levels)
                .filter(|(_, runs)| !runs.is_empty())
            {
                let part = QueueState {
                    levels: vec![runs],
                    ..QueueState::default()
                };
                captures
                    .entry(level)
                    .or_default()
                    .push(QueueCapture::of_state(*id, &part, false));
            }
        }
        drop(guard);
        let _pin = pins.pin(
            captures
                .values()
                .flatten()
                .flat_map(QueueCapture::segments)
                .collect(),
        );
        Some(Round {
            messages,
            taken: all_taken,
            remaining,
            settled,
            body_bytes,
            unstarted,
            readers: captures
                .into_iter()
                .map(|(level, queues)| (level, CaptureReader::new(queues)))
                .collect(),
            _pin,
        })
    }

    /// Fences the group once its leader serves. Returns whether the fence is committed.
    pub fn fence(&mut self, now_ms: u64) -> Option<bool> {
        let mut guard = self.group.state.lock_for("move");
        let state = &mut *guard;
        state.moving.known.open.filter(|open| *open == self.id)?;
        if MoveMark::Fence.get(&state.replica) == self.id {
            return Some(true);
        }
        let leading = state.leading.as_mut()?;
        if leading.is_serving() {
            let next_seq = |id: &QueueId| Some((*id, leading.machine.next_seq(*id)?));
            self.next_seqs = self.queues.iter().filter_map(next_seq).collect();
            self.group.fence(guard, self.id, now_ms, |_| {});
        }
        Some(false)
    }

    /// After the fence and the last round: returns the entries with the queues' remaining state, and
    /// makes `step` empty the copies of deleted queues.
    pub fn state_entries(&self, step: &mut Step) -> Option<Vec<Bytes>> {
        let state = self.group.state.lock_for("move");
        let watch = state.moving.watch.as_ref()?;
        let replica = &state.replica;
        debug_assert!(
            MoveMark::Fence.get(replica) >= self.id,
            "move {} completes its copy, but the source's last fence is that of move {}",
            self.id,
            MoveMark::Fence.get(replica)
        );
        // After an abort, a later era changes the queues again.
        if cfg!(debug_assertions)
            && state
                .leading
                .as_ref()
                .is_some_and(|leading| leading.fence == Some(self.id))
        {
            watch.assert_copied(replica);
        }
        let queues = BTreeMap::from_iter(
            self.queues
                .iter()
                .filter_map(|id| Some((*id, WholeQueue::of_replica(replica, *id)?))),
        );
        drop(state);
        let deleted = self.queues.iter().filter(|id| !queues.contains_key(id));
        step.created.extend(deleted.map(|id| (*id, 0)));
        let (mut entries, mut entry, mut sizes) =
            (Vec::new(), EntryBuilder::default(), CopyEntry::default());
        for (id, queue) in &queues {
            for piece in queue.pieces() {
                entry.install_piece(*id, &piece).ok()?;
                if entry.len() >= ENTRY_BYTES {
                    entries.push(std::mem::take(&mut entry).finish(None).to_bytes());
                }
            }
            let next_seq = self.next_seqs.get(id).copied().unwrap_or(1);
            sizes.remove(*id, next_seq..next_seq);
        }
        entries.push(entry.finish(None).to_bytes());
        entries.push(sizes.finish(|id| queues.get(&id).map_or(0, |queue| queue.stored().bytes)));
        Some(entries)
    }

    /// After the fence: each session's last applied batch.
    pub fn cut(&self) -> Option<Vec<(SessionId, u64)>> {
        let state = self.group.state.lock();
        state.moving.watch.as_ref()?;
        Some(MoveMark::cut(&state.replica).collect())
    }
}
