//! The released report of a connection, whose client properties also hold its protocol and details.

use std::net::SocketAddr;

use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::connection::{ConnectionStatus, codec};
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
    /// The client properties from the handshake.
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
}

impl ConnectionReport {
    /// Adds the connection's protocol to the report.
    pub fn with_protocol(mut self, protocol: ProtocolName) -> Self {
        codec::put_protocol(&mut self.client_properties, &protocol.listed());
        self
    }

    /// Adds the connection's details to the report.
    pub fn with_details(mut self, details: &ConnectionDetails) -> Self {
        codec::put_details(&mut self.client_properties, details);
        self
    }

    /// The connection's details.
    pub fn details(&self) -> ConnectionDetails {
        codec::details(&self.client_properties)
    }

    /// The connection's protocol.
    pub fn protocol(&self) -> &str {
        codec::protocol(&self.client_properties)
    }

    /// The client's own properties.
    pub fn own_properties(&self) -> Value {
        codec::without_reserved(self.client_properties.clone())
    }
}

impl ConnectionStatus {
    /// Converts from the released type.
    pub fn from_released(report: ConnectionReport) -> Self {
        Self {
            profile: codec::decode(report.client_properties),
            id: report.id,
            node: report.node,
            name: report.name,
            user: report.user,
            vhost: report.vhost,
            peer: report.peer,
            local: report.local,
            tls: report.tls,
            client_name: report.client_name,
            auth_mechanism: report.auth_mechanism,
            flow: report.flow,
            received_bytes: report.received_bytes,
            reads: report.reads,
            sent_bytes: report.sent_bytes,
            writes: report.writes,
            channel_max: report.channel_max,
            frame_max: report.frame_max,
            heartbeat_s: report.heartbeat_s,
            channels: report.channels,
            connected_at_ms: report.connected_at_ms,
        }
    }

    /// Converts to the released type.
    pub fn into_released(self) -> ConnectionReport {
        ConnectionReport {
            client_properties: codec::encode(&self.profile),
            id: self.id,
            node: self.node,
            name: self.name,
            user: self.user,
            vhost: self.vhost,
            peer: self.peer,
            local: self.local,
            tls: self.tls,
            client_name: self.client_name,
            auth_mechanism: self.auth_mechanism,
            flow: self.flow,
            received_bytes: self.received_bytes,
            reads: self.reads,
            sent_bytes: self.sent_bytes,
            writes: self.writes,
            channel_max: self.channel_max,
            frame_max: self.frame_max,
            heartbeat_s: self.heartbeat_s,
            channels: self.channels,
            connected_at_ms: self.connected_at_ms,
        }
    }
}
