//! Node metrics: resources, churn and message counters.

use leveret_stats::{LoginReport, MessageStats, NodeReport, QueueReport};

use super::objects::{Named, sum};
use super::text::{Text, labels};
use crate::api::Api;

/// Writes the node-wide metrics.
pub(super) fn whole(text: &mut Text, api: &Api, node: &NodeReport, queues: &[Named]) {
    let condition = crate::checks::condition(api.broker().conditions(), node);
    let alarms = [
        (
            "alarms_file_descriptor_limit",
            "is 1 if file descriptor limit alarm is in effect",
            api.broker().lacks_descriptors(),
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
            "is 1 while the node hears no majority of its cluster",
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
            sum(queues, consumers),
        ),
    ] {
        text.gauge(name, help, value);
    }
    if !node.alarms.minority {
        text.gauge("queues", "Queues available", queues.len());
    }
    super::groups::write(text, api.broker());
    let help = "Dead letters that a queue did not get because they would form a cycle";
    text.counter(
        "leveret_dead_letter_cycles_total",
        help,
        api.broker().dead_letter_cycles(),
    );
    logins(text, api);
    links(text, api);
}

/// Writes the state of the connection to each other member, under the name and with the values
/// that the Cluster Operator's alert on missing links uses.
fn links(text: &mut Text, api: &Api) {
    let broker = api.broker();
    let topology = broker.topology();
    let peers = topology.nodes().filter(|it| it.name != broker.node_name());
    let peers: Vec<_> = peers.map(|it| (it.id, it.name.clone())).collect();
    drop(topology);
    let name = "erlang_vm_dist_node_state";
    let prefix = std::mem::take(&mut text.prefix);
    text.head(
        name,
        "gauge",
        "State of the link to a member: 3 is up, 1 is pending",
    );
    for (id, peer) in peers {
        let state = if broker.is_heard(id) { 3 } else { 1 };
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
    let logins = api.broker().logins().report(false);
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

const UNTYPED: &str = "";
/// These counters are not split by queue type, so all queues count as classic.
const TYPED: &str = ",queue_type=\"rabbit_classic_queue\"";

fn consumers(queue: &QueueReport) -> u64 {
    u64::from(queue.consumers)
}

/// The name, the help, the further labels and the value of each counter of a protocol.
fn protocol_counters(node: &NodeReport) -> Vec<(&'static str, &'static str, &'static str, u64)> {
    let s: &MessageStats = &node.stats;
    vec![
        (
            "messages_received_total",
            "Total number of messages received from publishers",
            UNTYPED,
            s.publish,
        ),
        (
            "messages_received_confirm_total",
            "Total number of messages received from publishers using publisher confirms",
            UNTYPED,
            node.received_confirm,
        ),
        (
            "messages_confirmed_total",
            "Total number of messages confirmed to publishers",
            UNTYPED,
            s.confirm,
        ),
        (
            "messages_routed_total",
            "Total number of messages routed to queues or streams",
            UNTYPED,
            node.routed,
        ),
        (
            "messages_unroutable_dropped_total",
            "Total number of messages published as non-mandatory into an exchange and dropped as unroutable",
            UNTYPED,
            s.drop_unroutable,
        ),
        (
            "messages_unroutable_returned_total",
            "Total number of messages published as mandatory into an exchange and returned to the publisher as unroutable",
            UNTYPED,
            s.return_unroutable,
        ),
        (
            "messages_delivered_total",
            "Total number of messages delivered to consumers",
            TYPED,
            s.deliver_get,
        ),
        (
            "messages_delivered_consume_auto_ack_total",
            "Total number of messages delivered to consumers using basic.consume with automatic acknowledgment",
            TYPED,
            s.deliver_no_ack,
        ),
        (
            "messages_delivered_consume_manual_ack_total",
            "Total number of messages delivered to consumers using basic.consume with manual acknowledgment",
            TYPED,
            s.deliver,
        ),
        (
            "messages_delivered_get_auto_ack_total",
            "Total number of messages delivered to consumers using basic.get with automatic acknowledgment",
            TYPED,
            s.get_no_ack,
        ),
        (
            "messages_delivered_get_manual_ack_total",
            "Total number of messages delivered to consumers using basic.get with manual acknowledgment",
            TYPED,
            s.get,
        ),
        (
            "messages_get_empty_total",
            "Total number of times basic.get operations fetched no message",
            TYPED,
            s.get_empty,
        ),
        (
            "messages_redelivered_total",
            "Total number of messages redelivered to consumers",
            TYPED,
            s.redeliver,
        ),
        (
            "messages_acknowledged_total",
            "Total number of message acknowledgements received from consumers",
            TYPED,
            s.ack,
        ),
    ]
}

/// Counters since the start.
pub(super) fn global(text: &mut Text, api: &Api, node: &NodeReport, queues: &[Named]) {
    let mut protocols = api.broker().protocol_reports();
    if protocols.is_empty() {
        protocols.push(("amqp091", node.clone()));
    }
    let label = |protocol: &str| format!("protocol=\"{protocol}\"");
    for (at, (name, help, more, _)) in protocol_counters(node).into_iter().enumerate() {
        let name = format!("global_{name}");
        text.head(&name, "counter", help);
        for (protocol, report) in &protocols {
            text.line(
                &name,
                &(label(protocol) + more),
                protocol_counters(report)[at].3,
            );
        }
    }
    for ((name, help), count) in [
        (
            "rejected",
            "Total number of messages dead-lettered due to basic.reject or basic.nack",
        ),
        (
            "expired",
            "Total number of messages dead-lettered due to message TTL exceeded",
        ),
        (
            "maxlen",
            "Total number of messages dead-lettered due to overflow drop-head or reject-publish-dlx",
        ),
        (
            "delivery_limit",
            "Total number of messages dead-lettered due to delivery-limit exceeded",
        ),
    ]
    .into_iter()
    .zip(node.dead_lettered)
    {
        let name = format!("global_messages_dead_lettered_{name}_total");
        text.head(&name, "counter", help);
        let labels = "queue_type=\"rabbit_classic_queue\"";
        text.line(&name, labels, count);
    }
    let (name, help) = (
        "message_size_bytes",
        "Size of messages received from publishers",
    );
    text.histogram(name, help, &node.message_bytes);
    text.head("global_consumers", "gauge", "Current number of consumers");
    text.line(
        "global_consumers",
        &label("amqp091"),
        sum(queues, consumers),
    );
    text.head("global_publishers", "gauge", "Current number of publishers");
    for (protocol, report) in &protocols {
        text.line("global_publishers", &label(protocol), report.publishers);
    }
}

/// Writes channel totals under the names that older dashboards use. Unlike RabbitMQ's, the counters
/// do not drop when a channel closes.
pub(super) fn channels(text: &mut Text, node: &NodeReport, queues: &[Named]) {
    let s = &node.stats;
    text.gauge(
        "channel_consumers",
        "Consumers on channels",
        sum(queues, consumers),
    );
    text.gauge(
        "channel_messages_unacked",
        "Delivered but not yet acknowledged messages",
        sum(queues, |queue| queue.unacked),
    );
    for (name, help, value) in [
        (
            "messages_published_total",
            "Total number of messages published into an exchange on a channel",
            s.publish,
        ),
        (
            "messages_confirmed_total",
            "Total number of messages published into an exchange and confirmed on the channel",
            s.confirm,
        ),
        (
            "messages_unroutable_dropped_total",
            "Total number of messages published as non-mandatory into an exchange and dropped as unroutable",
            s.drop_unroutable,
        ),
        (
            "messages_unroutable_returned_total",
            "Total number of messages published as mandatory into an exchange and returned to the publisher as unroutable",
            s.return_unroutable,
        ),
        (
            "messages_delivered_total",
            "Total number of messages delivered to consumers in automatic acknowledgement mode",
            s.deliver_no_ack,
        ),
        (
            "messages_delivered_ack_total",
            "Total number of messages delivered to consumers in manual acknowledgement mode",
            s.deliver,
        ),
        (
            "messages_redelivered_total",
            "Total number of messages redelivered to consumers",
            s.redeliver,
        ),
        (
            "messages_acked_total",
            "Total number of messages acknowledged by consumers",
            s.ack,
        ),
        (
            "get_total",
            "Total number of messages fetched with basic.get in automatic acknowledgement mode",
            s.get_no_ack,
        ),
        (
            "get_ack_total",
            "Total number of messages fetched with basic.get in manual acknowledgement mode",
            s.get,
        ),
        (
            "get_empty_total",
            "Total number of times basic.get operations fetched no message",
            s.get_empty,
        ),
    ] {
        text.counter(&format!("channel_{name}"), help, value);
    }
}
