//! The facts that only `doctor --production` needs.

use std::collections::{BTreeMap, BTreeSet};

use leveret_audit::{Query, Verdict};
use leveret_bytes::QueueId;
use leveret_calls::{is_celery_control, is_oslo_connection};
use leveret_doctor::Launcher;
use leveret_doctor::production::{InVhost, Safeguards, Setup, Usage};
use leveret_node::Node;
use leveret_stats::{ChannelReport, Channels, ConnectionReport, ListenerReport};
use leveret_topology::{GUEST, Overflow, QueueInfo, QueueType, Topology, is_lasting, setting};

use crate::status::query;

/// Passwords of examples and defaults, which any scanner tries.
const KNOWN_PASSWORDS: [&str; 7] = [
    "guest", "admin", "password", "secret", "changeme", "rabbitmq", "leveret",
];
/// Limit on the users whose passwords are tried.
const TRIED_USERS_MAX: usize = 10_000;

fn has_tls(listener: &ListenerReport) -> bool {
    listener.protocol.starts_with("https") || listener.protocol.ends_with("/ssl")
}

/// How this node is set up. Clients on other hosts can log in at the `remote` listeners.
pub(super) fn setup(node: &Node, remote: &[ListenerReport]) -> Setup {
    let config = node.config();
    let placement = &config.cluster.placement;
    let plain = remote.iter().filter(|listener| !has_tls(listener));
    let mut optional = crate::listeners::optional::addresses(node).into_iter();
    Setup {
        boot_id: leveret_host::machine::boot_id(),
        is_supervised: match crate::deployment::detect(None).launcher {
            Launcher::Systemd { .. } => sd_notify::watchdog_enabled().is_some(),
            Launcher::Container { .. } | Launcher::Kubernetes => true,
            Launcher::Unknown | Launcher::RabbitmqServer | Launcher::LocalCluster(_) => false,
        },
        is_placed: !placement.zone.is_empty() && placement.default_replicas.is_some(),
        encrypts_to_peers: config.cluster.encrypts,
        has_tls: !config.net.tls_listeners.is_empty() || optional.any(|(_, at)| at.tls),
        plain_listeners: plain.map(|listener| listener.address.to_string()).collect(),
        scrape_age_ms: super::health::scrape_age_ms(node),
    }
}

/// How the cluster is used. Blocks.
pub(crate) fn usage(node: &Node) -> Usage {
    let channels = node.ask_all(&query::Channels(Channels::All, None)).concat();
    let mut usage = Usage {
        has_external_users: node.rules().auth().is_some(),
        backup_ms: backup_ms(node).max(leveret_backup::last_backup_ms(node)),
        ..Usage::default()
    };
    add_users(node, &mut usage);
    let connections = node.ask_all(&query::Connections(None)).concat();
    add_channels(&node.topology(), &connections, &channels, &mut usage);
    add_queues(&node.topology(), &mut usage);
    usage
}

fn backup_ms(node: &Node) -> Option<u64> {
    let query = Query::parse(|option| (option == "search").then_some("backup")).ok()?;
    let entries = node.admin().audit().list(&query).into_iter();
    let backups = entries.filter(|entry| entry.action == "backup" && entry.result == Verdict::Ok);
    backups.map(|entry| entry.time_us / 1000).max()
}

fn add_users(node: &Node, usage: &mut Usage) {
    // The hashes are computed without the lock of the metadata.
    let users = Vec::from_iter(node.topology().users().cloned());
    for (number, user) in users.iter().enumerate() {
        if user.has_tag("administrator") {
            usage.administrators.push(user.name.to_string());
        }
        // `guest` has a check of its own.
        let is_tried = number < TRIED_USERS_MAX && user.name != GUEST;
        let mut guesses = KNOWN_PASSWORDS.into_iter().chain([user.name.as_str()]);
        if is_tried && guesses.any(|guess| user.hash_of(guess.as_bytes()).is_some()) {
            usage.guessable_users.push(user.name.to_string());
        }
    }
}

fn name_of(queue: &QueueInfo) -> InVhost {
    (queue.vhost.to_string(), queue.name.to_string())
}

fn safeguards<'a>(usage: &'a mut Usage, queue: &QueueInfo) -> &'a mut Safeguards {
    let nothing_yet = || Safeguards {
        policy: queue.listed_policy(false).map(ToString::to_string),
        ..Safeguards::default()
    };
    usage.safeguards.entry(queue.id).or_insert_with(nothing_yet)
}

/// Whether a policy's `reject-publish` would take effect, so that its length limit drops nothing.
fn can_refuse(topology: &Topology, queue: &QueueInfo) -> bool {
    let vhost = topology.vhost(&queue.vhost);
    let mut policies = vhost.iter().flat_map(|vhost| vhost.operator_policies());
    let applied = policies.find(|policy| Some(&policy.name) == queue.listed_policy(true));
    let is_overridden = queue.arguments.contains(setting::OVERFLOW.argument)
        || applied.is_some_and(|policy| policy.definition.contains_key(setting::OVERFLOW.key));
    queue.kind != QueueType::Stream
        && (queue.settings.overflow != Overflow::DropHead || !is_overridden)
}

/// Needs [`Usage::unconfirmed_publishers`], which would not notice that a queue refuses messages.
fn add_queues(topology: &Topology, usage: &mut Usage) {
    let publishers = usage.unconfirmed_publishers.iter();
    let unconfirmed = BTreeSet::from_iter(publishers.map(|(vhost, _)| vhost.clone()));
    let used = Vec::from_iter(topology.vhosts().filter(|vhost| vhost.queue_count() > 0));
    if used.len() > 1 {
        let unlimited = used
            .iter()
            .filter(|vhost| vhost.limits().max_bytes().is_none());
        usage.unlimited_vhosts = unlimited.map(|vhost| vhost.name().to_string()).collect();
    }
    for queue in topology.queues().filter(|queue| is_lasting(queue)) {
        let settings = &queue.settings;
        let bounds = [
            settings.max_length,
            settings.max_length_bytes,
            settings.message_ttl_ms,
            settings.max_age_ms,
        ];
        // Consumers end the block at a virtual host's limit, but do not shrink a stream.
        let vhost = topology.vhost(&queue.vhost);
        let is_limited = queue.kind != QueueType::Stream
            && vhost.is_some_and(|vhost| vhost.limits().max_bytes().is_some());
        if !is_limited && bounds.iter().all(Option::is_none) {
            usage.unbounded_queues.push(name_of(queue));
            safeguards(usage, queue).needs_bound =
                can_refuse(topology, queue) && !unconfirmed.contains(queue.vhost.as_str());
        }
        if queue.durable {
            usage.has_durable_queues = true;
        } else {
            usage.transient_queues.push(name_of(queue));
        }
    }
}

/// The node and name of each connection of oslo.messaging or of a Celery worker. Both ack a message
/// whose work fails. A delivery limit would only remove the tasks that wait through many restarts.
fn acking_failures<'a>(
    topology: &Topology,
    connections: &'a [ConnectionReport],
    channels: &'a [ChannelReport],
) -> BTreeSet<(&'a str, &'a str)> {
    let is_oslo = |client: &&ConnectionReport| {
        client
            .client_name
            .as_deref()
            .is_some_and(is_oslo_connection)
    };
    let is_celery = |channel: &&ChannelReport| {
        let consumers = channel.consumers.iter();
        let mut queues = consumers.filter_map(|consumer| topology.queue_by_id(consumer.queue_id));
        queues.any(|queue| is_celery_control(&queue.name))
    };
    let of_oslo = connections.iter().filter(is_oslo);
    let of_celery = channels.iter().filter(is_celery);
    of_oslo
        .map(|client| (&*client.node, &*client.name))
        .chain(of_celery.map(|channel| (&*channel.node, &*channel.connection)))
        .collect()
}

fn add_channels(
    topology: &Topology,
    connections: &[ConnectionReport],
    channels: &[ChannelReport],
    usage: &mut Usage,
) {
    /// What the consumers of one queue lack.
    #[derive(Default)]
    struct Lacks {
        acks: bool,
        prefetch: bool,
        end_of_retries: bool,
    }
    let acking_failures = acking_failures(topology, connections, channels);
    let mut publishers = BTreeSet::new();
    let mut consumed = BTreeMap::<QueueId, Lacks>::new();
    for channel in channels {
        if channel.stats.publish > 0 && !channel.confirm && !channel.transactional {
            publishers.insert((channel.vhost.clone(), channel.user.clone()));
        }
        for consumer in &channel.consumers {
            let lacks = consumed.entry(consumer.queue_id).or_default();
            let has_prefetch = consumer.prefetch_count > 0 || channel.global_prefetch_count > 0;
            lacks.end_of_retries |=
                !acking_failures.contains(&(&*channel.node, &*channel.connection));
            lacks.acks |= !consumer.ack_required;
            lacks.prefetch |= consumer.ack_required && !has_prefetch;
        }
    }
    usage.unconfirmed_publishers = publishers.into_iter().collect();
    for (id, lacks) in consumed {
        let Some(queue) = topology.queue_by_id(id) else {
            continue;
        };
        if !queue.durable || !is_lasting(queue) || queue.kind == QueueType::Stream {
            continue;
        }
        let settings = &queue.settings;
        // The default limit keeps an exhausted message, and so needs no exchange.
        let is_guarded = settings.has_default_delivery_limit
            || settings.delivery_limit.is_some() && settings.dead_letter_exchange.is_some();
        usage
            .auto_ack_queues
            .extend(lacks.acks.then(|| name_of(queue)));
        usage
            .no_prefetch_queues
            .extend(lacks.prefetch.then(|| name_of(queue)));
        if !is_guarded && (lacks.end_of_retries || settings.delivery_limit.is_some()) {
            usage.unguarded_queues.push(name_of(queue));
            let needs = safeguards(usage, queue);
            needs.needs_target = settings.dead_letter_exchange.is_none();
            needs.needs_delivery_limit =
                settings.delivery_limit.is_none() && queue.keeps_dead_letters();
        }
    }
}
