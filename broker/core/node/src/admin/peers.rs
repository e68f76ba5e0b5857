//! An operator's requests to the other nodes. A standalone node has no peers, so none answers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Base;
use crate::replicas::mode::Mode;
use crate::replicas::rpc::{PeerRpc, REQUEST_TIMEOUT, RequestKind};

/// Sends requests to the peers, and waits for their answers.
pub struct Peers {
    base: Arc<Base>,
    mode: Arc<Mode>,
}

impl Peers {
    pub(super) fn new(base: Arc<Base>, mode: Arc<Mode>) -> Peers {
        Peers { base, mode }
    }

    fn rpc(&self) -> Option<&PeerRpc> {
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
        let Some(peers) = self.rpc().and_then(|rpc| rpc.peers()) else {
            return BTreeMap::new();
        };
        let one = |id| Some((self.name_of(id), peers.rejection(id)?));
        peers.nodes().into_iter().filter_map(one).collect()
    }

    /// The names of the peers that run and have not finished starting.
    pub fn starting(&self) -> Vec<String> {
        let Some(peers) = self.rpc().and_then(|rpc| rpc.peers()) else {
            return Vec::new();
        };
        let starting = peers
            .nodes()
            .into_iter()
            .filter(|id| peers.is_starting(*id));
        starting.map(|id| self.name_of(id)).collect()
    }

    /// Sends a request and does not wait for its answer.
    pub fn send(&self, node: u64, kind: RequestKind, body: &[u8]) {
        if let Some(rpc) = self.rpc() {
            rpc.request(node, kind, body, Box::new(drop));
        }
    }

    /// One peer's answer, or `None` if it gives none within `timeout`.
    pub fn request(
        &self,
        node: u64,
        kind: RequestKind,
        body: &[u8],
        timeout: Duration,
    ) -> Option<Bytes> {
        self.rpc()?.request_blocking(node, kind, body, timeout)
    }

    /// Sends a request in JSON to all reachable peers. Returns the answers that arrive in time.
    pub fn request_all(&self, kind: RequestKind, request: &impl Serialize) -> Vec<(u64, Bytes)> {
        match (self.rpc(), serde_json::to_vec(request)) {
            (Some(rpc), Ok(body)) => rpc.request_all(kind, &body),
            _ => Vec::new(),
        }
    }

    /// Asks the named peer for a report in JSON. Returns `None` without a decodable answer.
    pub fn ask<T: DeserializeOwned>(&self, name: &str, query: &impl Serialize) -> Option<T> {
        let (node, body) = (
            self.find(|member| member == name)?,
            serde_json::to_vec(query).ok()?,
        );
        let answer = self.request(node, RequestKind::Report, &body, REQUEST_TIMEOUT)?;
        serde_json::from_slice(&answer).ok()
    }

    /// Asks all reachable peers for a report in JSON. Returns the decodable answers by node id.
    pub fn ask_all<T: DeserializeOwned>(&self, query: &impl Serialize) -> BTreeMap<u64, T> {
        let decode = |(id, json): (u64, Bytes)| Some((id, serde_json::from_slice(&json).ok()?));
        let answers = self.request_all(RequestKind::Report, query);
        answers.into_iter().filter_map(decode).collect()
    }
}
