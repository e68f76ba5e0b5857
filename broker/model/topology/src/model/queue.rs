//! Queue metadata. The queue state machine holds the messages.

use std::fmt;
use std::sync::Arc;

use leveret_bytes::{GroupId, QueueId};
use serde::{Deserialize, Serialize};

use super::{Arguments, EffectiveQueueSettings, Name, OwnerId, Resource};
use crate::policy::Declared;

/// A queue's declared type. Classic and quorum queues share one implementation. The type is kept
/// for listings and for policies that select a type.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum QueueType {
    /// `x-queue-type: classic`, or none.
    #[default]
    Classic,
    /// `x-queue-type: quorum`.
    Quorum,
    /// `x-queue-type: stream`.
    Stream,
}

impl QueueType {
    /// The value of `x-queue-type`.
    pub const fn as_str(self) -> &'static str {
        match self {
            QueueType::Classic => "classic",
            QueueType::Quorum => "quorum",
            QueueType::Stream => "stream",
        }
    }

    /// The type of this name, if there is one.
    pub fn from_name(name: &str) -> Option<QueueType> {
        [QueueType::Classic, QueueType::Quorum, QueueType::Stream]
            .into_iter()
            .find(|kind| kind.as_str() == name)
    }

    /// RabbitMQ's module of the type, which some reply texts name.
    pub const fn module(self) -> &'static str {
        match self {
            QueueType::Classic => "rabbit_classic_queue",
            QueueType::Quorum => "rabbit_quorum_queue",
            QueueType::Stream => "rabbit_stream_queue",
        }
    }
}

impl fmt::Display for QueueType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The properties of a queue that its proposer or an operator decides, and no argument shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Marks {
    pub is_rabbitmq_4: bool,
    /// Set only together with `is_rabbitmq_4`.
    pub is_rabbitmq_43: bool,
    pub is_paused: bool,
    /// No policy applies that has a key which the queue's type lacks in RabbitMQ 4.
    pub has_strict_policies: bool,
    /// The `quorum_queue.initial_cluster_size` at the declare of a quorum queue.
    pub initial_replicas: Option<u8>,
}

/// An immutable record of a queue. A change replaces it with a new record of the same id. Routing
/// returns it in an `Arc`.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueInfo {
    /// The queue's id.
    pub id: QueueId,
    /// Its vhost.
    pub vhost: Name,
    /// Its name.
    pub name: Name,
    /// The declared type.
    pub kind: QueueType,
    /// Whether it survives a restart. An exclusive queue never does.
    pub durable: bool,
    /// Whether the queue is deleted when its last consumer is removed.
    pub auto_delete: bool,
    /// The owner of an exclusive queue. The queue is deleted when that connection closes.
    pub exclusive_owner: Option<OwnerId>,
    /// Whether the queue's type, arguments or policy ask for replication. `group` determines its
    /// actual replicas.
    pub mirrored: bool,
    /// The group that holds its messages.
    pub group: GroupId,
    /// The declared arguments.
    pub arguments: Arguments,
    pub(crate) marks: Marks,
    /// The user who declared it.
    pub declared_by: Option<Name>,
    /// The policy that applies to it in full.
    pub policy: Option<Name>,
    /// The operator policy that applies to it in full.
    pub operator_policy: Option<Name>,
    /// Present if a policy with keys that the queue lacks ranks at least as high as those. It names
    /// the highest such policy and operator policy of which the queue takes a key.
    pub partial_policies: Option<Arc<[Option<Name>; 2]>>,
    /// The result of merging the arguments and policies. Queues with equal settings may share it.
    pub settings: Arc<EffectiveQueueSettings>,
}

/// Whether a queue is an application's, and is meant to outlive its clients.
pub fn is_lasting(queue: &QueueInfo) -> bool {
    !queue.is_exclusive()
        && !queue.auto_delete
        && queue.settings.expires_ms.is_none()
        && !crate::belongs_to_exchange(&queue.name)
}

impl QueueInfo {
    /// The queue as reply texts name it.
    pub fn resource(&self) -> Resource<'_> {
        Resource::queue(&self.vhost, &self.name)
    }

    /// The policy or operator policy that listings show: the highest one that applies, in full or in
    /// part.
    pub fn listed_policy(&self, is_operator: bool) -> Option<&Name> {
        let [policy, operator] = self.partial_policies.as_deref().unwrap_or(&[None, None]);
        if is_operator {
            operator.as_ref().or(self.operator_policy.as_ref())
        } else {
            policy.as_ref().or(self.policy.as_ref())
        }
    }

    pub(crate) fn declared(&self) -> Declared<'_> {
        Declared {
            name: self.policy_name(),
            kind: self.kind,
            is_durable: self.durable,
            arguments: &self.arguments,
            marks: self.marks,
        }
    }

    /// Overrides the highest priority that the current policies give, unless `kept` is `None`.
    pub(crate) fn keep_priority(&mut self, kept: Option<u8>) {
        if let Some(kept) = kept {
            Arc::make_mut(&mut self.settings).max_priority = (kept > 0).then_some(kept);
        }
    }

    /// Whether it belongs to one connection.
    pub fn is_exclusive(&self) -> bool {
        self.exclusive_owner.is_some()
    }
}
