//! Predicts which messages are lost by a command that stops, resets or removes a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::is_durable;
use leveret_stats::plan::{Extent, QueueLoss};
use leveret_topology::{NodeState, QueueInfo};

use crate::admin::{Admin, AdminError};
use crate::base::data_dir::{is_member_dir, replaced_file};
use crate::membership::formation::JoinError;
use crate::membership::members::MembershipError;
use crate::replicas::group_majorities::view::GroupView;
use crate::replicas::groups::member_ids::lacks_log;
use crate::replicas::mode::ClusterParts;
use crate::{QueueCensus, QueueReports};

/// How long a prediction waits for this node's metadata to catch up.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);

/// The losses of a command, by virtual host and queue name.
type Losses = Result<Vec<QueueLoss>, AdminError>;

/// The predictions for the commands on one node.
pub struct DryRun<'a>(pub &'a Admin);

impl DryRun<'_> {
    /// The losses of a command that takes the given extent from each queue.
    pub fn of_queues(&self, extent: impl Fn(&QueueInfo) -> Option<Extent>) -> Vec<QueueLoss> {
        let admin = self.0;
        let select = |queue: &Arc<QueueInfo>| Some((extent(queue)?, Arc::clone(queue)));
        let mut queues = Vec::from_iter(admin.base.topology().queues().filter_map(select));
        queues.sort_by(|(_, a), (_, b)| (&a.vhost, &a.name).cmp(&(&b.vhost, &b.name)));
        let reports = QueueReports::new(&admin.base, &admin.queues);
        let contents = reports.contents(
            &QueueCensus::take(&reports),
            queues.iter().map(|(_, queue)| &**queue),
        );
        let queues = queues.into_iter().zip(contents);
        let losses = queues.map(|((extent, queue), content)| QueueLoss {
            queue,
            extent,
            messages: content.map(|content| content.of(extent)),
            unless_started: Vec::new(),
        });
        losses.collect()
    }

    /// `drain` and `stop_app`: the exclusive queues of this node's clients that have a message.
    pub fn disconnect(&self) -> Vec<QueueLoss> {
        let mut losses = match self.0.mode.member() {
            Some(cluster) => self.without_clients_of(cluster.groups.id()),
            None if !self.0.mode.is_standalone() => Vec::new(),
            None => self.of_queues(|queue| queue.is_exclusive().then_some(Extent::All)),
        };
        losses.retain(|loss| loss.messages != Some(0));
        losses
    }

    /// The reason why `drain` would refuse.
    pub fn drain_obstacle(&self) -> Option<String> {
        (self.0.drainer)()?.obstacle(SURVEY_TIMEOUT)
    }

    /// `stop` and `shutdown`. Lists only the queues that would lose a message.
    pub fn stop(&self) -> Vec<QueueLoss> {
        if !self.0.mode.is_standalone() {
            return self.disconnect();
        }
        let mut losses = self.of_queues(|queue| {
            if queue.durable && !queue.is_exclusive() {
                Some(Extent::Transient)
            } else {
                Some(Extent::All)
            }
        });
        losses.retain(|loss| loss.messages != Some(0));
        losses
    }

    /// `forget_cluster_node`.
    ///
    /// # Errors
    /// The command would be refused.
    pub fn forget(&self, name: &str) -> Losses {
        let (node, is_given_up) = self.0.member_part()?.prepare_forget(name)?;
        Ok(match self.0.mode.member().filter(|_| is_given_up) {
            Some(cluster) => self.without_replicas_of(cluster, node),
            None => self.without_clients_of(node),
        })
    }

    /// `reset` if `leave_cluster`, otherwise `force_reset`. The node need not be stopped yet.
    ///
    /// # Errors
    /// The cluster would not remove the node.
    pub fn reset(&self, leave_cluster: bool) -> Losses {
        let base = &self.0.base;
        if let Some(why) = base.readiness().not_ready_reason()
            && leave_cluster
            && is_member_dir(&base.config.node.data_dir)?
        {
            return Err(AdminError::CannotLeave(why));
        }
        if replaced_file::read(&base.config.node.data_dir)?.is_some() {
            // The messages are set aside.
            return Ok(Vec::new());
        }
        let cluster = self.0.mode.member();
        let Some(cluster) = cluster.filter(|cluster| !cluster.majorities.is_only_node()) else {
            return Ok(self.of_queues(|_| Some(Extent::All)));
        };
        let own = cluster.groups.id();
        if !leave_cluster {
            return Ok(self.without_replicas_of(cluster, own));
        }
        self.0.member_part()?.check_removable(own, base.name())?;
        Ok(self.without_clients_of(own))
    }

    /// `force_standalone_boot`.
    ///
    /// # Errors
    /// The node is in no cluster, or reaches a majority.
    pub fn force_standalone(&self) -> Losses {
        let cluster = self.0.mode.member().ok_or(JoinError::NotInCluster)?;
        if cluster.detector.has_majority() {
            return Err(MembershipError::HasMajority.into());
        }
        // The groups that continue from this node, and whether they have other voters.
        let rafts = cluster.groups.rafts();
        let kept: BTreeMap<GroupId, bool> = rafts
            .filter(|raft| is_durable(raft.group()) || !lacks_log(raft))
            .map(|raft| {
                let has_others = raft.membership().voter_ids().ne([raft.member()]);
                (raft.group(), has_others)
            })
            .collect();
        Ok(self.of_queues(|queue| match kept.get(&queue.group) {
            Some(has_others) if queue.exclusive_owner.is_none() => {
                has_others.then_some(Extent::Unreplicated)
            }
            _ => Some(Extent::All),
        }))
    }

    /// The losses if a node's clients are disconnected, and no replica is given up.
    fn without_clients_of(&self, node: NodeId) -> Vec<QueueLoss> {
        self.of_queues(|queue| exclusive_loss(queue, node))
    }

    /// The losses if the replicas on `node` are given up, and no unreachable node returns.
    pub(in crate::admin) fn without_replicas_of(
        &self,
        cluster: &ClusterParts,
        node: NodeId,
    ) -> Vec<QueueLoss> {
        let views = cluster.majorities.survey(SURVEY_TIMEOUT, |_| true);
        let mut survivors = cluster.detector.up_nodes();
        survivors.remove(&node);
        let views = views.iter().filter(|view| view.has_voter(node));
        let affected = views.filter_map(|view| Some((view.id, (extent(view, &survivors)?, view))));
        let affected = BTreeMap::from_iter(affected);
        let mut losses = self.of_queues(|queue| {
            exclusive_loss(queue, node).or_else(|| Some(affected.get(&queue.group)?.0))
        });
        let mut absent = self.0.overview.nodes();
        absent.retain(|other| {
            other.id != node && other.state != NodeState::Leaving && !survivors.contains(&other.id)
        });
        for loss in &mut losses {
            if let Some((_, view)) = affected.get(&loss.queue.group)
                && exclusive_loss(&loss.queue, node).is_none()
            {
                let voters = absent.iter().filter(|other| view.has_voter(other.id));
                loss.unless_started = voters.map(|other| other.name.clone()).collect();
            }
        }
        losses
    }
}

/// An exclusive queue ends with the node of its connection.
fn exclusive_loss(queue: &QueueInfo, node: NodeId) -> Option<Extent> {
    (queue.exclusive_owner?.node() == node).then_some(Extent::All)
}

/// The loss of a group of which only `survivors` remain. Without a majority, a durable group
/// continues from its longest surviving log, and any other group starts again empty.
fn extent(view: &GroupView, survivors: &BTreeSet<NodeId>) -> Option<Extent> {
    let survives = |node| survivors.contains(&node) && !view.lost_logs.contains(&node);
    let has_heir = is_durable(view.id) && survivors.iter().any(|node| view.has_voter(*node));
    if view.has_majority(survives) {
        None
    } else if has_heir {
        Some(Extent::Unreplicated)
    } else {
        Some(Extent::All)
    }
}
