//! The addresses of the nodes' stream listeners, which the stream protocol's Metadata names.
//!
//! Each node sends its own to each peer, after a change and on a new connection. A request for
//! Metadata therefore waits for no peer.

mod endpoint;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_config::Protocol;
use leveret_queue::SessionId;
use leveret_topology::QueueInfo;
use litemap::LiteMap;
use parking_lot::Mutex;

use self::endpoint::{Endpoint, Listeners};
use crate::replicas::ids::LinkId;
use crate::replicas::rpc::kind;
use crate::session::{ClientSession, Sessions};

/// A host and a port.
pub type StreamAddress = (String, u16);

/// Limit on the encoded endpoint of a peer.
const ENDPOINT_BYTES_MAX: usize = 64 << 10;

#[derive(Debug, Default)]
pub(crate) struct StreamAddresses(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// `None` until this node has had a stream listener.
    own: Option<Endpoint>,
    /// The connection on which each peer has got `own`.
    announced: LiteMap<NodeId, LinkId>,
    /// The endpoint of each peer, with the boot number of the process that has sent it.
    peers: LiteMap<NodeId, (u64, Endpoint)>,
}

impl StreamAddresses {
    /// Stores the endpoint of a peer. Returns `None` if it is malformed.
    pub(crate) fn receive(&self, from: SessionId, body: &[u8]) -> Option<()> {
        let body = Some(body).filter(|body| body.len() <= ENDPOINT_BYTES_MAX)?;
        let endpoint = serde_json::from_slice(body).ok()?;
        let peers = &mut self.0.lock().peers;
        peers.insert(from.node, (from.boot, endpoint));
        Some(())
    }

    fn change_own(&self, change: impl FnOnce(&mut Endpoint)) {
        let state = &mut *self.0.lock();
        change(state.own.get_or_insert_default());
        state.announced.clear();
    }
}

impl Sessions {
    /// Tells the peers which stream listeners are open: their addresses, and whether they have TLS.
    /// The name of a node that `is_in_container` is offered to clients only if it has a domain.
    pub fn set_stream_listeners(
        self: &Arc<Self>,
        open: &[(SocketAddr, bool)],
        is_in_container: bool,
    ) {
        let Some(cluster) = self.queues.cluster() else {
            return;
        };
        if open.is_empty() && self.stream_addresses.0.lock().own.is_none() {
            return;
        }
        let protocols = self.protocols();
        let settings = &protocols.stream;
        let addresses = |has_tls| {
            let alike = open.iter().filter(move |(_, tls)| *tls == has_tls);
            alike.map(|(address, _)| *address).collect()
        };
        let node = self.base.topology().node(cluster.rpc.id()).cloned();
        let address = node.map(|node| node.address).unwrap_or_default();
        let host = address
            .split_once('@')
            .and_then(|(_, at)| at.rsplit_once(':'));
        let host = host.map_or("", |(host, _)| host.trim_matches(['[', ']']));
        let name = self.base.name().split('@').nth(1);
        let name = name.filter(|name| !is_in_container || name.contains('.'));
        self.stream_addresses.change_own(|own| {
            own.plain = Listeners {
                addresses: addresses(false),
                host: settings.advertised_host.clone(),
                port: settings.advertised_port,
                advertises_name: protocols.all_interfaces,
            };
            own.tls = Listeners {
                addresses: addresses(true),
                host: settings
                    .advertised_tls_host
                    .clone()
                    .or(own.plain.host.clone()),
                port: settings.advertised_tls_port,
                advertises_name: true,
            };
            own.is_proxied = protocols.of(Protocol::Stream).proxy_protocol;
            own.name = name.map(String::from);
            own.cluster_host = host.to_owned();
            if let Ok(ip) = host.parse() {
                own.cluster_ips = vec![ip];
            }
        });
        self.announce_stream_address();
        if !open.is_empty() && host.parse::<std::net::IpAddr>().is_err() {
            let (sessions, host) = (Arc::downgrade(self), host.to_owned());
            leveret_host::spawn(async move {
                let found = leveret_host::net::lookup(&host, 0)
                    .await
                    .unwrap_or_default();
                if let Some(sessions) = sessions.upgrade() {
                    let ips = found.iter().map(SocketAddr::ip).collect();
                    sessions
                        .stream_addresses
                        .change_own(|own| own.cluster_ips = ips);
                }
            });
        }
    }

    /// Sends this node's endpoint to the peers that lack it. The cluster's tick calls this.
    pub(crate) fn announce_stream_address(&self) {
        let mut state = self.stream_addresses.0.lock();
        let State { own, announced, .. } = &mut *state;
        let Some((own, cluster)) = own.as_ref().zip(self.queues.cluster()) else {
            return;
        };
        for peer in cluster.rpc.others() {
            let connection = cluster.rpc.outbound(peer);
            if announced.get(&peer) != Some(&connection)
                && let Some(link) = cluster.rpc.link(peer)
                && let Ok(body) = serde_json::to_vec(own)
                && cluster
                    .rpc
                    .push_on(&link, kind::STREAM_ENDPOINT, METADATA_GROUP, body, None)
            {
                announced.insert(peer, connection);
            }
        }
    }
}

/// The addresses that a client should use for one stream.
#[derive(Debug)]
pub struct StreamNodes {
    /// The address for publishers.
    pub leader: StreamAddress,
    /// The addresses for consumers. It is empty if no other replica is reachable.
    pub replicas: Vec<StreamAddress>,
}

/// Finds the nodes of streams for one request of one client.
#[derive(Debug)]
pub struct StreamLocator<'a> {
    client: &'a ClientSession,
    own: StreamAddress,
    up: BTreeSet<NodeId>,
    /// The nodes that the client can be sent to.
    addresses: LiteMap<NodeId, StreamAddress>,
    groups: LiteMap<GroupId, Option<StreamNodes>>,
}

impl<'a> StreamLocator<'a> {
    /// `own` is the address that this node advertises to the client.
    pub fn new(client: &'a ClientSession, own: StreamAddress) -> StreamLocator<'a> {
        let (mut up, mut addresses) = (BTreeSet::new(), LiteMap::new());
        if let Some((cluster, info)) = client.parts.queues.cluster().zip(client.info()) {
            up = cluster.detector.up_nodes();
            addresses.insert(cluster.rpc.id(), own.clone());
            let serving = up
                .iter()
                .filter(|node| !cluster.holders.is_drained_node(**node));
            let boots =
                serving.filter_map(|node| Some((*node, cluster.rpc.link(*node)?.peer().boot)));
            let boots = Vec::from_iter(boots);
            let state = client.parts.stream_addresses.0.lock();
            for (node, boot) in boots {
                if let Some((_, peer)) = state.peers.get(&node).filter(|(of, _)| *of == boot)
                    && let Some(own) = &state.own
                    && let Some(address) = peer.address_for(own, info.local, info.tls)
                {
                    addresses.insert(node, address);
                }
            }
        }
        StreamLocator {
            client,
            own,
            up,
            addresses,
            groups: LiteMap::new(),
        }
    }

    /// Returns `None` if the stream is unavailable.
    pub fn nodes_of(&mut self, stream: &QueueInfo) -> Option<&StreamNodes> {
        let group = self.client.parts.queues.present_group(stream);
        if !self.groups.contains_key(&group) {
            self.groups.insert(group, self.locate(group));
        }
        self.groups.get(&group)?.as_ref()
    }

    fn locate(&self, group: GroupId) -> Option<StreamNodes> {
        let queues = &self.client.parts.queues;
        if queues.is_group_unavailable(group) {
            return None;
        }
        let (leader, mut followers) = queues.cluster().map_or_else(Default::default, |cluster| {
            let leader = cluster.majorities.leader_id(group);
            (leader, &cluster.holders.voters_of(group) & &self.up)
        });
        followers.retain(|node| Some(*node) != leader);
        let address_of = |node: &NodeId| self.addresses.get(node).cloned();
        let mut replicas = Vec::from_iter(followers.iter().filter_map(address_of));
        if replicas.is_empty() && !followers.is_empty() {
            replicas.push(self.own.clone());
        }
        let leader = leader.as_ref().and_then(address_of);
        Some(StreamNodes {
            leader: leader.unwrap_or_else(|| self.own.clone()),
            replicas,
        })
    }
}
