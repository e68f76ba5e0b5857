//! Reads moving queues from the source's replica in rounds, while they serve.
//!
//! A round has the next live messages, and the removals among those of earlier rounds. Its cost
//! therefore does not depend on the backlog. Queues that share messages advance together, so that
//! the copy has each message once.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret_body_store::{BodyStore, SegmentPin};
use leveret_bytes::QueueId;
use leveret_queue::capture::{CaptureReader, QueueCapture};
use leveret_queue::entry::{EntryReader, Op, Part};
use leveret_queue::{
    Applied, CopyEntry, EntryBuilder, MoveMark, PartOutcome, QueueState, Replica, RunSet, Seq,
    SessionId, StoreError, WholeQueue,
};

use super::size::OVERHEAD_BYTES;
use super::{Bundle, Step};
use crate::leader::ReplicatedGroup;

/// The approximate size of a round. The journal keeps its segments until it is read.
const ROUND_BYTES: u64 = 16 << 20;
/// The size at which an entry is finished.
const ENTRY_BYTES: usize = 768 << 10;
/// One entry with messages is in flight at a time, so its size grows with the round trip between
/// these two. A larger record could not be read ahead of consumers.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(2);
const FAR_ROUND_TRIP: Duration = Duration::from_millis(8);

/// The progress of one queue's copy.
#[derive(Default)]
struct Cursor {
    /// For each priority level, the number below which its live messages are copied.
    copied: Vec<Seq>,
    /// No round has had a message from this number on.
    end: Seq,
    /// The messages below `end` that were settled since the last round began.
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
                    .zip(&cursor.copied)
                    .all(|(level, end)| level.last().is_none_or(|run| run.end() <= *end))
                    && replica
                        .queue(*id)
                        .is_none_or(|queue| queue.messages() == 0 || cursor.end > 0),
                "the copy of queue {id} lacks the messages from {:?} on",
                cursor.copied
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

    /// The next `wanted` or more messages of a level, and the number of those behind them.
    fn window(&mut self, level: usize, runs: &RunSet, wanted: u64) -> (RunSet, u64) {
        if self.copied.len() <= level {
            self.copied.resize(level + 1, 0);
        }
        let (mut rest, mut window) = (runs.clone(), RunSet::default());
        drop(rest.split_front(self.copied[level]));
        for _ in 0..wanted.min(4096) {
            let Some(first) = rest.first_seq().filter(|_| window.len() < wanted) else {
                break;
            };
            window.append(rest.split_front(first.saturating_add(wanted)));
        }
        self.end = self.end.max(window.last().map_or(0, |run| run.end()));
        (window, rest.len())
    }
}

/// The changes that bring the copy up to one moment, or nearer to it.
#[derive(Debug)]
pub struct CopyRound {
    /// The messages that the queues have.
    pub messages: u64,
    /// Those of them that the round has read so far.
    pub taken: u64,
    /// Those that are not in the copy yet.
    pub remaining: u64,
    /// The bytes after which the round ends.
    budget: u64,
    settled: Vec<(QueueId, Range<Seq>)>,
    body_bytes: BTreeMap<QueueId, u64>,
    /// The queues whose first message is in a later entry of this round. It is empty behind the
    /// fence, where further entries would extend the pause.
    unstarted: BTreeSet<QueueId>,
    /// The messages of each priority level.
    readers: Vec<(u8, CaptureReader)>,
    /// The last message that the round has of a queue that shares further ones, by queue and level.
    /// The round ends there, or the other queues would get those messages without this one.
    stops: BTreeSet<(QueueId, u8, Seq)>,
    /// The number behind the last message that was read, by queue and level.
    copied: BTreeMap<(QueueId, u8), Seq>,
    _pin: SegmentPin,
}

impl CopyRound {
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
        while entry.bytes() * started.max(1) < bytes_max || entry.is_inside_chunk() {
            if let Some((queue, seqs)) = self.settled.pop() {
                entry.remove(queue, seqs);
                continue;
            }
            let may_read = self.budget > 0 || entry.is_inside_chunk();
            let Some((level, reader)) = self.readers.last_mut().filter(|_| may_read) else {
                break;
            };
            let Some(message) = reader.next(store, &mut positions)? else {
                self.readers.pop();
                continue;
            };
            places.clear();
            for position in &positions {
                let queue = position.queue;
                let seq = position.seq;
                places.push((queue, seq));
                started += usize::from(self.unstarted.remove(&queue));
                self.copied.insert((queue, *level), seq + 1);
                if self.stops.contains(&(queue, *level, seq)) {
                    self.budget = 0;
                }
            }
            self.taken += places.len() as u64;
            self.remaining -= places.len() as u64;
            let before = entry.bytes();
            entry.add(&places, *level, &message);
            self.budget = self.budget.saturating_sub((entry.bytes() - before) as u64);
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
    /// The same queues, grouped by the messages that they share.
    bundles: Vec<Vec<QueueId>>,
    /// Each queue's next number at the fence. A recreated group's log may not have it.
    next_seqs: BTreeMap<QueueId, Seq>,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        self.group.state.lock().moving.watch = None;
    }
}

impl Outgoing {
    /// Starts to watch those of `queues` that the replica has, and returns the first step. `bundles`
    /// must have all of them. A node has one at a time for a group.
    pub fn begin(
        group: &Arc<ReplicatedGroup>,
        id: u64,
        queues: &[QueueId],
        bundles: &[Bundle],
    ) -> (Outgoing, Step) {
        let ids = |bundle: &Bundle| Vec::from_iter(bundle.queues.iter().map(|(id, _)| *id));
        let bundles = bundles.iter().map(ids).collect();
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
            bundles,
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

    /// Begins the next round. The caller reads all its entries, and passes it to [`Self::finish`].
    pub fn round(&self) -> Option<CopyRound> {
        let pins = self.group.store.pins();
        let _all = pins.pin_all();
        let mut guard = self.group.state.lock_for("move");
        let state = &mut *guard;
        let cursors = &mut state.moving.watch.as_mut()?.0;
        let mut windows = BTreeMap::<u8, Vec<(QueueId, RunSet)>>::new();
        let (mut settled, mut body_bytes) = (Vec::new(), BTreeMap::new());
        let (mut messages, mut remaining) = (0, 0);
        let is_fenced = MoveMark::Fence.get(&state.replica) == self.id;
        let (mut unstarted, mut stops) = (BTreeSet::new(), BTreeSet::new());
        // The simulation's backlogs are short.
        let budget: u64 = if leveret_host::is_simulated() {
            2 << 10
        } else {
            ROUND_BYTES
        };
        let mut left = budget;
        for bundle in &self.bundles {
            let mut largest = 0;
            // The round ends with the window of a shared bundle, so that window must not be small.
            let allowed = if bundle.len() > 1 && left > 0 {
                budget
            } else {
                left
            };
            for id in bundle {
                let Some(cursor) = cursors.get_mut(id) else {
                    continue;
                };
                settled.extend(cursor.settled.drain(..).map(|seqs| (*id, seqs)));
                let filled = state
                    .replica
                    .queue(*id)
                    .filter(|queue| queue.messages() > 0);
                let Some(queue) = filled else { continue };
                let size = queue.bytes / queue.messages() + OVERHEAD_BYTES;
                let is_new = cursor.copied.iter().all(|end| *end == 0);
                unstarted.extend((is_new && !is_fenced).then_some(*id));
                messages += queue.messages();
                body_bytes.insert(*id, queue.bytes);
                for (level, runs) in (0..=u8::MAX).zip(&queue.levels) {
                    let (window, behind) =
                        cursor.window(level.into(), runs, allowed.div_ceil(size));
                    remaining += window.len() + behind;
                    largest = largest.max(window.len() * size);
                    let Some(last) = window.last() else { continue };
                    if behind > 0 && bundle.len() > 1 {
                        stops.insert((*id, level, last.end() - 1));
                    }
                    windows.entry(level).or_default().push((*id, window));
                }
            }
            left = left.saturating_sub(largest);
        }
        drop(guard);
        let (mut readers, mut segments) = (Vec::new(), BTreeSet::new());
        for (level, windows) in windows {
            let capture = |(id, runs): (QueueId, RunSet)| {
                let part = QueueState {
                    levels: vec![runs],
                    ..QueueState::default()
                };
                QueueCapture::of_state(id, &part, false)
            };
            let captures = Vec::from_iter(windows.into_iter().map(capture));
            segments.extend(captures.iter().flat_map(QueueCapture::segments));
            readers.push((level, CaptureReader::new(captures)));
        }
        Some(CopyRound {
            messages,
            taken: 0,
            remaining,
            budget,
            settled,
            body_bytes,
            unstarted,
            readers,
            stops,
            copied: BTreeMap::new(),
            _pin: pins.pin(segments),
        })
    }

    /// Advances the queues past the messages that a round has read.
    pub fn finish(&self, round: CopyRound) -> Option<()> {
        let mut state = self.group.state.lock_for("move");
        let cursors = &mut state.moving.watch.as_mut()?.0;
        for ((id, level), end) in &round.copied {
            *cursors.get_mut(id)?.copied.get_mut(usize::from(*level))? = *end;
        }
        drop(state);
        Some(())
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
