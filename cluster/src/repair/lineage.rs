//! Separates the cluster from older copies that were a majority before its members changed.
//!
//! Such copies can elect leaders and commit, in any term. Their metadata log lacks a committed
//! membership, which makes them *outdated*. A node that merely lags is outdated too, but only until
//! the metadata leader reaches it, and no outdated node can be that leader.
//!
//! ```text
//! applied    membership index u64 | count u16 | of each node: node id u64, boot number u64
//! position   index of the log's last membership u64 | applied                    little-endian
//! ```

use std::collections::BTreeMap;

use bytes::BufMut;
use leveret_bytes::NodeId;

use crate::raft::codec::{Malformed, Reader};

const WHAT: &str = "applied members";

/// The members in the metadata that a node has applied. Empty before data version 6.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppliedMembers {
    /// The log index of the last membership of the metadata group.
    pub membership: u64,
    /// Each node's last boot number, at some entry between that membership and the next.
    pub boots: BTreeMap<NodeId, u64>,
}

impl AppliedMembers {
    /// Whether this history has a boot of `node` that is missing from one with a later membership.
    pub fn has_forked_from(&self, other: &AppliedMembers, node: NodeId) -> bool {
        let boots = self.boots.get(&node).zip(other.boots.get(&node));
        self.membership < other.membership && boots.is_some_and(|(own, theirs)| own > theirs)
    }

    /// Advances to `next`. A restarted node applies its log again, so `next` may be earlier and may
    /// lack nodes. Only a later membership therefore removes a node.
    pub(super) fn advance(&mut self, next: AppliedMembers) {
        if next.membership < self.membership {
            return;
        }
        if next.membership > self.membership {
            self.membership = next.membership;
            self.boots.retain(|node, _| next.boots.contains_key(node));
        }
        for (node, boot) in next.boots {
            let known = self.boots.entry(node).or_default();
            *known = boot.max(*known);
        }
    }

    /// Appends the encoding to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.membership);
        out.put_u16_le(self.boots.len() as u16);
        for (node, boot) in &self.boots {
            out.put_u64_le(node.0);
            out.put_u64_le(*boot);
        }
    }

    /// Decodes what [`AppliedMembers::put`] wrote.
    ///
    /// # Errors
    /// The input is too short.
    pub fn take(reader: &mut Reader<'_>) -> Result<AppliedMembers, Malformed> {
        let (membership, mut boots) = (reader.u64(WHAT)?, BTreeMap::new());
        for _ in 0..reader.u16(WHAT)? {
            boots.insert(NodeId(reader.u64(WHAT)?), reader.u64(WHAT)?);
        }
        Ok(AppliedMembers { membership, boots })
    }
}

/// How far a node's metadata have come. It is part of a status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The index of the last membership in the metadata log.
    pub(super) logged: u64,
    pub(super) applied: AppliedMembers,
}

/// The positions of this node and its peers, and the membership that they must have.
#[derive(Default)]
pub(super) struct Lineage {
    /// The index of a membership that was committed when this process started. It does not follow
    /// later changes, which each peer lacks for a moment.
    pub(super) stored: u64,
    /// The index of a committed membership that a roster has shown to this node while it started.
    pub(super) learned: u64,
    /// The index of the last membership in this node's metadata log.
    pub(super) logged: u64,
    pub(super) peers: BTreeMap<NodeId, Position>,
}

impl Lineage {
    pub(super) fn required(&self) -> u64 {
        self.stored.max(self.learned)
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.logged < self.required()
    }

    pub(super) fn is_peer_outdated(&self, peer: NodeId) -> bool {
        self.peers.get(&peer).map_or(0, |peer| peer.logged) < self.required()
    }

    /// Whether neither this node nor any of its `peers` has the stored membership any more.
    pub(super) fn is_lost(&self, peers: &[NodeId]) -> bool {
        let lacks = |peer| self.peers.get(peer).is_some_and(|p| p.logged < self.stored);
        self.logged < self.stored && peers.iter().all(lacks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(membership: u64, boot: u64) -> AppliedMembers {
        let boots = [(NodeId(1), boot)].into();
        AppliedMembers { membership, boots }
    }

    #[test]
    fn only_a_boot_that_a_later_membership_lacks_shows_a_fork() {
        assert!(applied(5, 101).has_forked_from(&applied(9, 100), NodeId(1)));
        assert!(!applied(5, 100).has_forked_from(&applied(9, 100), NodeId(1)));
        assert!(!applied(9, 101).has_forked_from(&applied(9, 100), NodeId(1)));
        assert!(!applied(5, 101).has_forked_from(&applied(9, 100), NodeId(2)));
    }

    #[test]
    fn replay_does_not_take_the_applied_members_back() {
        let mut known = applied(9, 101);
        known.advance(applied(5, 100));
        known.advance(applied(9, 100));
        assert_eq!(known, applied(9, 101));
    }

    #[test]
    fn membership_is_lost_only_once_all_peers_lack_it() {
        let mut lineage = Lineage {
            stored: 9,
            peers: [(NodeId(2), Position::default())].into(),
            ..Lineage::default()
        };
        assert!(lineage.is_lost(&[NodeId(2)]) && !lineage.is_lost(&[2, 3].map(NodeId)));
        lineage.logged = 9;
        assert!(!lineage.is_lost(&[NodeId(2)]) && lineage.is_peer_outdated(NodeId(2)));
    }

    #[test]
    fn restart_with_empty_metadata_keeps_the_boots_of_the_first_membership() {
        let saved = AppliedMembers {
            membership: 0,
            boots: [(NodeId(1), 7), (NodeId(2), 9)].into(),
        };
        let mut known = saved.clone();
        known.advance(AppliedMembers::default());
        assert_eq!(known, saved);
    }
}
