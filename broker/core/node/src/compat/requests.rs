//! The released form of the requests between nodes: a kind, and a body that the caller encodes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde_json::{from_slice, to_vec};

use crate::admin::{Accounts, ClusterAudit, Peers};
use crate::recovery::local_damage::Scrubber;
use crate::replicas::rpc::{
    AdminRequest, EncodedRequest, NodeQuery, OnResponse, PeerRpc, QueueQuery,
};
use crate::tools::messages::Messages;
use crate::wiring::node::admin_handler::RequestHandler;
use crate::{Node, QueueReports};

/// The type of a request between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestKind {
    /// Whether a direct reply-to consumer exists. The body is its token; the response is one byte,
    /// 1 if it does.
    Reply = 1,
    /// Runs a CLI command on that node only. The request and the output are JSON.
    Verb = 2,
    /// Statistics of all queues that the node leads.
    Views = 3,
    /// A query from another node's management API. The request and the response are JSON.
    Report = 4,
    /// Runs a CLI command addressed to that node, as if it had arrived on the node's own control
    /// socket. The request and the response are the control protocol's JSON.
    Command = 5,
    /// Statistics of one queue that the node leads: `queue u64, group u32`. The response has the
    /// format of [`Self::Views`].
    View = 7,
    /// The digests of the node's replicas for `check_mirrors`. The request and the response are
    /// JSON.
    Check = 6,
    /// A metadata lease poll. The response is the applied index, whether the node leads the
    /// metadata group, and its alarms: `index u64, leads u8, memory u8, disk u8`.
    HowFar = 8,
    /// Asks the node to transfer one leadership if it has too many.
    Spread = 9,
    /// The node's clock. The response is `clock u64, boot u64`.
    Clock = 10,
    /// A direct reply whose publisher needs the outcome. The body is that of a `REPLY` frame; the
    /// response is one byte, a `Taken`.
    Deliver = 11,
    /// What the node has open for a user and in a virtual host. The body has their names in JSON;
    /// the response is an `InUse` in JSON.
    InUse = 12,
    /// Whether a connection is open. The body is its 16-byte id; the response is one byte, 1 if it
    /// is. Without a body it is a barrier: every release responds after all that it has queued.
    Owner = 13,
    /// Announces that the sender is being forced standalone. The response is one byte, 1 if the
    /// receiver is too.
    Alone = 14,
}

/// Executes admin requests. Both methods may block, and run on a blocking thread.
pub trait AdminHandler: Send + Sync {
    /// Answers another member's request of the kind `Verb`, `Report` or `Command`. Returns `None`
    /// if the request is not understood or is refused.
    fn handle(&self, node: &Node, kind: RequestKind, request: &[u8]) -> Option<Vec<u8>>;

    /// Answers a CLI on another machine that has authenticated with the cookie.
    ///
    /// # Errors
    /// The request cannot be decoded.
    fn handle_external(&self, node: &Node, request: &[u8]) -> Result<Vec<u8>, String>;
}

/// Gives a program's handler the bytes that the peer sent.
struct ReleasedHandler(Arc<dyn AdminHandler>);

impl RequestHandler for ReleasedHandler {
    fn handle(&self, node: &Node, request: AdminRequest<'_>) -> Option<Vec<u8>> {
        let request = request.encode();
        let kinds = [RequestKind::Verb, RequestKind::Report, RequestKind::Command];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == request.code)?;
        self.0.handle(node, kind, &request.body)
    }

    fn handle_external(&self, node: &Node, request: &[u8]) -> Result<Vec<u8>, String> {
        self.0.handle_external(node, request)
    }
}

impl Node {
    /// Registers the handler of admin requests. Only the first call has an effect.
    pub fn set_admin_handler(&self, handler: Arc<dyn AdminHandler>) {
        self.set_request_handler(Arc::new(ReleasedHandler(handler)));
    }
}

impl PeerRpc {
    /// Sends a request to a peer. The callback may run on any thread.
    pub fn request(&self, node: u64, request_kind: RequestKind, body: &[u8], on_done: OnResponse) {
        self.send_encoded(node, EncodedRequest::new(request_kind as u8, body), on_done);
    }

    /// Sends a request to all reachable peers and waits for the responses. Blocks: do not call on a
    /// thread that serves connections.
    pub fn request_all(&self, request_kind: RequestKind, body: &[u8]) -> Vec<(u64, Bytes)> {
        self.ask_all_encoded(&EncodedRequest::new(request_kind as u8, body))
    }

    /// Sends a request to a peer and waits for the response. Returns `None` on failure or timeout.
    /// Blocks: do not call on a thread that serves connections.
    pub fn request_blocking(
        &self,
        node: u64,
        request_kind: RequestKind,
        body: &[u8],
        timeout: Duration,
    ) -> Option<Bytes> {
        self.ask_encoded(node, EncodedRequest::new(request_kind as u8, body), timeout)
    }
}

impl Peers {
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
        match (self.rpc(), to_vec(request)) {
            (Some(rpc), Ok(body)) => rpc.request_all(kind, &body),
            _ => Vec::new(),
        }
    }
}

impl Messages {
    /// Answers a peer's request of the kind `Command`, if the message tools have sent it.
    pub fn answer_peer(&self, request: &[u8]) -> Option<Vec<u8>> {
        let request = AdminRequest::decode(RequestKind::Command as u8, request)?;
        self.answer_request(request)
    }
}

impl QueueReports {
    /// Answers a peer's request (`queue u64, group u32`) for the stats of a queue that this node
    /// leads, in the format of [`Self::encode_views`].
    pub fn encode_view(&self, request: &[u8]) -> Option<Vec<u8>> {
        self.answer(QueueQuery::decode_view(request)?)
    }

    /// Encodes [`Self::views`] for a peer: 20 little-endian `u64` words per queue.
    pub fn encode_views(&self) -> Vec<u8> {
        self.answer(QueueQuery::Views).unwrap_or_default()
    }

    /// Answers a peer's [`Self::dedup_reports`]. Returns `None` for any other request.
    pub fn answer_dedup_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        match from_slice(request).ok()? {
            NodeQuery::Deduplication { vhost } => to_vec(&self.own_dedup_reports(&vhost)).ok(),
            _ => None,
        }
    }
}

impl Scrubber {
    /// Answers a peer's request in JSON. Returns `None` if it is not about damage.
    pub fn answer_damage_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        match from_slice(request).ok()? {
            NodeQuery::Damage { acknowledge } => to_vec(&self.own_report(acknowledge)).ok(),
            _ => None,
        }
    }
}

impl Accounts {
    /// Answers a peer's request for an account. Returns `None` for any other request.
    pub fn answer_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        match from_slice(request).ok()? {
            NodeQuery::TotalAccount => to_vec(&self.node_total()).ok(),
            NodeQuery::QueueAccount(group, queue) => to_vec(&self.node_queue(group, queue)).ok(),
            _ => None,
        }
    }
}

impl ClusterAudit {
    /// Answers a peer. Returns `None` if the request is not about the audit trail.
    pub fn answer_request(&self, request: &[u8]) -> Option<Vec<u8>> {
        match from_slice(request).ok()? {
            NodeQuery::AuditList(query) => to_vec(&self.own_list(&query)).ok(),
            NodeQuery::AuditCopy(entries) => to_vec(&self.accept_copies(entries)).ok(),
            _ => None,
        }
    }
}
