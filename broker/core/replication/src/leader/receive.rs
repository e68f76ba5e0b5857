//! Intake of session messages at the leader: checks the era, holds messages back where necessary,
//! and tracks the progress of each reattach.

use std::sync::atomic::Ordering;

use leveret_bytes::QueueId;
use leveret_host::blocking::{LONG_BYTES, run_blocking};
use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, EntryBuilder, Replica};

use super::state::LeaderState;
use super::{LeaderEpoch, ReplicatedGroup};
use crate::protocol::{BatchContent, FromLeader, SessionId, ToLeader};
use crate::session::Leader;

/// The size of a copy that takes about as long as a message's settles or claims.
fn settled_bytes(msg: &ToLeader) -> usize {
    const BYTES_PER_MESSAGE: usize = 128;
    let messages: usize = match msg {
        ToLeader::Batch { settles, .. } | ToLeader::EarlyAcks { acks: settles } => {
            let ranges = settles.iter().flat_map(|settle| &settle.ranges);
            ranges.map(|range| range.count as usize).sum()
        }
        ToLeader::Reattach { claims, .. } => claims.iter().map(|claim| claim.held.len()).sum(),
        _ => 0,
    };
    messages.saturating_mul(BYTES_PER_MESSAGE)
}

impl ReplicatedGroup {
    /// Handles a message that a local or remote session addressed to `leader`.
    pub fn receive(&self, session: SessionId, leader: Leader, msg: ToLeader, now_ms: u64) {
        let bytes = match &msg {
            ToLeader::Batch { content, .. } => content.encoded_len(),
            _ => 0,
        };
        run_blocking(bytes.max(settled_bytes(&msg)), || {
            let mut msg = msg;
            if let ToLeader::Batch { content, .. } = &mut msg
                && let BatchContent::Publishes(entry) = content
                && bytes >= LONG_BYTES
                && !EntryBuilder::is_one_large_message(entry)
            {
                // Copy a large entry here, so that the copy is not made under the group lock.
                *entry = entry.to_vec().into();
            }
            self.receive_inline(session, leader, msg, now_ms);
        });
    }

    fn receive_inline(&self, session: SessionId, leader: Leader, msg: ToLeader, now_ms: u64) {
        let mut guard = match msg {
            ToLeader::Batch { .. } | ToLeader::EarlyAcks { .. } => {
                self.state.lock_for("publish_and_settle")
            }
            ToLeader::Reattach { .. } => self.state.lock_for("reattach"),
            ToLeader::Release { .. } => self.state.lock_for("requeue"),
            ToLeader::Get { queue, .. }
            | ToLeader::Backlog { queue, .. }
            | ToLeader::GetOrBacklog { queue, .. } => self.state.lock_queue("get", queue),
            ToLeader::Purge { queue, .. } => self.state.lock_queue("purge", queue),
            _ => self.state.lock_for("deliver"),
        };
        let state = &mut *guard;
        let epoch = LeaderEpoch {
            term: leader.term,
            era: leader.era,
        };
        let Some(leading) = state.leading.as_mut().filter(|l| l.epoch == epoch) else {
            drop(guard);
            // The session ignores this reply if it already follows another leader.
            self.host
                .send_reply(session, self.id, leader, FromLeader::NotLeading);
            return;
        };
        if !self.accept(leading, &state.replica, session, msg, now_ms) {
            drop(guard);
            return self.step_down();
        }
        self.unlock_and_flush(guard, now_ms);
    }

    /// Handles a session's message, or holds it back together with all that follow it.
    ///
    /// A message is held back while it names a queue that the local metadata lacks, or follows a
    /// reattach whose messages are being read.
    /// Returns `false` if the leader must step down and start a new era.
    pub(super) fn accept(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        session: SessionId,
        msg: ToLeader,
        now_ms: u64,
    ) -> bool {
        if leading.ignores(&msg) {
            return true;
        }
        if leading.is_stale(session) {
            // The sender has restarted since, and the replica may have forgotten which of its
            // batches were applied.
            return true;
        }
        let is_reattach = matches!(msg, ToLeader::Reattach { .. });
        if is_reattach {
            // A known session reattaches after a reconnect, and resends everything outstanding.
            let known = leading.peers.get(&session);
            if known.is_some_and(|peer| !peer.consumers.is_empty()) {
                // Releasing its consumers would hand their unacked messages or their active role to
                // others. A new era lets every session reattach first.
                tracing::debug!(
                    group = self.id.0,
                    peer = %self.host.node_name(session.node),
                    "a node reattaches its consumers again; resetting the leader state"
                );
                return false;
            }
            let is_known = known.is_some();
            self.drop_session(leading, session, now_ms);
            if is_known {
                // The reattach lists its consumers, including those still attaching.
                leading.dropped_consumers.remove(&session);
            }
        }
        match leading.peers.get_mut(&session) {
            Some(peer) if !peer.held_back.is_empty() || peer.awaits_slice() => {
                peer.held_back.push_back(msg);
                return true;
            }
            Some(_) => {}
            None if is_reattach => {}
            None => {
                // The session was dropped as unreachable and its unacked messages were requeued. It
                // must reattach.
                self.send(leading, session, FromLeader::NotLeading);
                return true;
            }
        }
        if !self.load_settled(leading, session, &msg, now_ms) {
            let peer = leading.peers.entry(session).or_default();
            peer.held_back.push_back(msg);
            return true;
        }
        if self.names_unknown_queue(&msg) {
            self.awaits_metadata.store(true, Ordering::SeqCst);
            // Check again: the metadata may have advanced before the flag was set.
            if self.names_unknown_queue(&msg) {
                let peer = leading.peers.entry(session).or_default();
                peer.held_back.push_back(msg);
                return true;
            }
        }
        let is_request = !matches!(
            msg,
            ToLeader::Reattach { .. } | ToLeader::Batch { .. } | ToLeader::EarlyAcks { .. }
        );
        let is_flow_control = matches!(
            msg,
            ToLeader::Credit { .. } | ToLeader::Grant { .. } | ToLeader::WindowFull { .. }
        );
        if is_request && !is_flow_control && !leading.batch.is_empty() {
            // The reply may wait for held acks, and a consumer that ends may be on a node that stops.
            leading.propose_soon(now_ms);
        }
        self.handle(leading, replica, session, msg, now_ms);
        if !is_reattach || self.load_unacked(leading, session, now_ms) {
            self.advance_reattach(leading, replica, session, is_request, now_ms);
        }
        true
    }

    /// Completes the steps of a session's reattach for which everything has arrived. `is_request`
    /// says that one of its requests has just been handled.
    pub(super) fn advance_reattach(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        session: SessionId,
        is_request: bool,
        now_ms: u64,
    ) {
        // A reattach is complete only when the resent batches have arrived. Until then the leader
        // could redeliver messages that those batches settle.
        let complete = leading.peers.get_mut(&session);
        let Some(peer) = complete.filter(|peer| peer.received >= peer.last) else {
            return;
        };
        peer.asked = peer.asked.saturating_sub(u32::from(is_request));
        // The resent requests must arrive too, or a queue that a client is about to consume from
        // would count as unused.
        let has_all_requests = peer.asked == 0;
        if let Some(claims) = peer.claims.take() {
            if !self.reattach_slice(leading, session, claims, now_ms) {
                return;
            }
            let peer = leading.peers.get_mut(&session);
            let credit = peer.map(|peer| std::mem::take(&mut peer.early_credit));
            for (key, bytes) in credit.unwrap_or_default() {
                self.run_request(leading, session, ToLeader::Credit { key, bytes }, now_ms);
            }
        }
        let peer = leading.peers.get_mut(&session).filter(|_| has_all_requests);
        let is_new = peer.is_some_and(|peer| !std::mem::replace(&mut peer.is_reattached, true));
        if is_new {
            leading.dropped_consumers.remove(&session);
            leading.find_unused_queues();
        }
        if has_all_requests {
            self.stop_awaiting_node(leading, replica, session.node, now_ms);
        }
    }

    /// Retries the held-back messages of all sessions. Returns `false` if the leader must step down
    /// and start a new era.
    pub(super) fn retry_held_back(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        now_ms: u64,
    ) -> bool {
        let sessions: Vec<SessionId> = leading
            .peers
            .iter()
            .filter(|(_, peer)| !peer.held_back.is_empty())
            .map(|(session, _)| *session)
            .collect();
        for session in sessions {
            let waited = leading.peers.get_mut(&session);
            let waited = waited.map(|peer| std::mem::take(&mut peer.held_back));
            for msg in waited.unwrap_or_default() {
                if !self.accept(leading, replica, session, msg, now_ms) {
                    return false;
                }
            }
        }
        true
    }

    /// Whether the message names a queue that the local metadata does not have yet. A queue's id is
    /// the index of the metadata command that created it.
    pub(super) fn names_unknown_queue(&self, msg: &ToLeader) -> bool {
        let known = QueueId(self.metadata.load(Ordering::SeqCst));
        match msg {
            ToLeader::Reattach { claims, .. } => {
                claims.iter().any(|claim| claim.attach.queue > known)
            }
            ToLeader::Batch {
                content, settles, ..
            } => {
                settles.iter().any(|settle| settle.queue > known)
                    || content.only_queue().is_some_and(|queue| queue > known)
                    || content.publishes().is_some_and(|entry| {
                        EntryReader::new(&EntryBuf::shared(entry.clone()))
                            .is_ok_and(|reader| reader.queues().any(|(id, _)| id > known))
                    })
            }
            ToLeader::EarlyAcks { acks } => acks.iter().any(|ack| ack.queue > known),
            ToLeader::Attach { attach, .. } => attach.queue > known,
            ToLeader::Get { queue, .. }
            | ToLeader::Backlog { queue, .. }
            | ToLeader::GetOrBacklog { queue, .. }
            | ToLeader::Purge { queue, .. }
            | ToLeader::Counts { queue, .. }
            | ToLeader::StreamQuery { queue, .. }
            | ToLeader::Delete { queue, .. }
            | ToLeader::DeadLettered { queue, .. } => *queue > known,
            ToLeader::Cancel { .. }
            | ToLeader::StopDeliveries { .. }
            | ToLeader::Report { .. }
            | ToLeader::LeaseProbe { .. }
            | ToLeader::Release { .. }
            | ToLeader::Credit { .. }
            | ToLeader::Grant { .. }
            | ToLeader::WindowFull { .. }
            | ToLeader::ShareWindow { .. }
            | ToLeader::Replayed { .. }
            | ToLeader::Deactivated { .. }
            | ToLeader::Outcome { .. }
            | ToLeader::SettleStream { .. } => false,
        }
    }
}
