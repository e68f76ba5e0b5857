//! Records at its declare that a queue behaves as in RabbitMQ 4.
//!
//! The proposing node writes its setting into the command. The queue is therefore the same on all
//! nodes, whatever their own settings are.

use std::borrow::Cow;

use leveret_bytes::internal::ClusterFeature;
use leveret_protocol::FieldValue;

use crate::command::DeclareQueue;
use crate::model::{Marks, QueueInfo, QueueType};
use crate::placement::Given;
use crate::state::Topology;

/// The boolean argument of a declare that holds the choice. It is not stored.
const ARGUMENT: &str = "x-internal-rabbitmq-4";
/// The argument that asks for [`Marks::has_strict_policies`]. It is not stored.
const STRICT_ARGUMENT: &str = "x-internal-strict-policies";

impl QueueInfo {
    /// Whether this is a quorum queue with RabbitMQ 4's priorities, delivery limit and order.
    pub fn is_rabbitmq_4(&self) -> bool {
        self.arguments.is_rabbitmq_4()
    }
}

impl DeclareQueue {
    /// Chooses whether a new quorum queue behaves as in RabbitMQ 4, unless that is already chosen.
    /// It needs cluster version 6.
    pub fn choose_rabbitmq_4(&mut self, is_on: bool) {
        if !self.arguments.contains(ARGUMENT) {
            self.arguments.insert(ARGUMENT, FieldValue::Bool(is_on));
        }
    }

    /// Replaces the values that RabbitMQ 4 accepts and 3.10 refuses with ones of the same meaning.
    pub fn accept_as_rabbitmq_4(&mut self) {
        if self.arguments.text("x-queue-type") == Some("undefined") {
            self.arguments = self.arguments.without("x-queue-type");
        }
        if self.arguments.text("x-queue-leader-locator") == Some("min-masters") {
            self.arguments.insert("x-queue-leader-locator", "balanced");
        }
        // RabbitMQ does not check these two, so a number from an environment variable passes.
        for name in ["x-delivery-limit", "x-consumer-timeout"] {
            if let Some(number) = self
                .arguments
                .text(name)
                .and_then(|text| text.parse::<i64>().ok())
            {
                self.arguments.insert(name, number);
            }
        }
    }

    /// Makes policies apply to a new queue by RabbitMQ 4's rule for its type, if that release's
    /// behaviour is chosen. It needs cluster version 7. A restored queue keeps the rule that its
    /// [`Given`] names.
    pub fn choose_strict_policies(&mut self) {
        let is_restored = self.keep_existing && Given::is_in(&self.arguments);
        if !is_restored && self.arguments.get(ARGUMENT) == Some(&FieldValue::Bool(true)) {
            self.arguments.insert(STRICT_ARGUMENT, true);
        }
    }
}

impl Topology {
    /// Moves the choices from the arguments into their hidden part. `given` has those of a queue in
    /// a backup.
    pub(super) fn take_rabbitmq_4(&self, declare: &mut Cow<'_, DeclareQueue>, given: &Given) {
        let chosen = declare
            .arguments
            .get(ARGUMENT)
            .and_then(FieldValue::as_bool);
        let is_on = given.rabbitmq_4.then_some(true).or(chosen);
        let knows_strict = self.nodes.is_empty() || ClusterFeature::StrictPolicies.is_on(self);
        let is_strict =
            knows_strict && (given.strict_policies || declare.arguments.contains(STRICT_ARGUMENT));
        if !self.keeps_given() || is_on.is_none() && !is_strict {
            return;
        }
        let kind = self
            .vhost(&declare.vhost)
            .map(|vhost| vhost.declared_type(declare));
        let mut arguments = declare.arguments.without(ARGUMENT);
        if is_strict {
            arguments = arguments.without(STRICT_ARGUMENT);
        }
        declare.to_mut().arguments = arguments.with_marks(Marks {
            is_rabbitmq_4: is_on == Some(true) && kind == Some(QueueType::Quorum),
            is_paused: false,
            has_strict_policies: is_strict,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::State;

    #[test]
    fn restored_queue_keeps_its_rule_for_policies() {
        for (given, expected) in [(None, true), (Some(false), false), (Some(true), true)] {
            let mut declare = DeclareQueue::new("/", "q");
            declare.keep_existing = true;
            if let Some(strict_policies) = given {
                let json = serde_json::json!({ "strict_policies": strict_policies });
                let given: Given = serde_json::from_value(json).unwrap();
                given.add_to(&mut declare.arguments);
            }
            declare.choose_rabbitmq_4(true);
            declare.choose_strict_policies();
            let queue = State::new().apply(declare).queue.unwrap();
            assert_eq!(queue.arguments.marks().has_strict_policies, expected);
        }
    }
}
