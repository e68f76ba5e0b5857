//! Recovery from a checkpoint and the entries after it, and the state that a checkpoint stores.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_bytes::{Location, QueueId};
use rustc_hash::FxHashMap;

use super::{Effects, MOVED_AT_ONCE, Machine};
use crate::amendment::Amendments;
use crate::entry::{EntryBuf, EntryError, EntryReader};
use crate::handover::{GroupNotes, Notes};
use crate::queue::Queue;
use crate::ready::Hot;
use crate::state::{self, Keeps, Target, Targets};
use crate::{QueueState, RunSet, Seq, Store};

/// The states of the existing queues during replay.
struct Replaying<'a> {
    queues: &'a FxHashMap<QueueId, Box<Queue>>,
    states: &'a mut FxHashMap<QueueId, QueueState>,
    amendments: &'a mut Amendments,
    notes: &'a mut GroupNotes,
}

impl Targets for Replaying<'_> {
    fn amendments(&mut self) -> &mut Amendments {
        self.amendments
    }

    fn notes(&mut self, id: QueueId) -> Option<&mut Notes> {
        self.notes.0.get_mut(&id)
    }

    fn notes_or_default(&mut self, id: QueueId) -> Option<&mut Notes> {
        self.queues.get(&id)?;
        Some(self.notes.0.entry(id).or_default())
    }

    fn target(&mut self, id: QueueId) -> Option<Target<'_>> {
        let settings = &self.queues.get(&id)?.settings;
        let notes = self.notes.0.get_mut(&id);
        Some(Target {
            state: self.states.entry(id).or_insert_with(QueueState::fresh),
            max_priority: settings.max_priority,
            keeps: match (settings.durable, settings.stream) {
                (false, _) => Keeps::Nothing,
                (true, false) => Keeps::Persistent,
                (true, true) => Keeps::All,
            },
            overhead: notes.and_then(|notes| notes.overhead.as_mut()),
        })
    }
}

impl Machine {
    /// Starts from a checkpoint. Queues that the metadata no longer has are left out by the caller.
    pub fn restore(&mut self, id: QueueId, state: QueueState) {
        self.replay.insert(id, state);
    }

    /// Replays a journaled entry. Queues must have been created; unknown ones are skipped.
    ///
    /// # Errors
    /// The entry is malformed.
    pub fn replay(&mut self, entry: &Arc<EntryBuf>, location: Location) -> Result<(), EntryError> {
        let reader = EntryReader::new(entry)?;
        self.replay_withdrawal(&reader);
        self.replay_keys.apply(&reader, |id| {
            let next_seq = self.replay.get(&id).map_or(0, |state| state.next_seq);
            self.queues.contains_key(&id).then_some(next_seq)
        });
        let mut queues = Replaying {
            queues: &self.queues,
            states: &mut self.replay,
            amendments: &mut self.replay_amendments,
            notes: &mut self.replay_notes,
        };
        state::apply(&reader, location, Location::ZERO, &mut queues)
    }

    /// Ends the replay and makes the restored messages ready. After a `clean` shutdown
    /// `delivered_end` is exact; otherwise every restored message below its queue's delivery
    /// bounds may have been delivered.
    pub fn finish_replay(
        &mut self,
        clean: bool,
        now_ms: u64,
        store: &dyn Store,
        effects: &mut Effects,
    ) {
        let mut keys = std::mem::take(&mut self.replay_keys);
        for (id, state) in &self.replay {
            keys.keep_live(*id, state);
        }
        self.adopt_keys(&keys);
        let amendments = std::mem::take(&mut self.replay_amendments);
        let mut all_notes = std::mem::take(&mut self.replay_notes);
        for (id, mut state) in std::mem::take(&mut self.replay) {
            let Some(queue) = self.queues.get_mut(&id) else {
                continue;
            };
            let mut notes = all_notes.0.remove(&id).unwrap_or_default();
            if !clean {
                notes.planned = None;
                state.delivered_end = match &notes.bounds {
                    Some(bounds) => bounds.after_crash(&state, &mut notes.marks),
                    None => state.next_seq,
                };
            } else if let Some(planned) = &notes.planned {
                state.delivered_end = planned.delivered_below;
            }
            queue.amendments = amendments.live(id, &state);
            queue.adopt(state, notes, now_ms);
            if clean && !(queue.settings.dead_letter && queue.settings.sure_dead_letters) {
                // A clean shutdown settled every dead letter that was sent.
                queue.restored_below = 0;
                if queue.planned.is_none() && queue.bounds.is_none() {
                    // The messages that went through an earlier crash count as delivered.
                    let doubt = queue.inherited.doubt_mut();
                    doubt.below = doubt.below.min(queue.delivered_end);
                }
            }
        }
        self.find_adopted_letters();
        for queue in self.queues.values_mut() {
            // Downtime does not count as idle time.
            queue.last_used_ms = now_ms;
            if !clean {
                queue.pass_over_lost(now_ms);
            }
        }
        self.run_all(now_ms, store, effects);
    }

    /// Runs the due work of every queue. Non-empty queues need a read, so only some run now,
    /// starting with those that have consumers. The rest run from their timers, so that thousands
    /// of queues do not block the group.
    pub(super) fn run_all(&mut self, now_ms: u64, store: &dyn Store, effects: &mut Effects) {
        /// The maximum number of queues read in this call.
        const QUEUES_AT_ONCE: usize = 256;
        let ids = self.queues.values();
        let mut ids: Vec<(bool, QueueId)> =
            ids.map(|q| (q.consumers.attached == 0, q.id)).collect();
        ids.sort_unstable();
        let (mut read, mut moved) = (0, 0);
        for (is_unused, id) in ids {
            let has_time = read < QUEUES_AT_ONCE && moved < MOVED_AT_ONCE;
            let here = self.with(id, now_ms, store, effects, |queue, ctx| {
                let is_empty = queue.ready.is_empty();
                if has_time || is_empty || queue.has_marks() {
                    read += usize::from(!is_empty);
                    return queue.moved_by(|queue| queue.run(ctx));
                }
                queue.timer_ms = ctx.now_ms + u64::from(is_unused);
                ctx.effects.timers.push((queue.timer_ms, queue.id));
                0
            });
            moved += here.unwrap_or(0);
        }
    }

    /// The replicated state of every durable queue, for a checkpoint.
    pub fn snapshot(&self) -> Vec<(QueueId, QueueState)> {
        self.freeze().into_states()
    }

    /// The part of [`Machine::snapshot`] that needs the machine. It copies the positions of the
    /// messages in memory, and shares the index of the others. It includes a non-durable queue
    /// that was restored from an [export](Machine::export), whose messages need their segments.
    pub fn freeze(&self) -> FrozenQueues {
        let stored = self.queues.values();
        let stored = stored.filter(|q| q.settings.durable || q.journaled_messages > 0);
        FrozenQueues(stored.map(|q| (q.id, freeze_queue(q))).collect())
    }

    /// Updates the locations of relocated messages.
    pub fn relocated(&mut self, moved: &[(QueueId, Seq)], to: Location) {
        // A consumer may hold many messages, so scan them only once.
        let mut held: BTreeMap<QueueId, Vec<Seq>> = BTreeMap::new();
        for (id, seq) in moved {
            if let Some(queue) = self.queues.get_mut(id)
                && !queue.relocate(*seq, to)
            {
                held.entry(*id).or_default().push(*seq);
            }
        }
        for (id, mut seqs) in held {
            seqs.sort_unstable();
            if let Some(queue) = self.queues.get_mut(&id) {
                queue.relocate_held(&seqs, to);
            }
        }
    }
}

/// The durable queues of a machine at one moment.
#[derive(Debug)]
pub struct FrozenQueues(Vec<(QueueId, FrozenQueue)>);

impl FrozenQueues {
    /// The state of each queue, ascending by id.
    pub fn into_states(self) -> Vec<(QueueId, QueueState)> {
        let states = self.0.into_iter().map(|(id, q)| (id, q.into_state()));
        let mut states: Vec<_> = states.collect();
        states.sort_unstable_by_key(|(id, _)| *id);
        states
    }
}

#[derive(Debug)]
struct FrozenQueue {
    /// Its levels are the tails, which include messages in the pager.
    state: QueueState,
    /// The lines of dead letters. They are never ready again, so they join the lowest level.
    letters: Vec<RunSet>,
    /// The journaled messages of each level that are not in its tail, in any order.
    hot: Vec<Vec<(Seq, Location)>>,
    /// The parts of [`QueueState::returns`], which takes too long to build under the lock. A later
    /// entry of `counts` replaces an earlier one, and `hot_counts` only raise a count.
    counts: Vec<(Seq, u32)>,
    hot_counts: Vec<(Seq, u32)>,
    retry_times: Vec<(Seq, u32)>,
}

impl FrozenQueue {
    fn into_state(self) -> QueueState {
        let (mut state, hot) = (self.state, self.hot);
        state.returns.extend(self.counts);
        for (seq, returns) in self.hot_counts {
            let count = state.returns.entry(seq).or_default();
            *count = returns.max(*count);
        }
        state.returns.extend(self.retry_times);
        state.levels.resize_with(hot.len(), RunSet::default);
        for runs in self.letters {
            state.levels[0].merge(runs);
        }
        for (level, mut hot) in state.levels.iter_mut().zip(hot) {
            let mut tail = std::mem::take(level).into_journaled();
            hot.sort_unstable_by_key(|(seq, _)| *seq);
            for (seq, location) in hot {
                tail.move_front(seq, level);
                level.insert(seq, location);
            }
            level.append(tail);
        }
        state
    }
}

pub(super) fn snapshot_queue(q: &Queue) -> QueueState {
    freeze_queue(q).into_state()
}

fn freeze_queue(q: &Queue) -> FrozenQueue {
    let journaled = |h: &Hot| h.location.is_journaled();
    let mut levels: Vec<Vec<(Seq, Location)>> =
        vec![Vec::new(); usize::from(q.settings.max_priority) + 1];
    let mut counts = Vec::from_iter(q.returns.iter().map(|(s, n)| (*s, *n)));
    counts.extend(q.line_marks());
    let mut hot_counts = Vec::new();
    if q.settings.delivery_limit.is_some() {
        let clients = q.consumers.iter().filter(|(_, c)| !c.spec.link.is_mover());
        let held = clients.flat_map(|(_, c)| c.held());
        counts.extend(
            held.filter(|h| journaled(h))
                .map(|h| (h.seq, q.returns_if_lost(h))),
        );
    }
    let held = q.consumers.iter().flat_map(|(_, c)| c.held());
    let waiting = q.ready.parts().flat_map(|(_, hot, _)| hot);
    for hot in held
        .chain(q.aside())
        .chain(waiting)
        .filter(|h| journaled(h))
    {
        if let Some(level) = levels.get_mut(usize::from(hot.level)) {
            level.push((hot.seq, hot.location));
        }
        if hot.returns > 0 {
            hot_counts.push((hot.seq, hot.returns));
        }
    }
    let state = QueueState {
        next_seq: q.next_seq,
        delivered_end: q.delivered_end,
        bytes: q.journaled_bytes,
        levels: q.ready.parts().map(|(_, _, tail)| tail.clone()).collect(),
        returns: BTreeMap::new(),
        ttls: q.ttl_history(),
    };
    FrozenQueue {
        state,
        letters: q.letter_runs().cloned().collect(),
        hot: levels,
        counts,
        hot_counts,
        retry_times: Vec::from_iter(q.retry_times()),
    }
}
