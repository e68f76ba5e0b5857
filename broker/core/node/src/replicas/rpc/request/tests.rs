//! The expected bytes were printed by a program that linked the crates of f5272a5a.

use leveret_queue::{EntryBuilder, NewMessage};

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

/// The code and the body of a variant's sample.
fn released(request: &PeerRequest<'_>) -> &'static [u8] {
    match request {
        PeerRequest::Beat { .. } => b"\x08\x01offers",
        PeerRequest::Clock => b"\x0a",
        PeerRequest::InUse { .. } => b"\x0c[\"guest\",\"/\"]",
        PeerRequest::IsOpen(_) => b"\x0d\x09\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0",
        PeerRequest::HasReplyConsumer { .. } => b"\x01g2.a",
        PeerRequest::DeliverReply { .. } => b"\x0b\x04g2.a\x01\0\0\x000\0\0\0\x04\0\0\0\x02\0\0\0\0\x03\0\0\0\0\0\0\x05\0\0\0\0\0\0\0key\0\0body\0\0\0\0\0\0\0",
        PeerRequest::ForcedStandalone => b"\x0e",
        PeerRequest::PauseHistory { .. } => b"\x28[1,2]",
        PeerRequest::ResumeHistory { .. } => b"\x29[1,2]",
        PeerRequest::Query(_) => b"\x0f\x04Name{}",
    }
}

#[test]
fn requests_keep_their_bytes() {
    let samples = [
        PeerRequest::Beat { offers: b"offers" },
        PeerRequest::Clock,
        PeerRequest::InUse {
            user: "guest".into(),
            vhost: "/".into(),
        },
        PeerRequest::IsOpen(OwnerId(9)),
        PeerRequest::HasReplyConsumer { token: "g2.a" },
        PeerRequest::DeliverReply {
            token: "g2.a",
            message: Cow::Owned(message()),
        },
        PeerRequest::ForcedStandalone,
        PeerRequest::PauseHistory {
            queue: QueueId(1),
            bind: OwnerId(2),
        },
        PeerRequest::ResumeHistory {
            queue: QueueId(1),
            bind: OwnerId(2),
        },
        PeerRequest::Query(WireQuery {
            name: "Name".into(),
            body: "{}".into(),
            form: Form::Named,
        }),
    ];
    for sample in samples {
        let (code, head, tail) = sample.encode().unwrap();
        let encoded = [&[code][..], &head, &tail].concat();
        assert_eq!(encoded, released(&sample), "{sample:?}");
        let body = Bytes::from_static(&released(&sample)[1..]);
        let decoded = PeerRequest::decode(code, &body).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{sample:?}"));
    }
}

#[test]
fn unknown_or_malformed_request_is_not_decoded() {
    let body = Bytes::from_static(b"keys{");
    for code in [0, u8::MAX, LEASE, DELIVER, QUERY, 3, 4, 7, 9, 20] {
        assert!(PeerRequest::decode(code, &body).is_none(), "{code}");
    }
}

#[test]
fn quiet_notices_have_the_bytes_of_release_0_4_0() {
    for notice in [QuietClients::Poll, QuietClients::Present] {
        let released = match notice {
            QuietClients::Poll => b"\0\0\0\0\0\0\0\0",
            QuietClients::Present => b"\x01\0\0\0\0\0\0\0",
        };
        assert_eq!(&notice.encode(), released);
        assert_eq!(QuietClients::decode(released), Some(notice));
    }
}
