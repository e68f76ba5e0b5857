//! Sends [packed deliveries](leveret_replication::packed) to the sessions of other nodes.
//!
//! A frame with references is also a request. Unless the peer responds that it has found their
//! messages, this node sends them on the same connection.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::peers::Link;
use leveret_cluster::wire::sender::BARRIER_GROUP;
use leveret_queue::Message;
use leveret_replication::FromLeader;
use leveret_replication::packed::{Packer, Packing, encode_bodies};
use litemap::LiteMap;
use parking_lot::Mutex;

use crate::replicas::ids::RequestId;
use crate::replicas::rpc::{OnResponse, PeerRpc, kind, push_parts};

/// A token is revoked after one to two of these periods.
const TOKEN_PERIOD: Duration = Duration::from_secs(1);
/// How long a peer gets no references of a group after a miss. It doubles with each further miss.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(10);
/// Limit on the frames to one peer that await its response. Further ones have no references.
const REQUESTS_MAX: usize = 4096;

/// The senders to all peers.
#[derive(Default)]
pub(crate) struct PackedSenders(Mutex<LiteMap<NodeId, Arc<Peer>>>);

#[derive(Default)]
struct Peer {
    /// Held while a frame is queued, so that a revocation follows all uses of its tokens.
    connection: Mutex<Connection>,
    /// The end and the length of the backoff of each group whose last references were missed.
    backoffs: Mutex<LiteMap<GroupId, (Instant, Duration)>>,
    /// Shared with each request in flight.
    in_flight: Arc<()>,
}

#[derive(Default)]
struct Connection {
    /// The connection on which the packer's tokens are valid.
    link: Option<Link>,
    packer: Packer,
    has_timer: bool,
}

impl Connection {
    fn revoke(&mut self, last: u64) {
        self.packer.revoke(last);
        if let Some(link) = &self.link {
            let body = vec![Bytes::copy_from_slice(&last.to_le_bytes())];
            push_parts(
                link,
                kind::REVOKE,
                (GroupId(BARRIER_GROUP.into()), None),
                body,
            );
        }
    }
}

impl PackedSenders {
    /// Whether a peer may still hold back a frame until it has found the messages of its references.
    pub(crate) fn awaits_response(&self, node: NodeId) -> bool {
        let peers = self.0.lock();
        peers.get(&node).is_some_and(|peer| peer.requests() > 0)
    }

    /// Sends `reply` after `head`, or drops it if the peer has no connection. Returns `false` if
    /// packing saves nothing, and the caller must send the reply itself.
    pub(crate) fn send(
        &self,
        rpc: &PeerRpc,
        (to, group, sequence): (NodeId, GroupId, Option<u64>),
        head: &[u8],
        reply: &FromLeader,
        mut packing: Packing,
    ) -> bool {
        let peer = Arc::clone(self.0.lock().entry(to).or_default());
        packing.has_replica &= peer.requests() < REQUESTS_MAX && !peer.backs_off(group);
        if !reply.is_worth_packing(packing) {
            return false;
        }
        let connection = &mut *peer.connection.lock();
        let Some(link) = rpc.link(to) else {
            return true;
        };
        if !connection
            .link
            .as_ref()
            .is_some_and(|known| known.is_same(&link))
        {
            connection.packer.revoke(u64::MAX);
            connection.link = Some(link.clone());
        }
        let mut packed = reply.pack(&mut connection.packer, packing);
        let id = (!packed.referenced.is_empty()).then(|| rpc.requests().next_id());
        let head = [head, &id.map_or(0, |id| id.0).to_le_bytes()].concat();
        packed.parts.insert(0, head.into());
        // The request is open before its response can arrive. Its callback takes the lock that is
        // held here, so the messages never precede their references.
        let refused = id.and_then(|id| {
            let on_done =
                Arc::clone(&peer).fallback(link.clone(), (group, sequence), id, packed.referenced);
            rpc.requests().open_as(id, to, on_done).err()
        });
        push_parts(&link, kind::PACKED, (group, sequence), packed.parts);
        if let Some(on_done) = refused {
            leveret_host::spawn_on(rpc.runtime(), async move { on_done(None) });
        }
        if let Some(last) = connection.packer.excess() {
            connection.revoke(last);
        }
        if !connection.packer.is_empty() && !std::mem::replace(&mut connection.has_timer, true) {
            leveret_host::spawn_on(rpc.runtime(), Arc::clone(&peer).revoke_old_tokens());
        }
        true
    }
}

impl Peer {
    fn requests(&self) -> usize {
        Arc::strong_count(&self.in_flight) - 1
    }

    fn backs_off(&self, group: GroupId) -> bool {
        let backoff = self.backoffs.lock().get(&group).copied();
        backoff.is_some_and(|(end, _)| leveret_host::now() < end)
    }

    /// Handles the response to a frame with references.
    fn fallback(
        self: Arc<Self>,
        link: Link,
        (group, sequence): (GroupId, Option<u64>),
        id: RequestId,
        referenced: Vec<Message>,
    ) -> OnResponse {
        let in_flight = Arc::clone(&self.in_flight);
        Box::new(move |found| {
            let _in_flight = in_flight;
            if found.is_some() {
                self.backoffs.lock().remove(&group);
                return;
            }
            self.back_off(group);
            let mut parts = encode_bodies(&referenced);
            parts.insert(0, Bytes::copy_from_slice(&id.0.to_le_bytes()));
            drop(self.connection.lock());
            push_parts(&link, kind::BODIES, (group, sequence), parts);
        })
    }

    fn back_off(&self, group: GroupId) {
        let (mut backoffs, now) = (self.backoffs.lock(), leveret_host::now());
        let (end, length) = backoffs.entry(group).or_insert((now, Duration::ZERO));
        // Frames that were in flight together count as one miss.
        if *end <= now {
            *length = (*length * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            *end = now + *length;
        }
    }

    /// Runs until no token is left, so an idle node has no timer.
    async fn revoke_old_tokens(self: Arc<Self>) {
        loop {
            let last = self.connection.lock().packer.last_token();
            tokio::time::sleep(TOKEN_PERIOD).await;
            let mut connection = self.connection.lock();
            connection.revoke(last);
            if connection.packer.is_empty() {
                connection.has_timer = false;
                return;
            }
        }
    }
}
