//! Keeps what a declare fixes for good, such as the replica class and the priorities, when a
//! restore declares the queue again and when a standalone node becomes a cluster.

use std::sync::Arc;

use leveret_bytes::{ClusterFeature, GroupId, NodeId};
use serde::{Deserialize, Serialize};

use super::ReplicaClass;
use crate::command::DeclareQueue;
use crate::model::{Marks, NodeInfo, NodeState, QueueInfo};
use crate::ops::nodes::unseen;
use crate::state::Topology;

/// The settings that an existing queue got at its declare. Policies and defaults decide a missing
/// field.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Given {
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<Replicas>,
    /// The highest priority; 0 for a queue without priorities.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) max_priority: Option<u8>,
    /// See [`QueueInfo::is_rabbitmq_4`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) rabbitmq_4: bool,
    /// The queue has the rules of RabbitMQ 4.3. Only the proposer of a declare reads this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) rabbitmq_43: bool,
    /// Policies apply to the queue by RabbitMQ 4's rule for its type.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) strict_policies: bool,
    /// See `Marks::initial_replicas`. Only the proposer of a declare reads this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) initial_replicas: Option<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Replicas {
    All,
    Class(ReplicaClass),
}

impl Topology {
    /// Whether a declare may carry a [`Given`], and a queue's record keeps its priorities when its
    /// policy changes. A standalone node has no peer that could apply a command differently.
    pub(crate) fn keeps_given(&self) -> bool {
        self.nodes.is_empty() || ClusterFeature::GivenSettings.is_on(self)
    }

    /// The settings, if any, that a restore needs besides a queue's arguments and policies. The
    /// replicas of a standalone node's queue are those that it asks for.
    pub fn given_to(&self, queue: &QueueInfo) -> Option<Given> {
        let requested = |request| self.class_for(Some(request));
        let class = if self.nodes.is_empty() {
            self.policy_request(queue).map(requested)
        } else {
            Some(self.placed_group(queue.group).map(|g| g.class.clone()))
        };
        let given = Given {
            replicas: class.map(|class| class.map_or(Replicas::All, Replicas::Class)),
            max_priority: self.vhost(&queue.vhost)?.kept_priority(queue),
            rabbitmq_4: queue.is_rabbitmq_4(),
            rabbitmq_43: queue.marks.is_rabbitmq_43,
            strict_policies: queue.marks.has_strict_policies,
            initial_replicas: queue.marks.initial_replicas,
        };
        (given != Given::default()).then_some(given)
    }

    /// The class of a new queue; `None` if it is not to be placed.
    pub(crate) fn class_of(
        &self,
        declare: &DeclareQueue,
        marks: Marks,
        given: &Given,
    ) -> Option<ReplicaClass> {
        match &given.replicas {
            None => self.requested_class(declare, marks),
            // The constructors bound and sort what the file says.
            Some(Replicas::Class(class)) if self.has_placement() => {
                let named = ReplicaClass::of_nodes(class.nodes.iter().cloned());
                named.or(Some(ReplicaClass::of_count(class.count.into())))
            }
            Some(_) => None,
        }
    }

    /// Creates the placed groups for a standalone node's queues, and returns the id and group of
    /// each queue that is not for every node. `node` has started each group as its only voter, under
    /// admission 1. The caller writes those replicas and calls [`Topology::regroup`].
    pub fn place_standalone_queues(
        &mut self,
        index: u64,
        node: NodeId,
        default_replicas: Option<u8>,
    ) -> Vec<(u64, GroupId)> {
        if !self.nodes.is_empty() {
            return Vec::new();
        }
        let with_request = |queue: &Arc<QueueInfo>| (Arc::clone(queue), self.policy_request(queue));
        let mut queues = Vec::from_iter(self.queues().map(with_request));
        queues.sort_unstable_by_key(|(queue, _)| queue.id);
        // The node is listed only for the choice. It announces itself when it starts as a member.
        let member = unseen(node, &"".into(), NodeState::Member);
        self.nodes.insert(node, NodeInfo { up: true, ..member });
        self.table.nodes.entry(node).or_default().default_replicas = default_replicas;
        let placed = queues.into_iter().filter_map(|(queue, request)| {
            let class = self.class_for(request)?;
            let group = self.choose_placed_group(index, class, queue.durable, queue.group)?;
            self.table.count_queue(group, 1);
            Some((queue.id.0, group))
        });
        let placed = placed.collect();
        let groups = self.table.groups.values_mut();
        for replica in groups.flat_map(|group| group.replicas.values_mut()) {
            replica.started = true;
        }
        self.nodes.clear();
        self.table.nodes.clear();
        placed
    }
}
