//! The other nodes, as an operator names them. A standalone node has none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::NodeId;

use crate::Base;
use crate::replicas::mode::Mode;
use crate::replicas::peer_clocks::ReadClocks;
use crate::replicas::rpc::PeerRpc;
use crate::replicas::rpc::query::Nodes;

/// The names, states and clocks of the peers.
pub struct Peers {
    base: Arc<Base>,
    mode: Arc<Mode>,
}

impl Peers {
    pub(super) fn new(base: Arc<Base>, mode: Arc<Mode>) -> Peers {
        Peers { base, mode }
    }

    pub(crate) fn rpc(&self) -> Option<&PeerRpc> {
        Some(&self.mode.member()?.rpc)
    }

    /// This node's id among its peers. `None` unless it is a member of a cluster.
    pub fn own_id(&self) -> Option<NodeId> {
        self.rpc().map(|rpc| rpc.id())
    }

    /// The id of the first member whose name `matches` accepts.
    pub fn find(&self, matches: impl Fn(&str) -> bool) -> Option<NodeId> {
        self.rpc()?;
        Some(
            self.base
                .topology()
                .nodes()
                .find(|node| matches(&node.name))?
                .id,
        )
    }

    /// A node's name, or `node <id>` if it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        let rpc = self.rpc().filter(|rpc| rpc.id() != id);
        rpc.map_or_else(|| self.base.name().to_owned(), |rpc| rpc.name_of(id))
    }

    /// The peers that run but with which handshakes keep failing, by name, with the reason.
    pub fn rejections(&self) -> BTreeMap<String, String> {
        let Some(peers) = self.rpc().map(|rpc| rpc.peers()) else {
            return BTreeMap::new();
        };
        let one = |id| Some((self.name_of(id), peers.rejection(id)?));
        peers.nodes().into_iter().filter_map(one).collect()
    }

    /// The names of the peers that run and have not finished starting.
    pub fn starting(&self) -> Vec<String> {
        let Some(peers) = self.rpc().map(|rpc| rpc.peers()) else {
            return Vec::new();
        };
        let starting = peers
            .nodes()
            .into_iter()
            .filter(|id| peers.is_starting(*id));
        starting.map(|id| self.name_of(id)).collect()
    }

    /// The nodes that a query can reach.
    pub fn nodes(&self) -> Nodes<'_> {
        self.mode.nodes()
    }

    /// The id under which queries reach the node with this name, which may be this node.
    pub(crate) fn id_of(&self, name: &str) -> Option<NodeId> {
        let own = (name == self.base.name()).then(|| self.nodes().own_id());
        own.or_else(|| self.find(|member| member == name))
    }

    /// The clock of a peer's host in Unix milliseconds, or `None` after `timeout`.
    pub fn wall_ms_of(&self, node: NodeId, timeout: Duration) -> Option<u64> {
        Some(self.rpc()?.ask(node, &ReadClocks {}, timeout)?.wall_ms)
    }
}
