//! Reachability reports: each node advertises which nodes it reaches, directly or through a relay,
//! and whether it accepts leaderships.
//!
//! A report is a list of `u64` node ids in the heartbeat's status. Relay selection, the metadata
//! lease and leadership transfers read it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use leveret_replication::leader::MirrorGroup;

use crate::cluster::ClusterNode;
use crate::cluster::failure_detector::Away;

/// How long a peer must reach more nodes than this one before leaderships are transferred to it.
const REACH: Duration = Duration::from_millis(300);
/// Flag on a node id in a reachability report: the node is reached through a relay.
pub(super) const THROUGH_ANOTHER: u64 = 1 << 63;
/// How long a node declines leaderships after it failed to read a message that a follower needs.
const UNREADABLE: Duration = Duration::from_secs(600);

impl ClusterNode {
    /// Advertises the nodes that this node reaches, and transfers its leaderships to a peer that
    /// reaches more. If two nodes are partitioned but both reach a third, the clients of one could
    /// not use the groups that the other leads.
    pub(crate) fn tell_reach(self: &Arc<Self>, away: &mut Away) {
        let Some(peers) = self.peers.get() else {
            return;
        };
        let up = self.up_nodes();
        self.say_reach(&up);
        let better = if up.len() <= peers.nodes().len() {
            up.iter().copied().find(|node| {
                let theirs = self.reach(*node);
                let takes = self.may_lead(*node) && !self.leads_nothing(*node);
                theirs.is_superset(&up) && theirs.len() > up.len() && takes
            })
        } else {
            None
        };
        let Some(better) = better else {
            away.better = None;
            return;
        };
        match away.better {
            Some((node, since)) if node == better && since.elapsed() >= REACH => {
                away.better = None;
                tokio::spawn(Arc::clone(self).leave_to(better));
            }
            Some((node, _)) if node == better => {}
            _ => away.better = Some((better, Instant::now())),
        }
    }

    /// Transfers the groups in which this node cannot read a message that a follower needs. The
    /// node also declines leaderships for a while, or balancing would soon return them.
    pub(super) async fn leave_unreadable(&self) {
        // Ignore groups that this node has stopped leading: a read may have been in flight.
        let mut led = self.groups.iter().filter(|m| m.group.leads() > 0);
        if led.any(|m| m.group.is_unreadable()) {
            *self.unreadable.lock() = Some(Instant::now());
            self.hand_over(MirrorGroup::is_unreadable).await;
        }
    }

    /// Advertises to the peers which nodes this node reaches.
    pub(crate) fn say_reach(&self, up: &BTreeSet<u64>) {
        if let Some(peers) = self.peers.get() {
            let words = self.told_of(up).into_iter().flat_map(u64::to_le_bytes);
            peers.set_status(words.collect::<Vec<u8>>().into());
        }
    }

    /// Encodes the reachability report. While this node starts, shuts down or cannot read all of
    /// its messages, it flags its own id as relayed, so that no peer transfers a leadership to it.
    pub(super) fn told_of(&self, up: &BTreeSet<u64>) -> Vec<u64> {
        let unreadable = *self.unreadable.lock();
        let reads = unreadable.is_none_or(|last| last.elapsed() >= UNREADABLE);
        let is_here = self.ready.load(Ordering::Acquire) && !self.ends.load(Ordering::Acquire);
        let peers = self.peers.get();
        let is_direct = |node: u64| match node == self.id {
            true => is_here && reads,
            false => peers.is_none_or(|peers| peers.through(node).is_none()),
        };
        let word = |node: &u64| match is_direct(*node) {
            true => *node,
            false => node | THROUGH_ANOTHER,
        };
        up.iter().map(word).collect()
    }

    /// Whether a peer's reachability report says that it accepts leaderships.
    pub(crate) fn may_lead(&self, node: u64) -> bool {
        self.reach_alone(node).contains(&node)
    }

    fn reach_words(&self, node: u64) -> impl Iterator<Item = u64> {
        let status = self.peers.get().and_then(|peers| peers.status(node));
        let blob = status.map(|status| status.blob).unwrap_or_default();
        let word = move |at: usize| {
            let bytes = blob.get(at * 8..at * 8 + 8)?;
            bytes.try_into().ok().map(u64::from_le_bytes)
        };
        (0..).map_while(word)
    }

    /// The nodes that a peer reports as reachable.
    pub(crate) fn reach(&self, node: u64) -> BTreeSet<u64> {
        let words = self.reach_words(node);
        words.map(|word| word & !THROUGH_ANOTHER).collect()
    }

    /// The nodes that a peer reports as reachable without a relay.
    pub(crate) fn reach_alone(&self, node: u64) -> BTreeSet<u64> {
        let words = self.reach_words(node);
        words.filter(|word| word & THROUGH_ANOTHER == 0).collect()
    }
}
