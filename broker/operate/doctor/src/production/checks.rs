//! The rules of the checklist for production.

use std::net::IpAddr;

use super::{Check, Fault, InVhost, Setup, Usage, safeguards};
use crate::Severity::{self, Serious, Warning};
use crate::facts::{Facts, Node, Presence};
use crate::text::{counted, quoted, some_of};
use crate::{Finding, Kind};

/// The fewest nodes that survive the loss of one.
const NODES_MIN: usize = 3;
/// The file descriptors that a node needs beside those of the cluster's connections.
const SPARE_DESCRIPTORS: u64 = 4096;
/// A node counts as monitored for this long after a scrape.
const SCRAPE_AGE_MS_MAX: u64 = 10 * 60_000;
/// A backup counts as scheduled for this long.
const BACKUP_AGE_MS_MAX: u64 = 8 * 86_400_000;

fn check(
    name: &'static str,
    severity: Severity,
    summary: Option<String>,
    advice: &'static str,
) -> Check {
    let fault = summary.map(|summary| Fault {
        severity,
        summary,
        advice,
        commands: Vec::new(),
    });
    Check { name, fault }
}

/// `heading` and the first items, if there are any.
fn listed(heading: &str, items: impl IntoIterator<Item = String>) -> Option<String> {
    let items = some_of(items);
    (!items.is_empty()).then(|| format!("{heading}: {items}."))
}

fn names(heading: &str, names: &[String]) -> Option<String> {
    listed(heading, names.iter().map(|name| quoted(name)))
}

fn in_vhosts(heading: &str, objects: &[InVhost]) -> Option<String> {
    let named = |(vhost, name): &InVhost| format!("{} in vhost {}", quoted(name), quoted(vhost));
    listed(heading, objects.iter().map(named))
}

fn setup_of(node: &Node) -> Option<&Setup> {
    node.probe.as_ref()?.setup.as_ref()
}

fn nodes(facts: &Facts, heading: &str, is_faulty: impl Fn(&Node) -> bool) -> Option<String> {
    let faulty = facts.nodes.iter().filter(|node| is_faulty(node));
    listed(heading, faulty.map(|node| node.name.clone()))
}

fn setups(facts: &Facts, heading: &str, is_faulty: impl Fn(&Setup) -> bool) -> Option<String> {
    nodes(facts, heading, |node| {
        setup_of(node).is_some_and(&is_faulty)
    })
}

fn host(node: &Node) -> &str {
    let (_, host) = node.name.rsplit_once('@').unwrap_or_default();
    host.trim_matches(['[', ']'])
}

/// The checks that need no diagnosis.
pub(super) fn of_setup(facts: &Facts, usage: &Usage) -> Vec<Check> {
    // The metadata of such a node are empty or outdated.
    if facts.not_started.is_some() {
        let summary = "This node has not finished starting, so it cannot check the cluster.";
        let advice = "Run this command again once it serves.";
        return vec![check(
            "all_nodes_checked",
            Serious,
            Some(summary.to_owned()),
            advice,
        )];
    }
    let mut checks = hosts(facts);
    checks.extend(resources(facts));
    checks.extend(access(facts, usage));
    checks.extend(applications(usage));
    checks.extend(policies(facts, usage));
    checks.extend(operation(facts, usage));
    checks
}

fn hosts(facts: &Facts) -> Vec<Check> {
    let count = facts.nodes.len();
    let size = format!("The cluster has {}.", counted(count as u64, "node"));
    let shares = |node: &Node, is_same: &dyn Fn(&Node) -> bool| {
        let mut others = facts.nodes.iter().filter(|other| other.name != node.name);
        others.any(is_same)
    };
    let same_name = nodes(facts, "Nodes that share a host", |node| {
        shares(node, &|other| host(other) == host(node))
    });
    let same_kernel = nodes(facts, "Nodes that share a machine", |node| {
        let own = setup_of(node).filter(|own| !own.boot_id.is_empty());
        own.is_some_and(|own| {
            shares(node, &|other| {
                setup_of(other).is_some_and(|other| other.boot_id == own.boot_id)
            })
        })
    });
    vec![
        check(
            "nodes",
            if count < NODES_MIN { Serious } else { Warning },
            (count < NODES_MIN || count.is_multiple_of(2)).then_some(size),
            "Run three nodes to survive one failure, or five to survive two.",
        ),
        check(
            "all_nodes_checked",
            Serious,
            nodes(facts, "Nodes that did not report their set-up", |node| {
                setup_of(node).is_none()
            }),
            "Start or upgrade them, and run this command again.",
        ),
        check(
            "separate_hosts",
            if same_name.is_some() {
                Serious
            } else {
                Warning
            },
            same_name.or(same_kernel),
            "Give each node its own machine, so that one failure stops only one of them.",
        ),
        check(
            "placement",
            Warning,
            setups(facts, "Nodes without a zone or a replica count", |setup| {
                count > NODES_MIN && !setup.is_placed
            }),
            "Set cluster.zone and cluster.default_replicas before you declare queues.",
        ),
        check(
            "host_names",
            Warning,
            nodes(facts, "Nodes that are named by an address", |node| {
                host(node).parse::<IpAddr>().is_ok()
            }),
            "Use host names in leveret.node_name, so that the addresses can change.",
        ),
        check(
            "supervisor",
            Warning,
            setups(facts, "Nodes that nothing is known to restart", |setup| {
                !setup.is_supervised
            }),
            "Use the package's systemd unit or the Helm chart. They restart a node that exits or hangs.",
        ),
    ]
}

fn resources(facts: &Facts) -> Vec<Check> {
    let backlog: u64 = facts
        .queues
        .iter()
        .filter(|queue| !facts.groups.contains_key(&queue.group))
        .map(|queue| queue.ready_bytes + queue.unacked_bytes)
        .sum();
    let placed_backlog = |node: &Node| -> u64 {
        let held = facts.queues.iter().filter(|queue| {
            let group = facts.groups.get(&queue.group);
            group.is_some_and(|group| group.voters.contains(&node.name))
        });
        held.map(|queue| queue.ready_bytes + queue.unacked_bytes)
            .sum()
    };
    let descriptors = facts.connections.len() as u64 + SPARE_DESCRIPTORS;
    let heading = format!("Nodes that may open fewer than {descriptors} files");
    vec![
        check(
            "disk_space",
            Warning,
            nodes(
                facts,
                "Nodes without the space for a second backlog",
                |node| {
                    let usable = node.disk_free.now.saturating_sub(node.disk_free.limit);
                    node.presence == Presence::Running && usable <= backlog + placed_backlog(node)
                },
            ),
            "Give each node the space for twice its largest backlog, above disk_free_limit.",
        ),
        check(
            "file_descriptors",
            Warning,
            nodes(facts, &heading, |node| {
                (1..descriptors).contains(&node.descriptors.limit)
            }),
            "Raise the limit, so that a node can take the clients of the others.",
        ),
    ]
}

fn access(facts: &Facts, usage: &Usage) -> Vec<Check> {
    let has_administrator =
        usage.has_external_users || usage.administrators.iter().any(|name| name != "guest");
    let mut connected = usage.administrators.clone();
    connected.retain(|name| facts.connections.iter().any(|client| client.user == *name));
    let plain = facts.nodes.iter().flat_map(|node| {
        let listeners = setup_of(node).into_iter();
        let listeners = listeners.flat_map(|setup| &setup.plain_listeners);
        listeners.map(move |listener| format!("{listener} of {}", node.name))
    });
    vec![
        check(
            "administrator",
            Serious,
            (!has_administrator).then(|| "No user but guest is an administrator.".to_owned()),
            "Create one with add_user, set_user_tags and set_permissions.",
        ),
        check(
            "no_guest",
            Serious,
            facts.guest.map(|_| "The user guest exists.".to_owned()),
            "Give its clients other users. Then run: leveret ctl delete_user guest",
        ),
        check(
            "passwords",
            Serious,
            names(
                "Users whose password is well known, or their name",
                &usage.guessable_users,
            ),
            "Give them long random passwords with change_password --keep-old, move their clients \
             over, and then run clear_old_password.",
        ),
        check(
            "application_users",
            Warning,
            names("Administrators as whom clients are connected", &connected),
            "Give each application its own user, without tags.",
        ),
        check(
            "tls",
            Serious,
            setups(facts, "Nodes without TLS for clients", |setup| {
                !setup.has_tls
            }),
            "Set listeners.ssl.default, ssl_options.certfile and ssl_options.keyfile.",
        ),
        check(
            "plain_ports",
            Warning,
            listed(
                "Listeners that take passwords from other hosts without TLS",
                plain,
            ),
            "Once their clients use TLS, close them, for example with listeners.tcp = none.",
        ),
        check(
            "tls_between_nodes",
            Serious,
            setups(
                facts,
                "Nodes that accept plain traffic from their peers",
                |setup| !setup.encrypts_to_peers,
            ),
            "Remove cluster.encryption = false from their configuration.",
        ),
        check(
            "vhost_limits",
            Warning,
            names(
                "Virtual hosts that can fill the others' disks",
                &usage.unlimited_vhosts,
            ),
            "Give each a max-bytes above its backlog with set_vhost_limits. That command replaces \
             all limits, so repeat those that list_vhost_limits shows.",
        ),
    ]
}

fn applications(usage: &Usage) -> [Check; 4] {
    [
        (
            "durable_queues",
            in_vhosts("Queues that are not durable", &usage.transient_queues),
            "Declare them as durable, and publish persistent messages. For oslo.messaging, set \
             amqp_durable_queues. Other clients need a new queue; move the messages there.",
        ),
        (
            "confirms",
            in_vhosts(
                "Users that publish without confirms",
                &usage.unconfirmed_publishers,
            ),
            "Turn on publisher confirms, and resend what is not confirmed.",
        ),
        (
            "manual_acks",
            in_vhosts(
                "Queues with a consumer that does not acknowledge",
                &usage.auto_ack_queues,
            ),
            "Acknowledge each message after its work is done.",
        ),
        (
            "prefetch",
            in_vhosts(
                "Queues with a consumer that has no prefetch count",
                &usage.no_prefetch_queues,
            ),
            "Call basic.qos before basic.consume.",
        ),
    ]
    .map(|(name, summary, advice)| check(name, Warning, summary, advice))
}

/// The two checks that one policy answers. A queue that fails both has the same command in each.
fn policies(facts: &Facts, usage: &Usage) -> [Check; 2] {
    let with_commands = |mut check: Check, is_meant| {
        if let Some(fault) = &mut check.fault {
            fault.commands = safeguards::commands(facts, &usage.safeguards, is_meant);
        }
        check
    };
    let bounds = check(
        "bounded_queues",
        Warning,
        in_vhosts(
            "Queues and streams without a bound",
            &usage.unbounded_queues,
        ),
        "Give their virtual host a max-bytes, which blocks its publishers. Or make the publishers \
         use confirms, and then set a length limit with overflow = reject-publish. Every other \
         bound, such as a TTL or a stream's retention, drops messages, also unread ones.",
    );
    let limits = check(
        "delivery_limits",
        Warning,
        in_vhosts(
            "Work queues that lack a delivery limit or a dead-letter exchange",
            &usage.unguarded_queues,
        ),
        "Set both in the queue's one policy, because a limit alone drops a message that keeps \
         failing. Declare the durable queue dead-letters; until then, such a message stays in its \
         queue as stuck.",
    );
    [
        with_commands(bounds, |needs| needs.needs_bound),
        with_commands(limits, |needs| {
            needs.needs_delivery_limit || needs.needs_target
        }),
    ]
}

fn operation(facts: &Facts, usage: &Usage) -> [Check; 2] {
    let is_recent = |time_ms: u64| facts.now_ms.saturating_sub(time_ms) <= BACKUP_AGE_MS_MAX;
    let lacks_backup = usage.has_durable_queues && !usage.backup_ms.is_some_and(is_recent);
    [
        check(
            "metrics",
            Warning,
            setups(
                facts,
                "Nodes that were not scraped in the last 10 minutes",
                |setup| {
                    setup
                        .scrape_age_ms
                        .is_none_or(|age_ms| age_ms > SCRAPE_AGE_MS_MAX)
                },
            ),
            "Let Prometheus scrape every node, and add leveret-alerts.yml. For another host, set \
             prometheus.ssl.ip or prometheus.tcp.ip.",
        ),
        check(
            "backup",
            Warning,
            lacks_backup.then(|| "No backup is recorded for the last 8 days.".to_owned()),
            "Set leveret.backup.interval, copy the backups to another place, and try a restore.",
        ),
    ]
}

/// The checks that fail if the diagnosis has a finding of their kind.
pub(super) fn of_findings(findings: &[Finding]) -> [Check; 4] {
    [
        ("cookie", Kind::WeakCookie, Serious),
        ("clocks", Kind::ClockSkew, Serious),
        ("certificates", Kind::Certificate, Warning),
        ("disk_speed", Kind::SlowDisk, Warning),
    ]
    .map(|(name, kind, least)| {
        let mut all = findings
            .iter()
            .flat_map(|cause| std::iter::once(cause).chain(&cause.effects));
        let found = all.find(|finding| finding.is(kind));
        let severity = found.map_or(least, |finding| finding.severity.max(least));
        let summary = found.map(|finding| format!("{}.", finding.summary));
        check(name, severity, summary, "Its finding has the remedy.")
    })
}
