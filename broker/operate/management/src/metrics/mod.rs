//! Metrics in Prometheus' text format, by the names of RabbitMQ's plugin, and Leveret's own.
//!
//! Each node reports only itself, so Prometheus scrapes every node. RabbitMQ's dashboards join all
//! series with `rabbitmq_identity_info`. Erlang runtime metrics are absent, except those that the
//! Overview dashboard and the Cluster Operator's alerts need.
//!
//! A scrape without a login has no caller, and sees no user name and no client address.

mod accounts;
mod activity;
mod ages;
mod backends;
mod backups;
mod calls;
mod damage;
mod dead_letter_targets;
mod dedup;
mod delays;
mod federation;
mod global;
mod groups;
pub(crate) mod health;
mod logs;
mod message_keys;
mod node;
mod objects;
pub(crate) mod queue_filter;
mod queues;
mod rates;
mod slices;
mod space;
mod streams;
mod text;
mod totals;
mod versions;
mod watched;

use std::collections::BTreeSet;

use leveret_stats::{ChannelTotals, NodeReport, QueueParts};
use leveret_topology::VHost;

use crate::api::Api;
use crate::login::Caller;
use crate::stream::Pieces;
use objects::{
    BYTES, PACKETS, channels, connections, deliveries, own_channels, own_connections, publishes,
};
use queues::{COARSE, CONSUMERS, FINE, Named, PUBLISHED, each, own_queues};
use text::{Text, labels};

/// The level of detail of a scrape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Totals over queues, connections and channels.
    Aggregated,
    /// Separate series for each object.
    PerObject,
    /// Families and virtual hosts as the query says.
    Detailed,
    /// Memory.
    Memory,
}

/// Path suffixes and their scopes.
pub(crate) const SCOPES: &[(&str, Scope)] = &[
    ("", Scope::Aggregated),
    ("/per-object", Scope::PerObject),
    ("/detailed", Scope::Detailed),
    ("/memory-breakdown", Scope::Memory),
];

/// The parts of a queue's report that have metrics.
const PARTS: QueueParts = QueueParts {
    sole_consumer: false,
    ..QueueParts::ALL
};

/// Renders all metrics of a scope, in pieces. The series of single objects are rendered as they
/// are taken.
pub(crate) fn pieces(
    api: &Api,
    scope: Scope,
    query: &[(String, String)],
    caller: Option<&Caller>,
) -> Pieces {
    let mut text = Text::new("rabbitmq_");
    match scope {
        Scope::Memory => {
            identity(&mut text, api, "memory-breakdown");
            let (name, help) = ("memory_total_bytes", "Memory of the process");
            text.gauge(name, help, api.node.report().mem_used);
            memory(&mut text, api);
            memory_categories(&mut text, api);
        }
        Scope::Aggregated => {
            identity(&mut text, api, "aggregated");
            let node = api.node.full_report();
            let queues = own_queues(api, &[], PARTS);
            let totals = api.connections.channel_totals();
            of_node(&mut text, api, &node, &queues, &totals);
            calls::write(&mut text, api, caller);
            ages::write(&mut text, api, &queues, false);
            delays::stuck(&mut text, &queues, false);
            queues::stored_bytes(&mut text, &queues, false);
            streams::highest_lag(&mut text, api);
            totals::write(&mut text, api, &node, &queues, &totals);
        }
        Scope::PerObject => {
            identity(&mut text, api, "per-object");
            let node = api.node.full_report();
            let queues = own_queues(api, &[], PARTS);
            let totals = api.connections.channel_totals();
            of_node(&mut text, api, &node, &queues, &totals);
            calls::write(&mut text, api, caller);
            for families in [COARSE, CONSUMERS, FINE, PUBLISHED] {
                each(&mut text, families, &queues);
            }
            queues::each_measure(&mut text, &queues);
            queues::each_deliveries(&mut text, &queues);
            queues::queue_info(&mut text, api, &[]);
            let all = rates::own_exchanges(api, &[]);
            rates::publishes(&mut text, &all);
            rates::routed(&mut text, api, &all);
            ages::write(&mut text, api, &queues, true);
            delays::stuck(&mut text, &queues, true);
            queues::stored_bytes(&mut text, &queues, true);
            accounts::queues(&mut text, api, &[]);
            activity::waits(&mut text, api, &[]);
            if caller.is_some() {
                activity::publishers(&mut text, api, &[]);
            }
            streams::lags(&mut text, api, &[]);
            let all = own_connections(api, &[], caller);
            for families in [BYTES, PACKETS] {
                connections(&mut text, families, &all);
            }
            let all = own_channels(api, &[], caller);
            for families in [channels, publishes, deliveries] {
                families(&mut text, &all);
            }
        }
        Scope::Detailed => {
            identity(&mut text, api, "detailed");
            detailed(&mut text, api, query, caller);
        }
    }
    text.into_pieces()
}

/// Writes the node metrics that the aggregated and per-object scopes share.
fn of_node(
    text: &mut Text,
    api: &Api,
    node: &NodeReport,
    queues: &[Named],
    totals: &ChannelTotals,
) {
    node::whole(text, api, node, queues);
    global::write(text, api, totals);
    node::shovels(text, api);
    logs::raft(text, api, node);
    logs::journal(text, node);
    memory(text, api);
    space::write(text, api);
    versions::write(text, api);
    accounts::total(text, api);
    damage::write(text, api);
    health::write(text, api);
    dedup::write(text, api);
    slices::write(text, api);
    backends::write(text, api);
    backups::write(text, api);
    watched::write(text, api, queues);
    delays::write(text, api, queues);
    message_keys::write(text, api, queues);
    federation::write(text, api);
    streams::errors(text, api);
}

fn memory(text: &mut Text, api: &Api) {
    let name = "leveret_memory_bytes";
    text.head(name, "gauge", "Resident memory of the process by use");
    for (part, bytes) in api.node.memory_breakdown() {
        text.line(name, &labels(&[("use", part)]), bytes);
    }
}

/// Writes those of RabbitMQ's memory metrics that have a meaning here.
fn memory_categories(text: &mut Text, api: &Api) {
    for (category, bytes) in crate::memory_categories(api.node.memory_breakdown()) {
        let name = match category {
            "binary" => "binary_heap",
            "queue_procs" => "classic_queue_erlang_process",
            "msg_index" => "message_index",
            "connection_other" => "client_connection_other",
            other => other,
        };
        let help = format!("Resident memory in the category {category}");
        text.gauge(&format!("memory_{name}_bytes"), &help, bytes);
    }
}

fn identity(text: &mut Text, api: &Api, endpoint: &str) {
    let cluster = api.metadata.cluster_name();
    text.head(
        "build_info",
        "untyped",
        "RabbitMQ & Erlang/OTP version info",
    );
    let build = labels(&[
        ("rabbitmq_version", api.rabbitmq_version()),
        ("prometheus_plugin_version", api.rabbitmq_version()),
        ("prometheus_client_version", ""),
        ("erlang_version", ""),
        ("product_name", "Leveret"),
        ("product_version", env!("CARGO_PKG_VERSION")),
    ]);
    text.line("build_info", &build, 1);
    text.head(
        "identity_info",
        "untyped",
        "RabbitMQ node & cluster identity info",
    );
    let name = api
        .metadata
        .topology()
        .global_parameter("internal_cluster_id")
        .cloned();
    let name = name.unwrap_or_else(|| api.metadata.cluster_id().into());
    let id = name.as_str().unwrap_or(&cluster);
    let identity = labels(&[
        ("rabbitmq_node", api.node.name()),
        ("rabbitmq_cluster", &cluster),
        ("rabbitmq_cluster_permanent_id", id),
        ("rabbitmq_endpoint", endpoint),
    ]);
    text.line("identity_info", &identity, 1);
}

/// Writes the metrics selected by the repeatable `family=` and `vhost=` parameters.
fn detailed(text: &mut Text, api: &Api, query: &[(String, String)], caller: Option<&Caller>) {
    // Ignore repeated values.
    let all = |name: &str| -> BTreeSet<&str> {
        let named = query.iter().filter(|(key, _)| key == name);
        named.map(|(_, value)| value.as_str()).collect()
    };
    let (mut families, vhosts) = (all("family"), Vec::from_iter(all("vhost")));
    if families.contains("queue_metrics") {
        families.insert("queue_consumer_count");
    }
    let wants = |of: &str| families.iter().any(|family| family.starts_with(of));
    text.prefix = "rabbitmq_detailed_";
    let parts = QueueParts {
        measurements: wants("queue_metrics"),
        age: wants("queue_message_age"),
        ..QueueParts::default()
    };
    let queues = if wants("queue_") {
        own_queues(api, &vhosts, parts)
    } else {
        Vec::new()
    };
    let of_connections = if wants("connection_") {
        own_connections(api, &vhosts, caller)
    } else {
        Vec::new()
    };
    let of_channels = if wants("channel_") {
        own_channels(api, &vhosts, caller)
    } else {
        Vec::new()
    };
    let wants_triples = wants("channel_queue_exchange_metrics");
    let of_exchanges =
        if wants("exchange_metrics") || wants("queue_exchange_metrics") || wants_triples {
            rates::own_exchanges(api, &vhosts)
        } else {
            Vec::new()
        };
    if wants("queue_coarse_metrics") || wants("queue_consumer_count") {
        queues::queue_info(text, api, &vhosts);
    }
    for family in &families {
        match *family {
            "queue_coarse_metrics" => each(text, COARSE, &queues),
            "queue_consumer_count" => each(text, CONSUMERS, &queues),
            "queue_message_account" => accounts::queues(text, api, &vhosts),
            "queue_message_age" => ages::write(text, api, &queues, true),
            "queue_wait" => activity::waits(text, api, &vhosts),
            "queue_publishers" if caller.is_some() => activity::publishers(text, api, &vhosts),
            "stream_consumer_metrics" => streams::lags(text, api, &vhosts),
            "queue_metrics" => {
                each(text, FINE, &queues);
                queues::each_measure(text, &queues);
                // The other family has a series of the same name.
                if !wants_triples {
                    each(text, PUBLISHED, &queues);
                }
            }
            "queue_delivery_metrics" => queues::each_deliveries(text, &queues),
            "channel_queue_exchange_metrics" => rates::routed_of_channels(text, api, &of_exchanges),
            "auth_attempt_detailed_metrics" if caller.is_some() => {
                node::logins_by_source(text, api)
            }
            "queue_exchange_metrics" => rates::routed(text, api, &of_exchanges),
            "exchange_metrics" => rates::publishes(text, &of_exchanges),
            "connection_coarse_metrics" => connections(text, BYTES, &of_connections),
            "connection_metrics" => connections(text, PACKETS, &of_connections),
            "channel_metrics" => channels(text, &of_channels),
            "channel_exchange_metrics" => publishes(text, &of_channels),
            "channel_queue_metrics" => deliveries(text, &of_channels),
            "connection_churn_metrics" => node::churn(text, &api.node.report()),
            "node_coarse_metrics" => node::resources(text, &api.node.report()),
            "node_metrics" => node::limits(text, &api.node.full_report()),
            "node_persister_metrics" => logs::persister(text, &api.node.report()),
            "ra_metrics" => logs::raft(text, api, &api.node.report()),
            "auth_attempt_metrics" => node::logins(text, api),
            "vhost_status" => {
                text.prefix = "rabbitmq_cluster_";
                text.head("vhost_status", "gauge", "Whether a given vhost is running");
                let status = u8::from(!api.node.is_in_minority());
                for vhost in api.metadata.topology().vhosts() {
                    text.line("vhost_status", &labels(&[("vhost", vhost.name())]), status);
                }
                text.prefix = "rabbitmq_detailed_";
            }
            "exchange_names" => {
                let help = "Enumerates exchanges without any additional info";
                exchanges(text, api, ("exchange_name", help), |_, _| 1);
            }
            "exchange_bindings" => {
                let help = "Number of bindings for an exchange";
                exchanges(text, api, ("exchange_bindings", help), |vhost, name| {
                    vhost.binding_count(name)
                });
            }
            // Families of the Erlang runtime, those that need a login, and unknown ones.
            _ => {}
        }
    }
    text.prefix = "rabbitmq_";
}

/// Writes one gauge per exchange, except for the default exchanges.
fn exchanges(
    text: &mut Text,
    api: &Api,
    (name, help): (&str, &str),
    value: fn(&VHost, &str) -> usize,
) {
    text.prefix = "rabbitmq_cluster_";
    text.head(name, "gauge", help);
    let topology = api.metadata.topology();
    for vhost in topology.vhosts() {
        let exchanges = vhost.exchanges().into_iter();
        for exchange in exchanges.filter(|exchange| !exchange.is_default()) {
            let labels = labels(&[
                ("vhost", vhost.name()),
                ("exchange", &exchange.name),
                ("type", exchange.type_name()),
            ]);
            text.line(name, &labels, value(vhost, &exchange.name));
        }
    }
    text.prefix = "rabbitmq_detailed_";
}
