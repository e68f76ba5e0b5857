//! Metadata: the addresses of each stream's leader and replicas.
//!
//! Every node serves every stream. This node therefore stands in for a node whose address it does
//! not know or the client may not reach, and for the leader during an election.

use leveret_node::streams::{StreamAddress, StreamLocator, StreamNodes, read_metadata};
use leveret_stream_codec::{Broker, Code, ResponseBody, StreamMetadata};
use leveret_topology::Resource;

use super::Connection;
use super::lookup::expect_stream;
use crate::error::Result;

/// The reference of a missing leader.
const NO_BROKER: u16 = u16::MAX;

/// The reference of an address in `brokers`, to which a new one is added.
fn reference_of(brokers: &mut Vec<Broker>, (host, port): &StreamAddress) -> u16 {
    let port = u32::from(*port);
    let mut known = brokers.iter();
    if let Some(broker) = known.find(|broker| (&broker.host, broker.port) == (host, port)) {
        return broker.reference;
    }
    let reference = brokers.len() as u16;
    brokers.push(Broker {
        reference,
        host: host.clone(),
        port,
    });
    reference
}

impl Connection {
    pub(super) fn metadata(&mut self, mut names: Vec<&str>) -> Result<ResponseBody> {
        names.sort_unstable();
        names.dedup();
        let found = read_metadata(&mut self.client, |view| {
            let find = |name: &&str| {
                let is_visible = view.check_lookup(Resource::queue(view.vhost, name));
                is_visible.or(Err(Code::ACCESS_REFUSED))?;
                let stream = expect_stream(view, name)
                    .and_then(|()| view.topology.expect_queue(view.vhost, name));
                stream.cloned().or(Err(Code::STREAM_DOES_NOT_EXIST))
            };
            Ok(Vec::from_iter(names.iter().map(find)))
        })?;
        let mut locator = StreamLocator::new(&self.client, self.advertised_address());
        let (mut brokers, mut streams) = (Vec::new(), Vec::new());
        for (name, stream) in names.into_iter().zip(found) {
            let (code, nodes) = match stream {
                // As in RabbitMQ, an unavailable stream has the code OK and no leader.
                Ok(stream) => (Code::OK, locator.nodes_of(&stream)),
                Err(code) => (code, None),
            };
            let mut described = StreamMetadata {
                stream: name.to_owned(),
                code,
                leader: NO_BROKER,
                replicas: Vec::new(),
            };
            if let Some(StreamNodes { leader, replicas }) = nodes {
                described.leader = reference_of(&mut brokers, leader);
                let replicas = replicas.iter().map(|at| reference_of(&mut brokers, at));
                described.replicas = replicas.collect();
            }
            streams.push(described);
        }
        Ok(ResponseBody::Metadata { brokers, streams })
    }

    /// The address that the client should dial for further connections. Without a setting, it is
    /// the one that the client has reached, which a PROXY header makes that of the load balancer.
    pub(super) fn advertised_address(&self) -> StreamAddress {
        let (settings, protocols) = (self.settings(), self.client.protocols());
        let Some(info) = self.client.info() else {
            return Default::default();
        };
        let (host, port) = if info.tls {
            (
                settings.advertised_tls_host.as_deref(),
                settings.advertised_tls_port,
            )
        } else {
            (None, settings.advertised_port)
        };
        // Certificates have names, and a deployment that was made for RabbitMQ resolves its nodes.
        let needs_name = (info.tls || protocols.all_interfaces)
            && !info.local.ip().is_loopback()
            && !protocols
                .of(leveret_config::Protocol::Stream)
                .proxy_protocol;
        let node_host = self
            .client
            .own_node()
            .split('@')
            .nth(1)
            .filter(|_| needs_name);
        let host = host.or(settings.advertised_host.as_deref()).or(node_host);
        (
            host.map_or_else(|| info.local.ip().to_string(), String::from),
            port.unwrap_or(info.local.port()),
        )
    }
}
