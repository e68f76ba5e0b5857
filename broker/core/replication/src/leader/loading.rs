//! Reads the messages that a reattach names, and restores them to their consumers, in slices and
//! without waiting for the disk.
//!
//! A new leader has only the positions of its messages. It needs their sizes to restore a consumer's
//! unacked messages, and to apply a resent settle. Until it has read them, the session's later
//! messages are held back and the group's timer continues the work.

use leveret_queue::{Replica, Seq};

use super::state::{LeaderState, PeerSession};
use super::{REATTACH_TIMEOUT_MS, ReplicatedGroup};
use crate::protocol::{Claim, SessionId, ToLeader};

/// The unacked messages after which a slice reattaches no further consumer.
const CLAIMED_MAX: usize = 8192;
/// The same in the simulation, whose consumers hold few messages.
const SIMULATED_CLAIMED_MAX: usize = 4;

impl PeerSession {
    /// Whether the group's timer continues the reattach. Further messages are held back meanwhile.
    pub(super) fn awaits_slice(&self) -> bool {
        self.is_attaching || !self.loading.is_empty()
    }
}

impl ReplicatedGroup {
    /// Reattaches the next consumers of a session, and returns whether none is left. A session for
    /// which the deliveries do not wait takes one slice, or its messages would go to others.
    pub(super) fn reattach_slice(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        mut claims: Vec<Claim>,
        now_ms: u64,
    ) -> bool {
        let is_awaited = leading.machine.is_armed() && leading.awaited.contains(&session.node);
        let mut budget = if leveret_host::is_simulated() {
            SIMULATED_CLAIMED_MAX
        } else {
            CLAIMED_MAX
        };
        let last = claims.iter().position(|claim| {
            budget = budget.saturating_sub(claim.held.len());
            is_awaited && budget == 0
        });
        let rest = claims.split_off(last.map_or(claims.len(), |at| at + 1));
        self.reattach_consumers(leading, session, claims, now_ms);
        let is_done = rest.is_empty();
        if let Some(peer) = leading.peers.get_mut(&session) {
            (peer.is_attaching, peer.claims) = (!is_done, (!is_done).then_some(rest));
        }
        if !is_done {
            leveret_host::reached("consumers reattach in slices");
            leading.load_due_ms = now_ms + 1;
            leading.until_ms = leading.until_ms.max(now_ms + REATTACH_TIMEOUT_MS);
        }
        is_done
    }

    /// Starts to load the unacked messages of a session whose reattach has just arrived. Returns
    /// whether all are loaded.
    pub(super) fn load_unacked(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        now_ms: u64,
    ) -> bool {
        if let Some(peer) = leading.peers.get_mut(&session) {
            for claim in peer.claims.iter().flatten() {
                let stretches = claim.held.chunk_by(|a, b| a.checked_add(1) == Some(*b));
                let ranges = stretches.map(|seqs| range(seqs[0], seqs.len() as u64));
                let queue = claim.attach.queue;
                peer.loading.extend(ranges.map(|seqs| (queue, seqs)));
            }
        }
        self.load_slice(leading, session, now_ms)
    }

    /// Starts to load the messages that `msg` settles, if it is a resent batch. Returns whether
    /// `msg` can be handled now.
    pub(super) fn load_settled(
        &self,
        leading: &mut LeaderState,
        session: SessionId,
        msg: &ToLeader,
        now_ms: u64,
    ) -> bool {
        let ToLeader::Batch {
            number, settles, ..
        } = msg
        else {
            return true;
        };
        let peer = leading.peers.get_mut(&session);
        let Some(peer) = peer.filter(|p| p.claims.is_some() && p.loaded_batch != *number) else {
            return true;
        };
        peer.loaded_batch = *number;
        for settle in settles {
            let ranges = settle.ranges.iter();
            let ranges = ranges.map(|settled| range(settled.first, u64::from(settled.count)));
            peer.loading.extend(ranges.map(|seqs| (settle.queue, seqs)));
        }
        self.load_slice(leading, session, now_ms)
    }

    /// Loads one slice for a session. Returns whether nothing is left.
    fn load_slice(&self, leading: &mut LeaderState, session: SessionId, now_ms: u64) -> bool {
        let Some(peer) = leading.peers.get_mut(&session) else {
            return true;
        };
        let (machine, effects) = (&mut leading.machine, &mut leading.effects);
        machine.load(&mut peer.loading, now_ms, &*self.store, effects);
        if peer.loading.is_empty() {
            peer.loading.shrink_to_fit();
            return true;
        }
        leading.load_due_ms = now_ms + 1;
        if machine.is_armed() {
            // The session has reattached in time, so its messages must not go to others.
            leading.until_ms = leading.until_ms.max(now_ms + REATTACH_TIMEOUT_MS);
        }
        false
    }

    /// Loads the next slice for each session, and resumes those that are done. Returns `false` if
    /// the leader must step down and start a new era.
    pub(super) fn continue_loading(
        &self,
        leading: &mut LeaderState,
        replica: &Replica,
        now_ms: u64,
    ) -> bool {
        if std::mem::replace(&mut leading.load_due_ms, u64::MAX) == u64::MAX {
            return true;
        }
        let loading = leading.peers.iter().filter(|(_, p)| p.awaits_slice());
        let sessions: Vec<SessionId> = loading.map(|(session, _)| *session).collect();
        let mut has_finished = false;
        for session in sessions {
            if self.load_slice(leading, session, now_ms) {
                self.advance_reattach(leading, replica, session, false, now_ms);
                has_finished = true;
            }
        }
        !has_finished || self.retry_held_back(leading, replica, now_ms)
    }
}

fn range(first: Seq, count: u64) -> std::ops::Range<Seq> {
    first..first.saturating_add(count)
}
