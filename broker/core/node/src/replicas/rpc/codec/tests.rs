//! The expected bytes were printed by a program that linked the crates of f5272a5a, and had copies
//! of its private tags and encoders. `Survey` and `ReplicaLengths` are newer than that commit.

use leveret_queue::{EntryBuilder, Message, NewMessage};
use leveret_replication::digests::CheckId;

use super::*;
use crate::replicas::rpc::{CheckRequest, NodeQuery};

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
        PeerRequest::BalanceLeaders => b"\x09",
PeerRequest::PauseHistory { .. } => b"\x28[1,2]",
PeerRequest::ResumeHistory { .. } => b"\x29[1,2]",
        PeerRequest::Move(_) => b"\x14\x01",
        PeerRequest::CheckMirrors(_) => b"\x06{\"id\":{\"node\":1,\"incarnation\":2,\"number\":3},\"groups\":[0,256],\"within_ms\":4000}",
        PeerRequest::Survey => b"\x06{\"id\":{\"node\":0,\"incarnation\":0,\"number\":0},\"groups\":[],\"within_ms\":0,\"survey\":1}",
        PeerRequest::Queues(query) => match query {
            QueueQuery::Views => b"\x03",
            QueueQuery::View { .. } => b"\x07\x07\0\0\0\0\0\0\0\0\x01\0\0",
            QueueQuery::Length { .. } => b"\x07\x07\0\0\0\0\0\0\0\0\x01\0\0length",
            QueueQuery::Retries => b"\x03\x01",
            QueueQuery::Stuck => b"\x03stuck",
            QueueQuery::OldestAges { only: None } => b"\x03ages",
            QueueQuery::OldestAges { only: Some(_) } => b"\x03ages\x07\0\0\0\0\0\0\0",
            QueueQuery::KeyListing { .. } => b"\x03keys{\"Listing\":{\"queue\":7,\"limit\":5}}",
            QueueQuery::KeyProblems { .. } => b"\x03keys{\"Problems\":{\"held_ms\":60}}",
            QueueQuery::ReplicaLengths => b"\x03replica lengths",
        },
        PeerRequest::Admin(request) => match request {
            AdminRequest::Command(_) => b"\x05{}",
            AdminRequest::CommandPart(_) => b"\x02{}",
            AdminRequest::Query(_) => b"\x04{}",
            AdminRequest::SearchStep(_) => b"\x05search\x0a{}",
            AdminRequest::ToolQuery(_) => b"\x05messages\x0a{}",
        },
    }
}

#[test]
fn requests_have_the_bytes_of_release_0_4_0() {
    let mut samples = vec![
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
        PeerRequest::BalanceLeaders,
        PeerRequest::PauseHistory {
            queue: 1,
            bind: OwnerId(2),
        },
        PeerRequest::ResumeHistory {
            queue: 1,
            bind: OwnerId(2),
        },
        PeerRequest::Move(&[1]),
        PeerRequest::CheckMirrors(CheckRequest {
            id: CheckId {
                node: 1,
                boot: 2,
                number: 3,
            },
            groups: vec![0, 256],
            within_ms: 4000,
        }),
        PeerRequest::Survey,
    ];
    let queries = [
        QueueQuery::Views,
        QueueQuery::View {
            group: 256,
            queue: 7,
        },
        QueueQuery::Length {
            group: 256,
            queue: 7,
        },
        QueueQuery::Retries,
        QueueQuery::Stuck,
        QueueQuery::OldestAges { only: None },
        QueueQuery::OldestAges { only: Some(7) },
        QueueQuery::KeyListing { queue: 7, limit: 5 },
        QueueQuery::KeyProblems { held_ms: 60 },
        QueueQuery::ReplicaLengths,
    ];
    let admin = [
        AdminRequest::Command(b"{}"),
        AdminRequest::CommandPart(b"{}"),
        AdminRequest::Query(b"{}"),
        AdminRequest::SearchStep(b"{}"),
        AdminRequest::ToolQuery(b"{}"),
    ];
    samples.extend(queries.map(PeerRequest::Queues));
    samples.extend(admin.map(PeerRequest::Admin));
    for sample in samples {
        let EncodedRequest { code, body, tail } = sample.encode().unwrap();
        let encoded = [&[code][..], &body, &tail.unwrap_or_default()].concat();
        assert_eq!(encoded, released(&sample), "{sample:?}");
        let body = Bytes::from_static(&released(&sample)[1..]);
        let decoded = PeerRequest::decode(code, &body).unwrap();
        assert_eq!(format!("{decoded:?}"), format!("{sample:?}"));
    }
}

#[test]
fn unknown_or_malformed_request_is_not_decoded() {
    let body = Bytes::from_static(b"keys{");
    for code in [0, u8::MAX, LEASE, VIEW, VIEWS, CHECK, DELIVER] {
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

/// The JSON was printed by the enums of f5272a5a, for the same values.
#[test]
fn node_queries_have_the_bytes_of_release_0_4_0() {
    let samples = [
        NodeQuery::Damage { acknowledge: true },
        NodeQuery::Deduplication { vhost: "/".into() },
        NodeQuery::Calls(crate::replicas::rpc::CallQuery::Feeds(Default::default())),
        NodeQuery::TotalAccount,
        NodeQuery::QueueAccount(256, 7),
        NodeQuery::AuditList(Default::default()),
        NodeQuery::AuditCopy(Vec::new()),
        NodeQuery::WaitingParts,
        NodeQuery::OldPasswordClients(None),
    ];
    for sample in samples {
        let released = match sample {
            NodeQuery::Damage { .. } => r#"{"Damage":{"acknowledge":true}}"#,
            NodeQuery::Deduplication { .. } => r#"{"Deduplication":{"vhost":"/"}}"#,
            // Version 8 adds this query.
            NodeQuery::Calls(_) => r#"{"Calls":{"Feeds":{}}}"#,
            NodeQuery::TotalAccount => r#""TotalAccount""#,
            NodeQuery::QueueAccount(..) => r#"{"QueueAccount":[256,7]}"#,
            NodeQuery::AuditList(..) => {
                r#"{"AuditList":{"user":null,"vhost":null,"search":null,"limit":null}}"#
            }
            NodeQuery::AuditCopy(..) => r#"{"AuditCopy":[]}"#,
            // Version 10 adds these queries.
            NodeQuery::WaitingParts => r#""WaitingParts""#,
            NodeQuery::OldPasswordClients(_) => r#"{"OldPasswordClients":null}"#,
        };
        assert_eq!(serde_json::to_string(&sample).unwrap(), released);
        let decoded: NodeQuery = serde_json::from_str(released).unwrap();
        assert_eq!(serde_json::to_string(&decoded).unwrap(), released);
    }
}
