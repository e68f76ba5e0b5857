//! Findings about federation links and shovels.

use std::collections::BTreeMap;

use crate::causes::Suspect;
use crate::diagnosis::Severity::Warning;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{BlockedShovel, Connection, Facts, FailedLink, Scope};
use crate::shell::ctl;
use crate::text::{counted, quoted, some_of};

/// Adds one finding for each upstream with failed links. As in the HTTP API, a user who sees only
/// its own connections sees no links.
pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let is_visible = |link: &&FailedLink| scope.user.is_none() && scope.has(&link.vhost);
    let mut by_upstream: BTreeMap<_, Vec<&FailedLink>> = BTreeMap::new();
    for link in facts.failed_links.iter().filter(is_visible) {
        let links = by_upstream.entry((&link.vhost, &link.upstream));
        links.or_default().push(link);
    }
    for ((vhost, upstream), links) in by_upstream {
        let count = links.len() as u64;
        let subject = format!("Upstream {} in vhost {}", quoted(upstream), quoted(vhost));
        let predicate = format!("has {}", counted(count, "failed federation link"));
        let names = some_of(links.iter().map(|link| quoted(&link.name)));
        let failure = |link: &&FailedLink| format!("Failure: {}.", quoted(&link.error));
        let mut finding = Finding::new(Kind::FederationLinkDown, Warning, subject, &predicate)
            .because(format!(
                "These exchanges or queues get no messages from it: {names}."
            ))
            .because(links.first().map(failure))
            .fix(
                "Check the upstream broker and the upstream's definition. This command lists each \
                 failure.",
                ctl("federation_status --only-down", None, &[]),
            );
        finding.vhost = Some(vhost.clone());
        let node = links.iter().find_map(|link| link.absent_node.clone());
        findings.push(finding.suspecting(node.map(node_down)).weighing(count));
    }
}

fn node_down(name: String) -> Suspect {
    Suspect::OnNode(Kind::NodeDown, name)
}

pub(super) fn check_shovels(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let subject =
        |vhost: &str, name: &str| format!("Shovel {} in vhost {}", quoted(name), quoted(vhost));
    let mut add = |vhost: &String, mut finding: Finding| {
        if scope.user.is_none() && scope.has(vhost) {
            finding.vhost = Some(vhost.clone());
            findings.push(finding);
        }
    };
    for shovel in &facts.failed_shovels {
        let (vhost, name) = (&shovel.vhost, &shovel.name);
        let mut unavailable = facts.queues.iter().filter(|queue| queue.is_unavailable());
        let lacks_queue = unavailable.any(|queue| Some(queue.id) == shovel.queue);
        let finding = Finding::new(
            Kind::ShovelDown,
            Warning,
            subject(vhost, name),
            "has failed",
        )
        .because(format!("Failure: {}.", quoted(&shovel.error)))
        .fix(
            "It moves no messages. Check its source, its destination and its definition. Then \
             restart it with this command.",
            ctl("restart_shovel", Some(("vhost", vhost)), &[name]),
        )
        .suspecting(shovel.absent_node.clone().map(node_down))
        .suspecting(lacks_queue.then_some(Suspect::Any(Kind::QueuesUnavailable)));
        add(vhost, finding);
    }
    for shovel in &facts.blocked_shovels {
        let BlockedShovel {
            vhost,
            name,
            reason,
            waiting,
            posts,
        } = shovel;
        let advice = if *posts {
            "Check the server at the shovel's URL. The messages move by themselves once it answers \
             with a status from 200 to 299."
        } else {
            "Remove the cause at the destination; the messages then move by themselves. If the \
             bindings are meant as a filter, set the shovel's dest-unroutable to drop, which \
             discards the messages that match none."
        };
        let predicate = format!("keeps {} at its source", counted(*waiting, "message"));
        let finding = Finding::new(
            Kind::ShovelBlocked,
            Warning,
            subject(vhost, name),
            &predicate,
        )
        .because(format!("Cause: {}.", quoted(reason)))
        .fix(advice, ctl("shovel_status", None, &[]));
        add(vhost, finding.weighing(*waiting));
    }
}

/// Whether a connection belongs to a shovel that has a finding for the messages that it holds.
pub(super) fn is_of_blocked_shovel(facts: &Facts, client: &Connection) -> bool {
    let name = client.client_name.as_deref();
    let name = name.and_then(|name| name.strip_prefix("Shovel "));
    let mut blocked = facts.blocked_shovels.iter();
    name.is_some_and(|name| blocked.any(|shovel| shovel.name == name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_grouped_by_upstream_and_shown_only_to_their_monitors() {
        let link = |vhost: &str| FailedLink {
            vhost: vhost.to_owned(),
            upstream: "u\n".to_owned(),
            ..FailedLink::default()
        };
        let facts = Facts {
            failed_links: vec![link("a"), link("b"), link("a")],
            ..Facts::default()
        };
        let summaries = |vhost: &str, user: Option<&str>| {
            let scope = Scope {
                vhosts: Some([vhost.to_owned()].into()),
                nodes: false,
                user: user.map(str::to_owned),
            };
            let mut findings = Vec::new();
            check(&facts, &scope, &mut findings);
            Vec::from_iter(findings.into_iter().map(|finding| finding.summary))
        };
        let both = r"Upstream 'u\n' in vhost 'a' has 2 failed federation links";
        assert_eq!(summaries("a", None), [both]);
        assert!(summaries("a", Some("ann")).is_empty() && summaries("c", None).is_empty());
    }
}
