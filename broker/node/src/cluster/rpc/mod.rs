//! Requests and notifications between nodes for state that no Raft group holds: direct reply-to
//! messages, alarms and operator queries.
//!
//! They travel in order over the `session` connections. Every request completes: with a response,
//! or with `None` once the connection to the peer is lost. The callers are client connections
//! (direct replies), the node (alarms) and the admin interfaces.

mod direct_reply;
pub(super) mod frames;
mod handlers;
pub(super) mod transport;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::PeerState;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use leveret_topology::OwnerId;
use parking_lot::Mutex;

use crate::InUse;
use crate::cluster::ClusterNode;

/// Frame kinds of this module on `session` connections.
pub(crate) mod kind {
    /// A request: `id u64, kind u8`, then its body.
    pub const REQUEST: u8 = 32;
    /// A response: `id u64, present u8`, then the body if it is present.
    pub const RESPONSE: u8 = 33;
    /// The sender's alarms: `memory u8, disk u8`.
    pub const ALARMS: u8 = 34;
    /// A direct reply: `length u8, token`, then the message.
    pub const REPLY: u8 = 35;
}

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
    /// is.
    Owner = 13,
    /// Announces that the sender is being forced standalone. The response is one byte, 1 if the
    /// receiver is too.
    Alone = 14,
}

impl RequestKind {
    /// Whether only an operator waits for the response.
    fn is_for_operators(self) -> bool {
        let for_clients = matches!(
            self,
            RequestKind::Reply | RequestKind::Deliver | RequestKind::Owner
        );
        !for_clients && !self.is_urgent()
    }

    /// Whether the request and its response overtake queued publishes. The requester continues
    /// without a response, or retries.
    fn is_urgent(self) -> bool {
        matches!(
            self,
            RequestKind::HowFar | RequestKind::Clock | RequestKind::InUse
        )
    }

    fn of(number: u8) -> Option<RequestKind> {
        let all = [
            RequestKind::Reply,
            RequestKind::Verb,
            RequestKind::Views,
            RequestKind::Report,
            RequestKind::Command,
            RequestKind::Check,
            RequestKind::View,
            RequestKind::HowFar,
            RequestKind::Spread,
            RequestKind::Clock,
            RequestKind::Deliver,
            RequestKind::InUse,
            RequestKind::Owner,
            RequestKind::Alone,
        ];
        all.into_iter()
            .find(|request_kind| *request_kind as u8 == number)
    }
}

/// Callback for a response. It gets `None` if the peer is unreachable or has no response.
pub type OnResponse = Box<dyn FnOnce(Option<Bytes>) + Send>;

/// Maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 65_536;
/// Timeout for a request to one node, or a command to all, when a reachable node does not respond.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for listings, which can show the other nodes' results, and for requests that are
/// retried.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a login waits for a peer, unless the failure detector gives the peer up earlier.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before rechecking whether the exclusive queues of a closed connection are deleted.
const OWNER_RECHECK_DELAY: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Inner {
    last: u64,
    /// The peer and the callback of each request in flight, by request id.
    open: BTreeMap<u64, (u64, OnResponse)>,
}

/// The requests to peers that await a response.
#[derive(Default)]
pub struct PendingRequests(Mutex<Inner>);

impl PendingRequests {
    pub(crate) fn open(&self, node: u64, on_done: OnResponse) -> Result<u64, OnResponse> {
        let mut inner = self.0.lock();
        if inner.open.len() >= IN_FLIGHT_MAX {
            return Err(on_done);
        }
        inner.last += 1;
        let id = inner.last;
        inner.open.insert(id, (node, on_done));
        Ok(id)
    }

    fn take(&self, node: u64, id: u64) -> Option<OnResponse> {
        let mut inner = self.0.lock();
        if inner.open.get(&id)?.0 != node {
            return None;
        }
        inner.open.remove(&id).map(|(_, on_done)| on_done)
    }

    fn take_all(&self, node: u64) -> Vec<OnResponse> {
        let mut inner = self.0.lock();
        let ids: Vec<u64> = inner
            .open
            .iter()
            .filter(|(_, (asked, _))| *asked == node)
            .map(|(id, _)| *id)
            .collect();
        let on_done = ids.iter().filter_map(|id| inner.open.remove(id));
        on_done.map(|(_, on_done)| on_done).collect()
    }
}

/// A request in flight to all peers.
pub(crate) struct PendingResponses {
    asked: usize,
    responses: std::sync::mpsc::Receiver<(u64, Option<Bytes>)>,
}

impl PendingResponses {
    /// Returns the responses that arrive within the timeout, sorted by node. Blocks: do not call on
    /// a thread that serves connections.
    pub(crate) fn wait(self, timeout: Duration) -> Vec<(u64, Bytes)> {
        let until = leveret_host::now() + timeout;
        let mut answers = Vec::new();
        for _ in 0..self.asked {
            let left = until.saturating_duration_since(leveret_host::now());
            match leveret_host::sync::recv_timeout(&self.responses, left) {
                Ok((node, answer)) => answers.extend(answer.map(|bytes| (node, bytes))),
                Err(_) => break,
            }
        }
        answers.sort_unstable_by_key(|(node, _)| *node);
        answers
    }
}

impl ClusterNode {
    /// Sends a request to a peer. The callback may run on any thread.
    pub fn request(&self, node: u64, request_kind: RequestKind, body: &[u8], on_done: OnResponse) {
        self.request_with_tail(node, request_kind, body, None, on_done);
    }

    /// Sends a request with a large payload: `tail` follows `body` and is not copied.
    fn request_with_tail(
        &self,
        node: u64,
        request_kind: RequestKind,
        body: &[u8],
        tail: Option<Bytes>,
        on_done: OnResponse,
    ) {
        let link = self.peers().and_then(|p| p.link(node, Purpose::Session));
        let Some(link) = link else {
            return on_done(None);
        };
        let id = match self.requests().open(node, on_done) {
            Ok(id) => id,
            Err(on_done) => return on_done(None),
        };
        // A hung process keeps its connections, so check that the peer is reachable. Do so after
        // registering the request: the failure detector then fails it if the peer times out later.
        let is_reachable = request_kind.is_urgent() || self.hears(node);
        if !is_reachable
            && request_kind.is_for_operators()
            && let Some(on_done) = self.requests().take(node, id)
        {
            return on_done(None);
        }
        let mut bytes = id.to_le_bytes().to_vec();
        bytes.push(request_kind as u8);
        bytes.extend_from_slice(body);
        if !request_kind.is_urgent() {
            let is_sent = self.push_on(&link, kind::REQUEST, METADATA_GROUP, bytes, tail);
            // A direct reply may still arrive, but its publisher must not wait for it.
            if !(is_reachable && is_sent)
                && let Some(on_done) = self.requests().take(node, id)
            {
                on_done(None);
            }
            return;
        }
        let asked = link.push(Lane::Urgent, kind::REQUEST, METADATA_GROUP as u16, bytes);
        if asked.is_err()
            && let Some(on_done) = self.requests().take(node, id)
        {
            on_done(None);
        }
    }

    /// Whether a peer is currently reachable.
    fn hears(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        state == Some(PeerState::Up)
    }

    /// Whether a peer may be running even if it does not respond: it may be hung or partitioned.
    pub fn may_be_running(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        matches!(state, Some(PeerState::Up | PeerState::Silent))
    }

    /// Whether a peer's process has exited, which also closed its client connections.
    pub fn has_exited(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        state == Some(PeerState::Gone)
    }

    /// Sends a request to all reachable peers and waits for the responses. Blocks: do not call on a
    /// thread that serves connections.
    pub fn request_all(&self, request_kind: RequestKind, body: &[u8]) -> Vec<(u64, Bytes)> {
        let timeout = match request_kind {
            RequestKind::Views | RequestKind::Report | RequestKind::Spread => LIST_TIMEOUT,
            _ => REQUEST_TIMEOUT,
        };
        self.start_request_all(request_kind, body).wait(timeout)
    }

    /// Sends a request to all reachable peers without waiting.
    pub(crate) fn start_request_all(
        &self,
        request_kind: RequestKind,
        body: &[u8],
    ) -> PendingResponses {
        let (sender, responses) = std::sync::mpsc::channel();
        let mut asked = 0;
        for node in self.peers().map(|p| p.nodes()).unwrap_or_default() {
            let sender = sender.clone();
            asked += 1;
            let on_done = move |answer| {
                // The caller may have timed out.
                let _ = sender.send((node, answer));
            };
            self.request(node, request_kind, body, Box::new(on_done));
        }
        PendingResponses { asked, responses }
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
        let (sender, responses) = std::sync::mpsc::channel();
        let on_response = move |answer| {
            // The caller may have timed out.
            let _ = sender.send(answer);
        };
        self.request(node, request_kind, body, Box::new(on_response));
        leveret_host::sync::recv_timeout(&responses, timeout)
            .ok()
            .flatten()
    }

    /// Sums what the peers have open for a user and in a virtual host. The callback runs within two
    /// seconds; a peer that does not respond counts as zero.
    pub fn in_use_elsewhere(
        &self,
        user: &str,
        vhost: &str,
        on_done: impl FnOnce(InUse) + Send + 'static,
    ) {
        let (Some(runtime), Ok(names)) = (self.runtime(), serde_json::to_vec(&(user, vhost)))
        else {
            return on_done(InUse::default());
        };
        let (sender, mut answers) = tokio::sync::mpsc::unbounded_channel();
        let others = self.up_nodes().into_iter().filter(|n| *n != self.id());
        for node in others {
            let sender = sender.clone();
            let on_response = move |answer: Option<Bytes>| {
                // The receiver may have timed out.
                let _ = sender.send(answer);
            };
            self.request(node, RequestKind::InUse, &names, Box::new(on_response));
        }
        drop(sender);
        leveret_host::spawn_on(runtime, async move {
            let mut sum = InUse::default();
            let add_up = async {
                while let Some(answer) = answers.recv().await {
                    let answer = answer.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                    sum = sum + answer.unwrap_or_default();
                }
            };
            // On timeout, use the responses received so far.
            let _ = tokio::time::timeout(LOGIN_TIMEOUT, add_up).await;
            on_done(sum);
        });
    }

    /// Checks whether a connection is open on any node. The callback gets `true` at once. If the
    /// connection is closed or its node does not respond, it gets `false` after a short delay, in
    /// which the connection's exclusive queues should be deleted.
    pub fn find_owner(&self, owner: OwnerId, on_done: impl FnOnce(bool) + Send + 'static) {
        let Some(runtime) = self.runtime().cloned() else {
            return on_done(true);
        };
        let found = move |open: bool| {
            if open {
                return on_done(true);
            }
            leveret_host::spawn_on(&runtime, async move {
                tokio::time::sleep(OWNER_RECHECK_DELAY).await;
                on_done(false);
            });
        };
        if owner.node() == self.id() {
            let node = self.node();
            return found(node.is_some_and(|node| node.connections().is_open(owner)));
        }
        let on_response = move |answer: Option<Bytes>| found(answer.is_some_and(|a| a[..] == [1]));
        let id = owner.0.to_le_bytes();
        self.request(owner.node(), RequestKind::Owner, &id, Box::new(on_response));
    }

    /// Broadcasts this node's alarms.
    pub fn broadcast_alarms(&self, memory: bool, disk: bool) {
        let alarms = [u8::from(memory), u8::from(disk)];
        self.broadcast(kind::ALARMS, METADATA_GROUP, &alarms);
    }

    /// Fails all requests in flight to a peer. Called when a connection to or from it is lost or
    /// replaced.
    pub(crate) fn fail_requests_to(&self, node: u64) {
        for on_done in self.requests().take_all(node) {
            on_done(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn response_is_accepted_once_and_only_from_requested_peer() {
        let remote = PendingRequests::default();
        let heard: Arc<Mutex<Vec<Option<Bytes>>>> = Arc::default();
        let hear = |heard: &Arc<Mutex<Vec<_>>>| -> OnResponse {
            let heard = Arc::clone(heard);
            Box::new(move |answer| heard.lock().push(answer))
        };
        let first = remote.open(2, hear(&heard)).ok().expect("room");
        let second = remote.open(3, hear(&heard)).ok().expect("room");
        assert!(remote.take(3, first).is_none());
        remote.take(2, first).expect("asked")(Some(Bytes::from_static(b"x")));
        assert!(remote.take(2, first).is_none());
        assert_eq!(*heard.lock(), [Some(Bytes::from_static(b"x"))]);
        // Losing a peer fails its remaining requests.
        assert!(remote.take_all(2).is_empty());
        for on_done in remote.take_all(3) {
            on_done(None);
        }
        assert!(remote.take(3, second).is_none());
        assert_eq!(heard.lock().len(), 2);
    }
}
