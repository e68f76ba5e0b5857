//! Frames and requests to peers, over the `session` connections.
//!
//! Each node sends over the connection that it dialled, so frames arrive in order. Requests concern
//! state that no Raft group holds: direct reply-to messages, limits and operator queries. Every
//! request completes: with a response, or with `None` once the connection to the peer is lost.

mod connections;
mod direct_reply;
mod frames;
pub(crate) mod kind;
mod pending;
pub mod query;
mod request;
pub(crate) mod sequence;
pub(crate) mod version_10;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use leveret_bytes::NodeId;
use leveret_cluster::peers::{Link, PeerState, Peers};
use leveret_cluster::wire::hello::Purpose;
use leveret_topology::NodeInfo;
use litemap::LiteMap;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::Base;
use crate::replicas::ids::LinkId;

pub(crate) use connections::{CountInUse, IsOpen};
pub(crate) use direct_reply::{DeliverReply, HasReplyConsumer, decode_reply};
pub(crate) use frames::{Figure, Figures, decode_leader, encode_epoch, push_parts};
pub(crate) use pending::{OnResponse, PendingRequests, REQUEST_TIMEOUT};
pub(crate) use query::WireQuery;
pub(crate) use request::{Answer, QuietClients, Request, Sending, code, requests};

/// Answers a peer's query. It may block.
pub(crate) type QueryCallback = Arc<dyn Fn(WireQuery) -> Option<Vec<u8>> + Send + Sync>;

/// The connections to the peers, and the means to serve them.
pub(crate) struct PeerNetwork {
    pub peers: Peers,
    pub runtime: Handle,
    pub on_query: QueryCallback,
}

/// Sends frames and requests to the other nodes, and knows their names.
pub(crate) struct PeerRpc {
    base: Arc<Base>,
    id: NodeId,
    pub(crate) network: PeerNetwork,
    requests: PendingRequests,
    /// Counter that numbers the `session` connections.
    connections: AtomicU64,
    /// The number of the current outbound connection to each peer.
    outbound: Mutex<LiteMap<NodeId, LinkId>>,
    /// The time of the last warning about an undecodable answer.
    warned_ms: AtomicU64,
}

impl PeerRpc {
    pub(crate) fn new(base: Arc<Base>, id: NodeId, network: PeerNetwork) -> Arc<Self> {
        Arc::new(Self {
            base,
            id,
            network,
            requests: PendingRequests::default(),
            connections: AtomicU64::new(0),
            outbound: Mutex::default(),
            warned_ms: AtomicU64::new(0),
        })
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.network.peers
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.network.runtime
    }

    /// Blocks until `future` completes. Returns `None` after the node's stop.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        self.base.stop().block_on(self.runtime(), future)
    }

    pub(crate) fn requests(&self) -> &PendingRequests {
        &self.requests
    }

    /// The ids of all peers, reachable or not.
    pub(crate) fn others(&self) -> Vec<NodeId> {
        self.peers().nodes()
    }

    /// A peer's state according to its heartbeats.
    pub(crate) fn state(&self, node: NodeId) -> PeerState {
        self.peers().state(node).0
    }

    /// Like [`Self::state`], but a refused connection counts as a cut link and not as an exit.
    pub(crate) fn proven_state(&self, node: NodeId) -> PeerState {
        self.peers().proven_state(node)
    }

    /// The outbound `session` connection to a peer.
    pub(crate) fn link(&self, node: NodeId) -> Option<Link> {
        self.peers().link(node, Purpose::Session)
    }

    /// Allocates the number of a new `session` connection.
    pub(crate) fn next_connection(&self) -> LinkId {
        LinkId(self.connections.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Records that the outbound connection to a peer is a new one.
    pub(crate) fn renew_outbound(&self, node: NodeId) {
        self.outbound.lock().insert(node, self.next_connection());
    }

    /// The number of the outbound connection to a peer.
    pub(crate) fn outbound(&self, node: NodeId) -> LinkId {
        *self.outbound.lock().get(&node).unwrap_or(&LinkId::NONE)
    }

    /// A node's name for messages, or `node <id>` if it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        let known = self.base.topology().node(id).map(|n| n.name.to_string());
        known.unwrap_or_else(|| format!("node {id}"))
    }

    /// The nodes' names, separated by commas.
    pub fn names_of(&self, nodes: impl IntoIterator<Item = NodeId>) -> String {
        let names: Vec<String> = nodes.into_iter().map(|id| self.name_of(id)).collect();
        names.join(", ")
    }

    /// The name of this node, or of a peer that has connected to it, for the log. Unlike
    /// [`Self::name_of`] it does not read the metadata, so the caller may hold any lock of the node.
    pub fn peer_name(&self, id: NodeId) -> String {
        if id == self.id {
            return self.base.name().to_owned();
        }
        let peer = self.peers().state(id).1;
        peer.map_or_else(|| format!("node {id}"), |peer| peer.name.to_string())
    }

    /// The node with this name.
    pub fn node_named(&self, name: &str) -> Option<NodeInfo> {
        let topology = self.base.topology();
        topology.nodes().find(|n| n.name == name).cloned()
    }
}
