//! The settings of the event exchange.

/// Whether and where a node creates `amq.rabbitmq.event`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventExchangeSettings {
    /// The node creates the exchange at its start.
    pub enabled: bool,
    /// The exchange's virtual host.
    pub vhost: String,
}
