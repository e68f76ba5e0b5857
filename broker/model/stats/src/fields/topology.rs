//! The fields of exchanges, bindings and virtual hosts.

use leveret_topology::{BindingId, Compatibility, Destination, ExchangeInfo, VHost};
use serde_json::{Map, Value, json};

use super::Cell;

/// An exchange.
pub struct ListedExchange<'a> {
    /// Its declaration.
    pub info: &'a ExchangeInfo,
    /// The messages that wait in a delayed exchange, if their leader has answered.
    pub delayed: Option<u64>,
}

fields! { ListedExchange<'_>, |e| {
    "name" [Cli, Http, Created, Event] => &e.info.name,
    "vhost" [Http, Created, Event] => &e.info.vhost,
    "type" [Cli, Http, Created] => e.info.type_name(),
    "durable" [Cli, Http, Created] => e.info.durable,
    "auto_delete" [Cli, Http, Created] => e.info.auto_delete,
    "internal" [Cli, Http, Created] => e.info.internal,
    "arguments" [Cli, Http, Created] => Cell::Table(e.info.arguments.clone()),
    "policy" [Cli, Created] => e.info.policy.as_deref().unwrap_or(""),
    "policy" [Http] => e.info.policy.as_ref()?,
    "messages_delayed" [Cli, Http] => e.delayed?,
    "delay_queue" [Http] => e.info.delay_queue()?,
    "pins_queues" [Http] => e.info.pins_queues().then_some(true)?,
    // RabbitMQ reports `rmq-internal` for built-in exchanges.
    "user_who_performed_action" [Http] => e.info.declared_by.as_deref().unwrap_or("rmq-internal"),
}}

/// A binding.
pub struct ListedBinding<'a> {
    /// Its virtual host.
    pub vhost: &'a str,
    /// Its source, destination, key and arguments.
    pub id: &'a BindingId,
}

fn kind(destination: &Destination) -> &'static str {
    match destination {
        Destination::Queue(_) => "queue",
        Destination::Exchange(_) => "exchange",
    }
}

fields! { ListedBinding<'_>, |b| {
    "vhost" [Http, Event] => b.vhost,
    "source_name" [Cli, Event] => &b.id.source,
    "source" [Http] => &b.id.source,
    "source_kind" [Cli, Event] => "exchange",
    "destination_name" [Cli, Event] => b.id.destination.name(),
    "destination" [Http] => b.id.destination.name(),
    "destination_kind" [Cli, Event] => kind(&b.id.destination),
    "destination_type" [Http] => kind(&b.id.destination),
    "routing_key" [Cli, Http, Event] => b.id.routing_key.to_string_lossy(),
    "arguments" [Cli, Http, Event] => Cell::Table(b.id.arguments.clone()),
}}

/// A virtual host, as one node sees it.
pub struct ListedVhost<'a> {
    /// The virtual host.
    pub vhost: &'a VHost,
    /// The mode of the RabbitMQ version that tools see.
    pub mode: &'a Compatibility,
    /// Whether the node's `default_queue_type` is `quorum`.
    pub defaults_to_quorum: bool,
    /// The names of the running nodes.
    pub nodes: &'a [String],
    /// The node reaches no majority, and therefore serves no virtual host.
    pub is_in_minority: bool,
}

impl ListedVhost<'_> {
    /// RabbitMQ 4 shows the node's default for a virtual host that has none.
    fn queue_type(&self) -> Option<&'static str> {
        match self.vhost.default_queue_type() {
            Some(kind) => Some(kind.as_str()),
            None if !self.mode.shows_queue_types => None,
            None if self.defaults_to_quorum => Some("quorum"),
            None => Some("classic"),
        }
    }

    fn state(&self) -> &'static str {
        if self.is_in_minority {
            "stopped"
        } else {
            "running"
        }
    }

    fn states(&self) -> Map<String, Value> {
        let entry = |node: &String| (node.clone(), json!(self.state()));
        self.nodes.iter().map(entry).collect()
    }

    fn metadata(&self) -> Value {
        let vhost = self.vhost;
        let mut metadata = json!({"description": vhost.description(), "tags": vhost.tags()});
        if let Some(kind) = self.queue_type() {
            metadata["default_queue_type"] = kind.into();
        }
        metadata
    }
}

fields! { ListedVhost<'_>, |v| {
    "name" [Cli, Http] => v.vhost.name(),
    "description" [Cli, Http] => v.vhost.description(),
    "tags" [Cli, Http] => v.vhost.tags(),
    "default_queue_type" [Cli, Http] => v.queue_type().unwrap_or("undefined"),
    "protected_from_deletion" [Cli, Http] => v.vhost.protected_from_deletion(),
    "tracing" [Cli, Http] => v.vhost.tracing(),
    "cluster_state" [Cli] =>
        Vec::from_iter(v.nodes.iter().map(|node| format!("{node}: {}", v.state()))),
    "cluster_state" [Http] => v.states(),
    "metadata" [Http] => v.metadata(),
}}
