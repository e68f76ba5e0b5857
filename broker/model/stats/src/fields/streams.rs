//! The fields of the publishers and consumers of the stream protocol.

use serde_json::{Value, json};

use super::{Cell, pid};
use crate::{StreamConsumerReport, StreamEndpoint, StreamPublisherReport};

fn queue(endpoint: &StreamEndpoint) -> Value {
    json!({"name": endpoint.stream, "vhost": endpoint.vhost})
}

fn connection(endpoint: &StreamEndpoint) -> Value {
    json!({
        "name": endpoint.connection_name, "user": endpoint.user, "node": endpoint.node,
        "peer_host": endpoint.peer.ip(), "peer_port": endpoint.peer.port(),
    })
}

fields! { StreamPublisherReport, |p| {
    "connection_pid" [Cli] => pid(&p.endpoint.node, p.endpoint.connection, 0),
    "node" [Cli] => &p.endpoint.node,
    "connection_details" [Http] => connection(&p.endpoint),
    "publisher_id" [Cli, Http] => p.endpoint.id,
    "stream" [Cli] => &p.endpoint.stream,
    "queue" [Http] => queue(&p.endpoint),
    "reference" [Cli, Http] => &p.reference,
    "messages_published" [Cli] => p.published,
    "published" [Http] => p.published,
    "messages_confirmed" [Cli] => p.confirmed,
    "confirmed" [Http] => p.confirmed,
    "messages_errored" [Cli] => p.errored,
    "errored" [Http] => p.errored,
}}

fields! { StreamConsumerReport, |c| {
    "connection_pid" [Cli] => pid(&c.endpoint.node, c.endpoint.connection, 0),
    "node" [Cli] => &c.endpoint.node,
    "connection_details" [Http] => connection(&c.endpoint),
    "subscription_id" [Cli, Http] => c.endpoint.id,
    "stream" [Cli] => &c.endpoint.stream,
    "queue" [Http] => queue(&c.endpoint),
    "messages_consumed" [Cli] => c.consumed,
    "consumed" [Http] => c.consumed,
    "offset" [Cli, Http] => c.offset(),
    "offset_lag" [Cli, Http] => c.lag,
    "credits" [Cli, Http] => c.credits,
    "active" [Cli, Http] => c.is_active,
    "activity_status" [Cli, Http] => c.activity_status(),
    "properties" [Cli, Http] => Cell::json_text(json!(c.properties)),
}}
