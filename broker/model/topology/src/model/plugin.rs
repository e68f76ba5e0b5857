//! Exchange types that add a behaviour to the routing of an [`ExchangeType`].
//!
//! RabbitMQ has them as plugins. [`ExchangeInfo::kind`] of such an exchange says how its bindings
//! match, and [`ExchangeInfo::type_name`] what it was declared as.

use leveret_bytes::ClusterFeature;
use serde::{Deserialize, Serialize};

use super::{ExchangeInfo, ExchangeType};

/// An exchange type that does more than match bindings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ExchangePlugin {
    /// Routes a message when its `x-delay` has passed, as its `x-delayed-type` does.
    #[serde(rename = "x-delayed-message")]
    Delayed,
    /// A fanout that drops duplicates.
    #[serde(rename = "x-message-deduplication")]
    Deduplication,
    /// A fanout that feeds a federation link.
    #[serde(rename = "x-federation-upstream")]
    FederationUpstream,
    /// A fanout that gives its last messages to each new binding.
    #[serde(rename = "x-recent-history")]
    RecentHistory,
    /// Routes by the selectors of RabbitMQ's JMS client.
    #[serde(rename = "x-jms-topic")]
    JmsTopic,
}

impl ExchangePlugin {
    /// The types that can be declared.
    pub const ALL: &[ExchangePlugin] = &[
        ExchangePlugin::Delayed,
        ExchangePlugin::Deduplication,
        ExchangePlugin::FederationUpstream,
        ExchangePlugin::RecentHistory,
        ExchangePlugin::JmsTopic,
    ];

    /// The name on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            ExchangePlugin::Delayed => "x-delayed-message",
            ExchangePlugin::Deduplication => "x-message-deduplication",
            ExchangePlugin::FederationUpstream => "x-federation-upstream",
            ExchangePlugin::RecentHistory => "x-recent-history",
            ExchangePlugin::JmsTopic => "x-jms-topic",
        }
    }

    /// The type of this name, if there is one.
    pub fn from_name(name: &str) -> Option<ExchangePlugin> {
        Self::ALL
            .iter()
            .copied()
            .find(|plugin| plugin.as_str() == name)
    }

    pub(crate) fn feature(self) -> ClusterFeature {
        match self {
            Self::RecentHistory | Self::JmsTopic => ClusterFeature::HistoryAndJmsExchanges,
            Self::Delayed | Self::Deduplication | Self::FederationUpstream => {
                ClusterFeature::PluginExchanges
            }
        }
    }
}

/// The plugin type of one exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PluginRecord {
    #[serde(rename = "type")]
    pub(crate) plugin: ExchangePlugin,
    /// The index of the command that created the exchange.
    pub(crate) id: u64,
}

impl ExchangeInfo {
    /// The plugin type that it was declared with, if any.
    #[inline]
    pub fn plugin(&self) -> Option<ExchangePlugin> {
        self.plugin.map(|record| record.plugin)
    }

    /// The identity of an exchange with a plugin type. No queue and no other exchange has it, except
    /// the delay queue or history queue of this exchange.
    pub fn plugin_id(&self) -> Option<u64> {
        self.plugin.map(|record| record.id)
    }

    /// The type that it was declared with.
    pub fn type_name(&self) -> &'static str {
        let routing = ExchangeType::as_str(self.kind);
        self.plugin().map_or(routing, ExchangePlugin::as_str)
    }
}
