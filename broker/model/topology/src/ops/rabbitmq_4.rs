//! Records at its declare that a queue behaves as in RabbitMQ 4.

use crate::command::{DeclareQueue, QueueChoices};
use crate::model::{Marks, QueueInfo, QueueType};
use crate::setting;

impl QueueInfo {
    /// Whether this is a quorum queue with RabbitMQ 4's priorities, delivery limit and order.
    pub(crate) fn is_rabbitmq_4(&self) -> bool {
        self.marks.is_rabbitmq_4
    }
}

impl DeclareQueue {
    /// Replaces the values that RabbitMQ 4 accepts and 3.10 refuses with ones of the same meaning.
    pub fn accept_as_rabbitmq_4(&mut self) {
        if self.arguments.text(setting::QUEUE_TYPE.argument) == Some("undefined") {
            self.arguments = self.arguments.without(setting::QUEUE_TYPE.argument);
        }
        if self.arguments.text(setting::QUEUE_LEADER_LOCATOR.argument) == Some("min-masters") {
            self.arguments
                .insert(setting::QUEUE_LEADER_LOCATOR.argument, "balanced");
        }
        // RabbitMQ does not check these two, so a number from an environment variable passes.
        for name in [
            setting::DELIVERY_LIMIT.argument,
            setting::CONSUMER_TIMEOUT.argument,
        ] {
            if let Some(number) = self
                .arguments
                .text(name)
                .and_then(|text| text.parse::<i64>().ok())
            {
                self.arguments.insert(name, number);
            }
        }
    }
}

impl QueueChoices {
    /// The marks of a new queue of this type.
    pub(super) fn marks(&self, kind: QueueType) -> Marks {
        let is_quorum = kind == QueueType::Quorum;
        let is_rabbitmq_4 = is_quorum && self.rabbitmq_4 == Some(true);
        Marks {
            is_rabbitmq_4,
            is_rabbitmq_43: is_rabbitmq_4 && self.rabbitmq_43,
            is_paused: false,
            has_strict_policies: self.strict_policies,
            initial_replicas: self.initial_replicas.filter(|_| is_quorum),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::placement::Given;
    use crate::testing::{State, policy, queue};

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
            declare.choices.rabbitmq_4 = Some(true);
            declare.choose_strict_policies();
            let queue = State::new().apply(declare).queue.unwrap();
            assert_eq!(queue.marks.has_strict_policies, expected);
        }
    }

    #[test]
    fn restore_predicts_whether_a_policy_overrides_the_overflow() {
        use crate::Overflow::{DropHead, RejectPublish};

        for (strict_policies, expected) in [(false, RejectPublish), (true, DropHead)] {
            let mut state = State::new();
            let definition = serde_json::json!({ "overflow": "drop-head" });
            state.apply(policy("limit", ".*", definition));
            let declare = queue("q").durable().arg("x-queue-type", "quorum");
            let mut new = declare.arg("x-overflow", "reject-publish");
            new.keep_existing = true;
            let given = serde_json::json!({ "strict_policies": strict_policies });
            new.choices.given = serde_json::from_value(given).unwrap();

            let predicted = state
                .topology
                .vhost("/")
                .unwrap()
                .declared_settings(&new)
                .overflow;
            let queue = state.apply(Command::DeclareQueue(new)).queue.unwrap();
            assert_eq!((predicted, queue.settings.overflow), (expected, expected));
        }
    }
}
