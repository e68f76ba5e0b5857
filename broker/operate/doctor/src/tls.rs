//! Facts and findings about certificate files, and about links that do not verify their server.

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::Scope;
use crate::shell::ctl;
use crate::text::{is_printable, quoted};

/// The facts about TLS that [`crate::Facts`] has no field for.
#[derive(Debug, Clone, Default)]
pub struct TlsFacts {
    /// A node's name, and what is wrong with one of its certificate or cookie files.
    pub file_problems: Vec<(String, String)>,
    /// The virtual host, component and name of each link that does not verify its server only
    /// because an earlier release stored it.
    pub unverified_links: Vec<(String, String, String)>,
}

pub(crate) fn check(facts: &TlsFacts, scope: &Scope, findings: &mut Vec<Finding>) {
    for (node, problem) in facts.file_problems.iter().filter(|_| scope.nodes) {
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
        let predicate = "does not verify its server's certificate";
        let evidence =
            "An earlier release stored it. It sends its password to any server at that address.";
        let mut finding = Finding::new(Kind::UnverifiedLink, Warning, subject, predicate)
            .because(evidence.to_owned())
            .fix(
                "Set it again with verify=verify_peer, and cacertfile for a private CA. To accept \
                 the risk, set verify=verify_none without set_by=upgrade. This lists the URIs.",
                ctl("list_parameters", Some(("vhost", vhost)), &[]),
            );
        finding.vhost = Some(vhost.clone());
        findings.push(finding);
    }
}
