//! Dispatches the requests of peers to the parts.

use std::sync::Arc;

use bytes::Bytes;
use leveret_cluster::wire::hello::NodeId;
use leveret_topology::OwnerId;

use crate::base::panic_scope::read_only;
use crate::replicas::ids::RequestId;
use crate::replicas::rpc::{PeerNetwork, RequestKind, decode_reply};
use crate::wiring::cluster_node::parts::Parts;

/// Answers the request `id` of the peer `from`. Slow ones run on the blocking thread pool.
pub(super) fn handle(
    parts: &Parts,
    from: NodeId,
    id: RequestId,
    kind: Option<RequestKind>,
    body: Bytes,
) {
    let (rpc, connections) = (&parts.rpc, parts.base.connections());
    let Some(PeerNetwork { runtime, admin, .. }) = rpc.network.get() else {
        return;
    };
    let replies = &parts.sessions.reply_routes;
    let respond = |answer| rpc.respond(from, id, answer);
    let urgently = |answer: Vec<u8>| rpc.respond_urgently(from, id, &answer);
    let blocking = |answer: Box<dyn FnOnce() -> Option<Vec<u8>> + Send>| {
        let rpc = Arc::clone(rpc);
        leveret_host::spawn_blocking_on(runtime, move || rpc.respond(from, id, answer()));
    };
    let Some(kind) = kind else {
        return respond(None);
    };
    match kind {
        // Without a connection for the response, the poll grants no lease that changes must await.
        RequestKind::HowFar if rpc.link(from).is_none() => {}
        RequestKind::HowFar => {
            let lease = parts.leases.encode_lease_response(from);
            urgently(parts.beats.answer(&body, lease));
        }
        RequestKind::Clock => urgently(parts.clocks.encode_clock()),
        RequestKind::InUse => {
            let names = serde_json::from_slice::<(String, String)>(&body);
            let in_use = names.map(|(user, vhost)| connections.in_use(&user, &vhost));
            urgently(serde_json::to_vec(&in_use.unwrap_or_default()).unwrap_or_default());
        }
        // Releases up to 0.4.0 use this as a barrier behind the queued deliveries.
        RequestKind::Owner if body.is_empty() => rpc.respond_last(from, id),
        RequestKind::Owner => {
            let owner = body.first_chunk::<16>().map(|id| u128::from_le_bytes(*id));
            let open = owner.is_some_and(|owner| connections.is_open(OwnerId(owner)));
            respond(Some(vec![u8::from(open)]));
        }
        RequestKind::Deliver => {
            // Deliver inline, so that replies keep their order.
            let reply = decode_reply(&body).ok();
            respond(reply.map(|(token, message)| vec![replies.take_reply(token, message) as u8]));
        }
        RequestKind::Reply => {
            let token = std::str::from_utf8(&body);
            let present = token.is_ok_and(|token| replies.find(token).is_some());
            respond(Some(vec![u8::from(present)]));
        }
        RequestKind::Alone => {
            let is_forced = parts.membership.answer_forced_standalone(from);
            respond(Some(vec![u8::from(is_forced)]));
        }
        RequestKind::Check => {
            let check = Arc::clone(&parts.mirror_check);
            blocking(Box::new(move || check.handle_check_request(&body)));
        }
        RequestKind::Spread => {
            let leadership = Arc::clone(&parts.leadership);
            blocking(Box::new(move || leadership.handle_balance_request()));
        }
        RequestKind::Verb | RequestKind::Report => {
            let admin = Arc::clone(admin);
            blocking(Box::new(move || read_only(|| admin(kind, &body))));
        }
        RequestKind::Command => {
            let admin = Arc::clone(admin);
            blocking(Box::new(move || admin(kind, &body)));
        }
        RequestKind::Views => {
            let reports = Arc::clone(&parts.reports);
            blocking(Box::new(move || {
                Some(read_only(|| reports.answer_views(&body)))
            }));
        }
        RequestKind::View => {
            let reports = Arc::clone(&parts.reports);
            blocking(Box::new(move || read_only(|| reports.encode_view(&body))));
        }
    }
}
