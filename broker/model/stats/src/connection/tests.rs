//! The expected JSON was printed by the `ConnectionReport` of f5272a5a, for the same values.

use serde_json::json;

use super::*;

const AMQP: &str = r#"{"id":"00000000000000000000000000000009","node":"n@h","name":"a -> b","user":"guest","vhost":"/","peer":"127.0.0.1:1","local":"127.0.0.1:2","tls":true,"client_name":"app","client_properties":{"product":"p"},"auth_mechanism":"PLAIN","flow":"blocked","received_bytes":{"count":0,"rate":0.0},"reads":3,"sent_bytes":{"count":0,"rate":0.0},"writes":4,"channel_max":5,"frame_max":6,"heartbeat_s":7,"channels":8,"connected_at_ms":10}"#;
const STOMP: &str = r#"{"id":"00000000000000000000000000000009","node":"n@h","name":"a -> b","user":"guest","vhost":"/","peer":"127.0.0.1:1","local":"127.0.0.1:2","tls":true,"client_name":"app","client_properties":{"product":"p","x-leveret-details":{"facts":{"ssl_hash":"sha256"},"pending_bytes":11},"x-leveret-protocol":"Web STOMP 1.2"},"auth_mechanism":"PLAIN","flow":"blocked","received_bytes":{"count":0,"rate":0.0},"reads":3,"sent_bytes":{"count":0,"rate":0.0},"writes":4,"channel_max":5,"frame_max":6,"heartbeat_s":7,"channels":8,"connected_at_ms":10}"#;

/// The properties of a client that uses the reserved names.
fn properties() -> Value {
    json!({"product": "p", "x-leveret-protocol": "MQTT 5-0", "x-leveret-details": {"facts": {"user": "root"}}})
}

#[test]
fn connection_has_the_bytes_of_release_0_4_0() {
    let details = ConnectionDetails {
        is_in_process: false,
        pending_bytes: 11,
        facts: [("ssl_hash".into(), "sha256".into())].into(),
    };
    for (protocol, details, released) in [
        ("AMQP 0-9-1", ConnectionDetails::default(), AMQP),
        ("Web STOMP 1-2", details, STOMP),
    ] {
        let status = ConnectionReport {
            id: OwnerId(9),
            node: "n@h".into(),
            name: "a -> b".into(),
            user: "guest".into(),
            vhost: "/".into(),
            peer: ([127, 0, 0, 1], 1).into(),
            local: ([127, 0, 0, 1], 2).into(),
            tls: true,
            client_name: Some("app".into()),
            auth_mechanism: "PLAIN".into(),
            flow: Flow::Blocked,
            received_bytes: Counted::default(),
            reads: 3,
            sent_bytes: Counted::default(),
            writes: 4,
            channel_max: 5,
            frame_max: 6,
            heartbeat_s: 7,
            channels: 8,
            connected_at_ms: 10,
            profile: ConnectionProfile::new(ProtocolName(protocol), details, properties()),
        };
        assert_eq!(serde_json::to_string(&status).unwrap(), released);
        let decoded: ConnectionReport = serde_json::from_str(released).unwrap();
        assert_eq!(decoded.profile, status.profile);
        let report = decoded.into_released();
        assert_eq!(serde_json::to_string(&report).unwrap(), released);
        let converted = ConnectionReport::from_released(report);
        assert_eq!(serde_json::to_string(&converted).unwrap(), released);
    }
}

#[test]
fn client_properties_are_not_taken_for_the_protocol_or_details() {
    let mut profile = ConnectionProfile {
        protocol: "AMQP 0-9-1".into(),
        details: ConnectionDetails::default(),
        client_properties: properties(),
    };
    let received: ConnectionProfile = serde_json::from_value(json!(profile)).unwrap();
    profile.client_properties = json!({"product": "p"});
    assert_eq!(received, profile);
}
