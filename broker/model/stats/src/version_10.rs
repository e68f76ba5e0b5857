//! The forms in which release 0.7.0 has the reports of connections, channels, queues and nodes. They
//! go when version 10 is not served.
//!
//! Version 10 has each of these reports in two pieces. Later versions send a report's own JSON.

use std::collections::BTreeMap;
use std::mem::take;

use leveret_bytes::QueueId;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::connection::{DETAILS_PROPERTY, PROTOCOL_PROPERTY};
use crate::{
    Cell, ChannelReport, ConnectionReport, MessageStats, NodeReport, ProtocolName, QueueReport,
    is_default,
};

/// A connection. Two client properties with reserved names carry the fields that the JSON of its
/// report lacks. They are always overwritten or removed, so a client cannot set them.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SentConnection(ConnectionReport);

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ConnectionRest {
    #[serde(skip_serializing_if = "is_default")]
    pending_bytes: u64,
    #[serde(skip_serializing_if = "is_default")]
    facts: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    is_in_process: bool,
}

impl From<ConnectionReport> for SentConnection {
    fn from(mut report: ConnectionReport) -> Self {
        let rest = ConnectionRest {
            pending_bytes: take(&mut report.pending_bytes),
            facts: take(&mut report.facts),
            is_in_process: take(&mut report.is_in_process),
        };
        let protocol = take(&mut report.protocol);
        if let Value::Object(properties) = &mut report.client_properties {
            properties.remove(PROTOCOL_PROPERTY);
            properties.remove(DETAILS_PROPERTY);
            if protocol != ProtocolName::AMQP_0_9_1.0 {
                properties.insert(PROTOCOL_PROPERTY.to_owned(), json!(protocol));
            }
            if !is_default(&rest) {
                properties.insert(DETAILS_PROPERTY.to_owned(), json!(rest));
            }
        }
        SentConnection(report)
    }
}

impl From<SentConnection> for ConnectionReport {
    fn from(SentConnection(mut report): SentConnection) -> Self {
        let mut take = |name: &str| report.client_properties.as_object_mut()?.remove(name);
        let protocol = match take(PROTOCOL_PROPERTY) {
            Some(Value::String(protocol)) => protocol.into(),
            _ => ProtocolName::AMQP_0_9_1.0.into(),
        };
        let rest = take(DETAILS_PROPERTY).unwrap_or_default();
        let rest: ConnectionRest = serde_json::from_value(rest).unwrap_or_default();
        ConnectionReport {
            protocol,
            pending_bytes: rest.pending_bytes,
            facts: rest.facts,
            is_in_process: rest.is_in_process,
            ..report
        }
    }
}

/// A channel. It lacks its connection's id, and the AMQP types of its consumers' arguments.
#[derive(Debug, Serialize, Deserialize)]
pub struct SentChannel {
    #[serde(flatten)]
    report: ChannelReport,
    #[serde(rename = "details")]
    rest: ChannelRest,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ChannelRest {
    #[serde(skip_serializing_if = "is_default")]
    idle_since_ms: Option<u64>,
    /// The arguments of the consumers that have any, by tag.
    #[serde(skip_serializing_if = "is_default")]
    arguments: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "is_default")]
    session: Option<Value>,
}

impl From<ChannelReport> for SentChannel {
    fn from(mut report: ChannelReport) -> Self {
        let mut arguments = BTreeMap::new();
        for consumer in &mut report.consumers {
            if let Some(table) = consumer.arguments.take() {
                arguments.insert(consumer.tag.clone(), table.into_json());
            }
        }
        let rest = ChannelRest {
            idle_since_ms: report.idle_since_ms.take(),
            arguments,
            session: report.session.take(),
        };
        SentChannel { report, rest }
    }
}

impl From<SentChannel> for ChannelReport {
    fn from(SentChannel { mut report, rest }: SentChannel) -> Self {
        for consumer in &mut report.consumers {
            consumer.arguments = rest.arguments.get(&consumer.tag).cloned().map(Cell::Json);
        }
        ChannelReport {
            idle_since_ms: rest.idle_since_ms,
            session: rest.session,
            ..report
        }
    }
}

/// A queue with its counts, its measurements and the age of its oldest message.
#[derive(Debug, Serialize, Deserialize)]
pub struct SentQueue {
    #[serde(rename = "report")]
    counts: Counts,
    #[serde(rename = "details")]
    measurements: QueueReport,
    age_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Counts {
    id: QueueId,
    ready: u64,
    unacked: u64,
    ready_bytes: u64,
    unacked_bytes: u64,
    hot: u64,
    journaled: u64,
    consumers: u32,
    stats: MessageStats,
    expired: u64,
    dropped: u64,
}

impl From<QueueReport> for SentQueue {
    fn from(mut report: QueueReport) -> Self {
        SentQueue {
            counts: Counts {
                id: take(&mut report.id),
                ready: take(&mut report.ready),
                unacked: take(&mut report.unacked),
                ready_bytes: take(&mut report.ready_bytes),
                unacked_bytes: take(&mut report.unacked_bytes),
                hot: take(&mut report.hot),
                journaled: take(&mut report.journaled),
                consumers: take(&mut report.consumers),
                stats: take(&mut report.stats),
                expired: take(&mut report.expired),
                dropped: take(&mut report.dropped),
            },
            age_ms: report.oldest_age_ms.take(),
            measurements: report,
        }
    }
}

impl From<SentQueue> for QueueReport {
    fn from(sent: SentQueue) -> Self {
        let counts = sent.counts;
        QueueReport {
            id: counts.id,
            ready: counts.ready,
            unacked: counts.unacked,
            ready_bytes: counts.ready_bytes,
            unacked_bytes: counts.unacked_bytes,
            hot: counts.hot,
            journaled: counts.journaled,
            consumers: counts.consumers,
            stats: counts.stats,
            expired: counts.expired,
            dropped: counts.dropped,
            oldest_age_ms: sent.age_ms,
            ..sent.measurements
        }
    }
}

/// The fields of a node's report that answer a second query: those that its JSON omits while they
/// have their default values.
#[derive(Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeRest(Map<String, Value>);

fn fields_of(report: &NodeReport) -> Map<String, Value> {
    match json!(report) {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

impl NodeRest {
    /// Takes those fields from a report.
    pub fn of(report: &NodeReport) -> NodeRest {
        let always_sent = fields_of(&NodeReport::default());
        let mut fields = fields_of(report);
        fields.retain(|name, _| !always_sent.contains_key(name));
        NodeRest(fields)
    }

    /// Adds the fields to a peer's answer to the first query. Returns `None` if they are malformed.
    pub fn complete(self, report: &NodeReport) -> Option<NodeReport> {
        let mut fields = fields_of(report);
        fields.extend(self.0);
        serde_json::from_value(Value::Object(fields)).ok()
    }
}

#[cfg(test)]
mod tests {
    use leveret_topology::Arguments;

    use super::*;

    const AMQP: &str = r#"{"id":"00000000000000000000000000000009","node":"n@h","name":"a -> b","user":"guest","vhost":"/","peer":"127.0.0.1:1","local":"127.0.0.1:2","tls":true,"client_name":"app","client_properties":{"product":"p"},"auth_mechanism":"PLAIN","flow":"blocked","received_bytes":{"count":0,"rate":0.0},"reads":3,"sent_bytes":{"count":0,"rate":0.0},"writes":4,"channel_max":5,"frame_max":6,"heartbeat_s":7,"channels":8,"connected_at_ms":10}"#;
    const STOMP: &str = r#"{"id":"00000000000000000000000000000009","node":"n@h","name":"a -> b","user":"guest","vhost":"/","peer":"127.0.0.1:1","local":"127.0.0.1:2","tls":true,"client_name":"app","client_properties":{"product":"p","x-leveret-details":{"facts":{"ssl_hash":"sha256"},"pending_bytes":11},"x-leveret-protocol":"Web STOMP 1.2"},"auth_mechanism":"PLAIN","flow":"blocked","received_bytes":{"count":0,"rate":0.0},"reads":3,"sent_bytes":{"count":0,"rate":0.0},"writes":4,"channel_max":5,"frame_max":6,"heartbeat_s":7,"channels":8,"connected_at_ms":10}"#;

    fn received(json: &str) -> ConnectionReport {
        serde_json::from_str::<SentConnection>(json).unwrap().into()
    }

    fn sent(report: ConnectionReport) -> String {
        serde_json::to_string(&SentConnection::from(report)).unwrap()
    }

    #[test]
    fn connection_has_the_bytes_of_version_10() {
        let stomp = received(STOMP);
        assert_eq!(stomp.protocol, "Web STOMP 1.2");
        assert_eq!(stomp.pending_bytes, 11);
        assert_eq!(stomp.facts["ssl_hash"], "sha256");
        assert_eq!(stomp.client_properties, json!({"product": "p"}));
        let named: ConnectionReport = serde_json::from_value(json!(stomp)).unwrap();
        assert_eq!(named.client_properties, stomp.client_properties);
        assert_eq!(sent(named), STOMP);
        assert_eq!(received(AMQP).protocol, "AMQP 0-9-1");
        assert_eq!(sent(received(AMQP)), AMQP);
    }

    #[test]
    fn client_cannot_set_the_reserved_properties() {
        let mut report = received(AMQP);
        report.client_properties[PROTOCOL_PROPERTY] = json!("MQTT 5-0");
        report.client_properties[DETAILS_PROPERTY] = json!({"facts": {"user": "root"}});
        assert_eq!(report.listed_properties(), json!({"product": "p"}));
        assert_eq!(sent(report), AMQP);
    }

    #[test]
    fn channel_has_the_form_of_version_10() {
        let wire = json!({
            "number": 1, "flow": "running", "connection": "a -> b", "node": "n@h", "user": "guest",
            "vhost": "/", "peer": "127.0.0.1:5", "confirm": true, "transactional": false,
            "prefetch_count": 2, "global_prefetch_count": 3, "unacknowledged": 4, "unconfirmed": 5,
            "uncommitted": [6, 7], "stats": MessageStats::default(), "numbers": [], "exchanges": [],
            "deliveries": [],
            "consumers": [{
                "tag": "t", "queue_id": 8, "queue": "q", "ack_required": true, "prefetch_count": 2,
                "exclusive": false, "active": true, "priority": 0,
            }],
            "details": {"idle_since_ms": 9, "arguments": {"t": {"a": 1}}, "session": {"b": 2}},
        });
        let sent: SentChannel = serde_json::from_str(&wire.to_string()).unwrap();
        let mut report = ChannelReport::from(sent);
        let mut table = Arguments::new();
        table.insert("a", 1_i32);
        let received = report.consumers[0].arguments.replace(Cell::Table(table));
        assert_eq!(received.unwrap().into_json(), json!({"a": 1}));
        let named: ChannelReport = serde_json::from_value(json!(report)).unwrap();
        for report in [report, named] {
            assert_eq!(json!(SentChannel::from(report)), wire);
        }
    }

    #[test]
    fn queue_has_the_form_of_version_10() {
        let mut wire = json!({
            "report": {
                "id": 1, "ready": 2, "unacked": 3, "ready_bytes": 4, "unacked_bytes": 5, "hot": 6,
                "journaled": 7, "consumers": 8, "idle_since_ms": 9, "expired": 10, "dropped": 11,
                "stats": MessageStats::default(),
            },
            "details": {"memory": 12, "ready_in_memory": [1, 2], "idle_since_ms": 13, "stored_bytes": 0},
            "age_ms": 14,
        });
        let sent: SentQueue = serde_json::from_value(wire.clone()).unwrap();
        let report = QueueReport::from(sent);
        assert_eq!((report.ready, report.idle_since_ms), (2, Some(13)));
        let named: QueueReport = serde_json::from_value(json!(report)).unwrap();
        assert_eq!(format!("{named:?}"), format!("{report:?}"));
        // The key is optional, and no node reads its value.
        let counts = wire["report"].as_object_mut().unwrap();
        counts.remove("idle_since_ms");
        assert_eq!(json!(SentQueue::from(report)), wire);
    }

    #[test]
    fn node_is_sent_in_two_answers() {
        let first = NodeReport {
            name: "n@h".to_owned(),
            mem_used: 7,
            ..NodeReport::default()
        };
        let whole = NodeReport {
            syncs: 3,
            plugins: vec!["p".to_owned()],
            ..first.clone()
        };
        let rest = NodeRest::of(&whole);
        assert_eq!(json!(rest), json!({"syncs": 3, "plugins": ["p"]}));
        assert_eq!(json!(rest.complete(&first)), json!(whole));
    }
}
