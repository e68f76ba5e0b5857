//! Reports on the publishers and subscriptions of the stream protocol.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use leveret_bytes::QueueId;
use leveret_topology::{Name, OwnerId};
use serde::{Deserialize, Serialize};

/// The connection of a publisher or subscription, and its stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamEndpoint {
    /// The connection's id.
    pub connection: OwnerId,
    /// The connection's name.
    pub connection_name: String,
    /// The name of the connection's node.
    pub node: String,
    /// The connection's user.
    pub user: Name,
    /// The client's address.
    pub peer: SocketAddr,
    /// The number that the client gave to the publisher or subscription.
    pub id: u8,
    /// The virtual host.
    pub vhost: Name,
    /// The stream's name.
    pub stream: Name,
    /// The stream's queue id.
    pub stream_id: QueueId,
}

/// A declared publisher. A sub-entry batch counts as one message.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamPublisherReport {
    /// Its connection and stream.
    pub endpoint: StreamEndpoint,
    /// The name under which its messages are deduplicated, or an empty text.
    pub reference: String,
    /// The messages that it has sent.
    pub published: u64,
    /// The messages that were confirmed.
    pub confirmed: u64,
    /// The messages that were refused.
    pub errored: u64,
}

/// A subscription.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StreamConsumerReport {
    /// Its connection and stream.
    pub endpoint: StreamEndpoint,
    /// The properties of the Subscribe command.
    pub properties: BTreeMap<String, String>,
    /// The messages that were sent to it.
    pub consumed: u64,
    /// The chunks that the client has allowed.
    pub credits: u64,
    /// False while it waits in a group with a single active consumer.
    pub is_active: bool,
    /// The first offset that was neither sent nor filtered out, once the connection knows it.
    pub next_offset: Option<u64>,
    /// The number of the stream's messages from its position on, if that is known.
    pub lag: Option<u64>,
}

impl StreamConsumerReport {
    /// The name of its group, if it has asked for a single active consumer.
    pub fn group(&self) -> Option<&str> {
        let property = |name: &str| self.properties.get(name).map(String::as_str);
        property("name").filter(|_| property("single-active-consumer") == Some("true"))
    }

    /// RabbitMQ's `activity_status`.
    pub(crate) fn activity_status(&self) -> &'static str {
        match (self.group(), self.is_active) {
            (None, _) => "up",
            (Some(_), true) => "single_active",
            (Some(_), false) => "waiting",
        }
    }

    /// The last offset that the consumer has passed, or 0.
    pub(crate) fn offset(&self) -> u64 {
        self.next_offset.unwrap_or(0).saturating_sub(1)
    }
}

/// The values that a stream keeps for its clients, by reference.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StreamTrackingReport {
    /// The offsets that consumers have stored.
    pub offsets: BTreeMap<String, u64>,
    /// The highest publishing id of each named publisher.
    pub writers: BTreeMap<String, u64>,
}
