//! The settings that choose how new queues and published messages behave.

use std::collections::BTreeMap;

use leveret_topology::Compatibility;

use crate::configuration::Config;

/// The variable that gives `leveret.compatibility` to the programs with RabbitMQ's names, for an
/// image that is asked for its version before it has a configuration.
pub const COMPATIBILITY_VARIABLE: &str = "LEVERET_COMPATIBILITY";

/// The compatibility mode, the rules of declares, the interceptors and the static shovels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Behaviour {
    /// `leveret.compatibility = rabbitmq-4` or `rabbitmq-4.3`.
    pub rabbitmq_4: bool,
    /// It is `rabbitmq-4.3`.
    pub(crate) rabbitmq_43: bool,
    /// `default_queue_type = quorum`.
    pub defaults_to_quorum: bool,
    /// `leveret.redeclare_ignores_durability`.
    pub redeclare_ignores_durability: bool,
    /// The timestamp interceptor, if it is on, and whether it overwrites a publisher's values.
    pub timestamp: Option<bool>,
    /// The same for the interceptor that names the routing node.
    pub routing_node: Option<bool>,
    /// The Erlang term of each static shovel, by name.
    pub static_shovels: BTreeMap<String, String>,
}

impl Config {
    /// The configured mode.
    #[inline]
    pub fn compatibility(&self) -> &'static Compatibility {
        match (self.behaviour.rabbitmq_4, self.behaviour.rabbitmq_43) {
            (false, _) => Compatibility::RABBITMQ_3,
            (true, false) => Compatibility::RABBITMQ_42,
            (true, true) => Compatibility::RABBITMQ_43,
        }
    }

    pub(crate) fn set_compatibility(&mut self, mode: &Compatibility) {
        self.explicit.compatibility = true;
        self.behaviour.rabbitmq_4 = mode != Compatibility::RABBITMQ_3;
        self.behaviour.rabbitmq_43 = mode == Compatibility::RABBITMQ_43;
    }

    /// Names the setting for files that come from the RabbitMQ of `source`, unless it is set. An
    /// explicit `rabbitmq-3` counts as a decision against it.
    pub fn compatibility_advice(&self, source: &Compatibility) -> Option<String> {
        let own = self.compatibility();
        let is_declined = own == Compatibility::RABBITMQ_3 && self.explicit.compatibility;
        (source != own && source != Compatibility::RABBITMQ_3 && !is_declined).then(|| {
            format!(
                "these files are from RabbitMQ {}: set `leveret.compatibility = {}` before queues \
                 are declared or imported. Otherwise quorum queues have the priorities and the \
                 delivery limit of RabbitMQ {}",
                source.series, source.name, own.version
            )
        })
    }
}
