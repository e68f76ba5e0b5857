//! An operator's requests to the other nodes. A standalone node has no peers, so none answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Base;
use crate::replicas::mode::Mode;
use crate::replicas::peer_clocks::decode_wall_ms;
use crate::replicas::rpc::{AdminRequest, PeerRequest, PeerRpc, REQUEST_TIMEOUT};

/// Sends requests to the peers, and waits for their answers.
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
    pub fn own_id(&self) -> Option<u64> {
        self.rpc().map(|rpc| rpc.id())
    }

    /// The id of the first member whose name `matches` accepts.
    pub fn find(&self, matches: impl Fn(&str) -> bool) -> Option<u64> {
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
    pub fn name_of(&self, id: u64) -> String {
        self.rpc()
            .map_or_else(|| self.base.name().to_owned(), |rpc| rpc.name_of(id))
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

    /// Asks the named peer for a report in JSON. Returns `None` without a decodable answer.
    pub fn ask<T: DeserializeOwned>(&self, name: &str, query: &impl Serialize) -> Option<T> {
        let (node, body) = (
            self.find(|member| member == name)?,
            serde_json::to_vec(query).ok()?,
        );
        let answer = self.call(node, AdminRequest::Query(&body), REQUEST_TIMEOUT)?;
        serde_json::from_slice(&answer).ok()
    }

    /// Asks all reachable peers for a report in JSON. Returns the decodable answers by node id.
    pub fn ask_all<T: DeserializeOwned>(&self, query: &impl Serialize) -> BTreeMap<u64, T> {
        self.query_all(query).into_iter().collect()
    }

    /// Like [`Peers::ask_all`], without a B-tree for each type of answer.
    pub fn query_all<T: DeserializeOwned>(&self, query: &impl Serialize) -> LiteMap<u64, T> {
        self.rpc()
            .map_or_else(LiteMap::new, |rpc| rpc.query_all(query))
    }

    /// Sends a request and does not wait for its answer.
    pub fn notify(&self, node: u64, request: AdminRequest<'_>) {
        if let Some(rpc) = self.rpc() {
            rpc.send(node, &PeerRequest::Admin(request), Box::new(drop));
        }
    }

    /// One peer's answer, or `None` if it gives none within `timeout`.
    pub fn call(&self, node: u64, request: AdminRequest<'_>, timeout: Duration) -> Option<Bytes> {
        self.rpc()?.ask(node, &PeerRequest::Admin(request), timeout)
    }

    /// Runs a CLI command on each reachable peer. Returns the outputs that arrive in time, in JSON.
    pub fn run_command_parts(&self, command: &impl Serialize) -> Vec<(u64, Bytes)> {
        match (self.rpc(), serde_json::to_vec(command)) {
            (Some(rpc), Ok(json)) => {
                rpc.ask_all(&PeerRequest::Admin(AdminRequest::CommandPart(&json)))
            }
            _ => Vec::new(),
        }
    }

    /// The clock of a peer's host in Unix milliseconds, or `None` after `timeout`.
    pub fn wall_ms_of(&self, node: u64, timeout: Duration) -> Option<u64> {
        decode_wall_ms(&self.rpc()?.ask(node, &PeerRequest::Clock, timeout)?)
    }
}
