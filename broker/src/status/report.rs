//! Builds the reports of this node's local state, for its own HTTP API and for those of its peers.

use std::sync::atomic::Ordering;

use leveret_host::machine::process_memory;
use leveret_node::outbox::ChannelReport as ChannelState;
use leveret_node::{ConnectionInfo, Node};
use leveret_stats::{
    AlarmReport, Cell, ChannelReport, ChannelTotals, Channels, Churn, ConnectionReport,
    ConsumerReport, Flow, Histogram, ListenerReport, MessageStats, NodeReport, Samples, Window,
    idle_since,
};
use rustc_hash::{FxHashMap, FxHashSet};

/// This node's connections, with time series for those that `samples` names. The reports are built
/// as they are taken.
pub(crate) fn connections(
    node: &Node,
    samples: Option<Samples>,
) -> impl Iterator<Item = ConnectionReport> {
    node.connections().sorted().into_iter().map(move |info| {
        let wanted = samples
            .as_ref()
            .filter(|samples| samples.of.contains(&info.name));
        let window = wanted.map(|samples| samples.window);
        node.base().connection_report(&info, window)
    })
}

/// This node's channels that match `which`, with their consumers.
pub(crate) fn channels(
    node: &Node,
    which: &Channels,
    window: Option<Window>,
) -> Vec<ChannelReport> {
    let connections = node.connections();
    let states = match which {
        Channels::All => connections.channels(),
        Channels::OfConnections(names) => {
            let names: FxHashSet<_> = names.iter().collect();
            connections.channels_where(|c| names.contains(&c.name))
        }
        Channels::ToExchange(vhost, _) => connections.channels_where(|c| *c.vhost == **vhost),
        Channels::FromQueue(id) => connections.channels_of_readers(*id),
    };
    let view_of = node.admin().overview().consumer_views();
    let exchanges = |channel: &ChannelState| {
        let mut all = channel.flow.exchanges();
        all.retain(|to| match which {
            Channels::ToExchange(_, name) => to.name() == name.as_bytes(),
            Channels::FromQueue(_) => false,
            Channels::All | Channels::OfConnections(_) => true,
        });
        all
    };
    let queues = |channel: &ChannelState| {
        let mut all = channel.flow.queues();
        all.retain(|of| match which {
            Channels::FromQueue(id) => of.queue.id == *id,
            Channels::ToExchange(..) => false,
            Channels::All | Channels::OfConnections(_) => true,
        });
        all
    };
    let is_wanted = |channel: &&ChannelState| match which {
        Channels::All | Channels::OfConnections(_) => true,
        Channels::ToExchange(..) => !exchanges(channel).is_empty(),
        Channels::FromQueue(id) => {
            let mut consumers = channel.consumers.iter();
            consumers.any(|consumer| consumer.queue.id == *id) || !queues(channel).is_empty()
        }
    };
    // Limit the samples to what one response can hold.
    let window = window.and_then(|window| {
        let channels = states.iter().flat_map(|(_, channels)| channels);
        let parts = |channel| exchanges(channel).len() + queues(channel).len() + 1;
        window.for_each(channels.filter(is_wanted).map(parts).sum())
    });
    let mut all = Vec::new();
    for (connection, channels) in &states {
        let flow = connection.traffic.flow(node.now_ms());
        all.extend(channels.iter().filter(is_wanted).map(|channel| {
            let notes = channel.flow.notes();
            let mut arguments = FxHashMap::from_iter(notes.arguments);
            // Skip a consumer that is missing from its queue: it has just been cancelled.
            let consumers = channel.consumers.iter().filter_map(|consumer| {
                let view = view_of(consumer)?;
                let table = arguments.remove(&consumer.tag);
                Some(ConsumerReport {
                    tag: String::from_utf8_lossy(&consumer.tag).into_owned(),
                    queue_id: consumer.queue.id,
                    queue: consumer.queue.name.to_string(),
                    ack_required: !consumer.no_ack,
                    prefetch_count: view.prefetch,
                    exclusive: view.exclusive,
                    active: view.active,
                    priority: view.priority,
                    arguments: table.map(|table| Cell::Table(table.into())),
                })
            });
            let consumers = Vec::from_iter(consumers);
            let idle_ms = idle_since(channel.flow.active_ms(), node.now_ms());
            let (totals, stats) = (&channel.flow, channel.flow.stats());
            let publishes = exchanges(channel).into_iter().map(|to| {
                let name = String::from_utf8_lossy(to.name()).into_owned();
                (name, to.numbers(window))
            });
            let deliveries = queues(channel).into_iter().map(|of| {
                let name = of.queue.name.to_string();
                (of.queue.id, name, of.tally.numbers(window))
            });
            ChannelReport {
                // Backpressure applies to the whole connection. As in RabbitMQ, a channel's state
                // does not show alarms.
                flow: match flow {
                    Flow::Flow if stats.publish > 0 => Flow::Flow,
                    _ => Flow::Running,
                },
                confirm: channel.confirm,
                transactional: channel.transactional,
                prefetch_count: channel.prefetch_count,
                global_prefetch_count: channel.global_prefetch_count,
                unacknowledged: channel.unacknowledged as u64,
                unconfirmed: channel.unconfirmed,
                uncommitted: channel.uncommitted,
                cancelled_consumers: channel.consumers.len() - consumers.len(),
                consumers,
                stats,
                numbers: totals.all.numbers(window),
                publishes: publishes.collect(),
                deliveries: deliveries.collect(),
                idle_since_ms: idle_ms.map(|ms| node.queue_time().steady_to_wall(ms)),
                session: notes.session,
                ..node
                    .base()
                    .unused_channel_report(connection, channel.number)
            }
        }));
    }
    all
}

/// Sums up this node's channels. It asks every connection that has one.
pub(crate) fn channel_totals(node: &Node) -> ChannelTotals {
    let mut sum = ChannelTotals::default();
    let connections = node.connections();
    for (connection, channels) in
        connections.channels_where(|connection| !connection.flows.lock().is_empty())
    {
        let protocol = connection.protocol().label().to_owned();
        let consumers = channels
            .iter()
            .map(|channel| channel.consumers.len() as u64);
        *sum.consumers.entry(protocol).or_default() += consumers.sum::<u64>();
        for channel in channels {
            sum.unacknowledged += channel.unacknowledged as u64;
            sum.unconfirmed += channel.unconfirmed;
            sum.uncommitted.0 += channel.uncommitted.0;
            sum.uncommitted.1 += channel.uncommitted.1;
            sum.prefetch.0 += u64::from(channel.prefetch_count);
            sum.prefetch.1 += u64::from(channel.global_prefetch_count);
        }
    }
    sum
}

/// The number of open file descriptors and their limit. Each is 0 if the system does not say.
pub fn descriptors() -> (u64, u64) {
    // Reports travel between nodes, so the real process's figures would change a seed's trace.
    if leveret_host::is_simulated() {
        return (0, 0);
    }
    let open = leveret_host::open_descriptors();
    let limit = leveret_host::descriptor_limit();
    (open.unwrap_or(0), limit.unwrap_or(0))
}

pub(crate) fn histogram(from: &leveret_storage::Histogram, unit: f64) -> Histogram {
    let bound = |at| leveret_storage::Histogram::bound(at).map_or(f64::INFINITY, |n| n as f64);
    let counts = from.counts.iter().enumerate();
    Histogram {
        buckets: counts
            .map(|(at, count)| (bound(at) * unit, *count))
            .collect(),
        sum: from.sum as f64 * unit,
    }
}

/// This node's listeners for clients and HTTP, including those that are currently closed.
pub fn listeners(node: &Node) -> Vec<ListenerReport> {
    let amqp = node
        .admin()
        .addresses()
        .listeners()
        .into_iter()
        .map(|(address, tls)| {
            let protocol = if tls { "amqp/ssl" } else { "amqp" };
            (address, protocol.to_owned())
        });
    let optional = crate::listeners::optional::addresses(node).into_iter();
    let mut listeners: Vec<ListenerReport> = amqp
        .chain(optional.map(|(protocol, at)| (at.address, protocol.listener(at.tls).to_owned())))
        .chain(node.admin().addresses().http_listeners())
        .map(|(address, protocol)| ListenerReport { address, protocol })
        .collect();
    listeners.sort_unstable_by_key(|l| (l.protocol.clone(), l.address));
    listeners
}

fn inter_node_listeners(node: &Node) -> impl Iterator<Item = ListenerReport> {
    let has_tls = node.config().cluster.tls.cert_file.is_some();
    let protocol = if has_tls {
        "clustering/ssl"
    } else {
        "clustering"
    };
    let addresses = node.base().inter_node_addresses().into_iter();
    addresses.map(move |address| ListenerReport {
        address,
        protocol: protocol.to_owned(),
    })
}

/// The number of a connection's publishers. Those of the stream protocol are declared.
fn publishers(node: &Node, connection: &ConnectionInfo) -> u64 {
    if connection.protocol().family() == "stream" {
        return super::streams::own(node).publisher_count(connection.id);
    }
    connection.publishers()
}

fn message_stats(counts: &leveret_node::Counts) -> MessageStats {
    let (got, got_no_ack) = (counts.messages_got_manual_ack, counts.messages_got_auto_ack);
    let delivered = counts.messages_delivered_manual_ack;
    let delivered_no_ack = counts.messages_delivered_auto_ack;
    MessageStats {
        ack: counts.messages_acknowledged,
        confirm: counts.messages_confirmed,
        deliver: delivered,
        deliver_no_ack: delivered_no_ack,
        deliver_get: delivered + delivered_no_ack + got + got_no_ack,
        drop_unroutable: counts.messages_unroutable_dropped,
        get: got,
        get_no_ack: got_no_ack,
        get_empty: counts.messages_get_empty,
        publish: counts.messages_received,
        redeliver: counts.messages_redelivered,
        return_unroutable: counts.messages_unroutable_returned,
    }
}

fn message_bytes(counts: &leveret_node::Counts) -> Histogram {
    Histogram {
        buckets: counts.sizes().to_vec(),
        sum: counts.published_bytes as f64,
    }
}

/// The message counters and the publishers of each protocol, by its label.
pub(crate) fn by_protocol(node: &Node) -> Vec<(&'static str, NodeReport)> {
    let connections = node.connections().list();
    let one = |(label, counts)| {
        let own = connections
            .iter()
            .filter(|connection| connection.protocol().label() == label);
        let report = NodeReport {
            stats: message_stats(&counts),
            routed: counts.messages_routed,
            received_confirm: counts.messages_received_confirm,
            message_bytes: message_bytes(&counts),
            publishers: own.map(|connection| publishers(node, connection)).sum(),
            ..NodeReport::default()
        };
        (label, report)
    };
    node.counters().by_protocol().into_iter().map(one).collect()
}

/// This node's status report.
pub fn own(node: &Node) -> NodeReport {
    let counts = node.counters().read();
    let limits = node.monitor().limits();
    let journal = node.store().journal();
    let space = journal.space();
    let stats = journal.stats();
    let (fd_used, fd_total) = descriptors();
    let connections = node.connections().list();
    let channels = connections
        .iter()
        .map(|c| c.channels.load(Ordering::Relaxed));
    let mut listeners = listeners(node);
    // A node that is drained, stopped, suspended or in a minority has no client listeners.
    let takes_clients = node.serving_state().is_listening();
    listeners
        .retain(|l| takes_clients || leveret_config::Protocol::of_listener(&l.protocol).is_none());
    listeners.extend(inter_node_listeners(node));
    let view = node.admin().overview();
    let (groups, commit_us) = view.group_reports();
    let (failovers, pauses_ms) = view.leader_changes();
    NodeReport {
        name: node.name().to_owned(),
        running: true,
        silent: false,
        maintenance: view.is_under_maintenance(),
        critical: view.quorum_risk(),
        uptime_ms: u64::from(node.base().uptime_s()) * 1000,
        os_pid: if leveret_host::is_simulated() {
            1
        } else {
            std::process::id()
        },
        mem_used: process_memory().anonymous_bytes,
        mem_limit: limits.memory_bytes(),
        disk_free: space.map_or(0, |space| space.available_bytes),
        disk_free_limit: limits.disk_bytes(),
        fd_used,
        fd_total,
        processors: leveret_host::machine::cores() as u64,
        alarms: AlarmReport {
            memory: node.alarms().memory(),
            disk: node.alarms().disk(),
            minority: node.alarms().minority(),
        },
        db_dir: node.config().node.data_dir.display().to_string(),
        config_files: node.config().files.clone(),
        listeners,
        connections: connections.len() as u64,
        connection_max: node.config().net.connection_max,
        channels: channels.map(|n| n as u64).sum(),
        publishers: connections.iter().map(|c| publishers(node, c)).sum(),
        stats: message_stats(&counts),
        routed: counts.messages_routed,
        received_confirm: counts.messages_received_confirm,
        message_bytes: message_bytes(&counts),
        dead_lettered: [
            counts.dead_lettered_rejected,
            counts.dead_lettered_expired,
            counts.dead_lettered_maxlen,
            counts.dead_lettered_delivery_limit,
        ],
        churn: Churn {
            channel_closed: counts.channels_closed,
            channel_created: counts.channels_opened,
            connection_closed: counts.connections_closed,
            connection_created: counts.connections_opened,
            queue_created: counts.queues_created,
            queue_declared: counts.queues_declared,
            queue_deleted: counts.queues_deleted,
        },
        failovers,
        failover_pause_seconds: histogram(&pauses_ms, 1e-3),
        commit_seconds: histogram(&commit_us, 1e-6),
        groups,
        journal_sync_seconds: histogram(&stats.sync_us, 1e-6),
        journal_batch_records: histogram(&stats.batch_records, 1.0),
        journal_written_bytes: stats.written_bytes,
        journal_writes: stats.writes,
        ..NodeReport::default()
    }
}
