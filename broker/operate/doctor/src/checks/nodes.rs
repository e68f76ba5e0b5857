//! Findings about nodes and the cluster.

use std::collections::BTreeMap;

use super::membership::{not_started, peers_advice, two_nodes, wiped};
use super::resources::{low_on_descriptors, low_on_disk, low_on_memory};
use crate::causes::Suspect;
use crate::diagnosis::Severity::{Notice, Serious, Warning};
use crate::diagnosis::{Finding, Kind, Severity};
use crate::facts::{Facts, Guest, Level, Node, Presence, Probe};
use crate::service::Barrier;
use crate::shell::ctl;
use crate::text::{counted, duration, quoted, some_of};

/// A replica lags from this many entries on. A leader does not hand over to such a replica.
const LAG_ENTRIES: u64 = 512;
/// Clocks are skewed from this difference on, at which a node also logs a warning.
const SKEW_MS: u64 = 2_000;
/// A disk is slow from this mean sync time on.
const SLOW_SYNC_MS: u64 = 100;
/// The mean sync time from which a slow disk is serious.
const SERIOUS_SYNC_MS: u64 = 1_000;
/// Fewer syncs than this say too little about a disk.
const SYNCS_MIN: u64 = 3;
/// A disk has stalled once a sync is overdue by this much.
const STALL_MS: u64 = 10_000;
/// A certificate is reported this many seconds before it expires.
const EXPIRY_WARNING_S: u64 = 30 * 86_400;
/// The remaining validity from which a certificate is serious.
const EXPIRY_SERIOUS_S: u64 = 7 * 86_400;

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    findings.extend(not_started(facts));
    findings.extend(two_nodes(facts));
    if facts.finalize_due {
        let subject = "The upgrade".to_owned();
        let finding = Finding::new(Kind::FinalizeDue, Notice, subject, "is not finalized");
        let evidence = "All nodes support a newer cluster version than the one in use.";
        findings.push(finding.because(evidence.to_owned()).fix(
            "This command enables the features of the new release. Afterwards no node can be \
             downgraded.",
            ctl("finalize_upgrade", None, &[]),
        ));
    }
    // A node that is starting dials peers that its metadata do not list yet.
    let mut rejected = BTreeMap::new();
    for (by, service) in &facts.services {
        for (peer, reason) in &service.rejected_peers {
            rejected.insert(peer, rejection(peer, by, reason));
        }
    }
    // The latest probe can be older than the node's return.
    let answers = |name: &String| facts.services.contains_key(name);
    for name in facts.wiped_nodes.iter().filter(|name| !answers(name)) {
        rejected.insert(name, wiped(facts, name));
    }
    findings.extend(rejected.values().cloned());
    for node in &facts.nodes {
        if node.presence != Presence::Running {
            findings.extend((!rejected.contains_key(&node.name)).then(|| down(facts, node)));
            continue;
        }
        findings.extend(minority(facts, node));
        findings.extend(drained(facts, node));
        findings.extend(near_limits(facts, node));
        findings.extend(paused(facts, node).or_else(|| lagging(facts, node)));
        findings.extend(slow_node(facts, node));
        findings.extend(skewed(node));
        findings.extend(open_websockets(facts, node));
        if let Some(probe) = &node.probe {
            findings.extend(slow_disk(facts, node, probe));
            findings.extend(certificates(facts, node, probe));
            findings.extend(guest(facts, node, probe));
            findings.extend(
                probe
                    .failing_backends
                    .iter()
                    .map(|it| failing_backend(node, it)),
            );
        }
    }
}

pub(super) fn about(node: &Node, kind: Kind, severity: Severity, predicate: &str) -> Finding {
    let mut finding = Finding::new(kind, severity, format!("Node {}", node.name), predicate);
    finding.node = Some(node.name.clone());
    finding
}

/// A command that is addressed to a node.
pub(super) fn on(node: &Node, command: &str) -> Option<String> {
    ctl(command, Some(("node", &node.name)), &[])
}

/// The nodes that do not answer.
pub(crate) fn absent(facts: &Facts) -> impl Iterator<Item = &Node> {
    facts
        .nodes
        .iter()
        .filter(|node| node.presence != Presence::Running)
}

/// Whether the nodes that answer are a minority, and several others have gone silent without
/// exiting. The likely cause is then the network of those that answer.
pub(crate) fn is_cut_off(facts: &Facts) -> bool {
    let mut nodes = facts.nodes.iter();
    absent(facts).count() >= 2
        && nodes.all(|node| node.minority || node.presence == Presence::Unreachable)
}

/// Whether a node runs and has no resource alarm.
pub(super) fn can_store(node: &Node) -> bool {
    node.presence == Presence::Running && !node.memory.alarm && !node.disk_free.alarm
}

fn answering(facts: &Facts) -> String {
    let nodes = facts.nodes.iter();
    let running = nodes.filter(|n| n.presence == Presence::Running).count();
    format!("Nodes that answer: {running} of {}.", facts.nodes.len())
}

fn down(facts: &Facts, node: &Node) -> Finding {
    let (start, command) = facts.deployment.start(&node.name);
    let (predicate, advice, command) = match node.presence {
        _ if facts.starting_nodes.contains(&node.name) => (
            "is starting",
            "Wait for it, and stop no other node. If this lasts, its log says what it waits for."
                .to_owned(),
            ctl("cluster_status", None, &[]),
        ),
        Presence::Down => (
            "is down",
            format!(
                "Its process has stopped. {start} If you have just started it, wait instead: a \
                 node counts as down while it reads its data."
            ),
            command,
        ),
        _ => (
            "does not answer",
            format!(
                "Its process hangs or has stopped, or the network to it has failed. Check its host \
                 and the network. If the process hangs, kill it. {start}"
            ),
            command,
        ),
    };
    let severity = if node.drained { Warning } else { Serious };
    let is_stopped = !facts.starting_nodes.contains(&node.name);
    let lost = "It stays a member of the cluster. If it will never return, remove it with \
                forget_cluster_node.";
    let planned = "It was drained before it stopped.";
    about(node, Kind::NodeDown, severity, predicate)
        .because(answering(facts))
        .because(node.drained.then(|| planned.to_owned()))
        .because(is_stopped.then(|| lost.to_owned()))
        .fix(advice, command)
}

fn rejection(peer: &str, by: &str, reason: &str) -> Finding {
    let advice = "It cannot take part in the cluster, usually because its cookie differs. Run this \
                  command on each node's host, with that node's data directory. If a hash differs, \
                  give that node the cookie file of the others and restart it. If the hashes are \
                  equal, compare the nodes' inter-node TLS settings and releases, and read their \
                  logs. If the node has joined another cluster, remove it with \
                  forget_cluster_node.";
    let predicate = "runs, but handshakes with it fail";
    let mut finding = Finding::new(
        Kind::PeerRejected,
        Serious,
        format!("Node {peer}"),
        predicate,
    );
    finding.node = Some(peer.to_owned());
    finding
        .because(format!("{by} reports: {}.", quoted(reason)))
        .fix(advice, ctl("erlang_cookie_hash", None, &[]))
}

fn minority(facts: &Facts, node: &Node) -> Option<Finding> {
    let effect = "It confirms no publishes, and its queues' lengths are unknown. Stored messages \
                  are kept.";
    let missing = some_of(absent(facts).map(|node| node.name.clone()));
    let advice = if is_cut_off(facts) && facts.starting_nodes.is_empty() {
        "The other nodes may be healthy, and only this node cut off. Run doctor on one of them. \
         If that node answers, repair this node's network. Otherwise check their hosts."
    } else {
        peers_advice(facts)
    };
    (node.minority && facts.start_obstacle.is_none()).then(|| {
        about(node, Kind::NoMajority, Serious, "cannot reach a majority")
            .because(answering(facts))
            .because((!missing.is_empty()).then(|| format!("It does not reach {missing}.")))
            .because(effect.to_owned())
            .fix(advice, on(node, "cluster_status"))
    })
}

fn is_in_service(node: &Node) -> bool {
    node.presence == Presence::Running && !node.drained
}

fn drained(facts: &Facts, node: &Node) -> Option<Finding> {
    let has_substitute = facts.nodes.iter().any(is_in_service);
    let severity = if has_substitute { Notice } else { Serious };
    node.drained.then(|| {
        about(node, Kind::NodeDrained, severity, "is in maintenance")
            .because((!has_substitute).then(|| "No other node is in service.".to_owned()))
            .because("An operator has run drain or stop_app, so it serves no clients.".to_owned())
            .fix(
                "When the maintenance is over, this command puts it back into service.",
                on(node, "revive"),
            )
    })
}

fn near_limits(facts: &Facts, node: &Node) -> impl Iterator<Item = Finding> {
    let is_high = |of: Level| !of.alarm && of.limit > 0 && of.now >= of.limit - of.limit / 10;
    let near = |predicate| about(node, Kind::NearLimit, Warning, predicate);
    let memory = is_high(node.memory)
        .then(|| low_on_memory(near("is close to its memory limit"), facts, node));
    let free = node.disk_free;
    let disk = (!free.alarm && free.now < free.limit.saturating_mul(2))
        .then(|| low_on_disk(near("is low on disk space"), facts, node));
    let mut open = node.descriptors;
    if let Some(service) = facts.services.get(&node.name) {
        open.limit = service.client_descriptors;
        open.alarm = service.barriers.contains(&Barrier::Descriptors);
    }
    let descriptors = is_high(open)
        .then(|| low_on_descriptors(near("is running out of file descriptors"), facts, node));
    [memory, disk, descriptors].into_iter().flatten()
}

fn paused(facts: &Facts, node: &Node) -> Option<Finding> {
    let finding = |resource| {
        let predicate = format!("is low on {resource} and has paused its replicas");
        about(node, Kind::ReplicasPaused, Serious, &predicate)
    };
    if !node.replicas_paused {
        return None;
    }
    let finding = if node.disk_free.alarm {
        low_on_disk(finding("disk space"), facts, node)
    } else {
        let alarm = Suspect::OnNode(Kind::PublishersBlocked, node.name.clone());
        low_on_memory(finding("memory"), facts, node).suspecting(alarm)
    };
    let healthy = facts.nodes.iter().filter(|node| can_store(node)).count();
    let failures = match healthy.saturating_sub(facts.nodes.len() / 2) {
        0 | 1 => "one of them fails".to_owned(),
        count => format!("{count} of them fail"),
    };
    Some(finding.because(format!(
        "The other nodes store new messages without it. If {failures}, all publishers are blocked."
    )))
}

fn mean_sync_ms(probe: &Probe) -> u64 {
    probe.sync_us / probe.syncs.max(1) / 1000
}

/// Advises to drain a slow node if a majority of healthy nodes can take over.
fn relieve(finding: Finding, facts: &Facts, node: &Node) -> Finding {
    let is_slow = |it: &Probe| it.stalled_ms >= STALL_MS || mean_sync_ms(it) >= SLOW_SYNC_MS;
    let others = facts
        .nodes
        .iter()
        .filter(|it| it.name != node.name && is_in_service(it));
    let healthy =
        others.filter(|it| !it.replicas_paused && !it.probe.as_ref().is_some_and(is_slow));
    if healthy.count() * 2 > facts.nodes.len() {
        finding.fix(
            "Check the load and the hardware of its host. Meanwhile, this command moves its \
         clients and its queue leaders to the other nodes.",
            on(node, "drain"),
        )
    } else {
        finding.fix(
            "Run this on its host to see whether other programs load it. If none does, move the \
         data directory to a faster disk.",
            Some("vmstat 1 3".to_owned()),
        )
    }
}

fn slow_node(facts: &Facts, node: &Node) -> Option<Finding> {
    let predicate = match (node.slow_disk, node.slow_link) {
        _ if node.drained => return None,
        (true, _) => "has a much slower disk than its peers",
        (false, true) => "has a much slower network link than its peers",
        (false, false) => return None,
    };
    let effect = "The other nodes lead its queues until it is as fast as they are again.";
    let probes = facts
        .nodes
        .iter()
        .filter_map(|node| Some((node, node.probe.as_ref()?)));
    let syncs = probes.filter(|(_, probe)| node.slow_disk && probe.syncs > 0);
    let syncs =
        some_of(syncs.map(|(of, probe)| format!("{} ms on {}", mean_sync_ms(probe), of.name)));
    let finding = about(node, Kind::SlowNode, Warning, predicate)
        .because((!syncs.is_empty()).then(|| format!("A sync took on average {syncs}.")))
        .because(effect.to_owned());
    Some(relieve(finding, facts, node))
}

fn lagging(facts: &Facts, node: &Node) -> Option<Finding> {
    let (before, now) = node.entries_behind?;
    let evidence = format!(
        "It is {now} log entries behind, and was {before} behind {} s ago.",
        facts.window_s
    );
    let advice = if now < before {
        "It is catching up. Stop no other node meanwhile. This command waits until that is \
         safe again."
    } else {
        "Check its disk and network. Stop no other node meanwhile. This command waits until \
         that is safe again."
    };
    (before.min(now) >= LAG_ENTRIES).then(|| {
        about(
            node,
            Kind::ReplicaLagging,
            Warning,
            "lags behind the leaders",
        )
        .because(evidence)
        .fix(advice, ctl("await_online_quorum_plus_one", None, &[]))
        .weighing(now)
    })
}

fn skewed(node: &Node) -> Option<Finding> {
    let clock = node.clock?;
    let skew_ms = clock.ahead_ms.unsigned_abs();
    let direction = if clock.ahead_ms > 0 {
        "ahead of"
    } else {
        "behind"
    };
    let evidence = format!(
        "Its clock is {} {direction} this node's. Timestamps and the validity of certificates and \
         tokens differ between the nodes.",
        duration(skew_ms / 1000)
    );
    (skew_ms.saturating_sub(clock.error_ms) >= SKEW_MS).then(|| {
        about(
            node,
            Kind::ClockSkew,
            Warning,
            "has a clock that differs from this node's",
        )
        .because(evidence)
        .fix(
            "Run this on the host whose time is wrong, to synchronise its clock.",
            Some("timedatectl set-ntp true".to_owned()),
        )
        .weighing(skew_ms)
    })
}

fn slow_disk(facts: &Facts, node: &Node, probe: &Probe) -> Option<Finding> {
    let mean_ms = mean_sync_ms(probe);
    let finding = if probe.stalled_ms >= STALL_MS {
        let overdue = duration(probe.stalled_ms / 1000);
        about(node, Kind::SlowDisk, Serious, "has a stalled disk")
            .because(format!("A sync of its journal is overdue by {overdue}."))
    } else if !node.drained && probe.syncs >= SYNCS_MIN && mean_ms >= SLOW_SYNC_MS {
        let severity = if mean_ms >= SERIOUS_SYNC_MS {
            Serious
        } else {
            Warning
        };
        about(node, Kind::SlowDisk, severity, "has a slow disk").because(format!(
            "{} in the last {} s took {mean_ms} ms on average. Confirms wait for a sync.",
            counted(probe.syncs, "sync"),
            facts.window_s
        ))
    } else {
        return None;
    };
    Some(relieve(finding, facts, node).weighing(mean_ms))
}

fn certificates(facts: &Facts, node: &Node, probe: &Probe) -> Vec<Finding> {
    let one = |(file, expires_ms): &(String, Option<u64>)| {
        let left_s = expires_ms.map(|ms| ms.checked_sub(facts.now_ms).map(|ms| ms / 1000));
        let (severity, state) = match left_s {
            None => (Serious, "cannot be read".to_owned()),
            Some(None) => (Serious, "has expired".to_owned()),
            Some(Some(EXPIRY_WARNING_S..)) => return None,
            Some(Some(left_s)) => (
                if left_s < EXPIRY_SERIOUS_S {
                    Serious
                } else {
                    Warning
                },
                format!("expires in {}", duration(left_s)),
            ),
        };
        let predicate = format!("has a certificate that {state}");
        let finding = about(node, Kind::Certificate, severity, &predicate)
            .because(format!("File: {}.", quoted(file)))
            .fix(
                "TLS connections fail without a valid certificate. Replace the file and its key. \
                 The node reloads them by itself, and this command checks the result.",
                on(node, "check_certificate_expiration --within 30 --unit days"),
            );
        Some(finding.weighing(u64::MAX - expires_ms.unwrap_or(0)))
    };
    probe.certificates.iter().filter_map(one).collect()
}

fn failing_backend(node: &Node, (backend, reason): &(String, String)) -> Finding {
    let predicate = format!("cannot use its authentication backend {}", quoted(backend));
    about(node, Kind::AuthBackendFailing, Serious, &predicate)
        .because(format!("Latest failure: {}.", quoted(reason)))
        .fix(
            "Logins that need this backend are refused. Check its server and its settings. This \
             finding ends with the server's next answer.",
            on(node, "list_auth_backends"),
        )
}

fn open_websockets(facts: &Facts, node: &Node) -> Option<Finding> {
    let open = &facts.services.get(&node.name)?.open_websockets;
    let mut keys: Vec<_> = open
        .iter()
        .map(|it| format!("{}.allow_origins.1", it.0))
        .collect();
    keys.dedup();
    let listeners = some_of(open.iter().map(|it| it.1.clone()));
    let predicate = "lets a page of any site log in as guest";
    let finding = about(node, Kind::WebsocketOpen, Warning, predicate)
        .because(format!(
            "It accepts WebSockets of every origin on {listeners}, and guest has its default \
             password or is the anonymous user."
        ))
        .because(
            "loopback_users does not include guest, so guest may log in from other \
                  hosts."
                .to_owned(),
        )
        .fix(
            format!(
                "Set {} to the origin of your own pages, such as https://app.example, and restart \
                 the node. Or give the clients that use guest another user, and delete guest.",
                keys.join(" and ")
            ),
            ctl("list_connections user protocol peer_host", None, &[]),
        );
    (!open.is_empty()).then_some(finding)
}

fn guest(facts: &Facts, node: &Node, probe: &Probe) -> Option<Finding> {
    let (severity, password) = match facts.guest? {
        _ if probe.guest_listeners.is_empty() => return None,
        Guest::DefaultPassword => (Serious, "is the default one, which everybody knows"),
        Guest::OtherPassword => (Notice, "was changed"),
    };
    let predicate = "lets guest log in from other hosts";
    let listeners = some_of(probe.guest_listeners.iter().cloned());
    let finding = about(node, Kind::GuestExposed, severity, predicate)
        .because(format!(
            "It listens on {listeners}, and loopback_users does not include guest."
        ))
        .because(format!("The password {password}."))
        .fix(
            "Give the clients that use guest another user. Then set loopback_users.guest = true.",
            ctl("list_connections user peer_host", None, &[]),
        )
        .or_destroy(
            "deletes the user guest and its permissions, and disconnects its clients",
            ctl("delete_user guest", None, &[]),
        );
    Some(finding)
}
