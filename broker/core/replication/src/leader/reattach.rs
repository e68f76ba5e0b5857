//! Consumer reattach, and the dropping of sessions whose nodes have failed.
//!
//! A new leader delivers nothing until every reachable node has reattached or a timeout expires.
//! Otherwise it could deliver a message that a consumer on another node still holds.

use std::num::NonZeroU64;

use leveret_bytes::{NodeId, QueueId};
use leveret_queue::Replica;
use rustc_hash::FxHashSet;

use super::ReplicatedGroup;
use super::state::LeaderState;
use crate::protocol::{Claim, FromLeader, SessionId};

impl ReplicatedGroup {
    /// Attaches a session's existing consumers and restores their unacked messages.
    pub(super) fn reattach_consumers(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        claims: Vec<Claim>,
        now_ms: u64,
    ) {
        leveret_host::reached("consumers reattach");
        let queues: FxHashSet<QueueId> = claims.iter().map(|claim| claim.attach.queue).collect();
        for Claim { attach, held } in claims {
            let key = attach.key;
            let queue = attach.queue;
            let Some(slot) = leading.attach(session, &attach, &self.actions, now_ms) else {
                self.send(leading, session, FromLeader::Cancelled { key });
                continue;
            };
            // Record the use again, in case the log that had it was lost.
            leading.is_first_use(&attach);
            let got = leading.machine.claim(
                queue,
                slot,
                &held,
                now_ms,
                &*self.store,
                &mut leading.effects,
            );
            // Both sides number the unacked messages from 1. The session needs the numbers only if
            // some messages could not be restored.
            let lost = got.iter().filter(|number| number.is_none()).count();
            if lost > 0 {
                let count = u32::try_from(lost).unwrap_or(u32::MAX);
                leading.machine.add_lost(queue, slot, count);
                let numbers = got
                    .iter()
                    .map(|number| number.and_then(NonZeroU64::new))
                    .collect();
                self.send(leading, session, FromLeader::Renumbered { key, numbers });
            }
        }
        if !leading.machine.is_armed() {
            // The session reattached after delivery resumed, so dispatch to its consumers now.
            for queue in queues {
                leading
                    .machine
                    .run(queue, now_ms, &*self.store, &mut leading.effects);
            }
        }
    }

    /// Stops waiting for a node that has reattached or is unreachable.
    pub(super) fn stop_awaiting_node(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        node: NodeId,
        now_ms: u64,
    ) {
        if leading.awaited.remove(&node) {
            leading.find_unused_queues();
        }
        self.resume_delivery_if_ready(leading, replica, now_ms);
    }

    /// Starts delivering once the era's first entry is applied and the awaited nodes have
    /// reattached or timed out. Then runs the requests that arrived in the meantime.
    pub(super) fn resume_delivery_if_ready(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        now_ms: u64,
    ) {
        if leading.is_frozen {
            leading.until_ms = u64::MAX;
            return;
        }
        if !leading.machine.is_armed() || !leading.leadership_proven {
            return;
        }
        if !leading.awaited.is_empty() {
            if now_ms < leading.until_ms {
                return;
            }
            let awaited = leading.awaited.iter();
            let names: Vec<String> = awaited.map(|node| self.host.node_name(*node)).collect();
            tracing::warn!(
                group = self.id.0,
                nodes = %names.join(","),
                "nodes did not reattach their consumers to the new leader in time; the messages \
                 that those hold may be redelivered. Check the load of these nodes"
            );
        }
        for publishes in std::mem::take(&mut leading.unadmitted) {
            self.admit_publishes(leading, publishes, None, now_ms);
        }
        self.await_suspects(leading, now_ms);
        leading.resume_rounds();
        leading
            .machine
            .go(now_ms, &*self.store, &mut leading.effects);
        for (session, msg) in std::mem::take(&mut leading.deferred) {
            self.handle(leading, replica, session, msg, now_ms);
        }
        leading.find_unused_queues();
        self.review_holds(leading);
    }

    /// Drops the sessions that match a predicate, and returns them.
    pub(super) fn drop_sessions(
        &self,
        leading: &mut LeaderState,
        now_ms: u64,
        should_drop: impl Fn(&SessionId) -> bool,
    ) -> Vec<SessionId> {
        let sessions: Vec<SessionId> = leading.peers.keys().copied().filter(should_drop).collect();
        for session in &sessions {
            self.drop_session(leading, *session, now_ms);
        }
        sessions
    }

    /// Forgets a session, and requeues the unacked messages of its consumers.
    pub(super) fn drop_session(&self, leading: &mut LeaderState, session: SessionId, now_ms: u64) {
        // Drop its pending requests: replies have no receiver, and a delivery would have no holder.
        leading.deferred.retain(|(owner, _)| *owner != session);
        leading.suspects.forget(session);
        leading.reads.forget(session);
        leading.transactions.forget(session);
        self.review_holds(leading);
        leading
            .unadmitted
            .retain(|waiting| waiting.session != session);
        leading.after_batch.retain(|(owner, _)| *owner != session);
        leading
            .after_proposed
            .retain(|(_, owner, _)| *owner != session);
        for pending in leading.pending_deletes.values_mut() {
            pending.waiting.retain(|(owner, _)| *owner != session);
        }
        // Deliveries blocked on the lease would arrive after other consumers got the same messages.
        self.actions.lock().retain(|action| !action.is_for(session));
        let Some(peer) = leading.peers.remove(&session) else {
            return;
        };
        if peer.is_reattached {
            let queues = peer.consumers.values().map(|c| c.queue).collect();
            leading.dropped_consumers.insert(session, queues);
        }
        // Close all links first, so that one consumer's requeued messages do not go to another of
        // the same session.
        for consumer in peer.consumers.values() {
            consumer.link.close();
        }
        for removed in peer.consumers.into_values() {
            leading.machine.give_up(
                removed.queue,
                removed.slot,
                now_ms,
                &*self.store,
                &mut leading.effects,
            );
        }
    }
}
