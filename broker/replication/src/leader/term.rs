//! Calls from Raft: applying committed entries, becoming leader and stepping down.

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
use super::{Beginning, CLAIMS_WAIT_MS, LeaderEpoch, MirrorGroup};
use crate::digests::{CheckId, Seen};
use crate::message::{FromLeader, SessionId};
use crate::session::Leader;

impl MirrorGroup {
    /// Applies a committed entry to the replica and, if this node leads, to the queue machine.
    ///
    /// `location` is the entry's record in the local journal. For `barrier`, see
    /// [`leveret_queue::Replica::apply`].
    ///
    /// # Errors
    /// Returns an error if the entry is malformed. It is then malformed on every replica.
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
            // The entry is from a later term, so another node has been elected.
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
                // Raft dropped an earlier proposal. In a new era the sessions resend all
                // uncommitted batches in order.
                tracing::warn!(group = self.id, index, "a batch was lost; beginning anew");
                self.finish(guard, now_ms);
                self.step_down();
                return Ok(());
            }
            for (session, up) in leading.take_late(&state.replica) {
                // Bypass `handle`, which would also wait for later publishes, and forever if the
                // node keeps publishing.
                self.request(leading, session, up, now_ms);
            }
        }
        self.finish(guard, now_ms);
        Ok(())
    }

    /// Tells each session which of its batches an entry committed, and which publishes were
    /// refused.
    fn tell_committed(
        &self,
        reign: LeaderEpoch,
        applied: &Applied,
        mut refused: FxHashMap<SessionId, ByBatch>,
    ) {
        // An entry has few sessions, each with consecutive batches. Duplicates are left out: they
        // have been reported, or will be when the session resends them.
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
            let down = FromLeader::Committed {
                first,
                last,
                refused,
            };
            Done::Tell(reign, session, down)
        });
        self.out.lock().extend(told);
    }

    /// Starts a new era with this node as the leader.
    ///
    /// Everything committed earlier must be applied, and no proposal may be in flight
    /// ([`MirrorGroup::is_quiet`]). The caller holds the metadata lock, so that no queue is created
    /// or deleted meanwhile.
    ///
    /// `heard` returns the reachable nodes, which must reattach before delivery resumes. It is
    /// called under the group lock, so a failed node is either missing from it or removed later by
    /// [`MirrorGroup::not_awaited`].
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
        // Remove queues that were deleted while no leader could log it. A queue's id is the index
        // of the command that created it, so an id above `metadata` is new, not deleted.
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
        let reign = LeaderEpoch { term, era };
        self.term.store(term, Ordering::Release);
        // Always propose a first entry: only its commit proves the leadership, since Raft's role
        // may be stale after a long pause.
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

    /// Discards the leader state and all queued actions. Sessions resend what is outstanding to the
    /// next leader.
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
