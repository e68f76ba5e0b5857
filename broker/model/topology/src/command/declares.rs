//! The choices that the proposing node adds to a client's declare.
//!
//! The command carries these choices, so a queue is the same on all nodes, whatever their own
//! settings are.

use leveret_bytes::GroupId;

use super::{Command, DeclareExchange, DeclareQueue};
use crate::compatibility::QuorumRules;
use crate::model::Name;
use crate::placement::Given;

/// The properties of a new queue that its proposer decides.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct QueueChoices {
    /// The settings of a queue in a backup. They count only with `keep_existing`.
    pub given: Option<Given>,
    /// Whether a quorum queue behaves as in RabbitMQ 4. `None` leaves that to the proposing node.
    pub rabbitmq_4: Option<bool>,
    /// Such a queue has the rules of RabbitMQ 4.3 in place of those of 4.2.
    pub rabbitmq_43: bool,
    /// Policies apply to the queue by RabbitMQ 4's rule for its type.
    pub strict_policies: bool,
    /// The replica count of a quorum queue that asks for none.
    pub initial_replicas: Option<u8>,
}

/// The properties of a new delay queue that its proposer decides.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct DelayChoices {
    /// The settings of a queue in a backup. They count only with `keep_existing`.
    pub given: Option<Given>,
    /// The queue's group. A cluster refuses a delayed exchange without one.
    pub group: Option<GroupId>,
    /// An auto-delete exchange outlives its last binding while the queue has messages.
    pub outlives_bindings: bool,
}

impl DeclareQueue {
    /// The choice of initial replicas on a node with this `default`. A restored queue keeps its own.
    pub fn initial_replicas(&self, default: Option<u8>) -> Option<u8> {
        if self.is_restored() {
            self.choices.given.as_ref()?.initial_replicas
        } else {
            default
        }
    }

    /// Chooses strict policies if RabbitMQ 4's behaviour is chosen. A restored queue keeps the rule
    /// that its [`Given`] names.
    pub fn choose_strict_policies(&mut self) {
        self.choices.strict_policies |= !self.is_restored() && self.asks_for_rabbitmq_4();
    }

    /// Whether the queue comes from a backup, in which it has the rules of RabbitMQ 4.3.
    pub fn restores_rabbitmq_43(&self) -> bool {
        let given = self.choices.given.as_ref();
        self.keep_existing && given.is_some_and(|given| given.rabbitmq_43)
    }

    /// Chooses the rules of RabbitMQ 4.3 if they are the `default`. A restored queue keeps its own.
    pub fn choose_rabbitmq_43(&mut self, default: QuorumRules) {
        self.choices.rabbitmq_43 = if self.is_restored() {
            self.restores_rabbitmq_43()
        } else {
            default == QuorumRules::RabbitMq43
        };
    }
}

impl DeclareExchange {
    /// A copy that names the group of its delay queue or history queue, if it has one.
    pub fn with_delay_group(&self, group: impl FnOnce() -> GroupId) -> Option<DeclareExchange> {
        self.own_queue().map(|_| {
            let mut exchange = self.clone();
            exchange.choices.group = Some(group());
            exchange
        })
    }
}

impl Command {
    /// The vhost and name of the queue or delay queue that the command declares.
    pub fn declared_queue(&self) -> Option<(Name, Name)> {
        match self {
            Command::DeclareQueue(queue) => Some((queue.vhost.clone(), queue.name.clone())),
            Command::DeclareExchange(exchange) => {
                Some((exchange.vhost.clone(), exchange.own_queue()?))
            }
            _ => None,
        }
    }

    /// Replaces the [`Given`] of the [declared queue](Command::declared_queue), if there is one.
    pub fn set_given(&mut self, given: Given) {
        let (arguments, slot) = match self {
            Command::DeclareQueue(new) => (&mut new.arguments, &mut new.choices.given),
            Command::DeclareExchange(new) if new.own_queue().is_some() => {
                (&mut new.arguments, &mut new.choices.given)
            }
            _ => return,
        };
        Given::remove_from(arguments);
        *slot = Some(given);
    }
}

impl From<DeclareQueue> for Command {
    fn from(declare: DeclareQueue) -> Command {
        Command::DeclareQueue(declare)
    }
}

impl From<DeclareExchange> for Command {
    fn from(declare: DeclareExchange) -> Command {
        Command::DeclareExchange(declare)
    }
}
