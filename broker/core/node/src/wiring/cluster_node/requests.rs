//! Dispatches the requests of peers to the parts.

use std::sync::Arc;

use bytes::Bytes;
use leveret_bytes::NodeId;
use leveret_topology::OwnerId;

use crate::membership::members::force_standalone::ForcedStandalone;
use crate::replicas::beat::Beat;
use crate::replicas::ids::RequestId;
use crate::replicas::peer_clocks::ReadClocks;
use crate::replicas::rpc::{
    Answer, CountInUse, DeliverReply, HasReplyConsumer, IsOpen, PeerRpc, Request, Sending,
    WireQuery,
};
use crate::session::{PauseHistory, ResumeHistory};
use crate::wiring::cluster_node::parts::Parts;

/// A request that has arrived.
struct Received<'a> {
    rpc: &'a PeerRpc,
    from: NodeId,
    id: RequestId,
    body: &'a Bytes,
}

impl<'a> Received<'a> {
    /// Sends the handler's answer, or none if the request is malformed.
    fn answer<R: Request<'a>>(&self, handler: impl FnOnce(R) -> R::Answer) {
        match R::decode(self.body).map(|request| handler(request).encode()) {
            Some(answer) if R::SENDING == Sending::Urgent => {
                self.rpc.respond_urgently(self.from, self.id, &answer);
            }
            answer => self.rpc.respond(self.from, self.id, answer),
        }
    }
}

/// Answers the request `id` of the peer `from`. Slow ones run on the blocking thread pool.
pub(super) fn handle(parts: &Parts, from: NodeId, id: RequestId, code: u8, body: Bytes) {
    let rpc = &parts.rpc;
    let connections = parts.base.connections();
    let replies = &parts.sessions.reply_routes;
    let history = &parts.sessions.history;
    let received = Received {
        rpc,
        from,
        id,
        body: &body,
    };
    match code {
        // Without a connection for the response, the poll grants no lease that changes must await.
        Beat::CODE if rpc.link(from).is_none() => {}
        Beat::CODE => received.answer(|beat: Beat| {
            parts
                .beats
                .answer(beat, parts.leases.encode_lease_response(from))
        }),
        ReadClocks::CODE => received.answer(|ReadClocks {}| parts.clocks.read()),
        CountInUse::CODE => {
            received.answer(|CountInUse { user, vhost }| connections.in_use(&user, &vhost))
        }
        IsOpen::CODE => received.answer(|IsOpen(owner)| connections.is_open(owner)),
        HasReplyConsumer::CODE => {
            received.answer(|HasReplyConsumer(token)| replies.find(token).is_some())
        }
        // Deliver inline, so that replies keep their order.
        DeliverReply::CODE => received
            .answer(|DeliverReply(token, message)| replies.take_reply(token, message.into_owned())),
        ResumeHistory::CODE => {
            received.answer(|ResumeHistory { queue, bind }| history.resume(queue, OwnerId(bind)))
        }
        ForcedStandalone::CODE => {
            received.answer(|ForcedStandalone {}| parts.membership.answer_forced_standalone(from))
        }
        PauseHistory::CODE => {
            let Some(PauseHistory { queue, bind }) = Request::decode(&body) else {
                return rpc.respond(from, id, None);
            };
            let history = Arc::clone(history);
            let responder = Arc::clone(rpc);
            let on_paused = move || responder.respond(from, id, Some(().encode()));
            leveret_host::spawn_blocking_on(rpc.runtime(), move || {
                history.pause_for_peer(queue, OwnerId(bind), on_paused)
            });
        }
        _ => {
            let Some(query) = WireQuery::decode(code, &body) else {
                return rpc.respond(from, id, None);
            };
            let responder = Arc::clone(rpc);
            let answer = move || responder.respond(from, id, (responder.network.on_query)(query));
            leveret_host::spawn_blocking_on(rpc.runtime(), answer);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use leveret_bytes::QueueId;
    use leveret_queue::{EntryBuilder, Message, NewMessage};

    use super::*;

    fn message() -> Message {
        let reply = NewMessage {
            exchange: b"",
            routing_key: b"key",
            properties: &[0, 0],
            body: &[b"body"],
            persistent: false,
            expiration_ms: None,
            priority: 0,
            time_ms: 5,
        };
        EntryBuilder::single(&reply).unwrap()
    }

    /// `released` has the code and the body, as a program that linked f5272a5a printed them.
    fn pin<'a, R: Request<'a> + std::fmt::Debug>(request: R, released: &'static [u8]) {
        let sent = request.envelope().unwrap();
        assert_eq!(
            [&[sent.code][..], &sent.head, &sent.tail].concat(),
            released
        );
        let body = Box::leak(Box::new(Bytes::from_static(&released[1..])));
        assert_eq!(
            format!("{:?}", R::decode(body).unwrap()),
            format!("{request:?}")
        );
    }

    #[test]
    fn requests_keep_their_bytes() {
        let queue = QueueId(1);
        pin(Beat(b"offers"), b"\x08\x01offers");
        pin(ReadClocks {}, b"\x0a");
        pin(
            CountInUse {
                user: "guest".into(),
                vhost: "/".into(),
            },
            b"\x0c[\"guest\",\"/\"]",
        );
        pin(
            IsOpen(OwnerId(9)),
            b"\x0d\x09\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        );
        pin(HasReplyConsumer("g2.a"), b"\x01g2.a");
        pin(DeliverReply("g2.a", Cow::Owned(message())), b"\x0b\x04g2.a\x01\0\0\x000\0\0\0\x04\0\0\0\x02\0\0\0\0\x03\0\0\0\0\0\0\x05\0\0\0\0\0\0\0key\0\0body\0\0\0\0\0\0\0");
        pin(ForcedStandalone {}, b"\x0e");
        pin(PauseHistory { queue, bind: 2 }, b"\x28[1,2]");
        pin(ResumeHistory { queue, bind: 2 }, b"\x29[1,2]");
    }

    #[test]
    fn query_has_its_name_before_its_body() {
        let query = WireQuery::decode(15, &Bytes::from_static(b"\x04Name{}")).unwrap();
        assert_eq!((&*query.name, &*query.body), ("Name", &b"{}"[..]));
    }

    #[test]
    fn unknown_or_malformed_request_is_not_decoded() {
        let body = Bytes::from_static(b"keys{");
        assert!(Beat::decode(&body).is_none() && DeliverReply::decode(&body).is_none());
        for code in [0, u8::MAX, 15, 3, 4, 7, 9, 20] {
            assert!(WireQuery::decode(code, &body).is_none(), "{code}");
        }
    }
}
