//! The queries that this crate sends to its peers. `admin/peers.rs` answers them.
//!
//! A query and its answer travel as JSON. A release that does not know a variant gives no answer.

use std::collections::BTreeSet;

use leveret_management::{LogQuery, Peek, TraceRequest};
use leveret_node::trace::TracePoll;
use leveret_stats::{Channels, Exchanges, Samples, Window};
use leveret_topology::OwnerId;
use serde::{Deserialize, Serialize};

/// A query about one node's local state. The variant names are part of the wire format.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum StatusQuery {
    /// Returns a `NodeReport`.
    Node,
    /// Returns a list of `ConnectionReport`, with time series for the selected connections.
    Connections(Option<Samples>),
    /// Returns a list of `DetailedChannel`, with time series for the window.
    Channels(Channels, Option<Window>),
    /// Returns a list of `ExchangeReport`, with time series for the window.
    Exchanges(Exchanges, Option<Window>),
    /// Returns a list of `VhostReport`, with time series of bytes and of messages.
    Vhosts {
        /// The window of the byte series.
        bytes: Option<Window>,
        /// The window of the message series.
        messages: Option<Window>,
    },
    /// Renews a message watch and returns the node's trace events.
    Trace(TracePoll),
    /// Closes this connection with this reason. Returns whether the node has the connection.
    #[serde(rename = "Close")]
    CloseConnection(OwnerId, String),
    /// Returns the `GroupChanges` of each group that the node leads.
    QueueChanges(leveret_management::Cursors),
    /// Returns a `QueueRow` for each of these queues that the node leads.
    QueueRows(Vec<u64>),
    /// Returns a list of `StreamPublisherReport`.
    StreamPublishers,
    /// Returns a list of `StreamConsumerReport`, without lags.
    StreamConsumers,
    /// Returns a list of `LogLine`.
    RecentLog(LogQuery),
    /// Returns a list of `ShovelReport`.
    Shovels,
    /// Restarts the shovel with this virtual host and name. Returns whether the node runs it.
    RestartShovel(String, String),
    /// Returns a list of `LoginReport`.
    Logins {
        /// Whether to break the counts down by address and user.
        by_source: bool,
    },
    /// Resets the login counts. Returns nothing.
    ForgetLogins,
    /// Resets the samples from which rates are computed. Returns nothing.
    ForgetSamples,
    /// A request to the node's trace files. Returns the result or an error text.
    Traces(TraceRequest),
    /// Peeks at ready messages, by group and queue id. Returns them in the API's format, or nothing
    /// if the node is not the leader.
    Peek(u32, u64, Peek),
    /// Returns the ids and details of the queues that the node leads, or of one of them.
    QueueDetails(Option<u64>),
    /// Returns the node's `QueueActivity` of each of these queues.
    QueueActivity(Vec<u64>),
    /// Returns the ids and `Symptoms` of the queues that the node leads.
    QueueSymptoms { window_s: u64 },
    /// Returns the node's exclusive or single active consumers of these queues, with the queues' ids.
    SoleConsumers(BTreeSet<u64>),
    /// Returns the name and the message counters of each virtual host.
    VhostMessages(Option<Window>),
    /// Returns the node's name and details. Without `is_full` they have only the counters.
    NodeDetails { is_full: bool },
    /// Returns the facts about the node's disk, certificates and listeners, for `doctor`.
    Probe { window_s: u64 },
    /// Returns the clients that the node refuses or holds, for `doctor`.
    Service { window_s: u64 },
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The JSON was printed by the enums of f5272a5a, for the variants that it has.
    #[test]
    fn queries_have_the_bytes_of_release_0_4_0() {
        let window = Window::at(5000);
        let samples = [
            StatusQuery::Node,
            StatusQuery::Connections(Some(Samples {
                window,
                of: ["a -> b".into()].into(),
            })),
            StatusQuery::Channels(Channels::FromQueue(7), None),
            StatusQuery::Exchanges(Exchanges::All, Some(window)),
            StatusQuery::Vhosts {
                bytes: None,
                messages: Some(window),
            },
            StatusQuery::Trace(TracePoll::default()),
            StatusQuery::CloseConnection(OwnerId(u128::MAX - 5), "why".into()),
            StatusQuery::QueueChanges([(1, (2, 3))].into()),
            StatusQuery::QueueRows(vec![7]),
            StatusQuery::StreamPublishers,
            StatusQuery::StreamConsumers,
            StatusQuery::RecentLog(LogQuery {
                search: "disk".into(),
                level: leveret_management::Severity::Warning,
                limit: 5,
            }),
            StatusQuery::Shovels,
            StatusQuery::RestartShovel("/".into(), "mover".into()),
            StatusQuery::Logins { by_source: true },
            StatusQuery::ForgetLogins,
            StatusQuery::ForgetSamples,
            StatusQuery::Traces(TraceRequest::Files),
            StatusQuery::Peek(
                256,
                7,
                Peek {
                    skip: 1,
                    count: 2,
                    truncate: 3,
                    auto: true,
                },
            ),
            StatusQuery::QueueDetails(Some(7)),
            StatusQuery::QueueActivity(vec![7]),
            StatusQuery::QueueSymptoms { window_s: 60 },
            StatusQuery::SoleConsumers([7, 8].into()),
            StatusQuery::VhostMessages(None),
            StatusQuery::NodeDetails { is_full: true },
            StatusQuery::Probe { window_s: 60 },
            StatusQuery::Service { window_s: 60 },
        ];
        for sample in samples {
            let released = match sample {
                StatusQuery::Node => r#""Node""#,
                StatusQuery::Connections(..) => {
                    r#"{"Connections":{"window":{"range":{"age_s":1,"incr_s":1},"last_ms":5000},"of":["a -> b"]}}"#
                }
                StatusQuery::Channels(..) => r#"{"Channels":[{"FromQueue":7},null]}"#,
                StatusQuery::Exchanges(..) => {
                    r#"{"Exchanges":["All",{"range":{"age_s":1,"incr_s":1},"last_ms":5000}]}"#
                }
                StatusQuery::Vhosts { .. } => {
                    r#"{"Vhosts":{"bytes":null,"messages":{"range":{"age_s":1,"incr_s":1},"last_ms":5000}}}"#
                }
                StatusQuery::Trace(..) => {
                    r#"{"Trace":{"asked":{"number":0,"vhost":"","message_id":null,"correlation_id":null,"queue":null,"seconds":0},"after":{}}}"#
                }
                StatusQuery::CloseConnection(..) => {
                    r#"{"Close":["fffffffffffffffffffffffffffffffa","why"]}"#
                }
                StatusQuery::QueueChanges(..) => r#"{"QueueChanges":{"1":[2,3]}}"#,
                StatusQuery::QueueRows(..) => r#"{"QueueRows":[7]}"#,
                StatusQuery::StreamPublishers => r#""StreamPublishers""#,
                StatusQuery::StreamConsumers => r#""StreamConsumers""#,
                StatusQuery::RecentLog(..) => {
                    r#"{"RecentLog":{"search":"disk","level":"warning","limit":5}}"#
                }
                StatusQuery::Shovels => r#""Shovels""#,
                StatusQuery::RestartShovel(..) => r#"{"RestartShovel":["/","mover"]}"#,
                StatusQuery::Logins { .. } => r#"{"Logins":{"by_source":true}}"#,
                StatusQuery::ForgetLogins => r#""ForgetLogins""#,
                StatusQuery::ForgetSamples => r#""ForgetSamples""#,
                StatusQuery::Traces(..) => r#"{"Traces":"Files"}"#,
                StatusQuery::Peek(..) => {
                    r#"{"Peek":[256,7,{"skip":1,"count":2,"truncate":3,"auto":true}]}"#
                }
                StatusQuery::QueueDetails(..) => r#"{"QueueDetails":7}"#,
                StatusQuery::QueueActivity(..) => r#"{"QueueActivity":[7]}"#,
                StatusQuery::QueueSymptoms { .. } => r#"{"QueueSymptoms":{"window_s":60}}"#,
                StatusQuery::SoleConsumers(..) => r#"{"SoleConsumers":[7,8]}"#,
                StatusQuery::VhostMessages(..) => r#"{"VhostMessages":null}"#,
                StatusQuery::NodeDetails { .. } => r#"{"NodeDetails":{"is_full":true}}"#,
                StatusQuery::Probe { .. } => r#"{"Probe":{"window_s":60}}"#,
                StatusQuery::Service { .. } => r#"{"Service":{"window_s":60}}"#,
            };
            assert_eq!(serde_json::to_string(&sample).unwrap(), released);
            let decoded: StatusQuery = serde_json::from_str(released).unwrap();
            assert_eq!(serde_json::to_string(&decoded).unwrap(), released);
        }
    }
}
