//! Raft: what is committed, and when this node leads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_queue::entry::{BatchBuilder, Part};
use leveret_queue::{Applied, Effects, EntryError, Location, Machine, PartOutcome, QueueId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::leading::{Leading, forget_before};
use super::leaving::Leaving;
use super::link::Done;
use super::refusals::ByBatch;
use super::{Beginning, CLAIMS_WAIT_MS, MirrorGroup, Reign};
use crate::digests::{CheckId, Seen};
use crate::message::{Down, SessionId};
use crate::session::Leader;

impl MirrorGroup {
    /// A committed entry, by its term and index. `location`: its record in this node's journal; `barrier`: see [`leveret_queue::Replica::apply`].
    ///
    /// # Errors
    /// The entry is malformed: the group cannot go on, here or anywhere.
    pub fn apply(
        &self,
        (term, index): (u64, u64),
        payload: &Bytes,
        location: Location,
        barrier: Location,
        now_ms: u64,
    ) -> Result<(), EntryError> {
        self.surroundings.applied(self.id, index, payload, now_ms);
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let applied = state.replica.apply(payload, location, barrier)?;
        let refused = self.refusals.lock().note(&applied);
        for (part, _) in &applied.parts {
            if let Part::Check { session, number } = part {
                let id = CheckId::of(*session, *number);
                state.noted.note(id, || Seen::queues(index, &state.replica));
            }
        }
        if state.leading.as_ref().is_some_and(|l| l.reign.term < term) {
            // Somebody else led, and this node has not heard of it yet.
            drop(guard);
            self.step_down();
            return Ok(());
        }
        if let Some(leading) = state.leading.as_mut() {
            leading.machine.apply_batch(
                &applied,
                location,
                now_ms,
                &*self.store,
                &mut leading.effects,
            )?;
            for (session, then) in leading.committed() {
                self.follow(leading, session, then, now_ms);
            }
            self.tell_committed(leading.reign, &applied, refused);
            for (part, _) in &applied.parts {
                if let Part::Leaving { queue, .. } = part {
                    self.leave(leading, *queue);
                }
            }
            if !leading.proven && leading.reign.term == term {
                leading.proven = true;
                for (queue, _) in state.replica.leaving() {
                    self.leave(leading, queue);
                }
                leading.until_ms = now_ms + CLAIMS_WAIT_MS;
                self.go_if_ready(leading, &state.replica, now_ms);
            }
            if applied.has_gap() {
                // A batch before it was refused by Raft: everything that is not committed comes again, in order.
                tracing::warn!(group = self.id, index, "a batch was lost; beginning anew");
                self.finish(guard, now_ms);
                self.step_down();
                return Ok(());
            }
            for (session, up) in leading.take_late(&state.replica) {
                // Not by way of `handle`: it would wait for what was published since, too, and for ever if its node goes on publishing.
                self.request(leading, session, up, now_ms);
            }
        }
        self.finish(guard, now_ms);
        Ok(())
    }

    /// Tells each session which of its batches came with an entry, and what was refused of them.
    fn tell_committed(
        &self,
        reign: Reign,
        applied: &Applied,
        mut refused: FxHashMap<SessionId, ByBatch>,
    ) {
        // An entry has few sessions, and batches of each that follow each other. One that was applied before counts as it did then: its answer
        // was given, or comes when the session sends it again.
        let mut rows: FxHashMap<SessionId, (u64, u64)> = FxHashMap::default();
        for (part, outcome) in &applied.parts {
            if let Part::Entry {
                session, number, ..
            } = part
                && *number > 0
                && *outcome == PartOutcome::Applied
            {
                rows.entry(*session).or_insert((*number, *number)).1 = *number;
            }
        }
        let told = rows.into_iter().map(|(session, (first, last))| {
            let refused = refused.remove(&session).unwrap_or_default();
            let down = Down::Committed {
                first,
                last,
                refused,
            };
            Done::Tell(reign, session, down)
        });
        self.out.lock().extend(told);
    }

    /// This node leads from now on: everything that was committed before is applied, and what an earlier era proposed is answered
    /// ([`MirrorGroup::is_quiet`]). Under the metadata's lock, so that no queue comes or goes meanwhile.
    ///
    /// `heard`: the nodes that are heard, whose sessions' claims are awaited. Asked under the group's lock: a node that is lost before is not among them, and
    /// one that is lost later is let go by [`MirrorGroup::not_awaited`].
    pub fn lead(&self, beginning: Beginning, heard: impl FnOnce() -> BTreeSet<u64>) -> Leader {
        let Beginning {
            term,
            queues,
            metadata,
            formed,
            lives,
            up,
            end,
            now_ms,
        } = beginning;
        let mut guard = self.state.lock();
        let state = &mut *guard;
        self.metadata.fetch_max(metadata, Ordering::AcqRel);
        let known: FxHashSet<QueueId> = queues.iter().map(|(id, _)| *id).collect();
        let mut machine = Machine::lead(self.id, &state.replica, queues, end, now_ms);
        machine.number_from(self.first.load(Ordering::Acquire));
        machine.used_below(formed);
        let mut batch = BatchBuilder::default();
        // Queues that were deleted while nobody could say so here. A queue's id is the index of the command that made it: one that is not
        // applied here yet is not known yet.
        for (queue, _) in state.replica.queues() {
            if queue <= metadata && !known.contains(&queue) {
                batch.remove(queue);
            }
        }
        for life in &lives {
            forget_before(&state.replica, &mut batch, *life);
        }
        self.out.lock().clear();
        self.waits.store(false, Ordering::Release);
        self.unreadable.store(false, Ordering::Release);
        let era = self.era.fetch_add(1, Ordering::AcqRel) + 1;
        let reign = Reign { term, era };
        self.term.store(term, Ordering::Release);
        // Whoever needs to know that it leads proposes: Raft's role may be that of before a long stop.
        let payload = batch.finish(Some(Arc::clone(&self.gauge)));
        self.out.lock().push_back(Done::Propose(term, payload));
        let leaving = state.replica.leaving().filter(|(id, _)| known.contains(id));
        let leaving = leaving
            .map(|(id, is_empty)| (id, Leaving::inherited(is_empty)))
            .collect();
        state.leading = Some(Box::new(Leading {
            reign,
            machine,
            effects: Effects::default(),
            peers: FxHashMap::default(),
            batch: BatchBuilder::default(),
            due_ms: u64::MAX,
            proposals: 1,
            thens: Vec::new(),
            committing: Vec::new(),
            proven: false,
            awaited: heard().into_iter().collect(),
            until_ms: u64::MAX,
            lives: lives.iter().map(|l| (l.node, l.incarnation)).collect(),
            up: up.into_iter().collect(),
            away: FxHashMap::default(),
            deferred: Vec::new(),
            leaving,
        }));
        self.finish(guard, now_ms);
        self.leader_of(reign)
    }

    /// Another node leads, or none: sessions will say to the next what they need.
    pub fn step_down(&self) {
        let mut state = self.state.lock();
        self.term.store(0, Ordering::Release);
        self.next_timer_ms.store(u64::MAX, Ordering::Relaxed);
        self.unreadable.store(false, Ordering::Release);
        if let Some(leading) = state.leading.take() {
            leading.machine.step_down();
        }
        self.out.lock().clear();
    }
}
