//! Dispatches the requests of peers to the parts.

use std::sync::Arc;

use bytes::Bytes;
use leveret_topology::OwnerId;

use crate::cluster::parts::Parts;
use crate::rpc::{RequestKind, decode_reply};

/// Answers the request `id` of the peer `from`. Slow ones run on the blocking thread pool.
pub(super) fn handle(parts: &Parts, from: u64, id: u64, kind: Option<RequestKind>, body: Bytes) {
    let (rpc, connections) = (&parts.rpc, parts.base.connections());
    let (Some(handler), Some(runtime)) = (parts.handler(), rpc.runtime()) else {
        return;
    };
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
        RequestKind::HowFar => urgently(parts.leases.encode_lease_response(from)),
        RequestKind::Clock => urgently(parts.clocks.encode_clock()),
        RequestKind::InUse => {
            let names = serde_json::from_slice::<(String, String)>(&body);
            let in_use = names.map(|(user, vhost)| connections.in_use(&user, &vhost));
            urgently(serde_json::to_vec(&in_use.unwrap_or_default()).unwrap_or_default());
        }
        RequestKind::Owner => {
            let owner = body.first_chunk::<16>().map(|id| u128::from_le_bytes(*id));
            let open = owner.is_some_and(|owner| connections.is_open(OwnerId(owner)));
            respond(Some(vec![u8::from(open)]));
        }
        RequestKind::Deliver => {
            // Deliver inline, so that replies keep their order.
            let reply = decode_reply(&body).ok();
            respond(reply.map(|(token, message)| vec![handler.take_reply(token, message) as u8]));
        }
        RequestKind::Reply | RequestKind::Alone => respond(handler.answer(from, kind, &body)),
        RequestKind::Check => {
            let check = Arc::clone(&parts.mirror_check);
            blocking(Box::new(move || check.handle_check_request(&body)));
        }
        RequestKind::Spread => {
            let leadership = Arc::clone(&parts.leadership);
            blocking(Box::new(move || leadership.handle_balance_request()));
        }
        RequestKind::Verb
        | RequestKind::Report
        | RequestKind::Command
        | RequestKind::Views
        | RequestKind::View => blocking(Box::new(move || handler.answer(from, kind, &body))),
    }
}
