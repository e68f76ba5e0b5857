//! Policies: settings that apply to the queues and exchanges whose names match a pattern.
//!
//! `keys` validates definitions, and `merge` combines a policy, an operator policy and arguments.
//! `ops::policies` applies a policy change to existing objects.

mod keys;
mod merge;
mod set;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::model::{Arguments, Name, QueueType};
use crate::pattern::Pattern;

pub(crate) use keys::{STREAM_UNSUPPORTED, validate_definition};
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
        let unsupported: &[&str] = match kind {
            QueueType::Classic => &["delivery-limit"],
            QueueType::Quorum => &[],
            QueueType::Stream if crate::dispatch::has_keys(&self.definition) => return false,
            QueueType::Stream => STREAM_UNSUPPORTED,
        };
        let is_exempt =
            crate::delay::belongs_to_exchange(name) || crate::ops::ending::is_ownerless(name);
        if is_exempt && !crate::is_restore_policy(&self.name) {
            return false;
        }
        let mut keys = self.definition.keys();
        self.apply_to.covers_queues(kind)
            && !keys.any(|key| unsupported.contains(&key.as_str()))
            && self.pattern.is_match(name)
    }

    /// Like [`Policy::matches_queue`], but for a queue that is marked for it, the rule holds for
    /// every key that its type lacks in RabbitMQ 4.2.
    pub(crate) fn applies_to_queue(
        &self,
        name: &str,
        kind: QueueType,
        arguments: &Arguments,
    ) -> bool {
        let unsupported = match kind {
            _ if !arguments.marks().has_strict_policies => &[],
            QueueType::Classic => keys::CLASSIC_UNSUPPORTED,
            QueueType::Quorum => keys::QUORUM_UNSUPPORTED,
            QueueType::Stream => &[],
        };
        !unsupported
            .iter()
            .any(|key| self.definition.contains_key(*key))
            && self.matches_queue(name, kind)
    }

    /// Whether the policy matches an exchange of this name, regardless of priority.
    pub fn matches_exchange(&self, name: &str) -> bool {
        matches!(self.apply_to, ApplyTo::All | ApplyTo::Exchanges) && self.pattern.is_match(name)
    }
}
