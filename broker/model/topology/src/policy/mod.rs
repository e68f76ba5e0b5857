//! Policies: settings that apply to the queues and exchanges whose names match a pattern.
//!
//! `keys` validates definitions, and `merge` combines a policy, an operator policy and arguments.
//! `ops::policies` applies a policy change to existing objects.

mod keys;
mod merge;
mod set;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::model::{Arguments, Name, QueueInfo, QueueType};
use crate::pattern::Pattern;
use crate::setting::Setting;

pub(crate) use keys::validate_definition;
pub use keys::{parse_max_age, policy_keys};
pub(crate) use merge::{Effective, merged_definition};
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
}

impl Policy {
    /// Whether the policy matches a queue of this name and type, regardless of priority.
    ///
    /// In RabbitMQ, a policy does not apply at all if the queue type lacks one of its keys.
    /// Leveret's classic and quorum queues support all keys. The rule still holds for streams, and
    /// for `delivery-limit` on classic queues, because that limit discards messages.
    pub fn matches_queue(&self, name: &str, kind: QueueType) -> bool {
        self.applies_to_queue(name, kind, &Arguments::new())
    }

    /// Whether the policy matches a queue by the rules of the queue's mode, regardless of priority.
    #[doc(hidden)]
    pub fn fits(&self, queue: &QueueInfo) -> bool {
        self.applies_to_queue(&queue.name, queue.kind, &queue.arguments)
    }

    /// Like [`Policy::matches_queue`], but for a queue that is marked for it, the rule holds for
    /// every key that its type lacks in RabbitMQ 4.2.
    pub(crate) fn applies_to_queue(
        &self,
        name: &str,
        kind: QueueType,
        arguments: &Arguments,
    ) -> bool {
        let is_exempt =
            crate::delay::belongs_to_exchange(name) || crate::ops::ending::is_ownerless(name);
        if is_exempt && !crate::is_restore_policy(&self.name) {
            return false;
        }
        self.apply_to.covers_queues(kind)
            && !Setting::in_policy(&self.definition)
                .any(|(row, _)| row.skips_queue(kind, arguments))
            && self.pattern.is_match(name)
    }

    /// Whether the policy matches an exchange of this name, regardless of priority.
    pub fn matches_exchange(&self, name: &str) -> bool {
        matches!(self.apply_to, ApplyTo::All | ApplyTo::Exchanges) && self.pattern.is_match(name)
    }
}
