//! Reads the replicas that a queue asks for from its arguments and policies.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::model::{Arguments, HaMode, Marks, Name, QueueInfo};
use crate::setting;
use crate::state::Topology;

/// The replicas that a queue asks for. Queues of one class and durability share groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaClass {
    /// The number of replicas. A group has fewer while the cluster has fewer nodes.
    pub count: u8,
    /// The names of the nodes that are to hold one, sorted. Other nodes make up the count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<Name>,
}

impl ReplicaClass {
    /// The class of `count` replicas on any nodes. Two becomes three, because a Raft group of two
    /// survives no failure.
    pub(crate) fn of_count(count: u64) -> ReplicaClass {
        ReplicaClass {
            count: match count {
                0 => 1,
                2 => 3,
                count => u8::try_from(count).unwrap_or(u8::MAX),
            },
            nodes: Vec::new(),
        }
    }

    /// The class of a replica on each of the named nodes; `None` if there is no name.
    pub(crate) fn of_nodes(names: impl IntoIterator<Item = Name>) -> Option<ReplicaClass> {
        let mut nodes: Vec<Name> = names.into_iter().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.truncate(usize::from(u8::MAX));
        let count = ReplicaClass::of_count(nodes.len() as u64).count;
        (!nodes.is_empty()).then_some(ReplicaClass { count, nodes })
    }
}

/// The replicas that a queue's arguments and policy ask for, as they were written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaRequest {
    /// A replica on every node.
    All,
    /// This many replicas.
    Count(u64),
    /// A replica on each of these nodes.
    Nodes(Vec<Name>),
}

impl ReplicaRequest {
    /// The request of a queue with these arguments and this `ha-mode`, if it has one.
    ///
    /// A size argument comes first, then the policy, then `x-ha-policy`, which RabbitMQ ignores.
    pub(super) fn of(
        arguments: &Arguments,
        marks: Marks,
        ha_mode: Option<&HaMode>,
    ) -> Option<ReplicaRequest> {
        let size = [
            setting::QUORUM_INITIAL_GROUP_SIZE.argument,
            setting::INITIAL_CLUSTER_SIZE.argument,
        ]
        .into_iter()
        .find_map(|key| u64::try_from(arguments.get(key)?.as_integer()?).ok());
        if let Some(size) = size.filter(|size| *size > 0) {
            return Some(ReplicaRequest::Count(size));
        }
        match (ha_mode, arguments.text(setting::HA_POLICY.argument)) {
            (Some(HaMode::All), _) | (None, Some("all")) => Some(ReplicaRequest::All),
            (Some(HaMode::Exactly(count)), _) => Some(ReplicaRequest::Count((*count).into())),
            (Some(HaMode::Nodes(names)), _) => Some(ReplicaRequest::Nodes(names.clone())),
            (None, Some("nodes")) => {
                let names = arguments.get(setting::HA_POLICY_PARAMS.argument);
                let names = names
                    .and_then(|names| names.as_array())
                    .into_iter()
                    .flatten();
                let names = names.filter_map(|name| name.as_text().map(Name::from));
                Some(ReplicaRequest::Nodes(names.collect()))
            }
            (None, _) => Some(ReplicaRequest::Count(marks.initial_replicas?.into())),
        }
    }

    /// The form in listings: `"all"`, a number, or a list of node names.
    pub fn to_json(&self) -> Value {
        match self {
            ReplicaRequest::All => Value::from("all"),
            ReplicaRequest::Count(count) => Value::from(*count),
            ReplicaRequest::Nodes(names) => names.iter().map(Name::as_str).collect(),
        }
    }
}

impl QueueInfo {
    /// The replicas that the queue's arguments and `ha-mode` ask for now.
    pub fn requested_replicas(&self) -> Option<ReplicaRequest> {
        ReplicaRequest::of(&self.arguments, self.marks, self.settings.ha_mode.as_ref())
    }
}

impl Topology {
    /// The class of a queue with this request; `None` means every node. A queue that asks for
    /// nothing gets `cluster.default_replicas`.
    pub(super) fn class_for(&self, request: Option<ReplicaRequest>) -> Option<ReplicaClass> {
        match request {
            Some(ReplicaRequest::All) => None,
            Some(ReplicaRequest::Count(count)) => Some(ReplicaClass::of_count(count)),
            Some(ReplicaRequest::Nodes(names)) => ReplicaClass::of_nodes(names),
            None => Some(ReplicaClass::of_count(self.default_replicas()?.into())),
        }
    }
}
