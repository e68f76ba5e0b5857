//! The settings that choose how new queues and published messages behave.

use std::collections::BTreeMap;

/// The variable that gives `leveret.compatibility` to the programs with RabbitMQ's names, for an
/// image that is asked for its version before it has a configuration.
pub const COMPATIBILITY_VARIABLE: &str = "LEVERET_COMPATIBILITY";

/// The compatibility mode, the rules of declares, the interceptors and the static shovels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Behaviour {
    /// `leveret.compatibility = rabbitmq-4`.
    pub rabbitmq_4: bool,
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
