//! Calls from the node: metadata changes, timers, and nodes that start or fail.

use std::sync::atomic::Ordering;

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::Settings;

use super::ReplicatedGroup;
use super::state::forget_before;
use crate::protocol::{FromLeader, SessionId};

impl ReplicatedGroup {
    /// Adds a queue that was created in the metadata.
    pub fn create(&self, id: QueueId, settings: Settings, now_ms: u64) {
        let mut guard = self.state.lock();
        if guard.removed.contains(id) {
            return;
        }
        if guard.replica.queue(id).is_some() && guard.leading.is_some() {
            // A previous leader has already served this queue. Start a new era, which loads the
            // queue from the replica.
            drop(guard);
            return self.step_down();
        }
        if let Some(leading) = guard.leading.as_mut() {
            leading.machine.create(id, settings, now_ms);
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Applies a queue's changed settings.
    pub fn update(&self, id: QueueId, settings: Settings, now_ms: u64) {
        let mut guard = self.state.lock_queue("policy", id);
        if let Some(leading) = guard.leading.as_mut() {
            leading.machine.update(id, settings, now_ms);
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Removes a queue that was deleted from the metadata.
    pub fn remove(&self, id: QueueId, now_ms: u64) {
        let mut guard = self.state.lock_queue("delete", id);
        let state = &mut *guard;
        state.accounts.remove(id);
        if let Some(leading) = state.leading.as_mut() {
            leading.forget_consumers(id);
            let removed = leading.machine.remove(id, &*self.store);
            if removed.is_some() || state.replica.queue(id).is_some() {
                // Collect first, so that the queue's earlier settles and publishes precede the
                // removal in the log.
                self.collect_effects(leading, now_ms);
                leading.batch.remove(id);
                // No client waits for this entry, whose fsync would delay the next delete.
                leading.propose_soon(now_ms);
            }
        }
        self.unlock_and_flush(guard, 0);
    }

    /// Whether a queue is unused. Returns `false` if this node cannot tell.
    pub fn is_unused(&self, id: QueueId) -> bool {
        let state = self.state.lock();
        let leading = state.leading.as_ref().filter(|l| !l.machine.is_armed());
        leading.is_some_and(|l| l.machine.is_unused(id) && !l.may_be_consumed(id))
    }

    /// Runs due timers and deferred requests, and resumes delivery if the reattach timeout has
    /// expired.
    pub fn tick(&self, now_ms: u64) {
        /// Limit on queues handled per call, so that other threads get the lock.
        const TIMERS_MAX: usize = 256;
        let mut guard = self.state.lock_for("timers");
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            if !self.continue_loading(leading, &state.replica, now_ms) {
                drop(guard);
                return self.step_down();
            }
            self.run_deferred(leading, now_ms);
            self.resume_delivery_if_ready(leading, &state.replica, now_ms);
            self.review_suspects(leading, now_ms);
            if !leading.is_backlogged() {
                let (machine, effects) = (&mut leading.machine, &mut leading.effects);
                machine.tick(now_ms, TIMERS_MAX, &*self.store, effects);
            }
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Records the metadata's applied index, and resumes the sessions that waited for a new queue.
    pub fn metadata_applied(&self, index: u64, now_ms: u64) {
        self.metadata.fetch_max(index, Ordering::SeqCst);
        if !self.awaits_metadata.load(Ordering::SeqCst) {
            return;
        }
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.awaits_metadata.store(false, Ordering::SeqCst);
            if !self.retry_held_back(leading, &state.replica, now_ms) {
                drop(guard);
                return self.step_down();
            }
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Handles a node's restart: requeues what its earlier sessions held, and forgets their batch
    /// numbers.
    pub fn node_up(&self, process: SessionId, now_ms: u64) {
        let mut guard = self.state.lock_for("requeue");
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.drop_sessions(leading, now_ms, |session| {
                session.node == process.node && session.boot < process.boot
            });
            forget_before(&state.replica, &mut leading.batch, process);
            leading.propose_soon(now_ms);
            leading.note_boot(process);
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Sets the sessions whose nodes are not marked down. Queues that only other sessions consumed
    /// from become unused.
    pub fn nodes_up(&self, up: Vec<SessionId>, now_ms: u64) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            leading.up_sessions = up.into_iter().collect();
            let up = &leading.up_sessions;
            leading
                .dropped_consumers
                .retain(|session, _| up.contains(session));
            leading.find_unused_queues();
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Stops waiting for an unreachable node to reattach.
    pub fn stop_awaiting(&self, node: NodeId, now_ms: u64) {
        let mut guard = self.state.lock_for("reattach");
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.stop_awaiting_node(leading, &state.replica, node, now_ms);
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Drops the sessions of a node that is unreachable while a majority is reachable, and requeues
    /// their unacked messages.
    ///
    /// Its auto-delete and expiring queues stay until the node is marked down
    /// ([`ReplicatedGroup::nodes_up`]) or has reattached.
    pub fn node_down(&self, node: NodeId, now_ms: u64) {
        let mut guard = self.state.lock_for("requeue");
        if let Some(leading) = guard.leading.as_mut() {
            let released = self.drop_sessions(leading, now_ms, |session| session.node == node);
            for session in released {
                // The session must reattach when the node is reachable again.
                self.send(leading, session, FromLeader::NotLeading);
            }
        }
        self.unlock_and_flush(guard, now_ms);
    }
}
