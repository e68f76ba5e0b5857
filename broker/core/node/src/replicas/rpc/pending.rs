//! Matches requests with their responses.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::PeerState;
use leveret_cluster::wire::sender::Lane;
use parking_lot::Mutex;

use crate::replicas::ids::RequestId;
use crate::replicas::rpc::request::{Answer, Envelope, Request, Sending};
use crate::replicas::rpc::{PeerRpc, kind};

/// Callback for a response. It gets `None` if the peer is unreachable or has no response.
pub(crate) type OnResponse = Box<dyn FnOnce(Option<Bytes>) + Send>;

/// Maximum size of a response; a larger one is sent as absent. This is below the frame size limit
/// between nodes.
const RESPONSE_BYTES_MAX: usize = 48 << 20;
/// Maximum number of requests in flight.
const IN_FLIGHT_MAX: usize = 65_536;
/// Timeout for a request to one node, or a command to all, when a reachable node does not respond.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Inner {
    last: RequestId,
    /// The peer and the callback of each request in flight.
    open: BTreeMap<RequestId, (NodeId, OnResponse)>,
}

/// The requests to peers that await a response.
#[derive(Default)]
pub(crate) struct PendingRequests(Mutex<Inner>);

impl PendingRequests {
    pub(crate) fn open(&self, node: NodeId, on_done: OnResponse) -> Result<RequestId, OnResponse> {
        self.open_as(self.next_id(), node, on_done)
    }

    /// Allocates the id of a request whose callback needs it.
    pub(crate) fn next_id(&self) -> RequestId {
        let mut inner = self.0.lock();
        inner.last.0 += 1;
        inner.last
    }

    pub(crate) fn open_as(
        &self,
        id: RequestId,
        node: NodeId,
        on_done: OnResponse,
    ) -> Result<RequestId, OnResponse> {
        let mut inner = self.0.lock();
        if inner.open.len() >= IN_FLIGHT_MAX {
            return Err(on_done);
        }
        inner.open.insert(id, (node, on_done));
        Ok(id)
    }

    pub(crate) fn take(&self, node: NodeId, id: RequestId) -> Option<OnResponse> {
        let mut inner = self.0.lock();
        if inner.open.get(&id)?.0 != node {
            return None;
        }
        inner.open.remove(&id).map(|(_, on_done)| on_done)
    }

    fn take_all(&self, node: NodeId) -> Vec<OnResponse> {
        let mut inner = self.0.lock();
        let ids: Vec<RequestId> = inner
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
    responses: crossbeam_channel::Receiver<(NodeId, Option<Bytes>)>,
}

impl PendingResponses {
    /// Returns the responses that arrive within the timeout, sorted by node. Blocks: do not call on
    /// a thread that serves connections.
    pub(crate) fn wait(self, timeout: Duration) -> Vec<(NodeId, Bytes)> {
        let until = leveret_host::now() + timeout;
        let mut answers = Vec::new();
        for _ in 0..self.asked {
            let left = until.saturating_duration_since(leveret_host::now());
            match leveret_host::sync::receive(&self.responses, left) {
                Some((node, answer)) => answers.extend(answer.map(|bytes| (node, bytes))),
                None => break,
            }
        }
        answers.sort_unstable_by_key(|(node, _)| *node);
        answers
    }
}

impl PeerRpc {
    /// Sends a request to a peer. The callback may run on any thread, and gets `None` if the peer
    /// gives no answer.
    pub(crate) fn send<'a, R: Request<'a>>(
        &self,
        node: NodeId,
        request: &R,
        on_done: impl FnOnce(Option<R::Answer>) + Send + 'static,
    ) {
        let Some(envelope) = request.envelope() else {
            return on_done(None);
        };
        let decode: fn(Bytes) -> Option<R::Answer> = Answer::decode;
        self.post(
            node,
            envelope,
            Box::new(move |bytes| on_done(bytes.and_then(decode))),
        );
    }

    /// Sends a request to a peer, and waits for the answer. Blocks: do not call on a thread that
    /// serves connections.
    pub(crate) fn ask<'a, R: Request<'a>>(
        &self,
        node: NodeId,
        request: &R,
        timeout: Duration,
    ) -> Option<R::Answer> {
        Answer::decode(self.exchange(node, request.envelope()?, timeout)?)
    }

    /// Like [`Self::ask`], for all reachable peers.
    pub(crate) fn ask_all<'a, R: Request<'a>>(
        &self,
        request: &R,
        timeout: Duration,
    ) -> Vec<(NodeId, R::Answer)> {
        let responses = request
            .envelope()
            .map(|envelope| self.post_to_all(&envelope).wait(timeout));
        let decode = |(node, bytes)| Some((node, Answer::decode(bytes)?));
        responses.into_iter().flatten().filter_map(decode).collect()
    }

    pub(super) fn post(&self, node: NodeId, envelope: Envelope, on_done: OnResponse) {
        let Envelope {
            code,
            sending,
            head,
            tail,
        } = envelope;
        let Some(link) = self.link(node) else {
            return on_done(None);
        };
        let id = match self.requests.open(node, on_done) {
            Ok(id) => id,
            Err(on_done) => return on_done(None),
        };
        // A hung process keeps its connections, so check that the peer is reachable. Do so after
        // registering the request: the failure detector then fails it if the peer times out later.
        let is_reachable = sending == Sending::Urgent || self.state(node) == PeerState::Up;
        if !is_reachable
            && sending != Sending::Always
            && let Some(on_done) = self.requests.take(node, id)
        {
            return on_done(None);
        }
        let mut bytes = id.0.to_le_bytes().to_vec();
        bytes.push(code);
        bytes.extend_from_slice(&head);
        if sending != Sending::Urgent {
            let is_sent = self.push_on(&link, kind::REQUEST, METADATA_GROUP, bytes, Some(tail));
            // A direct reply may still arrive, but its publisher must not wait for it.
            if !(is_reachable && is_sent)
                && let Some(on_done) = self.requests.take(node, id)
            {
                on_done(None);
            }
            return;
        }
        let asked = link.push(Lane::Urgent, kind::REQUEST, METADATA_GROUP.0 as u16, bytes);
        if asked.is_err()
            && let Some(on_done) = self.requests.take(node, id)
        {
            on_done(None);
        }
    }

    /// Sends a request to all reachable peers without waiting.
    pub(super) fn post_to_all(&self, envelope: &Envelope) -> PendingResponses {
        let (sender, responses) = crossbeam_channel::unbounded();
        let mut asked = 0;
        for node in self.others() {
            let sender = sender.clone();
            asked += 1;
            let on_done = move |answer| {
                // The caller may have timed out.
                let _ = sender.send((node, answer));
            };
            self.post(node, envelope.clone(), Box::new(on_done));
        }
        PendingResponses { asked, responses }
    }

    /// Sends a request to a peer and waits for the response. Returns `None` on failure or timeout.
    pub(super) fn exchange(
        &self,
        node: NodeId,
        envelope: Envelope,
        timeout: Duration,
    ) -> Option<Bytes> {
        let (sender, responses) = crossbeam_channel::bounded(1);
        let on_response = move |answer| {
            // The caller may have timed out.
            let _ = sender.send(answer);
        };
        self.post(node, envelope, Box::new(on_response));
        leveret_host::sync::receive(&responses, timeout).flatten()
    }

    /// Sends the response to the request `id` of a peer.
    pub(crate) fn respond(&self, to: NodeId, id: RequestId, answer: Option<Vec<u8>>) {
        let answer = answer.filter(|bytes| bytes.len() <= RESPONSE_BYTES_MAX);
        let mut head = id.0.to_le_bytes().to_vec();
        head.push(u8::from(answer.is_some()));
        let tail = answer.map(Bytes::from);
        self.push(to, kind::RESPONSE, METADATA_GROUP, head, tail);
    }

    /// Sends an empty response that may wait for another frame to share its write.
    pub(crate) fn respond_later(&self, to: NodeId, id: RequestId) {
        let body = vec![[&id.0.to_le_bytes()[..], &[1]].concat().into()];
        self.push_in_sequence(to, kind::RESPONSE, (METADATA_GROUP, None), body, true);
    }

    /// Sends a response that overtakes queued publishes.
    pub(crate) fn respond_urgently(&self, to: NodeId, id: RequestId, answer: &[u8]) {
        if let Some(link) = self.link(to) {
            let body = [&id.0.to_le_bytes()[..], &[1], answer].concat();
            // A failure is ignored: the requester does not wait long for an urgent response.
            let _ = link.push(Lane::Urgent, kind::RESPONSE, METADATA_GROUP.0 as u16, body);
        }
    }

    /// Fails all requests in flight to a peer. Called when a connection to or from it is lost or
    /// replaced.
    pub(crate) fn fail_requests_to(&self, node: NodeId) {
        for on_done in self.requests.take_all(node) {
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
        let first = remote.open(NodeId(2), hear(&heard)).ok().expect("room");
        let second = remote.open(NodeId(3), hear(&heard)).ok().expect("room");
        assert!(remote.take(NodeId(3), first).is_none());
        remote.take(NodeId(2), first).expect("asked")(Some(Bytes::from_static(b"x")));
        assert!(remote.take(NodeId(2), first).is_none());
        assert_eq!(*heard.lock(), [Some(Bytes::from_static(b"x"))]);
        // Losing a peer fails its remaining requests.
        assert!(remote.take_all(NodeId(2)).is_empty());
        for on_done in remote.take_all(NodeId(3)) {
            on_done(None);
        }
        assert!(remote.take(NodeId(3), second).is_none());
        assert_eq!(heard.lock().len(), 2);
    }
}
