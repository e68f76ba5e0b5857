//! Which groups this node holds, and which nodes vote in them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{MemberId, member_of, node_of};
use leveret_cluster::{GroupId, METADATA_GROUP, is_durable, is_placed};
use leveret_host::Age;
use leveret_topology::{PlacementChange, Topology};

use crate::cluster::member_ids::member;
use crate::cluster::{ClusterNode, Mirrored};
use crate::{Node, lives_up};

/// Retry interval for a report to the table.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl ClusterNode {
    /// The nodes that vote in a group: by its log if this node has one, and else by the table.
    pub fn voters_of(&self, group: GroupId) -> BTreeSet<u64> {
        if group == METADATA_GROUP {
            return self.voters();
        }
        let raft = self.mirrored(group).and_then(|m| m.raft.get());
        let logged = raft.map(|raft| raft.membership().voter_ids().map(node_of).collect());
        let listed = || {
            let node = self.node()?;
            let topology = node.topology();
            Some(match topology.placed_group(group) {
                Some(placed) => placed.voters().collect(),
                None => topology.holders_of(group),
            })
        };
        let logged = logged.filter(|voters: &BTreeSet<u64>| !voters.is_empty());
        logged.or_else(listed).unwrap_or_default()
    }

    /// This node's member id in the given generation of a group.
    pub fn own_member(&self, group: GroupId, generation: u32) -> MemberId {
        match is_durable(group) {
            true if is_placed(group) => member_of(generation, self.id(), 0),
            true => member_of(0, self.id(), 0),
            false => member_of(generation, self.id(), self.generations.epoch()),
        }
    }

    /// Whether `raft` is the member that the metadata name for this node.
    pub(crate) fn is_listed(&self, topology: &Topology, raft: &NodeGroup) -> bool {
        let own = topology.node(self.id());
        own.is_some_and(|own| member(topology, raft.group(), own) == raft.member())
    }

    /// Notifies the queue groups and the membership driver that the nodes in the metadata may have
    /// changed.
    pub fn nodes_changed(&self) {
        if let Some(node) = self.node() {
            let up = lives_up(&node.topology());
            for mirrored in self.all_groups() {
                mirrored.group.nodes_up(up.clone(), self.now_ms());
            }
        }
        self.directory.changed();
    }

    /// Whether this node's metadata have caught up, and say that it is not in a placed group.
    pub(crate) fn is_outside(&self, group: GroupId) -> bool {
        let is_ready = self.ready.load(Ordering::Acquire);
        let node = self.node().filter(|_| is_ready);
        node.is_some_and(|node| !node.topology().holders_of(group).contains(&self.id()))
    }

    /// Whether every replica that this node should have is running.
    pub(crate) fn runs_all_replicas(&self, node: &Node) -> bool {
        let runs = |mirrored: &Mirrored| mirrored.raft.get().is_some();
        let topology = node.topology();
        let mut held = topology.placed_groups();
        self.groups().iter().all(runs)
            && (self.ready.load(Ordering::Acquire) || !topology.has_placement())
            && held.all(|(group, placed)| {
                placed.replica(self.id()).is_none() || self.mirrored(group).is_some_and(runs)
            })
    }

    /// Proposes a report to the table, unless the same one was just proposed.
    pub(crate) fn report_placement(&self, change: PlacementChange) {
        let mut reported = self.placement_reports.lock();
        reported.retain(|(_, at)| at.age() < REPORT_RETRY_INTERVAL);
        if reported.iter().all(|(earlier, _)| *earlier != change) {
            reported.push((change.clone(), leveret_host::now()));
            drop(reported);
            self.proposals()
                .propose_once(&change.into(), Box::new(|_| ()));
        }
    }
}
