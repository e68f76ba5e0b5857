//! Handles the requests, responses and notifications that arrive from peers.

use bytes::Bytes;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::wire::frame::Frame;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use leveret_topology::OwnerId;

use crate::cluster::ClusterNode;
use crate::cluster::rpc::direct_reply::decode_reply;
use crate::cluster::rpc::{RequestKind, kind};
use crate::panic_scope::read_only;
use crate::{Counts, Node, Taken};

/// Maximum size of a response; a larger one is sent as absent. This is below the frame size limit
/// between nodes.
const RESPONSE_BYTES_MAX: usize = 48 << 20;

impl ClusterNode {
    /// Handles a request, response, alarm or direct reply frame.
    pub(crate) fn handle_rpc_frame(&self, from: u64, frame: &Frame) -> Result<(), &'static str> {
        const SHORT: &str = "truncated frame";
        let body = &frame.body;
        match frame.header.kind {
            kind::REQUEST => {
                let (id, rest) = body.split_first_chunk::<8>().ok_or(SHORT)?;
                let request_kind = rest.first().ok_or(SHORT)?;
                let id = u64::from_le_bytes(*id);
                self.handle_request(from, id, RequestKind::of(*request_kind), body.slice(9..));
            }
            kind::RESPONSE => {
                let (id, rest) = body.split_first_chunk::<8>().ok_or(SHORT)?;
                let present = *rest.first().ok_or(SHORT)?;
                if let Some(on_done) = self.requests().take(from, u64::from_le_bytes(*id)) {
                    on_done((present == 1).then(|| body.slice(9..)));
                }
            }
            kind::ALARMS => {
                let [memory, disk] = body[..] else {
                    return Err(SHORT);
                };
                if let Some(node) = self.node() {
                    node.set_peer_alarms(from, memory == 1, disk == 1);
                }
            }
            kind::REPLY => {
                let (token, message) = decode_reply(body)?;
                if let Some(node) = self.node()
                    && node.take_reply(token, message) != Taken::Yes
                {
                    let mut counts = Counts::default();
                    counts.unroutable(false);
                    node.counters().add(&mut counts);
                }
            }
            _ => return Err("unknown frame type"),
        }
        Ok(())
    }

    /// Handles a request. Slow ones run on the blocking thread pool.
    fn handle_request(&self, from: u64, id: u64, request_kind: Option<RequestKind>, body: Bytes) {
        let (Some(node), Some(runtime)) = (self.node(), self.runtime()) else {
            return;
        };
        if request_kind == Some(RequestKind::Reply) {
            let token = std::str::from_utf8(&body).ok();
            let present = token.is_some_and(|t| node.reply_routes().find(t).is_some());
            return self.respond(from, id, Some(vec![u8::from(present)]));
        }
        if request_kind == Some(RequestKind::Owner) {
            let owner = body.first_chunk::<16>().map(|id| u128::from_le_bytes(*id));
            let open = owner.is_some_and(|owner| node.connections().is_open(OwnerId(owner)));
            return self.respond(from, id, Some(vec![u8::from(open)]));
        }
        if request_kind == Some(RequestKind::Alone) {
            let mut alone = self.membership.forced_standalone.lock();
            let too = alone.contains(&self.id());
            alone.insert(from);
            drop(alone);
            return self.respond(from, id, Some(vec![u8::from(too)]));
        }
        if request_kind == Some(RequestKind::Deliver) {
            // Deliver inline, so that replies keep their order.
            let reply = decode_reply(&body).ok();
            let taken = reply.map(|(token, message)| node.take_reply(token, message));
            return self.respond(from, id, taken.map(|taken| vec![taken as u8]));
        }
        let urgent = match request_kind {
            Some(RequestKind::HowFar) => Some(self.encode_lease_response(from)),
            Some(RequestKind::Clock) => self.encode_clock(),
            Some(RequestKind::InUse) => Some(in_use_here(&node, &body)),
            _ => None,
        };
        if let Some(response) = urgent {
            let mut answer = id.to_le_bytes().to_vec();
            answer.push(1);
            answer.extend_from_slice(&response);
            let link = self.peers().and_then(|p| p.link(from, Purpose::Session));
            // A failure is ignored: the requester does not wait long for an urgent response.
            let _ =
                link.map(|l| l.push(Lane::Urgent, kind::RESPONSE, METADATA_GROUP as u16, answer));
            return;
        }
        leveret_host::spawn_blocking_on(runtime, move || {
            let answer = match request_kind {
                Some(kind @ (RequestKind::Verb | RequestKind::Report)) => {
                    read_only(|| node.handle_admin(kind, &body))
                }
                Some(RequestKind::Views) => {
                    Some(read_only(|| node.queue_reports().answer_views(&body)))
                }
                Some(RequestKind::View) => read_only(|| node.encode_view(&body)),
                Some(RequestKind::Command) => node.handle_admin(RequestKind::Command, &body),
                Some(RequestKind::Check) => {
                    node.cluster().and_then(|m| m.handle_check_request(&body))
                }
                Some(RequestKind::Spread) => {
                    node.cluster().and_then(|m| m.handle_balance_request())
                }
                Some(
                    RequestKind::Reply
                    | RequestKind::Deliver
                    | RequestKind::Owner
                    | RequestKind::Alone
                    | RequestKind::HowFar
                    | RequestKind::Clock
                    | RequestKind::InUse,
                )
                | None => None,
            };
            if let Some(cluster) = node.cluster() {
                cluster.respond(from, id, answer);
            }
        });
    }

    fn respond(&self, to: u64, id: u64, answer: Option<Vec<u8>>) {
        let answer = answer.filter(|bytes| bytes.len() <= RESPONSE_BYTES_MAX);
        let mut head = id.to_le_bytes().to_vec();
        head.push(u8::from(answer.is_some()));
        let tail = answer.map(Bytes::from);
        self.push(to, kind::RESPONSE, METADATA_GROUP, head, tail);
    }
}

/// Builds the response to [`RequestKind::InUse`].
fn in_use_here(node: &Node, names: &[u8]) -> Vec<u8> {
    let names = serde_json::from_slice::<(String, String)>(names);
    let in_use = names.map(|(user, vhost)| node.connections().in_use(&user, &vhost));
    serde_json::to_vec(&in_use.unwrap_or_default()).unwrap_or_default()
}
