//! Executes the requests of a session that concern one of its consumers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_bytes::QueueId;
use leveret_queue::{ConsumerSlot, Effects, Machine};

use super::ReplicatedGroup;
use super::link::session_limiter;
use super::state::LeaderState;
use crate::protocol::{Attach, ConsumerEvent, ConsumerKey, FromLeader, SessionId};

impl LeaderState {
    /// Calls the queue machine for a session's consumer, unless the consumer is gone.
    pub(super) fn with_consumer(
        &mut self,
        session: SessionId,
        key: ConsumerKey,
        call: impl FnOnce(&mut Machine, QueueId, ConsumerSlot, &mut Effects),
    ) {
        if let Some((queue, slot)) = self.consumer(session, key) {
            call(&mut self.machine, queue, slot, &mut self.effects);
        }
    }

    /// Puts a consumer under its channel's shared prefetch window.
    pub(super) fn share_window(&mut self, session: SessionId, key: ConsumerKey) {
        let peer = self.peers.get(&session);
        if let Some(shared) = peer.and_then(|peer| peer.consumers.get(&key)) {
            let window = session_limiter(&shared.link);
            self.machine
                .share_window(shared.queue, shared.slot, &window);
        }
    }
}

impl ReplicatedGroup {
    /// Attaches a new consumer, answers the request, and starts the deliveries.
    pub(super) fn attach_consumer(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        request: u64,
        attach: &Attach,
        now_ms: u64,
    ) {
        let store = &*self.store;
        let is_admitted = (attach.membership.as_ref())
            .is_none_or(|member| leading.machine.admits_member(attach.queue, member));
        let slot = is_admitted
            .then(|| leading.attach(session, attach, &self.actions, now_ms))
            .flatten();
        let stream_start = slot.and_then(|slot| {
            let effects = &mut leading.effects;
            leading
                .machine
                .goes_on_with(attach.queue, slot, now_ms, store, effects)
        });
        let reply = FromLeader::Attached {
            request,
            is_accepted: slot.is_some(),
            stream_start,
        };
        if leading.machine.queue(attach.queue).is_none() {
            self.send(leading, session, FromLeader::Ended { request });
        } else if slot.is_some() {
            self.send(leading, session, reply);
        } else {
            // The exclusive consumer may have left under a later leader.
            self.answer_read(leading, session, reply);
        }
        let effects = &mut leading.effects;
        leading.machine.run(attach.queue, now_ms, store, effects);
    }

    /// Removes a consumer, and requeues its unacked messages.
    pub(super) fn release_consumer(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        key: ConsumerKey,
        now_ms: u64,
    ) {
        let peer = leading.peers.get_mut(&session);
        if let Some(gone) = peer.and_then(|peer| peer.consumers.remove(&key)) {
            let effects = &mut leading.effects;
            leading
                .machine
                .release(gone.queue, gone.slot, now_ms, &*self.store, effects);
        }
    }

    /// Lets a consumer receive `bytes` more of deliveries.
    pub(super) fn add_credit(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        key: ConsumerKey,
        bytes: u32,
        now_ms: u64,
    ) {
        let store = &*self.store;
        let Some(peer) = leading.peers.get_mut(&session) else {
            return;
        };
        let Some(link) = peer.consumers.get(&key).map(|c| Arc::clone(&c.link)) else {
            if peer.early_credit.len() < peer.claims.as_ref().map_or(0, Vec::len) {
                peer.early_credit.push((key, bytes));
            }
            return;
        };
        link.credit.fetch_add(i64::from(bytes), Ordering::AcqRel);
        if let Some(pool) = &link.pool {
            let round_trip = || self.host.round_trip(session.node);
            pool.measure(bytes as usize, store.memory_budget(), round_trip);
        }
        link.refund(bytes as usize);
        // The consumers that wait for the pool go first.
        leading.resume_pooled(store, now_ms);
        let waiter = link.waiter.lock().take();
        if let Some(waiter) = waiter {
            let effects = &mut leading.effects;
            leading.machine.resume(waiter, now_ms, store, effects);
        }
    }

    /// Gives a consumer prefetch slots, and returns the unused ones to its session.
    pub(super) fn grant(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        key: ConsumerKey,
        slots: u32,
        now_ms: u64,
    ) {
        let Some((queue, slot)) = leading.consumer(session, key) else {
            return;
        };
        let (machine, effects) = (&mut leading.machine, &mut leading.effects);
        let slots = machine.grant(queue, slot, slots, now_ms, &*self.store, effects);
        if slots > 0 {
            self.send(leading, session, FromLeader::SlotsUnused { key, slots });
        }
    }

    /// Passes an event that a consumer's node has observed to the queue machine.
    pub(super) fn apply_report(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        key: ConsumerKey,
        event: ConsumerEvent,
        now_ms: u64,
    ) {
        let Some((queue, slot)) = leading.consumer(session, key) else {
            return;
        };
        let (machine, effects) = (&mut leading.machine, &mut leading.effects);
        let store = &*self.store;
        match event {
            ConsumerEvent::Unsent { first } => machine.mark_unsent(queue, slot, first),
            ConsumerEvent::Detached => machine.mark_detached(queue, slot),
            ConsumerEvent::Late { timeout_ms } => {
                machine.set_late(queue, slot, Some(timeout_ms), now_ms, store, effects);
            }
            ConsumerEvent::Responded => machine.set_late(queue, slot, None, now_ms, store, effects),
            ConsumerEvent::Lost { count } => machine.add_lost(queue, slot, count),
            ConsumerEvent::LostSettled { count } => {
                machine.settle_lost(queue, slot, count, now_ms, store, effects);
            }
        }
    }
}
