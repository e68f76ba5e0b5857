//! Records at its declare that a quorum queue behaves as in RabbitMQ 4.
//!
//! The proposing node writes its setting into the command. The queue is therefore the same on all
//! nodes, whatever their own settings are.

use std::borrow::Cow;

use leveret_protocol::FieldValue;

use crate::command::DeclareQueue;
use crate::model::{QueueInfo, QueueType};
use crate::state::Topology;

/// The boolean argument of a declare that holds the choice. It is not stored.
const ARGUMENT: &str = "x-internal-rabbitmq-4";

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
}

impl Topology {
    /// Moves the choice from the arguments into their hidden part. `is_restored` says that the
    /// queue had the behaviour in a backup.
    pub(super) fn take_rabbitmq_4(&self, declare: &mut Cow<'_, DeclareQueue>, is_restored: bool) {
        let chosen = declare
            .arguments
            .get(ARGUMENT)
            .and_then(FieldValue::as_bool);
        let Some(is_on) = is_restored
            .then_some(true)
            .or(chosen)
            .filter(|_| self.keeps_given())
        else {
            return;
        };
        let kind = self
            .vhost(&declare.vhost)
            .map(|it| it.declared_type(declare));
        let arguments = declare.arguments.without(ARGUMENT);
        declare.to_mut().arguments =
            arguments.with_rabbitmq_4(is_on && kind == Some(QueueType::Quorum));
    }
}
