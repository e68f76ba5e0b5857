//! Applies the lineage of the metadata to a node's [`Standing`].

use leveret_bytes::NodeId;

use super::{Standing, State};
use crate::repair::AppliedMembers;

impl State {
    /// Whether this node or a peer is known to have applied a membership.
    pub(super) fn exchanges_positions(&self) -> bool {
        self.lineage.required() > 0
            || !self.lineage.peers.is_empty()
            || !self.progress.applied.boots.is_empty()
    }

    fn has_forked_from(&self, node: NodeId, peer: NodeId) -> bool {
        let (own, theirs) = (&self.progress.applied, self.lineage.peers.get(&peer));
        theirs.is_some_and(|theirs| own.has_forked_from(&theirs.applied, node))
    }

    /// Whether `node`, whose state this is, refuses the Raft requests of `peer`. A node that has
    /// forked refuses the cluster too, whose metadata would replace the evidence.
    pub(super) fn refuses(&self, node: NodeId, peer: NodeId) -> bool {
        self.lineage.is_peer_outdated(peer) || self.has_forked_from(node, peer)
    }
}

impl Standing {
    /// The latest members that this node has applied, in any of its processes.
    pub fn applied(&self) -> AppliedMembers {
        self.state.read().progress.applied.clone()
    }

    /// Records the members that this node has applied.
    pub fn advance_applied(&self, applied: AppliedMembers) {
        self.state.write().progress.applied.advance(applied);
    }

    /// Replaces the applied members of a node that leaves its history, before its groups start.
    pub fn replace_applied(&self, applied: AppliedMembers) {
        self.state.write().progress.applied = applied;
    }

    /// Whether this node's boot number in the applied members has yet to be saved.
    pub fn has_unsaved_boot(&self) -> bool {
        let state = self.state.read();
        let saved = state.saved.as_ref().map(|saved| &saved.applied.boots);
        saved.and_then(|boots| boots.get(&self.node))
            != state.progress.applied.boots.get(&self.node)
    }

    /// Records the index of the last membership in this node's metadata log.
    pub fn set_logged_membership(&self, index: u64) {
        self.state.write().lineage.logged = index;
    }

    /// Refuses the peers that lack the applied membership, or the one at the index `committed`.
    /// Call once at the start, after [`Standing::set_logged_membership`].
    pub fn require_stored_membership(&self, committed: u64) {
        let state = &mut *self.state.write();
        state.lineage.stored = committed.max(state.progress.applied.membership);
        state.lacks_whole_report |= state.lineage.is_outdated();
    }

    /// Also refuses the peers that lack the committed membership at `index`.
    pub fn learn_membership(&self, index: u64) {
        let state = &mut *self.state.write();
        if index > state.lineage.required() {
            state.lineage.learned = index;
            state.lacks_whole_report = true;
            state.reports.clear();
        }
    }

    /// Stops requiring the stored membership if this node and all its `peers` have lost it.
    pub fn give_up_lost_membership(&self, peers: &[NodeId]) {
        let state = &mut *self.state.write();
        if state.lineage.is_lost(peers) {
            state.lineage.stored = 0;
            state.progress.applied = AppliedMembers::default();
            state.reports.clear();
        }
    }

    /// Whether this node's metadata log lacks a membership that it knows to be committed.
    pub(crate) fn is_outdated(&self) -> bool {
        self.state.read().lineage.is_outdated()
    }

    /// Whether `peer` has shown that this node has committed metadata without the cluster.
    pub fn has_forked_from(&self, peer: NodeId) -> bool {
        self.state.read().has_forked_from(self.node, peer)
    }

    /// Whether this node may send its clients' requests to a leader on `peer`.
    pub fn trusts(&self, peer: NodeId) -> bool {
        let state = self.state.read();
        let is_awaited = self.awaits_peers && state.exchanges_positions();
        (!is_awaited || state.status_received.contains(&peer)) && !state.refuses(self.node, peer)
    }
}
