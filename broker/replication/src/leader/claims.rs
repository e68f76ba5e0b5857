//! Intake of session messages at the leader: reattach, ordering, and holding messages back.
//!
//! A new leader delivers nothing until every reachable node has reattached or a timeout expires.
//! Otherwise it could deliver a message that a consumer on another node still holds.

use std::sync::atomic::Ordering;

use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, Replica};

use super::leading::Leading;
use super::{LeaderEpoch, MirrorGroup};
use crate::blocking::{LONG_BYTES, aside};
use crate::message::{FromLeader, SessionId, ToLeader};
use crate::session::Leader;

impl MirrorGroup {
    /// Handles a message that a local or remote session addressed to `leader`.
    pub fn receive(&self, session: SessionId, leader: Leader, up: ToLeader, now_ms: u64) {
        let bytes = match &up {
            ToLeader::Batch { entry, .. } => entry.len(),
            _ => 0,
        };
        aside(bytes, || {
            let mut up = up;
            if let ToLeader::Batch { entry, .. } = &mut up
                && bytes >= LONG_BYTES
            {
                // Copy a large entry here, so that the copy is not made under the group lock.
                *entry = entry.to_vec().into();
            }
            self.receive_here(session, leader, up, now_ms);
        });
    }

    fn receive_here(&self, session: SessionId, leader: Leader, up: ToLeader, now_ms: u64) {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let reign = LeaderEpoch {
            term: leader.term,
            era: leader.era,
        };
        let Some(leading) = state.leading.as_mut().filter(|l| l.reign == reign) else {
            drop(guard);
            // The session ignores this reply if it already follows another leader.
            self.surroundings
                .tell(session, self.id, leader, FromLeader::NotLeading);
            return;
        };
        if !self.take(leading, &state.replica, session, up, now_ms) {
            drop(guard);
            return self.step_down();
        }
        self.finish(guard, now_ms);
    }

    /// Handles a session's message, or holds it back together with all that follow it.
    ///
    /// A message is held back while it names a queue that the local metadata lacks, or publishes to
    /// a queue with a pending `if-empty` delete. Returns `false` if the leader must step down and
    /// start a new era.
    pub(super) fn take(
        &self,
        leading: &mut Leading,
        replica: &Replica,
        session: SessionId,
        up: ToLeader,
        now_ms: u64,
    ) -> bool {
        if leading.is_over(session) {
            // The sender has restarted since, and the replica may have forgotten which of its
            // batches were applied.
            return true;
        }
        let is_claim = matches!(up, ToLeader::Claim { .. });
        if is_claim {
            // A known session reattaches after a reconnect, and resends everything outstanding.
            let known = leading.peers.get(&session);
            if known.is_some_and(|peer| !peer.consumers.is_empty()) {
                // Releasing its consumers would hand their unacked messages or their active role to
                // others. A new era lets every session reattach first.
                tracing::info!(group = self.id, ?session, "claims again; beginning anew");
                return false;
            }
            let is_known = known.is_some();
            self.release_all(leading, session, now_ms);
            if is_known {
                // The reattach lists its consumers, including those still attaching.
                leading.away.remove(&session);
            }
        }
        match leading.peers.get_mut(&session) {
            Some(peer) if !peer.held_back.is_empty() => {
                peer.held_back.push_back(up);
                return true;
            }
            Some(_) => {}
            None if is_claim => {}
            None => {
                // The session was dropped as unreachable and its unacked messages were requeued. It
                // must reattach.
                self.tell(leading, session, FromLeader::NotLeading);
                return true;
            }
        }
        if leading.fills_leaving(&up) {
            let peer = leading.peers.entry(session).or_default();
            peer.held_back.push_back(up);
            return true;
        }
        if self.names_unknown(&up) {
            self.waits.store(true, Ordering::SeqCst);
            // Check again: the metadata may have advanced before the flag was set.
            if self.names_unknown(&up) {
                let peer = leading.peers.entry(session).or_default();
                peer.held_back.push_back(up);
                return true;
            }
        }
        let is_request = !matches!(up, ToLeader::Claim { .. } | ToLeader::Batch { .. });
        self.handle(leading, replica, session, up, now_ms);
        // A reattach is complete only when the resent batches have arrived. Until then the leader
        // could redeliver messages that those batches settle.
        let complete = leading.peers.get_mut(&session);
        let Some(peer) = complete.filter(|peer| peer.received >= peer.last) else {
            return true;
        };
        peer.asked = peer.asked.saturating_sub(u32::from(is_request));
        // The resent requests must arrive too, or a queue that a client is about to consume from
        // would count as unused.
        let has_asked = peer.asked == 0;
        let is_new = has_asked && !std::mem::replace(&mut peer.has_claimed, true);
        if let Some(claims) = peer.claims.take() {
            self.claim(leading, session, claims, now_ms);
        }
        if is_new {
            leading.away.remove(&session);
            leading.look_for_left();
        }
        if has_asked {
            self.await_no_more(leading, replica, session.node, now_ms);
        }
        true
    }

    /// Stops waiting for a node that has reattached or is unreachable.
    pub(super) fn await_no_more(
        &self,
        leading: &mut Leading,
        replica: &Replica,
        node: u64,
        now_ms: u64,
    ) {
        if leading.awaited.remove(&node) {
            leading.look_for_left();
        }
        self.go_if_ready(leading, replica, now_ms);
    }

    /// Retries the held-back messages of all sessions. Returns `false` if the leader must step down
    /// and start a new era.
    pub(super) fn go_on(&self, leading: &mut Leading, replica: &Replica, now_ms: u64) -> bool {
        let sessions: Vec<SessionId> = leading
            .peers
            .iter()
            .filter(|(_, peer)| !peer.held_back.is_empty())
            .map(|(session, _)| *session)
            .collect();
        for session in sessions {
            let waited = leading.peers.get_mut(&session);
            let waited = waited.map(|peer| std::mem::take(&mut peer.held_back));
            for up in waited.unwrap_or_default() {
                if !self.take(leading, replica, session, up, now_ms) {
                    return false;
                }
            }
        }
        true
    }

    /// Whether the message names a queue that the local metadata does not have yet. A queue's id is
    /// the index of the metadata command that created it.
    pub(super) fn names_unknown(&self, up: &ToLeader) -> bool {
        let known = self.metadata.load(Ordering::SeqCst);
        match up {
            ToLeader::Claim { claims, .. } => claims.iter().any(|claim| claim.attach.queue > known),
            ToLeader::Batch { entry, settles, .. } => {
                settles.iter().any(|settle| settle.queue > known)
                    || (!entry.is_empty()
                        && EntryReader::new(&EntryBuf::shared(entry.clone()))
                            .is_ok_and(|r| r.queues().any(|(id, _)| id > known)))
            }
            ToLeader::Attach { attach, .. } => attach.queue > known,
            ToLeader::Get { queue, .. }
            | ToLeader::Purge { queue, .. }
            | ToLeader::Counts { queue, .. }
            | ToLeader::Delete { queue, .. }
            | ToLeader::DeadLettered { queue, .. } => *queue > known,
            ToLeader::Cancel { .. }
            | ToLeader::Release { .. }
            | ToLeader::Credit { .. }
            | ToLeader::Grant { .. }
            | ToLeader::Share { .. }
            | ToLeader::Read { .. } => false,
        }
    }

    pub(super) fn go_if_ready(&self, leading: &mut Leading, replica: &Replica, now_ms: u64) {
        if !leading.machine.is_armed() || !leading.proven {
            return;
        }
        if !leading.awaited.is_empty() {
            if now_ms < leading.until_ms {
                return;
            }
            let nodes = &leading.awaited;
            tracing::warn!(
                group = self.id,
                ?nodes,
                "goes without the claims of nodes that are up"
            );
        }
        leading
            .machine
            .go(now_ms, &*self.store, &mut leading.effects);
        for (session, up) in std::mem::take(&mut leading.deferred) {
            self.handle(leading, replica, session, up, now_ms);
        }
        leading.look_for_left();
    }
}
