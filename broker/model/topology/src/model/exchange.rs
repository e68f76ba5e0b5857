//! Exchanges.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Arguments, Name, PluginRecord, Resource};

/// The exchange types. Those after `Headers` are RabbitMQ extensions, which need no plugin in
/// Leveret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExchangeType {
    /// The binding key equals the routing key (AMQP 0-9-1 section 3.1.3.1).
    #[serde(rename = "direct")]
    Direct,
    /// Every binding (section 3.1.3.2).
    #[serde(rename = "fanout")]
    Fanout,
    /// Words and wildcards (section 3.1.3.3).
    #[serde(rename = "topic")]
    Topic,
    /// Header fields (section 3.1.3.4).
    #[serde(rename = "headers")]
    Headers,
    /// One binding, by a hash; the binding key is its weight.
    #[serde(rename = "x-consistent-hash")]
    ConsistentHash,
    /// One binding, by a hash modulo the number of bindings.
    #[serde(rename = "x-modulus-hash")]
    ModulusHash,
    /// One binding at random.
    #[serde(rename = "x-random")]
    Random,
    /// Routes like `x-random`, because a replicated queue is not local to one node.
    #[serde(rename = "x-local-random")]
    LocalRandom,
}

impl ExchangeType {
    /// Every type.
    pub const ALL: [ExchangeType; 8] = [
        ExchangeType::Direct,
        ExchangeType::Fanout,
        ExchangeType::Topic,
        ExchangeType::Headers,
        ExchangeType::ConsistentHash,
        ExchangeType::ModulusHash,
        ExchangeType::Random,
        ExchangeType::LocalRandom,
    ];

    /// The name on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            ExchangeType::Direct => "direct",
            ExchangeType::Fanout => "fanout",
            ExchangeType::Topic => "topic",
            ExchangeType::Headers => "headers",
            ExchangeType::ConsistentHash => "x-consistent-hash",
            ExchangeType::ModulusHash => "x-modulus-hash",
            ExchangeType::Random => "x-random",
            ExchangeType::LocalRandom => "x-local-random",
        }
    }

    /// The type of this name, if there is one.
    pub fn from_name(name: &str) -> Option<ExchangeType> {
        ExchangeType::ALL
            .into_iter()
            .find(|kind| kind.as_str() == name)
    }
}

impl fmt::Display for ExchangeType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// An immutable record of an exchange. A change replaces the record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExchangeInfo {
    /// Its vhost.
    pub vhost: Name,
    /// Its name; that of the default exchange is empty.
    pub name: Name,
    /// The type by which the exchange matches bindings.
    pub kind: ExchangeType,
    /// The plugin type that it was declared with.
    pub(crate) plugin: Option<PluginRecord>,
    /// Whether it survives a restart.
    pub durable: bool,
    /// Whether the exchange is deleted when its last binding is removed. One that never had a
    /// binding stays.
    pub auto_delete: bool,
    /// Whether only other exchanges may publish to it.
    pub internal: bool,
    /// The declared arguments.
    pub arguments: Arguments,
    /// The user who declared it.
    pub declared_by: Option<Name>,
    /// That user could write every key to the `alternate-exchange`. A later limit then keeps no
    /// message of another user from it.
    pub alternate_takes_all_keys: bool,
    /// The policy that applies to it.
    pub policy: Option<Name>,
    /// The operator policy that applies to it.
    pub operator_policy: Option<Name>,
    /// The exchange for messages that match no binding. The `alternate-exchange` argument overrides
    /// the policy.
    pub alternate_exchange: Option<Name>,
}

impl ExchangeInfo {
    /// The exchange as reply texts name it.
    pub fn resource(&self) -> Resource<'_> {
        Resource::exchange(&self.vhost, &self.name)
    }

    /// Whether it is the default exchange.
    pub fn is_default(&self) -> bool {
        self.name.is_empty()
    }
}
