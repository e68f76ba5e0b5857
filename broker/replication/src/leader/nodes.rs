//! Calls from the node: metadata changes, timers, and nodes that start or fail.

use std::sync::atomic::Ordering;

use leveret_queue::{QueueId, Settings};

use super::MirrorGroup;
use super::leading::{Leading, forget_before};
use crate::message::{FromLeader, SessionId};

impl MirrorGroup {
    /// Adds a queue that was created in the metadata.
    pub fn create(&self, id: QueueId, settings: Settings, now_ms: u64) {
        let mut guard = self.state.lock();
        if guard.replica.queue(id).is_some() && guard.leading.is_some() {
            // A previous leader has already served this queue. Start a new era, which loads the
            // queue from the replica.
            drop(guard);
            return self.step_down();
        }
        if let Some(leading) = guard.leading.as_mut() {
            leading.machine.create(id, settings, now_ms);
        }
        self.finish(guard, now_ms);
    }

    /// Applies a queue's changed settings.
    pub fn update(&self, id: QueueId, settings: Settings, now_ms: u64) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            leading.machine.update(id, settings, now_ms);
        }
        self.finish(guard, now_ms);
    }

    /// Removes a queue that was deleted from the metadata.
    pub fn remove(&self, id: QueueId) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            let gone = leading.machine.remove(id, &*self.store);
            for peer in leading.peers.values_mut() {
                peer.consumers.retain(|_, c| c.queue != id);
            }
            if gone.is_some() || state.replica.queue(id).is_some() {
                // Collect first, so that the queue's earlier settles and publishes precede the
                // removal in the log.
                self.collect(leading, 0);
                leading.batch.remove(id);
                leading.hurry();
            }
        }
        self.finish(guard, 0);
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
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.go_on_with_deferred(leading, now_ms);
            self.go_if_ready(leading, &state.replica, now_ms);
            let effects = &mut leading.effects;
            leading
                .machine
                .tick(now_ms, TIMERS_MAX, &*self.store, effects);
        }
        self.finish(guard, now_ms);
    }

    /// Records the metadata's applied index, and resumes the sessions that waited for a new queue.
    pub fn metadata_applied(&self, index: u64, now_ms: u64) {
        self.metadata.fetch_max(index, Ordering::SeqCst);
        if !self.waits.load(Ordering::SeqCst) {
            return;
        }
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.waits.store(false, Ordering::SeqCst);
            if !self.go_on(leading, &state.replica, now_ms) {
                drop(guard);
                return self.step_down();
            }
        }
        self.finish(guard, now_ms);
    }

    /// Handles a node's restart: requeues what its earlier sessions held, and forgets their batch
    /// numbers.
    pub fn node_up(&self, life: SessionId, now_ms: u64) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.release_where(leading, now_ms, |session| {
                session.node == life.node && session.incarnation < life.incarnation
            });
            forget_before(&state.replica, &mut leading.batch, life);
            leading.hold(now_ms);
            leading.begins(life);
        }
        self.finish(guard, now_ms);
    }

    /// Sets the sessions whose nodes are not marked down. Queues that only other sessions consumed
    /// from become unused.
    pub fn nodes_up(&self, up: Vec<SessionId>, now_ms: u64) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            leading.up = up.into_iter().collect();
            let up = &leading.up;
            leading.away.retain(|session, _| up.contains(session));
            leading.look_for_left();
        }
        self.finish(guard, now_ms);
    }

    /// Stops waiting for an unreachable node to reattach.
    pub fn not_awaited(&self, node: u64, now_ms: u64) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            self.await_no_more(leading, &state.replica, node, now_ms);
        }
        self.finish(guard, now_ms);
    }

    /// Drops the sessions of a node that is unreachable while a majority is reachable, and requeues
    /// their unacked messages.
    ///
    /// Its auto-delete and expiring queues stay until the node is marked down
    /// ([`MirrorGroup::nodes_up`]) or has reattached.
    pub fn node_down(&self, node: u64, now_ms: u64) {
        let mut guard = self.state.lock();
        if let Some(leading) = guard.leading.as_mut() {
            let released = self.release_where(leading, now_ms, |session| session.node == node);
            for session in released {
                // The session must reattach when the node is reachable again.
                self.tell(leading, session, FromLeader::NotLeading);
            }
        }
        self.finish(guard, now_ms);
    }

    pub(super) fn release_where(
        &self,
        leading: &mut Leading,
        now_ms: u64,
        over: impl Fn(&SessionId) -> bool,
    ) -> Vec<SessionId> {
        let sessions: Vec<SessionId> = leading.peers.keys().copied().filter(over).collect();
        for session in &sessions {
            self.release_all(leading, *session, now_ms);
        }
        sessions
    }

    pub(super) fn release_all(&self, leading: &mut Leading, session: SessionId, now_ms: u64) {
        // Drop its pending requests: replies have no receiver, and a delivery would have no holder.
        leading.deferred.retain(|(who, _)| *who != session);
        leading.thens.retain(|(who, _)| *who != session);
        leading.committing.retain(|(_, who, _)| *who != session);
        for leaving in leading.leaving.values_mut() {
            leaving.waiting.retain(|(who, _)| *who != session);
        }
        // Deliveries blocked on the lease would arrive after other consumers got the same messages.
        self.out.lock().retain(|done| !done.is_for(session));
        let Some(peer) = leading.peers.remove(&session) else {
            return;
        };
        if peer.has_claimed {
            let queues = peer.consumers.values().map(|c| c.queue).collect();
            leading.away.insert(session, queues);
        }
        // Close all links first, so that one consumer's requeued messages do not go to another of
        // the same session.
        for going in peer.consumers.values() {
            going.link.close();
        }
        for gone in peer.consumers.into_values() {
            leading.machine.give_up(
                gone.queue,
                gone.slot,
                now_ms,
                &*self.store,
                &mut leading.effects,
            );
        }
    }
}
