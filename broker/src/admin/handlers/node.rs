//! Commands on the node itself: `status`, resource limits and log level.

use std::fmt::Write;

use leveret_config::{Limit, LogLevel};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_ctl::thresholds::{self, Threshold};
use leveret_node::Node;
use leveret_stats::ListenerReport;
use serde_json::{Value, json};

use super::{Result, arg};

/// Names and descriptions of RabbitMQ's feature flags from 3.8 to 3.13. All are enabled.
pub(crate) const FEATURE_FLAGS: &[(&str, &str)] = &[
    (
        "classic_mirrored_queue_version",
        "Support setting version for classic mirrored queues",
    ),
    (
        "classic_queue_type_delivery_support",
        "Bug fix for classic queue deliveries using mixed versions",
    ),
    (
        "direct_exchange_routing_v2",
        "v2 direct exchange routing implementation",
    ),
    (
        "drop_unroutable_metric",
        "Count unroutable publishes to be dropped in stats",
    ),
    (
        "empty_basic_get_metric",
        "Count AMQP basic.get on empty queues in stats",
    ),
    ("feature_flags_v2", "Feature flags subsystem V2"),
    (
        "implicit_default_bindings",
        "Default bindings are now implicit, instead of being stored in the database",
    ),
    (
        "listener_records_in_ets",
        "Store listener records in ETS instead of Mnesia",
    ),
    ("maintenance_mode_status", "Maintenance mode status"),
    ("quorum_queue", "Support queues of type `quorum`"),
    (
        "restart_streams",
        "Support for restarting streams with optional preferred next leader",
    ),
    ("stream_queue", "Support queues of type `stream`"),
    (
        "stream_sac_coordinator_unblock_group",
        "Bug fix to unblock a group of consumers in a super stream partition",
    ),
    (
        "stream_single_active_consumer",
        "Single active consumer for streams",
    ),
    (
        "tracking_records_in_ets",
        "Store tracking records in ETS instead of Mnesia",
    ),
    (
        "user_limits",
        "Configure connection and channel limits for a user",
    ),
    (
        "virtual_host_metadata",
        "Virtual host metadata (description, tags, etc)",
    ),
];

/// Sets an alarm threshold. It applies at once and is not persisted across a restart.
pub fn set_limit(node: &Node, request: &Request) -> Result {
    match thresholds::read(request) {
        Some(Ok(Threshold::Memory(limit))) => node.monitor().set_memory_high_watermark(limit),
        Some(Ok(Threshold::Disk(limit))) => node.monitor().set_disk_free_limit(limit),
        Some(Err(failure)) => return Err(failure),
        None => {}
    }
    Ok(Output::Done.into())
}

/// The alarms of all nodes, as node name and resource.
pub fn alarms(node: &Node) -> Vec<(String, &'static str)> {
    let alarms = node.alarms();
    let own = [(node.name().to_owned(), alarms.memory(), alarms.disk())];
    let topology = node.topology();
    let others = alarms
        .others()
        .into_iter()
        .filter_map(|(id, memory, disk)| {
            let name = topology.node(id)?.name.to_string();
            Some((name, memory, disk))
        });
    let mut on = Vec::new();
    for (name, memory, disk) in own.into_iter().chain(others) {
        on.extend(memory.then(|| (name.clone(), "memory")));
        on.extend(disk.then_some((name, "disk")));
    }
    on
}

/// The resources with an alarm on any node, without duplicates.
fn resources(node: &Node) -> Vec<&'static str> {
    let on = alarms(node);
    let lacks = |resource: &&str| on.iter().any(|(_, what)| what == resource);
    ["memory", "disk"].into_iter().filter(lacks).collect()
}

pub fn alarms_text(node: &Node) -> String {
    let on = alarms(node);
    if on.is_empty() {
        return "(none)\n".to_owned();
    }
    let line = |(name, resource): &(String, &str)| match *resource {
        "memory" => format!("Memory alarm on node {name}\n"),
        _ => format!("Free disk space alarm on node {name}\n"),
    };
    on.iter().map(line).collect()
}

pub fn alarms_value(node: &Node) -> Value {
    let one = |(name, resource): &(String, &str)| json!({"node": name, "resource": resource});
    alarms(node).iter().map(one).collect()
}

/// This node's open listeners.
pub fn listeners(node: &Node) -> Vec<ListenerReport> {
    crate::status::report::own(node).listeners
}

/// A listener's interface, port and purpose, in RabbitMQ's wording.
fn describe_listener(listener: &ListenerReport) -> (String, u16, &'static str) {
    let interface = match listener.address.ip() {
        std::net::IpAddr::V6(ip) => format!("[{ip}]"),
        std::net::IpAddr::V4(ip) => ip.to_string(),
    };
    let purpose = match listener.protocol.as_str() {
        "amqp" => "AMQP 0-9-1 and AMQP 1.0",
        "amqp/ssl" => "AMQP 0-9-1 and AMQP 1.0 over TLS",
        "mqtt" => "MQTT",
        "mqtt/ssl" => "MQTT over TLS",
        "http/web-mqtt" => "MQTT over WebSockets",
        "https/web-mqtt" => "MQTT over WebSockets with TLS",
        "stomp" => "STOMP",
        "stomp/ssl" => "STOMP over TLS",
        "stream" => "Stream protocol",
        "stream/ssl" => "Stream protocol over TLS",
        "http/web-stomp" => "STOMP over WebSockets",
        "http/web-amqp" => "AMQP over WebSockets",
        "https/web-stomp" => "STOMP over WebSockets with TLS",
        "https/web-amqp" => "AMQP over WebSockets with TLS",
        "http" => "HTTP API",
        "https" => "HTTP API over TLS (HTTPS)",
        "http/prometheus" => "Prometheus exporter API over HTTP",
        "https/prometheus" => "Prometheus exporter API over TLS (HTTPS)",
        "clustering" => "inter-node communication",
        "clustering/ssl" => "inter-node communication over TLS",
        _ => "",
    };
    (interface, listener.address.port(), purpose)
}

/// The named node's listeners as JSON.
pub fn listeners_value(name: &str, listeners: &[ListenerReport]) -> Value {
    let one = |l: &ListenerReport| {
        let (interface, port, purpose) = describe_listener(l);
        json!({"node": name, "interface": interface, "port": port,
               "protocol": l.protocol, "purpose": purpose})
    };
    listeners.iter().map(one).collect()
}

fn limit_value(limit: Limit) -> Value {
    match limit {
        Limit::Absolute(bytes) => json!({"absolute": bytes}),
        Limit::Relative(share) => json!({"relative": share}),
    }
}

fn section(out: &mut String, title: &str, body: &str) {
    // Writing to a string cannot fail.
    let _ = write!(out, "{title}\n\n{body}\n");
}

/// `set_log_level LEVEL`.
pub fn set_log_level(request: &Request) -> Result {
    /// The levels that RabbitMQ's command accepts.
    const LEVELS: [&str; 6] = ["debug", "info", "warning", "error", "critical", "none"];
    let word = arg(request, 0)?;
    let level = LogLevel::from_name(word).filter(|_| LEVELS.contains(&word));
    let level = level.ok_or_else(|| {
        let levels = LEVELS.join(", ");
        let text = format!("level {word} is not supported. Try one of {levels}");
        Failure::new(exit::UNAVAILABLE, text)
    })?;
    crate::logging::set_level(level);
    Ok(Output::Done.into())
}

/// `restart_vhost`: a no-op, because an existing virtual host is always running.
pub fn restart_vhost(node: &Node, request: &Request) -> Result {
    let (vhost, name) = (request.vhost(), node.name());
    if node.topology().vhost(vhost).is_none() {
        let text = format!(
            "Failed to start vhost '{vhost}' on node '{name}'Reason: {{:no_such_vhost, \"{vhost}\"}}"
        );
        return Err(Failure::new(exit::SOFTWARE, text));
    }
    let text = format!("Vhost '{vhost}' is already running on node '{name}'");
    Ok(Output::Message(text).into())
}

pub fn status(node: &Node, request: &Request) -> Result {
    let in_unit = super::diagnostics::byte_format(request)?;
    let rabbitmq_version = node.base().rabbitmq_version();
    let limits = node.monitor().limits();
    let memory = leveret_host::machine::process_memory();
    let space = node.store().journal().space();
    let free = space.map_or(0, |space| space.available_bytes);
    let data_dir = node.config().node.data_dir.display().to_string();
    let (queues, vhosts) = {
        let topology = node.topology();
        (topology.queues().count(), topology.vhosts().count())
    };
    let connections = node.connections().len();
    let version = env!("CARGO_PKG_VERSION");
    let pid = std::process::id();
    let os = match std::env::consts::OS {
        "linux" => "Linux",
        "macos" => "macOS",
        other => other,
    };
    let maintenance = node.admin().overview().is_under_maintenance();
    let (active, logs) = (
        super::plugins::enabled(node),
        super::diagnostics::log_destinations(node),
    );
    let (fd_used, fd_total) = crate::status::report::descriptors();
    let (watermark, disk_limit) = (limits.memory_bytes(), limits.disk_bytes());

    let mut text = String::new();
    let runtime = format!(
        "OS PID: {pid}\nOS: {os}\nUptime (seconds): {}\nIs under maintenance?: {maintenance}\n\
         RabbitMQ version: {rabbitmq_version}\nLeveret version: {version}\nNode name: {}\n",
        node.base().uptime_s(),
        node.name()
    );
    section(&mut text, "Runtime", &runtime);
    let dir = format!("Node data directory: {data_dir}\n");
    section(&mut text, "Data directory", &dir);
    let plugins: String = active.iter().map(|name| format!(" * {name}\n")).collect();
    section(
        &mut text,
        "Plugins",
        &format!("Enabled plugins:\n\n{plugins}"),
    );
    let files = logs.iter().map(|file| format!(" * {file}\n"));
    section(&mut text, "Log file(s)", &files.collect::<String>());
    section(&mut text, "Alarms", &alarms_text(node));
    let setting = match limits.memory {
        Limit::Relative(share) => format!("{share} of available memory"),
        Limit::Absolute(bytes) => format!("{bytes} bytes"),
    };
    let body = format!(
        "Total memory used: {}\nCalculation strategy: anonymous\n\
         Memory high watermark setting: {setting}, computed to: {}\n\
         message bodies: {}\n",
        in_unit(memory.anonymous_bytes),
        in_unit(watermark),
        in_unit(u64::try_from(node.bodies().gauge().bytes()).unwrap_or(0)),
    );
    section(&mut text, "Memory", &body);
    let body = format!("Total: {fd_used}, limit: {fd_total}\n");
    section(&mut text, "File Descriptors", &body);
    let body = format!(
        "Low free disk space watermark: {}\nFree disk space: {}\n",
        in_unit(disk_limit),
        in_unit(free)
    );
    section(&mut text, "Free Disk Space", &body);
    let body = format!(
        "Connection count: {connections}\nQueue count: {queues}\nVirtual host count: {vhosts}\n"
    );
    section(&mut text, "Totals", &body);
    let (inter_node_tls, state) = inter_node_tls(node);
    section(&mut text, "Links Between Nodes", &format!("TLS: {state}\n"));
    let listeners = listeners(node);
    section(&mut text, "Listeners", &listener_lines(&listeners));

    let details = super::node_details::own(node, true);
    let sockets = connections + listeners.len();
    let mut value = json!({
        "pid": pid,
        "run_queue": details.run_queue,
        "net_ticktime": details.silence_ms.div_ceil(1000),
        "processes": {"used": sockets, "limit": fd_total},
        "tags": Vec::from_iter(details.tags),
        "raft_data_directory": data_dir,
        "os": os,
        "uptime": node.base().uptime_s(),
        "is_under_maintenance": maintenance,
        "product_name": "Leveret",
        "product_version": version,
        "rabbitmq_version": rabbitmq_version,
        "node_name": node.name(),
        "data_directory": data_dir,
        "active_plugins": active,
        "config_files": node.config().files,
        "log_files": logs,
        "file_descriptors": {
            "total_used": fd_used, "total_limit": fd_total,
            "sockets_used": sockets, "sockets_limit": fd_total,
        },
        "alarms": resources(node),
        "memory": {
            "strategy": "anonymous",
            "total": {"anonymous": memory.anonymous_bytes, "rss": memory.resident_bytes},
        },
        "vm_memory_calculation_strategy": "anonymous",
        "vm_memory_high_watermark_setting": limit_value(limits.memory),
        "vm_memory_high_watermark_limit": watermark,
        "disk_free": free,
        "disk_free_limit": disk_limit,
        "totals": {
            "connection_count": connections,
            "queue_count": queues,
            "virtual_host_count": vhosts,
        },
        "listeners": listeners_value(node.name(), &listeners),
    });
    let categories = leveret_management::memory_categories(node.storage().memory_breakdown());
    for (category, bytes) in categories {
        value["memory"][category] = json!(bytes);
    }
    value["inter_node_tls"] = json!(inter_node_tls);
    value["memory"]["total"]["allocated"] = json!(memory.anonymous_bytes);
    Ok(Output::Report { text, value }.into())
}

/// Whether this node refuses every plain connection to a peer, and its state in words.
fn inter_node_tls(node: &Node) -> (bool, &'static str) {
    let cluster = &node.config().cluster;
    let has_certificate = cluster.tls.cert_file.is_some();
    if has_certificate && cluster.tls.requires_certificate {
        (true, "enabled, with certificates")
    } else if has_certificate {
        (true, "enabled, with optional certificates")
    } else if !cluster.encrypts {
        (false, "disabled")
    } else {
        (true, "enabled, with generated keys")
    }
}

/// Formats listeners for `status` and `listeners`, one per line.
pub fn listener_lines(listeners: &[ListenerReport]) -> String {
    let line = |l: &ListenerReport| {
        let (interface, port, purpose) = describe_listener(l);
        let protocol = &l.protocol;
        format!("Interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}\n")
    };
    listeners.iter().map(line).collect()
}

/// Formats the named node's listeners for `cluster_status`.
pub fn listeners_text(name: &str, listeners: &[ListenerReport]) -> Vec<String> {
    let line = |l: &ListenerReport| {
        let (interface, port, purpose) = describe_listener(l);
        let protocol = &l.protocol;
        format!(
            "Node: {name}, interface: {interface}, port: {port}, protocol: {protocol}, purpose: {purpose}"
        )
    };
    listeners.iter().map(line).collect()
}
