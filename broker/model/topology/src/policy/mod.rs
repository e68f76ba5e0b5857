//! Policies: settings that apply to the queues and exchanges whose names match a pattern.
//!
//! `keys` validates definitions, and `merge` combines a policy, an operator policy and arguments.
//! `partial` has the rules for keys that a queue's type lacks. `ops::policies` applies a policy
//! change to existing objects.

mod keys;
mod merge;
mod partial;
mod set;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::model::{Name, QueueInfo, QueueType};
use crate::pattern::Pattern;

pub(crate) use keys::validate_definition;
pub use keys::{parse_max_age, policy_keys};
pub(crate) use merge::{Effective, merged_definition};
pub(crate) use partial::Declared;
pub use partial::QueueClass;
pub(crate) use set::PolicySet;

/// The kinds of object that a policy applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ApplyTo {
    /// Queues and exchanges.
    #[default]
    All,
    /// Exchanges.
    Exchanges,
    /// Queues of every type.
    Queues,
    /// Queues declared as classic (RabbitMQ 3.12).
    ClassicQueues,
    /// Queues declared as quorum (RabbitMQ 3.12).
    QuorumQueues,
    /// Queues declared as stream (RabbitMQ 3.12).
    Streams,
}

impl ApplyTo {
    /// The value of `apply-to`.
    pub const fn as_str(self) -> &'static str {
        match self {
            ApplyTo::All => "all",
            ApplyTo::Exchanges => "exchanges",
            ApplyTo::Queues => "queues",
            ApplyTo::ClassicQueues => "classic_queues",
            ApplyTo::QuorumQueues => "quorum_queues",
            ApplyTo::Streams => "streams",
        }
    }

    /// The value of this name, if there is one.
    pub fn from_name(name: &str) -> Option<ApplyTo> {
        use ApplyTo::*;
        [All, Exchanges, Queues, ClassicQueues, QuorumQueues, Streams]
            .into_iter()
            .find(|value| value.as_str() == name)
    }

    fn covers_queues(self, kind: QueueType) -> bool {
        match self {
            ApplyTo::All | ApplyTo::Queues => true,
            ApplyTo::Exchanges => false,
            ApplyTo::ClassicQueues => kind == QueueType::Classic,
            ApplyTo::QuorumQueues => kind == QueueType::Quorum,
            ApplyTo::Streams => kind == QueueType::Stream,
        }
    }
}

/// A policy or operator policy, stored in its vhost.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Policy {
    /// The name.
    pub name: Name,
    /// The names it applies to.
    pub pattern: Pattern,
    /// The settings.
    pub definition: Map<String, Value>,
    /// The matching policy with the highest priority applies. A tie goes to the name that sorts
    /// first.
    #[serde(default)]
    pub priority: i64,
    /// The kinds of objects that the policy applies to.
    #[serde(default, rename = "apply-to")]
    pub apply_to: ApplyTo,
    /// The queues to which the policy applies in full although it has keys that they lack, mostly
    /// because it did before it got those keys. It needs cluster version 10.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_for: Vec<QueueClass>,
}

impl Policy {
    /// Whether the policy applies in full to a queue of this name and class, regardless of priority.
    ///
    /// In RabbitMQ, a policy does not apply at all if the queue type lacks one of its keys.
    /// Leveret's classic and quorum queues support all keys, but streams do not, and `delivery-limit`
    /// could make a classic queue discard messages. Such a policy applies only in part. For a strict
    /// class, the rule holds for every key that its type lacks in RabbitMQ 4.2.
    pub(crate) fn applies_to_queue(&self, name: &str, class: QueueClass) -> bool {
        self.is_whole_for(class) && self.covers_queue(name, class.kind)
    }

    /// Whether the policy applies to a queue in full, regardless of priority, or is the partial
    /// policy that the queue lists.
    pub fn fits(&self, queue: &QueueInfo) -> bool {
        self.applies_to_queue(queue.policy_name(), queue.declared().class())
            || queue.listed_policy(false) == Some(&self.name)
    }

    /// Whether the pattern and `apply-to` select a queue, whatever the keys are.
    pub(crate) fn covers_queue(&self, name: &str, kind: QueueType) -> bool {
        let is_exempt =
            crate::delay::belongs_to_exchange(name) || crate::ops::ending::is_ownerless(name);
        if is_exempt && !crate::is_restore_policy(&self.name) {
            return false;
        }
        self.apply_to.covers_queues(kind) && self.pattern.is_match_of_line(name)
    }

    /// Whether the policy matches an exchange of this name, regardless of priority.
    pub fn matches_exchange(&self, name: &str) -> bool {
        matches!(self.apply_to, ApplyTo::All | ApplyTo::Exchanges)
            && self.pattern.is_match_of_line(name)
    }
}
