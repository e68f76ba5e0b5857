//! The report of a connection. Nodes send it to each other as JSON, so the field names of
//! [`ConnectionReport`] are part of the cluster protocol. A new field needs `#[serde(default)]`.

pub(crate) mod codec;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::net::SocketAddr;

use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{ConnectionDetails, Counted, Flow, ProtocolName};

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
    /// The protocol, the details and the client's properties.
    #[serde(rename = "client_properties")]
    pub profile: ConnectionProfile,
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
}

/// The node's and the client's own descriptions of a connection.
#[derive(Debug, Clone, PartialEq)]
pub struct ConnectionProfile {
    /// The protocol and its version, as the HTTP API shows them.
    pub protocol: Cow<'static, str>,
    /// The facts of the handshakes, and the bytes that wait for the socket.
    pub details: ConnectionDetails,
    /// The properties that the client gave in its handshake.
    pub client_properties: Value,
}

impl ConnectionProfile {
    /// The protocol as [`ProtocolName::term`] gives it.
    pub fn protocol_term(&self) -> (String, Value) {
        crate::protocol::term(&self.protocol)
    }

    /// The protocol as [`ProtocolName::family`] gives it.
    pub fn protocol_family(&self) -> &'static str {
        crate::protocol::family(&self.protocol)
    }

    /// Drops the properties whose names the codec reserves, so that all nodes show the same ones.
    pub fn new(
        protocol: ProtocolName,
        details: ConnectionDetails,
        client_properties: Value,
    ) -> Self {
        Self {
            protocol: protocol.listed(),
            details,
            client_properties: codec::without_reserved(client_properties),
        }
    }
}
