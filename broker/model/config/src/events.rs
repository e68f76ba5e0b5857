//! The settings of the event exchange.

use crate::config::Config;
use crate::restrictions::Draft;

/// Whether and where a node creates `amq.rabbitmq.event`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventExchangeSettings {
    /// The node creates the exchange at its start.
    pub enabled: bool,
    /// The exchange's virtual host.
    pub vhost: String,
}

impl Config {
    /// Derives the settings of the event exchange from the given settings.
    pub fn event_exchange(&self) -> EventExchangeSettings {
        let mut settings = Draft::of_given(self).events;
        if settings.vhost.is_empty() {
            settings.vhost.clone_from(&self.access.default_vhost);
        }
        settings
    }
}
