//! The finding about a cookie that can be guessed.

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, WeakCookie};
use crate::shell::ctl;
use crate::text::some_of;

pub(super) fn check(facts: &Facts, findings: &mut Vec<Finding>) {
    for (weakness, severity, predicate) in [
        (WeakCookie::WellKnown, Serious, "is well known"),
        (WeakCookie::Short, Warning, "has fewer than 20 characters"),
    ] {
        let nodes = facts.nodes.iter().filter(|node| {
            let probe = node.probe.as_ref();
            probe.is_some_and(|probe| probe.weak_cookie == Some(weakness))
        });
        let nodes = some_of(nodes.map(|node| node.name.clone()));
        if nodes.is_empty() {
            continue;
        }
        let subject = format!("A cookie of {nodes}");
        let evidence = "Anyone who guesses it and reaches the inter-node port can read all \
                        messages and run any command.";
        let finding = Finding::new(Kind::WeakCookie, severity, subject, predicate)
            .because(evidence.to_owned())
            .fix(
                "Rotate the cookie to the output of openssl rand -hex 32, and then remove the old \
                 one. At each step, this command must print the same hash on all nodes.",
                ctl("erlang_cookie_hash", None, &[]),
            );
        findings.push(finding);
    }
}
