//! The report of a connection. Nodes send it to each other as JSON, so the field names of
//! [`ConnectionReport`] are part of the cluster protocol. A new field needs `#[serde(default)]`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Counted, Flow, is_default};

/// The client properties that are reserved for [version 10](crate::version_10::SentConnection).
pub(crate) const PROTOCOL_PROPERTY: &str = "x-leveret-protocol";
pub(crate) const DETAILS_PROPERTY: &str = "x-leveret-details";

/// A connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ConnectionReport {
    /// The connection's id.
    pub id: OwnerId,
    /// The node that the client is connected to.
    pub node: String,
    /// `peer -> local`.
    pub name: String,
    /// The user.
    pub user: String,
    /// The virtual host.
    pub vhost: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// The node's address.
    pub local: SocketAddr,
    /// Whether the connection uses TLS.
    pub tls: bool,
    /// The `connection_name` client property.
    pub client_name: Option<String>,
    /// The properties that the client gave in its handshake.
    pub client_properties: Value,
    /// How the user was authenticated.
    pub auth_mechanism: String,
    /// The flow-control state.
    #[serde(default)]
    pub flow: Flow,
    /// Bytes from the client.
    pub received_bytes: Counted,
    /// Socket reads.
    pub reads: u64,
    /// Bytes to the client.
    pub sent_bytes: Counted,
    /// Socket writes.
    pub writes: u64,
    /// The negotiated channel limit; 0 means no limit.
    pub channel_max: u16,
    /// Largest frame in bytes.
    pub frame_max: u32,
    /// Seconds between heartbeats; 0 means none.
    pub heartbeat_s: u16,
    /// Open channels.
    pub channels: usize,
    /// When it was opened, milliseconds since 1970.
    pub connected_at_ms: u64,
    /// The protocol and its version, as the HTTP API shows them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: Cow<'static, str>,
    /// Bytes of deliveries that wait for the socket.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending_bytes: u64,
    /// Facts of the handshakes under the names of RabbitMQ's fields, such as `ssl_cipher`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub facts: BTreeMap<String, String>,
    /// The connection has no socket, because its client runs in the node, as a shovel does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_in_process: bool,
}

impl ConnectionReport {
    /// The protocol as [`ProtocolName::family`](crate::ProtocolName::family) gives it.
    pub fn protocol_family(&self) -> &'static str {
        crate::protocol::family(&self.protocol)
    }

    /// The client's properties without the reserved ones, so that all nodes list the same.
    pub(crate) fn listed_properties(&self) -> Value {
        let mut properties = self.client_properties.clone();
        if let Some(fields) = properties.as_object_mut() {
            fields.remove(PROTOCOL_PROPERTY);
            fields.remove(DETAILS_PROPERTY);
        }
        properties
    }
}
