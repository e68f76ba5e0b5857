//! Tells the [`Standing`] how far the metadata have come, and keeps the sessions from following the
//! peers that it refuses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::repair::{AppliedMembers, Standing};
use leveret_host::Age;

use super::Repair;
use crate::replicas::rpc::kind;

/// How long a start waits for the file `progress`. A node with a full disk must start too.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
const SAVE_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Repair {
    /// Sets the membership that peers must have. Call when the metadata group has started.
    pub(super) fn begin_lineage(&self, metadata: &NodeGroup) {
        let state = &self.state;
        let (committed, logged) = metadata.membership_indexes();
        state.standing.set_logged_membership(logged);
        if state.is_forced {
            state.standing.replace_applied(AppliedMembers::default());
        } else {
            state.standing.require_stored_membership(committed);
        }
    }

    fn boots(&self) -> BTreeMap<NodeId, u64> {
        let topology = self.base.topology();
        topology.nodes().map(|n| (n.id, n.boot)).collect()
    }

    /// The applied members, unless they are `known` or a membership has yet to be applied.
    async fn read_applied(&self, known: &AppliedMembers) -> Option<AppliedMembers> {
        let metadata = self.groups.metadata_raft()?;
        let (_, membership) = metadata.membership_indexes();
        let is_known = |(node, boot)| known.boots.get(&node) >= Some(&boot);
        if membership == known.membership && self.boots().into_iter().all(is_known) {
            return None;
        }
        // This order of reads places the boot numbers between the membership and the next one.
        let is_applied = metadata.figures().applied_index >= membership;
        let boots = self.boots();
        let (last, ..) = metadata.last_membership().await?;
        (is_applied && last.index == membership).then_some(AppliedMembers { membership, boots })
    }

    /// Updates and returns the latest members that this node has applied, in any of its processes.
    pub(crate) async fn applied_members(&self) -> AppliedMembers {
        let standing = &self.state.standing;
        if let Some(applied) = self.read_applied(&standing.applied()).await {
            standing.advance_applied(applied);
        }
        standing.applied()
    }

    /// Waits until the disk records that the metadata have this boot, or for [`SAVE_TIMEOUT`]. If
    /// the node then confirms messages in a fork, it can recognise that fork after a restart.
    pub(crate) async fn save_applied_boot(&self) {
        let state = &self.state;
        self.applied_members().await;
        let started = leveret_host::now();
        while state.standing.has_unsaved_boot() && started.age() < SAVE_TIMEOUT {
            state.review_due.notify_one();
            tokio::time::sleep(SAVE_POLL_INTERVAL).await;
        }
    }

    pub(super) fn note_logged_membership(&self, standing: &Standing) {
        if let Some(metadata) = self.groups.metadata_raft() {
            standing.set_logged_membership(metadata.membership_indexes().1);
        }
    }

    /// Keeps this node from forming a majority with peers that lack the membership at `index`.
    pub(crate) fn learn_membership(&self, index: u64) {
        self.state.standing.learn_membership(index);
        self.review();
    }

    /// Whether this node is recovering because a peer remembers more than its disk has.
    pub(crate) fn is_older_copy(&self) -> bool {
        self.state.standing.is_older_copy()
    }

    /// Whether `peer` has shown that this node has committed metadata without the cluster.
    pub(crate) fn has_forked_from(&self, peer: NodeId) -> bool {
        self.state.standing.has_forked_from(peer)
    }

    /// Whether the sessions follow a leadership that `peer` announces. If not, the peer is asked
    /// again once they do.
    pub(crate) fn takes_announcement(&self, peer: NodeId) -> bool {
        let state = &self.state;
        if state.standing.trusts(peer) {
            return true;
        }
        if state.ignored.lock().insert(peer) {
            state.review_due.notify_one();
        }
        false
    }

    /// Updates this node's position, and acts on those of `others`. `reported` has the peers whose
    /// refusal is in the log.
    pub(super) async fn review_lineage(&self, others: &[NodeId], reported: &mut BTreeSet<NodeId>) {
        let state = &self.state;
        let standing = &state.standing;
        self.applied_members().await;
        self.note_logged_membership(standing);
        standing.give_up_lost_membership(others);
        for &peer in others {
            if standing.trusts(peer) {
                reported.remove(&peer);
                let was_ignored = state.ignored.lock().remove(&peer);
                // A new connection asks by itself.
                if was_ignored && let Some(link) = self.rpc.link(peer) {
                    self.rpc
                        .push_on(&link, kind::WHO_LEADS, METADATA_GROUP, Vec::new(), None);
                }
            } else if standing.has_heard(peer)
                && (standing.is_recovering() || state.ignored.lock().contains(&peer))
                && reported.insert(peer)
            {
                tracing::info!(
                    peer = %self.rpc.name_of(peer),
                    "not following a peer until both nodes have the cluster's current members"
                );
            }
        }
    }
}
