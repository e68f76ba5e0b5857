//! Dispatches the requests of peers to the parts.

use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::NodeId;

use crate::replicas::ids::RequestId;
use crate::replicas::rpc::PeerRequest;
use crate::wiring::cluster_node::parts::Parts;

/// Answers the request `id` of the peer `from`. Slow ones run on the blocking thread pool.
pub(super) fn handle(parts: &Parts, from: NodeId, id: RequestId, code: u8, body: Bytes) {
    let (rpc, connections) = (&parts.rpc, parts.base.connections());
    let runtime = rpc.runtime();
    let replies = &parts.sessions.reply_routes;
    let respond = |answer| rpc.respond(from, id, answer);
    let urgently = |answer: Vec<u8>| rpc.respond_urgently(from, id, &answer);
    let yes_or_no = |answer: bool| respond(Some(vec![answer.into()]));
    let Some(request) = PeerRequest::decode(code, &body) else {
        return respond(None);
    };
    match request {
        // Without a connection for the response, the poll grants no lease that changes must await.
        PeerRequest::Beat { .. } if rpc.link(from).is_none() => {}
        PeerRequest::Beat { offers } => {
            let lease = parts.leases.encode_lease_response(from);
            urgently(parts.beats.answer(offers, &lease));
        }
        PeerRequest::Clock => urgently(parts.clocks.encode_clock()),
        PeerRequest::InUse { user, vhost } => {
            urgently(serde_json::to_vec(&connections.in_use(&user, &vhost)).unwrap_or_default());
        }
        PeerRequest::IsOpen(owner) => yes_or_no(connections.is_open(owner)),
        PeerRequest::HasReplyConsumer { token } => yes_or_no(replies.find(token).is_some()),
        PeerRequest::DeliverReply { token, message } => {
            // Deliver inline, so that replies keep their order.
            let taken = replies.take_reply(token, message.into_owned());
            respond(Some(vec![taken as u8]));
        }
        PeerRequest::PauseHistory { queue, bind } => {
            let (history, rpc) = (Arc::clone(&parts.sessions.history), Arc::clone(rpc));
            let on_paused = move || rpc.respond(from, id, Some(Vec::new()));
            leveret_host::spawn_blocking_on(runtime, move || {
                history.pause_for_peer(queue, bind, on_paused)
            });
        }
        PeerRequest::ResumeHistory { queue, bind } => {
            parts.sessions.history.resume(queue, bind);
            respond(Some(Vec::new()));
        }
        PeerRequest::ForcedStandalone => yes_or_no(parts.membership.answer_forced_standalone(from)),
        PeerRequest::Query(query) => {
            let rpc = Arc::clone(rpc);
            let answer = move || rpc.respond(from, id, (rpc.network.on_query)(query));
            leveret_host::spawn_blocking_on(runtime, answer);
        }
    }
}
