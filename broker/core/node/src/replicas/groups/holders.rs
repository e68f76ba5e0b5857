//! Which groups this node holds, and which nodes vote in them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::raft::types::node_of;
use leveret_host::Age;
use leveret_queue::SessionId;
use leveret_topology::PlacementChange;
use parking_lot::Mutex;

use crate::Base;
use crate::base::topology::lives_up;
use crate::replicas::groups::directory::Directory;
use crate::replicas::groups::member_ids::{must_not_lead, must_not_lead_group};
use crate::replicas::groups::{Groups, HostedGroup};

/// Retry interval for a report to the table.
const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Combines the logs of the groups with the nodes and the group table in the metadata.
pub struct Holders {
    base: Arc<Base>,
    groups: Arc<Groups>,
    directory: Arc<Directory>,
    /// The recent reports to the group table, kept to rate-limit retries.
    placement_reports: Mutex<Vec<(PlacementChange, Instant)>>,
}

impl Holders {
    pub(crate) fn new(
        base: Arc<Base>,
        groups: Arc<Groups>,
        directory: Arc<Directory>,
    ) -> Arc<Self> {
        Arc::new(Self {
            base,
            groups,
            directory,
            placement_reports: Mutex::default(),
        })
    }

    /// Whether the metadata lists a node as drained.
    pub(crate) fn is_drained_node(&self, id: NodeId) -> bool {
        let topology = self.base.topology();
        topology.node(id).is_some_and(|info| info.maintenance)
    }

    /// Whether a node must not lead, because it is drained, leaving or queued to join.
    pub(crate) fn must_not_lead(&self, id: NodeId) -> bool {
        must_not_lead(&self.base.topology(), id)
    }

    /// Whether a node would pass the leadership of `group` on at once.
    pub(crate) fn must_not_lead_group(&self, group: GroupId, id: NodeId) -> bool {
        must_not_lead_group(&self.base.topology(), group, id)
    }

    /// Tells all queue groups that a node has started with a new boot number.
    pub fn node_up(&self, process: SessionId) {
        let now_ms = self.base.now_ms();
        for hosted in self.groups.all_groups() {
            hosted.group.node_up(process, now_ms);
            hosted.session.node_restarted(process.node);
        }
        self.groups.proposals().node_restarted(process.node);
    }

    /// The nodes that vote in a group: by its log if this node has one, and else by the table.
    pub(crate) fn voters_of(&self, group: GroupId) -> BTreeSet<NodeId> {
        if group == METADATA_GROUP {
            return self.groups.voters();
        }
        let raft = self.groups.hosted(group).and_then(|m| m.raft.get());
        let logged = raft.map(|raft| raft.membership().voter_ids().map(node_of).collect());
        let listed = || {
            let topology = self.base.topology();
            match topology.placed_group(group) {
                Some(placed) => placed.voters().collect(),
                None => topology.holders_of(group),
            }
        };
        let logged = logged.filter(|voters: &BTreeSet<NodeId>| !voters.is_empty());
        logged.unwrap_or_else(listed)
    }

    /// Notifies the queue groups and the membership driver that the nodes in the metadata may have
    /// changed.
    pub(crate) fn nodes_changed(&self) {
        let up = lives_up(&self.base.topology());
        for hosted in self.groups.all_groups() {
            hosted.group.nodes_up(up.clone(), self.base.now_ms());
        }
        self.directory.changed();
    }

    /// Whether this node's metadata have caught up, and say that it is not in a placed group.
    pub(crate) fn is_outside(&self, group: GroupId) -> bool {
        let holders = || self.base.topology().holders_of(group);
        self.groups.is_ready() && !holders().contains(&self.groups.id())
    }

    /// Whether every replica that this node should have is running.
    pub(crate) fn runs_all_replicas(&self) -> bool {
        let runs = |hosted: &HostedGroup| hosted.raft.get().is_some();
        let topology = self.base.topology();
        let mut held = topology.placed_groups();
        self.groups.base_groups().iter().all(runs)
            && (self.groups.is_ready() || !topology.has_placement())
            && held.all(|(group, placed)| {
                placed.replica(self.groups.id()).is_none()
                    || self.groups.hosted(group).is_some_and(runs)
            })
    }

    /// Proposes a report to the table, unless the same one was just proposed.
    pub(crate) fn report_placement(&self, change: PlacementChange) {
        let mut reported = self.placement_reports.lock();
        reported.retain(|(_, at)| at.age() < REPORT_RETRY_INTERVAL);
        if reported.iter().all(|(earlier, _)| *earlier != change) {
            reported.push((change.clone(), leveret_host::now()));
            drop(reported);
            self.groups
                .proposals()
                .propose_once(&change.into(), Box::new(|_| ()));
        }
    }
}
