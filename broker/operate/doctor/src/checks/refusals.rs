//! Findings about clients that a node refuses or keeps waiting, whatever the cause is.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::clients::name;
use super::nodes::{about, on};
use super::resources::low_on_descriptors;
use crate::causes::Suspect;
use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Connection, Facts, Node, Scope};
use crate::rank::{Harm, per_hour};
use crate::service::{Barrier, LONG_MS, Refusal, Step};
use crate::shell::ctl;
use crate::text::{counted, duration, host_of, quoted, some_of};

/// Fewer refusals than this are a typing error.
const REFUSALS_MIN: u64 = 3;
/// Limit on the reasons that one finding lists.
const REASONS_MAX: usize = 8;
const ACCESS_REFUSED: u16 = 403;
const NOT_FOUND: u16 = 404;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    for node in facts.nodes.iter().filter(|_| scope.nodes) {
        let barriers = facts
            .services
            .get(&node.name)
            .into_iter()
            .flat_map(|it| &it.barriers);
        findings.extend(barriers.filter_map(|barrier| barred(facts, node, barrier)));
    }
    let mut runs: BTreeMap<_, Vec<&Refusal>> = BTreeMap::new();
    for it in facts.services.values().flat_map(|it| &it.refusals) {
        let is_visible = match it.step {
            Step::Handshake | Step::Login => scope.nodes,
            _ => scope.has(&it.vhost) && scope.user.as_ref().is_none_or(|user| *user == it.user),
        };
        if is_visible && !facts.limits.iter().any(|limit| limit.has_caused(it)) {
            // A user's requests count together, whatever their reply codes are.
            let step = Some(it.step).filter(|step| !matches!(step, Step::Request(_)));
            runs.entry((step, &it.user, &it.vhost))
                .or_default()
                .push(it);
        }
    }
    findings.extend(runs.values().filter_map(|runs| refused(facts, runs)));
    waiting(facts, findings);
}

/// Names the user and the host with the most connections to a node.
fn busiest(facts: &Facts, node: &Node) -> Option<String> {
    let mut counts: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for client in facts.connections.iter().filter(|it| it.node == node.name) {
        *counts
            .entry((&client.user, host_of(&client.name)))
            .or_default() += 1;
    }
    let ((user, host), count) = counts.into_iter().max_by_key(|it| it.1)?;
    Some(format!(
        "User {} has {} from {host}.",
        quoted(user),
        counted(count, "connection")
    ))
}

fn barred(facts: &Facts, node: &Node, barrier: &Barrier) -> Option<Finding> {
    let finding = |evidence: &str| {
        about(
            node,
            Kind::NodeRefusesClients,
            Serious,
            "refuses new clients",
        )
        .because(evidence.to_owned())
    };
    let at_limit = |evidence: &str| {
        finding(evidence).because(busiest(facts, node)).fix(
            "If a client keeps opening connections or channels, fix and restart it. Otherwise \
             raise the limit in the configuration, and run `leveret ctl reload_config`.",
            ctl("list_connections user peer_host channels", None, &[]),
        )
    };
    Some(match barrier {
        Barrier::Suspended => finding("An operator has suspended its listeners.").fix(
            "Open connections keep working. This command makes the node accept new ones again.",
            on(node, "resume_listeners"),
        ),
        Barrier::CannotListen(error) => {
            finding(&format!("A listener did not open: {}.", quoted(error)))
                .fix(
                    "Free the port, or restore the address. Then reopen the listeners.",
                    on(node, "resume_listeners"),
                )
                .after(on(node, "suspend_listeners"))
        }
        Barrier::AwaitsRestore => finding("It is new, and awaits the restore of a backup.").fix(
            "Run leveret restore on one node. To serve without a restore, remove \
             leveret.await_restore from every node's configuration, and restart them.",
            None,
        ),
        // These causes have findings of their own.
        Barrier::NotListening if node.drained || node.minority || facts.not_started.is_some() => {
            return None;
        }
        Barrier::NotListening => {
            finding("Its listeners are closed until it has caught up with the cluster.").fix(
                "If this lasts, check its disk and its links to the other nodes.",
                on(node, "cluster_status"),
            )
        }
        Barrier::Connections(max) => at_limit(&format!(
            "It has reached its limit of {max} connections, which connection_max or a protocol's \
             own setting gives. Sockets that have not logged in count too."
        )),
        Barrier::Channels => at_limit("Its channels have reached channel_max_per_node."),
        Barrier::Descriptors => {
            low_on_descriptors(finding("It is out of file descriptors."), facts, node)
                .because(busiest(facts, node))
        }
    })
}

/// One sentence for each of the most frequent reasons.
fn reasons(runs: &[&Refusal]) -> Vec<String> {
    let mut counts = BTreeMap::<&str, u64>::new();
    for run in runs {
        *counts.entry(&run.reason).or_default() += run.count;
    }
    let mut counts = Vec::from_iter(counts);
    counts.sort_by_key(|(_, count)| Reverse(*count));
    let listed = counts.iter().take(REASONS_MAX);
    let mut sentences = Vec::from_iter(listed.map(|(reason, count)| {
        format!(
            "Reason of {}: {}.",
            counted(*count, "refusal"),
            quoted(reason)
        )
    }));
    if counts.len() > REASONS_MAX {
        sentences.push("The nodes' logs have the other reasons.".to_owned());
    }
    sentences
}

/// `runs` have the same user and virtual host. They are all of one step, or all of requests.
fn refused(facts: &Facts, runs: &[&Refusal]) -> Option<Finding> {
    let count: u64 = runs.iter().map(|it| it.count).sum();
    let lasted_ms = runs.iter().map(|run| run.lasted_ms).max()?;
    let commonest = runs
        .iter()
        .max_by_key(|run| run.count)
        .filter(|_| count >= REFUSALS_MIN)?;
    let Refusal {
        step, user, vhost, ..
    } = commonest;
    let list = |command| ctl(command, Some(("vhost", vhost)), &[]);
    let (what, advice, command) = match step {
        Step::Handshake => (
            "Handshakes",
            "Compare the clients' TLS or PROXY settings and certificates with the listener's.",
            ctl("listeners", None, &[]),
        ),
        Step::Login if user == "guest" => (
            "Logins",
            "By default, guest can log in only directly from the node's own host. Correct its \
             password, or give the client another user with add_user.",
            ctl("list_users", None, &[]),
        ),
        Step::Login => (
            "Logins",
            "Correct the client's user and password. Or create the user with add_user, or set its \
             password with change_password.",
            ctl("list_users", None, &[]),
        ),
        Step::Open => (
            "Connections",
            "Correct the client's virtual host. Or create that with add_vhost, and give the user \
             access with set_permissions.",
            ctl("list_vhosts", None, &[]),
        ),
        Step::Request(ACCESS_REFUSED) => (
            "Requests",
            "The user lacks a permission. If the client needs it, grant it with set_permissions.",
            list("list_permissions"),
        ),
        Step::Request(_) => (
            "Requests",
            "A refused publish is lost unless its client sends it again. Correct the client, or \
             change the queue, exchange or limit that the reason names.",
            list("list_queues name durable arguments"),
        ),
        Step::Publish => (
            "Publishes",
            "Consume from the full queue, raise its limit, or free disk space.",
            list("list_queues name messages consumers"),
        ),
    };
    let subject = match step {
        Step::Handshake => what.to_owned(),
        Step::Login => format!("{what} of user {}", quoted(user)),
        _ => format!("{what} of user {} in vhost {}", quoted(user), quoted(vhost)),
    };
    // A missing queue or exchange is often one that its own client has not declared yet.
    let others = runs
        .iter()
        .filter(|run| run.step != Step::Request(NOT_FOUND));
    let is_missing = others.clone().next().is_none();
    let has_lasted = others.clone().any(|run| run.lasted_ms >= LONG_MS)
        && others.map(|run| run.count).sum::<u64>() >= REFUSALS_MIN;
    let severity = if has_lasted { Serious } else { Warning };
    let hosts = some_of(
        runs.iter()
            .map(|it| it.host.clone())
            .collect::<BTreeSet<_>>(),
    );
    let mut finding = Finding::new(Kind::ClientsRefused, severity, subject, "are refused")
        .because(format!(
            "In all, {count} refusals in {}.",
            duration(lasted_ms.div_ceil(1000).max(1)),
        ))
        .because((!hosts.is_empty()).then(|| format!("The clients are at {hosts}.")))
        .fix(advice, command);
    finding.evidence.splice(..0, reasons(runs));
    finding.vhost = Some(vhost.clone()).filter(|it| !it.is_empty());
    if is_missing {
        finding.harm = Harm::Routine;
    }
    let cause = match step {
        Step::Handshake => has_expired_certificate(facts).then_some(Kind::Certificate),
        Step::Login => Some(Kind::AuthBackendFailing),
        Step::Open => Some(Kind::RestoreUnfinished),
        Step::Request(_) => None,
        Step::Publish => Some(Kind::QueueFull),
    };
    // A run can have lasted for days, so its rate ranks it and not its total.
    Some(
        finding
            .suspecting(cause.map(Suspect::Serious))
            .weighing(per_hour(count, lasted_ms)),
    )
}

fn has_expired_certificate(facts: &Facts) -> bool {
    let probes = facts.nodes.iter().filter_map(|node| node.probe.as_ref());
    let mut certificates = probes.flat_map(|probe| &probe.certificates);
    certificates.any(|(_, expires_ms)| expires_ms.is_some_and(|ms| ms < facts.now_ms))
}

/// The findings that can make the clients of `node` wait for `what`.
fn delays(facts: &Facts, node: &str, what: &str) -> Vec<Suspect> {
    let own_disk = Suspect::OnNode(Kind::SlowDisk, node.to_owned());
    if what.contains("disk") {
        return vec![own_disk];
    }
    if what.contains("memory") {
        return vec![Suspect::OnNode(Kind::PublishersBlocked, node.to_owned())];
    }
    let causes = [Kind::NoMajority, Kind::QueuesUnavailable, Kind::SlowDisk];
    let lost = crate::causes::recently_lost(facts);
    let lost = lost.map(|(node, _)| Suspect::OnNode(Kind::NodeDown, node.name.clone()));
    let causes = causes.into_iter().map(Suspect::Any).chain(lost);
    Vec::from_iter(causes.chain([Suspect::Any(Kind::PublishersBlocked)]))
}

fn waiting(facts: &Facts, findings: &mut Vec<Finding>) {
    let sessions = facts.sessions();
    let mut waits: BTreeMap<(&str, &str), (u64, Vec<&Connection>)> = BTreeMap::new();
    for client in &facts.connections {
        let wait = sessions.get(&*client.pid).and_then(|it| it.wait.as_ref());
        if let Some((ms @ LONG_MS.., what)) = wait {
            let (longest_ms, clients) = waits.entry((&client.node, what)).or_default();
            *longest_ms = (*longest_ms).max(*ms);
            clients.push(client);
        }
    }
    for ((node, what), (longest_ms, clients)) in waits {
        let (subject, predicate) = (format!("Clients of {node}"), format!("wait for {what}"));
        let count = counted(clients.len() as u64, "connection");
        let (time, names) = (
            duration(longest_ms / 1000),
            some_of(clients.into_iter().map(name)),
        );
        let mut finding = Finding::new(Kind::ClientsWaiting, Serious, subject, &predicate)
            .because(format!(
                "{count} made no progress for up to {time}: {names}."
            ))
            .fix(
                "Fix any finding about a node first. Otherwise check the disks of the nodes, and \
                 the network between them.",
                ctl("cluster_status", Some(("node", node)), &[]),
            );
        finding.suspects = delays(facts, node, what);
        findings.push(finding.weighing(longest_ms));
    }
}
