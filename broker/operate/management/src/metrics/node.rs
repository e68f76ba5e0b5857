//! Node metrics: alarms, resources, churn and logins.

use std::collections::BTreeMap;

use leveret_stats::{LoginReport, NodeReport};

use super::queues::Named;
use super::text::{Text, labels};
use crate::api::Api;
use crate::subjects::Reach;

/// Writes the node-wide metrics.
pub(super) fn whole(text: &mut Text, api: &Api, node: &NodeReport, queues: &[Named]) {
    let condition = crate::checks::condition(api.cluster.conditions(), node);
    let alarms = [
        (
            "alarms_file_descriptor_limit",
            "is 1 if file descriptor limit alarm is in effect",
            api.node.lacks_descriptors(),
        ),
        (
            "alarms_free_disk_space_watermark",
            "is 1 if free disk space watermark alarm is in effect",
            node.alarms.disk,
        ),
        (
            "alarms_memory_used_watermark",
            "is 1 if VM memory watermark alarm is in effect",
            node.alarms.memory,
        ),
        (
            "leveret_alarms_minority",
            "is 1 while the node cannot reach a majority of its cluster",
            node.alarms.minority,
        ),
        (
            "leveret_publishers_blocked",
            "is 1 while publishers that are connected to the node are blocked",
            condition.publishers_blocked,
        ),
        (
            "leveret_replicas_paused",
            "is 1 while the node has an alarm and the others store messages without it",
            condition.replicas_paused,
        ),
        (
            "leveret_slow_disk",
            "is 1 while the node leads nothing because its disk is slower than its peers' disks",
            condition.slow_disk,
        ),
        (
            "leveret_slow_link",
            "is 1 while the node leads nothing because its link is slower than its peers' links",
            condition.slow_link,
        ),
    ];
    for (name, help, on) in alarms {
        text.gauge(name, help, u8::from(on));
    }
    churn(text, node);
    resources(text, node);
    limits(text, node);
    // Computed once, because alerts take any change for a restart.
    let started_s = || api.node.wall_ms().saturating_sub(node.uptime_ms) / 1000;
    let help = "Start time of the node in seconds since 1970";
    text.gauge(
        "process_start_time_seconds",
        help,
        api.started_s.get_or_init(started_s),
    );
    text.gauge("uptime_seconds", "Node uptime", uptime_s(node));
    for (name, help, value) in [
        (
            "connections",
            "Connections currently open",
            node.connections,
        ),
        ("channels", "Channels currently open", node.channels),
        (
            "consumers",
            "Consumers currently connected",
            queues
                .iter()
                .map(|queue| u64::from(queue.report.consumers))
                .sum(),
        ),
    ] {
        text.gauge(name, help, value);
    }
    if !node.alarms.minority {
        text.gauge("queues", "Queues available", queues.len());
    }
    super::groups::write(text, api);
    let help = "Dead letters that a queue did not get because they would form a cycle";
    text.counter(
        "leveret_dead_letter_cycles_total",
        help,
        api.messages.dead_letter_cycles(),
    );
    logins(text, api);
    links(text, api);
}

/// Writes the state of the connection to each other member, under the name and with the values
/// that the Cluster Operator's alert on missing links uses.
fn links(text: &mut Text, api: &Api) {
    let topology = api.metadata.topology();
    let peers = topology.nodes().filter(|peer| peer.name != api.node.name());
    let peers: Vec<_> = peers.map(|peer| (peer.id, peer.name.clone())).collect();
    drop(topology);
    let unreachable = peers
        .iter()
        .filter(|peer| !api.cluster.is_reachable(peer.0))
        .count();
    let help = "Members that this node does not reach";
    text.gauge("unreachable_cluster_peers_count", help, unreachable);
    let name = "erlang_vm_dist_node_state";
    let prefix = std::mem::take(&mut text.prefix);
    text.head(
        name,
        "gauge",
        "State of the link to a member: 3 is up, 1 is pending",
    );
    for (id, peer) in peers {
        let state = if api.cluster.is_reachable(id) { 3 } else { 1 };
        text.line(name, &labels(&[("peer", &peer)]), state);
    }
    text.prefix = prefix;
}

/// Writes RabbitMQ's family `connection_churn_metrics`.
pub(super) fn churn(text: &mut Text, node: &NodeReport) {
    let churn = &node.churn;
    for (name, help, value) in [
        (
            "connections_opened_total",
            "Total number of connections opened",
            churn.connection_created,
        ),
        (
            "connections_closed_total",
            "Total number of connections closed or terminated",
            churn.connection_closed,
        ),
        (
            "channels_opened_total",
            "Total number of channels opened",
            churn.channel_created,
        ),
        (
            "channels_closed_total",
            "Total number of channels closed",
            churn.channel_closed,
        ),
        (
            "queues_declared_total",
            "Total number of queues declared",
            churn.queue_declared,
        ),
        (
            "queues_created_total",
            "Total number of queues created",
            churn.queue_created,
        ),
        (
            "queues_deleted_total",
            "Total number of queues deleted",
            churn.queue_deleted,
        ),
    ] {
        text.counter(name, help, value);
    }
}

/// Writes resource use: RabbitMQ's family `node_coarse_metrics`.
pub(super) fn resources(text: &mut Text, node: &NodeReport) {
    for (name, help, value) in [
        ("process_open_fds", "Open file descriptors", node.fd_used),
        (
            "process_open_tcp_sockets",
            "Open TCP sockets",
            node.connections,
        ),
        (
            "process_resident_memory_bytes",
            "Memory used in bytes",
            node.mem_used,
        ),
        (
            "disk_space_available_bytes",
            "Disk space available in bytes",
            node.disk_free,
        ),
    ] {
        text.gauge(name, help, value);
    }
}

fn uptime_s(node: &NodeReport) -> f64 {
    node.uptime_ms as f64 / 1000.0
}

/// Writes resource limits: RabbitMQ's family `node_metrics`.
pub(super) fn limits(text: &mut Text, node: &NodeReport) {
    let help = "Threads that run or wait for a processor";
    text.gauge("erlang_scheduler_run_queue", help, node.run_queue);
    let help = "Failure-detection timeout";
    let seconds = node.silence_ms as f64 / 1000.0;
    text.gauge("erlang_net_ticktime_seconds", help, seconds);
    for (name, help, value) in [
        (
            "process_max_fds",
            "Open file descriptors limit",
            node.fd_total,
        ),
        (
            "process_max_tcp_sockets",
            "Open TCP sockets limit",
            node.fd_total,
        ),
        (
            "resident_memory_limit_bytes",
            "Memory high watermark in bytes",
            node.mem_limit,
        ),
        (
            "disk_space_available_limit_bytes",
            "Free disk space low watermark in bytes",
            node.disk_free_limit,
        ),
    ] {
        text.gauge(name, help, value);
    }
    text.gauge("erlang_uptime_seconds", "Node uptime", uptime_s(node));
}

/// Writes RabbitMQ's family `auth_attempt_metrics`.
pub(super) fn logins(text: &mut Text, api: &Api) {
    let logins = api.node.logins().report(false);
    for (name, help, value) in [
        (
            "auth_attempts_total",
            "Total number of authorization attempts",
            (|l| l.succeeded + l.failed) as fn(&LoginReport) -> u64,
        ),
        (
            "auth_attempts_succeeded_total",
            "Total number of successful authentication attempts",
            |l| l.succeeded,
        ),
        (
            "auth_attempts_failed_total",
            "Total number of failed authentication attempts",
            |l| l.failed,
        ),
    ] {
        text.head(name, "counter", help);
        for of in &logins {
            text.line(name, &format!("protocol=\"{}\"", of.protocol), value(of));
        }
    }
}

/// Writes RabbitMQ's family `auth_attempt_detailed_metrics`.
pub(super) fn logins_by_source(text: &mut Text, api: &Api) {
    let logins = api.node.logins().report(true);
    let heads = [
        ("auth_attempts_detailed_total", "Login attempts by source"),
        ("auth_attempts_detailed_succeeded_total", "Logins by source"),
        (
            "auth_attempts_detailed_failed_total",
            "Failed logins by source",
        ),
    ];
    let rows = logins.iter().filter_map(|login| {
        let (address, user) = login.from.as_ref()?;
        let labels = labels(&[
            ("remote_address", &address.to_string()),
            ("username", user),
            ("protocol", &login.protocol),
        ]);
        Some((
            labels,
            vec![
                login.succeeded + login.failed,
                login.succeeded,
                login.failed,
            ],
        ))
    });
    text.table(
        heads
            .into_iter()
            .map(|(name, help)| (name, "counter", help)),
        rows,
    );
}

/// Writes the number of this node's shovels in each state.
pub(super) fn shovels(text: &mut Text, api: &Api) {
    let all = api.links.shovels(Reach::Here);
    for (name, is_static) in [("shovel_dynamic", false), ("shovel_static", true)] {
        text.head(name, "gauge", "Number of shovels by status");
        // A static shovel has no virtual host.
        let own = all
            .iter()
            .filter(|shovel| shovel.vhost.is_empty() == is_static);
        let mut states = BTreeMap::new();
        own.for_each(|shovel| *states.entry(&shovel.state).or_insert(0) += 1);
        for (state, count) in states {
            text.line(name, &labels(&[("status", state)]), count);
        }
    }
}
