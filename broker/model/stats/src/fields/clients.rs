//! The fields of connections, channels and consumers.

use leveret_topology::{Arguments, QueueInfo, table_from_json};
use serde_json::{Value, json};

use super::{Cell, pid};
use crate::protocol::term;
use crate::{ChannelReport, ConnectionReport, ConsumerReport};

fn table(properties: &Value) -> Option<Arguments> {
    table_from_json(properties.as_object()?).ok()
}

fields! { ConnectionReport, |c| {
    "auth_mechanism" [Cli, Http, Created] => &c.auth_mechanism,
    "channel_max" [Cli, Http, Created] => c.channel_max,
    "channels" [Cli, Http] => c.channels,
    "client_id" [Cli, Http] => c.client_properties["client_id"].as_str()?,
    "client_properties" [Cli] => Cell::Table(table(&c.listed_properties()).unwrap_or_default()),
    "client_properties" [Http] => Cell::Json(c.listed_properties()),
    "client_properties" [Created, Event] => Cell::Table(table(&c.client_properties)?),
    "connected_at" [Cli, Http, Created] => c.connected_at_ms,
    "container_id" [Cli, Http, Created] => c.facts.get("container_id")?,
    "frame_max" [Cli, Http, Created] => c.frame_max,
    "host" [Cli, Http, Created] => Cell::Host(c.local.ip()),
    "name" [Cli, Http, Brief, Created, Event] => &c.name,
    "node" [Http, Brief, Created, Event] => &c.node,
    "peer_cert_issuer" [Cli, Http, Created] => c.facts.get("peer_cert_issuer"),
    "peer_cert_subject" [Cli, Http, Created] => c.facts.get("peer_cert_subject"),
    "peer_cert_validity" [Cli, Http, Created] => c.facts.get("peer_cert_validity"),
    "peer_host" [Cli, Http, Created] => Cell::Host(c.peer.ip()),
    "peer_port" [Cli, Http, Created] => c.peer.port(),
    "pid" [Cli, Created, Event] => pid(&c.node, c.id, 0),
    "port" [Cli, Http, Created] => c.local.port(),
    "protocol" [Cli, Created] => {
        let (text, value) = term(&c.protocol);
        Cell::Term(text, value)
    },
    "protocol" [Http] => &c.protocol,
    "recv_cnt" [Cli, Http] => c.reads,
    "recv_oct" [Cli, Http] => c.received_bytes.count,
    "send_cnt" [Cli, Http] => c.writes,
    "send_oct" [Cli, Http] => c.sent_bytes.count,
    "send_pend" [Cli, Http] => c.pending_bytes,
    "ssl" [Cli, Http, Created] => c.tls,
    "ssl_cipher" [Cli, Http, Created] => c.facts.get("ssl_cipher"),
    "ssl_hash" [Cli, Http, Created] => c.facts.get("ssl_hash"),
    "ssl_key_exchange" [Cli, Http, Created] => c.facts.get("ssl_key_exchange"),
    "ssl_protocol" [Cli, Http, Created] => c.facts.get("ssl_protocol"),
    "state" [Cli, Http] => c.flow,
    "timeout" [Cli, Http, Created] => c.heartbeat_s,
    "type" [Http, Created] => if c.is_in_process { "direct" } else { "network" },
    "user" [Cli, Http, Brief, Created] => &c.user,
    "user_provided_name" [Cli, Http, Created, Event] => c.client_name.as_ref()?,
    "user_who_performed_action" [Http, Created] => &c.user,
    "vhost" [Cli, Http, Brief, Created] => &c.vhost,
}}

fields! { ChannelReport, |c| {
    "acks_uncommitted" [Cli, Http] => c.uncommitted.1,
    "confirm" [Cli, Http] => c.confirm,
    "connection" [Cli, Created] => pid(&c.node, c.connection_id?, 0),
    "connection_details" [Http] =>
        json!({"name": c.connection, "peer_host": c.peer.ip(), "peer_port": c.peer.port()}),
    "connection_name" [Brief] => &c.connection,
    "consumer_count" [Cli] => c.consumers.len() + c.cancelled_consumers,
    "consumer_count" [Http, Event] => c.consumers.len(),
    "global_prefetch_count" [Cli, Http] => c.global_prefetch_count,
    "idle_since" [Http] => Cell::Time(c.idle_since_ms?),
    "messages_unacknowledged" [Cli, Http] => c.unacknowledged,
    "messages_uncommitted" [Cli, Http] => c.uncommitted.0,
    "messages_unconfirmed" [Cli, Http] => c.unconfirmed,
    "name" [Cli, Http, Brief, Created] => c.name(),
    "node" [Http, Brief] => &c.node,
    "number" [Cli, Http, Brief, Created] => c.number,
    "peer_host" [Brief] => c.peer.ip(),
    "peer_port" [Brief] => c.peer.port(),
    "pid" [Cli, Created, Event] => c.pid()?,
    "prefetch_count" [Cli, Http] => c.prefetch_count,
    "state" [Http] => c.flow,
    "transactional" [Cli, Http] => c.transactional,
    "user" [Cli, Http, Brief, Created] => &c.user,
    "user_who_performed_action" [Http, Created, Event] => &c.user,
    "vhost" [Cli, Http, Created] => &c.vhost,
}}

/// A consumer, with the facts of its queue and its channel that listings show.
pub struct ListedConsumer<'a> {
    /// The consumer.
    pub report: &'a ConsumerReport,
    /// Its queue, unless that has just been deleted.
    pub queue: Option<&'a QueueInfo>,
    /// The virtual host.
    pub vhost: &'a str,
    /// The user.
    pub user: &'a str,
    /// The identifier of its channel, which only the consumer's own node knows.
    pub channel_pid: Option<String>,
}

impl<'a> ListedConsumer<'a> {
    /// One of the consumers of `channel`.
    pub fn new(
        channel: &'a ChannelReport,
        report: &'a ConsumerReport,
        queue: Option<&'a QueueInfo>,
    ) -> Self {
        ListedConsumer {
            report,
            queue,
            vhost: &channel.vhost,
            user: &channel.user,
            channel_pid: channel.pid(),
        }
    }

    fn activity_status(&self) -> &'static str {
        let is_single = |queue: &QueueInfo| queue.settings.single_active_consumer;
        if !self.report.active {
            "waiting"
        } else if self.queue.is_some_and(is_single) {
            "single_active"
        } else {
            "up"
        }
    }

    /// A consumer whose protocol has no arguments shows its priority as one.
    fn arguments(&self) -> Cell {
        self.report.arguments.clone().unwrap_or_else(|| {
            let mut arguments = Arguments::new();
            if self.report.priority != 0 {
                arguments.insert("x-priority", self.report.priority);
            }
            Cell::Table(arguments)
        })
    }
}

fields! { ListedConsumer<'_>, |c| {
    "ack_required" [Cli, Http, Created] => c.report.ack_required,
    "active" [Cli, Http] => c.report.active,
    "activity_status" [Cli, Http] => c.activity_status(),
    "arguments" [Cli, Http, Created] => c.arguments(),
    "channel" [Created, Event] => &c.channel_pid,
    "channel_pid" [Cli] => &c.channel_pid,
    "consumer_tag" [Cli, Http, Created, Event] => &c.report.tag,
    "exclusive" [Http, Created] => c.report.exclusive,
    "prefetch_count" [Cli, Http, Created] => c.report.prefetch_count,
    "queue" [Http] => json!({"name": c.report.queue, "vhost": c.vhost}),
    "queue" [Created, Event] => &c.report.queue,
    "queue_name" [Cli] => &c.report.queue,
    "user_who_performed_action" [Created, Event] => c.user,
    "vhost" [Created, Event] => c.vhost,
}}
