//! Findings about certificate files, and about links that an earlier release has not verified.

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Scope};
use crate::shell::ctl;
use crate::text::{is_printable, quoted};

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    let problems = facts.nodes.iter().flat_map(|node| {
        let problems = node.probe.iter().flat_map(|probe| &probe.file_problems);
        problems.map(move |problem| (&node.name, problem))
    });
    for (node, problem) in problems.filter(|_| scope.nodes) {
        let predicate = "has a certificate, revocation list or cookie file that must be replaced";
        let problem = problem.replace(|c| !is_printable(c), "?");
        let mut finding = Finding::new(
            Kind::Certificate,
            Serious,
            format!("Node {node}"),
            predicate,
        )
        .because(format!("Reason: {problem}."))
        .fix(
            "Fix the file before the node restarts. The node reloads it, and logs the result.",
            ctl("certificates", Some(("node", node)), &[]),
        );
        finding.node = Some(node.clone());
        findings.push(finding.weighing(u64::MAX));
    }
    for (vhost, component, name) in &facts.unverified_links {
        if scope.user.is_some() || !scope.has(vhost) {
            continue;
        }
        let subject = format!(
            "The {component} {} in vhost {}",
            quoted(name),
            quoted(vhost)
        );
        let predicate = "has run without verifying its server's certificate";
        let evidence = "An earlier upgrade wrote verify=verify_none&set_by=upgrade into its URI. \
                        From release 0.7.0 on, these are ignored. The link then fails if it cannot \
                        verify the certificate.";
        let mut finding = Finding::new(Kind::UnverifiedLink, Warning, subject, predicate)
            .because(evidence.to_owned())
            .fix(
                "Set it again without those two parameters, and with cacertfile for a private CA. \
                 To accept any server, remove only set_by=upgrade. This command lists the URIs.",
                ctl("list_parameters", Some(("vhost", vhost)), &[]),
            );
        finding.vhost = Some(vhost.clone());
        findings.push(finding);
    }
}
