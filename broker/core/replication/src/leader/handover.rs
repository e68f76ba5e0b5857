//! The leader's part in a planned change of leader: it finishes its dead letters, freezes, and
//! commits its queues' notes.
//!
//! A frozen leader never serves again in its era, so the notes stay exact. The sessions resend to
//! the next leader whatever it has ignored.

use std::cell::LazyCell;
use std::sync::Arc;

use leveret_bytes::QueueId;
use leveret_cluster::raft::types::LastingTerm;
use leveret_host::Age;
use leveret_queue::ConsumerSlot;
use rustc_hash::FxHashMap;

use super::state::{AfterCommit, LeaderState, PeerSession};
use super::{BATCH_BYTES_MAX, ReplicatedGroup, State};
use crate::protocol::{SessionId, ToLeader};
use crate::slices::TimedGuard;

/// The queues whose notes are logged before other threads get the group's lock.
const SLICE_QUEUES: usize = 512;

/// Names each consumer by its node and its key.
fn consumer_names(
    peers: &FxHashMap<SessionId, PeerSession>,
) -> FxHashMap<(QueueId, ConsumerSlot), u64> {
    let mut names = FxHashMap::default();
    for (session, peer) in peers {
        for (key, consumer) in &peer.consumers {
            names.insert(
                (consumer.queue, consumer.slot),
                session.node.0.reverse_bits() ^ key,
            );
        }
    }
    names
}

impl LeaderState {
    /// Whether a session's message is left to the next leader. The last deliveries may still need
    /// their lease.
    pub(super) fn ignores(&self, msg: &ToLeader) -> bool {
        self.is_frozen && !matches!(msg, ToLeader::LeaseProbe { .. })
    }

    /// Continues the round robins of the previous leader.
    pub(super) fn resume_rounds(&mut self) {
        let names = LazyCell::new(|| consumer_names(&self.peers));
        self.machine
            .resume_rounds(&|queue, slot| names.get(&(queue, slot)).copied());
    }
}

impl ReplicatedGroup {
    /// Makes a frozen leader of `term` start a new era, because no other node has taken over.
    pub fn cancel_handover(&self, term: LastingTerm) {
        let is_frozen = |leading: &LeaderState| leading.is_frozen && leading.epoch.term == term;
        if self.state.lock().leading.as_deref().is_some_and(is_frozen) {
            self.step_down();
        }
    }

    /// Freezes the group's leader, which may be replaced once the result is drained. Returns `None`
    /// if this node does not lead.
    pub fn begin_handover(&self) -> Option<Handover> {
        let mut guard = self.state.lock_for("become_leader");
        let leading = guard.leading.as_mut()?;
        let now_ms = leading.began.0 + leading.began.1.age().as_millis() as u64;
        let leading = self.hand_over(&mut guard, now_ms)?;
        let barrier = Arc::default();
        self.when_committed(
            leading,
            SessionId::LEADER,
            AfterCommit::Release(Arc::clone(&barrier)),
            now_ms,
        );
        self.unlock_and_flush(guard, now_ms);
        Some(Handover { barrier })
    }

    /// Freezes the leader, and adds the notes of all queues to its entries.
    /// Returns `None` if the era has ended between two slices.
    pub(super) fn hand_over<'a>(
        &self,
        guard: &'a mut TimedGuard<'_, State>,
        now_ms: u64,
    ) -> Option<&'a mut LeaderState> {
        let mut leading = guard.leading.as_deref_mut()?;
        if std::mem::replace(&mut leading.is_frozen, true) {
            return guard.leading.as_deref_mut();
        }
        leveret_host::reached("a leader hands its notes over");
        leading.deferred.clear();
        leading.until_ms = u64::MAX;
        let names = consumer_names(&leading.peers);
        let name_of = |queue, slot| names.get(&(queue, slot)).copied();
        let epoch = leading.epoch;
        for (count, id) in
            (1_usize..).zip(leading.machine.stop_serving(now_ms, &mut leading.effects))
        {
            if count.is_multiple_of(SLICE_QUEUES) {
                TimedGuard::yield_lock(guard);
                leading = guard
                    .leading
                    .as_deref_mut()
                    .filter(|leading| leading.epoch == epoch)?;
            }
            leading
                .machine
                .hand_over(id, &name_of, now_ms, &*self.store, &mut leading.effects);
            if leading.effects.journal.len() >= BATCH_BYTES_MAX {
                self.collect_effects(leading, now_ms);
                let action = leading.take_batch(&self.gauge);
                self.actions.lock().push_back(action);
            }
        }
        self.collect_effects(leading, now_ms);
        leading.propose_now();
        guard.leading.as_deref_mut()
    }

    /// Adds counters to an entry that is due, so that they cost no commit of their own.
    pub(super) fn log_counters(&self, leading: &mut LeaderState, now_ms: u64) {
        if leading.is_due(now_ms)
            && leading
                .machine
                .log_counters(now_ms, &*self.store, &mut leading.effects)
        {
            self.collect_effects(leading, now_ms);
        }
    }

    /// Makes a [`DeadLetterPause`] wait for a dead letter of this group until the result is dropped,
    /// even if its source is deleted meanwhile.
    pub fn count_unrouted_letter(&self) -> Arc<()> {
        Arc::clone(&self.unrouted_letters)
    }
}

/// Keeps a leader from sending dead letters and due messages until it is dropped.
#[derive(Debug)]
pub struct DeadLetterPause {
    group: Arc<ReplicatedGroup>,
    _token: Arc<()>,
    /// Shared with the leader until the last settlement has committed.
    barrier: Option<Arc<()>>,
}

impl DeadLetterPause {
    /// Returns `None` if this node does not lead the group.
    pub fn begin(group: &Arc<ReplicatedGroup>) -> Option<DeadLetterPause> {
        let mut state = group.state.lock();
        let leading = state.leading.as_mut()?;
        let has_sent_none = leading.machine.dead_letters_in_flight().is_none();
        Some(DeadLetterPause {
            group: Arc::clone(group),
            _token: leading.effects.pause_dead_letters(),
            barrier: has_sent_none.then(Arc::default),
        })
    }

    /// The dead letters in flight, plus one until all their outcomes are committed. It is 0 if this
    /// node has stopped leading. The caller polls this.
    pub fn outstanding(&mut self) -> usize {
        let mut state = self.group.state.lock();
        let Some(leading) = state.leading.as_mut() else {
            return 0;
        };
        if let unrouted @ 1.. = Arc::strong_count(&self.group.unrouted_letters) - 1 {
            return unrouted + leading.machine.dead_letters_in_flight().unwrap_or(0) + 1;
        }
        if self.barrier.is_none() {
            if let Some(in_flight @ 1..) = leading.machine.dead_letters_in_flight() {
                return in_flight + 1;
            }
            let barrier = AfterCommit::Release(Arc::clone(self.barrier.insert(Arc::default())));
            if !leading.batch.is_empty() {
                leading.after_batch.push((SessionId::LEADER, barrier));
            } else if leading.proposals > 0 {
                let step = (leading.proposals, SessionId::LEADER, barrier);
                leading.after_proposed.push(step);
            }
        }
        self.barrier
            .as_ref()
            .map_or(0, |pause| Arc::strong_count(pause) - 1)
    }
}

/// The commit of a frozen leader's notes.
#[derive(Debug)]
pub struct Handover {
    /// Shared with the leader until the notes have committed.
    barrier: Arc<()>,
}

impl Handover {
    /// Whether the notes are committed, or this node has stopped leading.
    pub fn is_drained(&self) -> bool {
        Arc::strong_count(&self.barrier) == 1
    }
}
