//! Calls from Raft: applying committed entries, becoming leader and stepping down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use leveret_body_store::Tenants;
use leveret_bytes::{Location, NodeId, QueueId};
use leveret_cluster::ids::Boot;
use leveret_cluster::raft::types::LastingTerm;
use leveret_queue::account::Reason;
use leveret_queue::entry::{BatchBuilder, EntryReader, Part};
use leveret_queue::{Applied, Effects, EntryError, Machine, Store};
use rustc_hash::{FxHashMap, FxHashSet};

use super::actions::Action;
use super::pending_delete::PendingDelete;
use super::state::{LeaderState, forget_before};
use super::transactions::LeaderTransactions;
use super::{LeaderEpoch, LeaderInit, REATTACH_TIMEOUT_MS, ReplicatedGroup};
use crate::digests::{CheckId, ReplicaDigest};
use crate::protocol::FromLeader;
use crate::session::Leader;

/// The queues that the entries of an applied batch name.
fn queues_of(applied: &Applied) -> impl Iterator<Item = QueueId> {
    let readers = applied.parts.iter().filter_map(|(part, _)| match part {
        Part::Entry { entry, .. } => EntryReader::new(entry).ok(),
        _ => None,
    });
    readers.flat_map(|reader| reader.queues().map(|(id, _)| id))
}

impl ReplicatedGroup {
    /// Applies a committed entry to the replica and, if this node leads, to the queue machine.
    ///
    /// `location` is the entry's record in the local journal. For `barrier`, see
    /// [`leveret_queue::Replica::apply`].
    ///
    /// # Errors
    /// Returns an error if the entry is malformed or has a newer format. Parts of it may be applied
    /// then, so the caller must stop the replica.
    pub fn apply(
        &self,
        (term, index): (LastingTerm, u64),
        payload: &Bytes,
        location: Location,
        barrier: Location,
        now_ms: u64,
    ) -> Result<(), EntryError> {
        self.host.applied(self.id, index, payload, now_ms);
        let mut guard = self.state.lock_for("apply");
        let state = &mut *guard;
        let applied = state.replica.apply(payload, location, barrier)?;
        let refused = self.refusals.lock().note(&applied);
        if let Some(watch) = &mut state.moving.watch {
            watch.note(&applied);
        }
        for (part, _) in &applied.parts {
            if let Part::Remove(queue) = part {
                let is_conditional = applied.conditional_deletes.contains(queue);
                state.removed.add(*queue, is_conditional);
            } else if let Part::Create { queue, .. } = part {
                state.removed.forget(*queue);
            } else if let Part::Check { session, number } = part {
                let id = CheckId::of(*session, *number);
                if let Some(digest) = state.digests.reserve(id) {
                    let replica = state.replica.clone();
                    self.store.reader().spawn(Box::new(move || {
                        digest.get_or_init(|| ReplicaDigest::queues(index, &replica));
                    }));
                }
            }
        }
        if state.leading.is_none() && !applied.has_gap() {
            state.accounts.applied_as_follower(term, &state.replica);
        }
        if state.leading.as_ref().is_some_and(|l| l.epoch.term < term) {
            // The entry is from a later term, so another node has been elected.
            drop(guard);
            self.step_down();
            return Ok(());
        }
        if let Some(leading) = state.leading.as_mut() {
            // The task that is woken last runs first, so a consumer gets its message before the
            // publisher gets the confirm.
            self.report_committed(leading.epoch, &applied, refused);
            leading.machine.apply_batch(
                &applied,
                location,
                now_ms,
                &*self.store,
                &mut leading.effects,
            )?;
            if let Some((queue, account)) = leading.machine.find_unbalanced(queues_of(&applied)) {
                // The replica is not affected, and the next era builds the machine from it.
                assert!(!leveret_host::is_simulated(), "queue {queue}: {account:?}");
                let (vhost, name) = Tenants::of(&self.store).names(queue).unzip();
                tracing::error!(
                    group = self.id.0,
                    vhost = vhost.as_deref(),
                    queue = name.as_deref(),
                    ?account,
                    "broken invariant: a queue's messages do not add up. This is a bug in Leveret; \
                     the leader rebuilds the group's queues from its replica, and no message is \
                     lost. Please report it"
                );
                drop(guard);
                self.step_down();
                return Ok(());
            }
            for (session, step) in leading.committed() {
                self.run_after_commit(leading, session, step, now_ms);
            }
            self.follow_transactions(leading, &state.replica);
            for (part, _) in &applied.parts {
                if let Part::Leaving { queue, .. } = part {
                    self.request_delete(leading, *queue);
                }
            }
            if !leading.leadership_proven && leading.epoch.term == term {
                leading.leadership_proven = true;
                for (queue, _) in state.replica.leaving() {
                    self.request_delete(leading, queue);
                }
                leading.until_ms = now_ms + REATTACH_TIMEOUT_MS;
                self.resume_delivery_if_ready(leading, &state.replica, now_ms);
            }
            if applied.has_gap() {
                // Raft dropped an earlier proposal. In a new era the sessions resend all
                // uncommitted batches in order.
                tracing::warn!(
                    group = self.id.0,
                    index,
                    "Raft dropped an uncommitted batch; nodes resend it, and no message is lost. \
                     No action is needed"
                );
                self.unlock_and_flush(guard, now_ms);
                self.step_down();
                return Ok(());
            }
            for (session, msg) in leading.take_unblocked(&state.replica) {
                // Bypass `handle`, which would also wait for later publishes, and forever if the
                // node keeps publishing.
                self.run_request(leading, session, msg, now_ms);
            }
        }
        self.unlock_and_flush(guard, now_ms);
        Ok(())
    }

    /// Starts a new era with this node as the leader.
    ///
    /// Everything committed earlier must be applied, and no proposal may be in flight
    /// ([`ReplicatedGroup::no_proposals_in_flight`]). The caller holds the metadata lock, so that
    /// no queue is created or deleted meanwhile.
    ///
    /// `reachable` returns the reachable nodes, which must reattach before delivery resumes. It is
    /// called under the group lock, so a failed node is either missing from it or removed later by
    /// [`ReplicatedGroup::stop_awaiting`].
    pub fn become_leader(
        &self,
        init: LeaderInit,
        reachable: impl FnOnce() -> BTreeSet<NodeId>,
    ) -> Leader {
        let LeaderInit {
            term,
            mut queues,
            metadata,
            formed,
            lives,
            up,
            end,
            now_ms,
        } = init;
        let mut guard = self.state.lock_for("become_leader");
        let state = &mut *guard;
        self.metadata.fetch_max(metadata, Ordering::AcqRel);
        let moves = &state.moving.known;
        // A queue that the log has removed may have come back in a snapshot.
        state
            .replica
            .queues()
            .for_each(|(id, _)| state.removed.forget(id));
        queues.retain(|(id, _)| !state.removed.contains(*id));
        let known: FxHashSet<QueueId> = queues.iter().map(|(id, _)| *id).collect();
        let mut machine = Machine::lead(self.id, &state.replica, queues, end, now_ms);
        machine.number_from(
            self.first_seq
                .load(Ordering::Acquire)
                .max(moves.first_seq()),
        );
        machine.used_below(QueueId(formed));
        moves.restore_uses(&mut machine);
        for id in state.removed.unconditional() {
            machine.note_unconditional_delete(id);
        }
        let leaving: FxHashMap<QueueId, bool> = state.replica.leaving().collect();
        let mut batch = BatchBuilder::default();
        let mut effects = Effects::default();
        machine.take_over(&mut effects);
        effects.take_journal().for_each(|entry| batch.own(entry));
        // Remove queues that were deleted while no leader could log it. A queue's id is the index
        // of the command that created it, so an id above `metadata` is new, not deleted.
        for (queue, stored) in state.replica.queues() {
            if queue <= QueueId(metadata)
                && !known.contains(&queue)
                && !moves.incoming.contains(&queue)
            {
                batch.remove(queue);
                if self.host.has_queue(queue) {
                    // Another group has the messages.
                    continue;
                }
                if leaving.get(&queue) != Some(&true) {
                    machine.note_unconditional_delete(queue);
                }
                let deleted = &mut state.accounts.deleted;
                deleted.write_off(Reason::Deleted, stored.messages());
            }
        }
        for boot in &lives {
            forget_before(&state.replica, &mut batch, *boot);
        }
        self.actions.lock().clear();
        self.awaits_metadata.store(false, Ordering::Release);
        self.unreadable.store(false, Ordering::Release);
        let era = moves.era(self.era.fetch_add(1, Ordering::AcqRel) + 1);
        let epoch = LeaderEpoch { term, era };
        self.term.store(term.0, Ordering::Release);
        // Always propose a first entry: only its commit proves the leadership, since Raft's role
        // may be stale after a long pause.
        let payload = batch.finish(Some(Arc::clone(&self.gauge)));
        self.actions
            .lock()
            .push_back(Action::Propose(term, payload));
        let mut pending_deletes = FxHashMap::default();
        for (id, is_conditional) in leaving.into_iter().filter(|(id, _)| known.contains(id)) {
            machine.set_conditional_delete(id, is_conditional);
            machine.close_permanently(id);
            pending_deletes.insert(id, PendingDelete::inherited());
        }
        machine.restore_holds(&state.replica, now_ms, &*self.store, &mut effects);
        let mut transactions = LeaderTransactions::new(&state.replica, metadata, now_ms);
        if transactions.outbox.follow(&state.replica) {
            leveret_host::reached("a new leader forwards the parts of a transaction");
            self.host.transactions_changed(self.id);
        }
        if let Some(previous) = &state.leading {
            state
                .accounts
                .absorb(&previous.machine, previous.epoch.term, &state.replica);
        }
        state.leading = Some(Box::new(LeaderState {
            epoch,
            machine,
            effects,
            is_frozen: false,
            began: (now_ms, leveret_host::now()),
            peers: FxHashMap::default(),
            pools: Default::default(),
            fence: None,
            last_step: (0, 0),
            batch: BatchBuilder::default(),
            due_ms: u64::MAX,
            flows: Vec::new(),
            is_held: false,
            proposals: 1,
            window: Default::default(),
            throttle: Default::default(),
            after_batch: Vec::new(),
            after_proposed: Vec::new(),
            leadership_proven: false,
            awaited: reachable().into_iter().collect(),
            until_ms: u64::MAX,
            suspects: Default::default(),
            reads: Default::default(),
            transactions,
            load_due_ms: u64::MAX,
            boots: lives.iter().map(|l| (l.node, Boot(l.boot))).collect(),
            up_sessions: up.into_iter().collect(),
            dropped_consumers: FxHashMap::default(),
            deferred: Vec::new(),
            unadmitted: Vec::new(),
            pending_deletes,
        }));
        self.unlock_and_flush(guard, now_ms);
        self.leader_of(epoch)
    }

    /// Discards the leader state and all queued actions. Sessions resend what is outstanding to the
    /// next leader.
    pub fn step_down(&self) {
        let mut state = self.state.lock();
        self.term.store(0, Ordering::Release);
        self.next_timer_ms.store(u64::MAX, Ordering::Relaxed);
        self.unreadable.store(false, Ordering::Release);
        let mut consuming = Vec::new();
        if let Some(leading) = state.leading.take() {
            if !leading.is_frozen {
                leading.machine.report_pause();
            }
            let leader = self.leader_of(leading.epoch);
            let remote = (leading.peers.iter()).filter(|(session, peer)| {
                session.node != leader.node && !peer.consumers.is_empty()
            });
            consuming.extend(remote.map(|(session, _)| (*session, leader)));
            let state = &mut *state;
            state
                .accounts
                .absorb(&leading.machine, leading.epoch.term, &state.replica);
            self.store.dispose(leading);
            self.host.stepped_down(self.id);
        }
        self.actions.lock().clear();
        drop(state);
        // A session that cannot reach the next leader must not renew its delivery lease here.
        for (session, leader) in consuming {
            self.host
                .send_reply(session, self.id, leader, FromLeader::NotLeading);
        }
    }
}
