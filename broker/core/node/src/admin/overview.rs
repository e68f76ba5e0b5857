//! This node's view of the cluster. A standalone node is a cluster of one that always has a
//! majority. A node that waits for its cluster reports only itself. Only `stop_risk` sends a request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use leveret_bytes::{GroupId, NodeId};
use leveret_queue::ConsumerView;
use leveret_stats::NodeCondition;
use leveret_topology::{NodeInfo, NodeState};
use sha2::{Digest, Sha256};

use crate::clients::outbox::ConsumerReport;
use crate::replicas::degraded_nodes;
use crate::replicas::group_majorities::risk::{CHECK_TIMEOUT, Protect, Risk};
use crate::replicas::mode::Mode;
use crate::{Base, Presence, Queues};

/// A node, as this one sees it.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The node's id; 0 for a standalone node.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The metadata mark the node as up, and this node reaches it.
    pub running: bool,
    /// The metadata mark the node as up, but this node does not reach it.
    pub partitioned: bool,
    /// Whether the node is joining or leaving.
    pub state: NodeState,
    /// The node is drained or stopped.
    pub maintenance: bool,
}

/// The consequence of stopping this node now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopRisk {
    /// No other node votes or is joining, so the question does not apply.
    OnlyNode,
    /// Every group keeps a majority.
    Safe,
    /// Groups lose their majority.
    LosesQuorum {
        /// The explanation for the operator.
        reason: String,
        /// The groups at risk. `None` stands for all.
        groups: Option<BTreeSet<GroupId>>,
    },
}

/// Reads the state of the nodes and of the Raft groups.
pub struct Overview {
    pub(super) base: Arc<Base>,
    pub(super) queues: Arc<Queues>,
    pub(super) mode: Arc<Mode>,
}

impl Overview {
    pub(super) fn new(base: Arc<Base>, mode: Arc<Mode>, queues: Arc<Queues>) -> Overview {
        Overview { base, queues, mode }
    }

    /// The cluster's id in RabbitMQ's format. It derives from the cluster's uuid, or from the
    /// journal's on a standalone node, so all members agree without storing it.
    pub fn cluster_id(&self) -> String {
        let of_cluster = self.mode.member().map(|c| c.directory.identity().cluster);
        let uuid = of_cluster.unwrap_or_else(|| self.base.store().journal().uuid());
        let digest = Sha256::digest(uuid);
        let id = URL_SAFE_NO_PAD.encode(digest.get(..uuid.len()).unwrap_or_default());
        format!("rabbitmq-cluster-id-{id}")
    }

    /// All nodes, including this one.
    pub fn nodes(&self) -> Vec<NodeStatus> {
        let Some(cluster) = self.mode.member() else {
            return vec![NodeStatus {
                id: NodeId(0),
                name: self.base.name().to_owned(),
                running: true,
                partitioned: false,
                state: NodeState::Member,
                maintenance: self.is_under_maintenance(),
            }];
        };
        let up = cluster.detector.up_nodes();
        let status = |info: &NodeInfo| NodeStatus {
            id: info.id,
            name: info.name.to_string(),
            running: info.up && up.contains(&info.id),
            partitioned: info.up && !up.contains(&info.id),
            state: info.state,
            maintenance: info.maintenance,
        };
        self.base.topology().nodes().map(status).collect()
    }

    /// Whether this node is connected to `node`, or is that node.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.mode
            .member()
            .is_none_or(|cluster| cluster.detector.up_nodes().contains(&node))
    }

    /// Whether the process of a peer that does not answer may still run.
    pub fn may_be_running(&self, node: NodeId) -> bool {
        self.mode
            .member()
            .is_some_and(|cluster| cluster.detector.may_be_running(node))
    }

    /// The alarms and latencies of all nodes.
    pub fn conditions(&self) -> Vec<NodeCondition> {
        degraded_nodes::conditions(
            &self.base,
            self.mode.member().map(|cluster| &*cluster.degraded),
        )
    }

    /// Whether an operator has drained or stopped this node.
    pub fn is_under_maintenance(&self) -> bool {
        self.base.serving_state().presence() != Presence::Here
            || self
                .mode
                .member()
                .is_some_and(|cluster| cluster.leadership.is_drained())
    }

    /// The explanation for an operator if this node reaches no majority.
    pub fn missing_majority(&self) -> Option<String> {
        self.mode.member()?.detector.missing_majority()
    }

    /// The reason why stopping this node would cost a quorum. Always `None` without other nodes.
    pub fn quorum_risk(&self) -> Option<String> {
        let has_peers = self.base.topology().nodes().count() > 1;
        self.mode
            .member()
            .filter(|_| has_peers)?
            .majorities
            .quorum_risk()
    }

    /// Like [`Self::quorum_risk`], but the peers must show that their replicas are current. Blocks.
    pub fn stop_risk(&self) -> StopRisk {
        self.stop_risk_within(CHECK_TIMEOUT)
    }

    pub(super) fn stop_risk_within(&self, timeout: Duration) -> StopRisk {
        let majorities = self.mode.member().map(|cluster| &cluster.majorities);
        let Some(majorities) = majorities.filter(|majorities| !majorities.is_only_node()) else {
            return StopRisk::OnlyNode;
        };
        match majorities.stop_risk(Protect::All, timeout) {
            None => StopRisk::Safe,
            Some(Risk { reason, groups }) => StopRisk::LosesQuorum { reason, groups },
        }
    }

    /// Returns a lookup of the state that the queues have of this node's consumers. It yields
    /// `None` for a consumer that has just been cancelled.
    pub fn consumer_views(&self) -> impl Fn(&ConsumerReport) -> Option<ConsumerView> {
        move |consumer| match self.queues.session(consumer.queue.group) {
            Some(session) => session.consumer_view(consumer.slot),
            None => self
                .queues
                .group(consumer.queue.group)?
                .with_machine(|machine| machine.queue(consumer.queue.id)?.consumer(consumer.slot)),
        }
    }
}
