//! Findings about the users whose access an upgrade changes.

use crate::diagnosis::Severity::Notice;
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Scope};
use crate::shell::ctl;
use crate::text::{is_printable, quoted};

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    // Only an administrator may see permissions.
    if scope.vhosts.is_some() || scope.user.is_some() {
        return;
    }
    for change in &facts.access_changes {
        let subject = format!(
            "The {} {} in vhost {}",
            change.kind,
            quoted(&change.name),
            quoted(&change.vhost)
        );
        let predicate = "is affected by the access rules of this release";
        let mut finding = Finding::new(Kind::AccessChanges, Notice, subject, predicate)
            .because(change.effect.replace(|sign| !is_printable(sign), "?"))
            .fix(
                "Check that the clients concerned still work. If they do not, change the patterns \
                 or the user's tags. This finding ends when you finalize the upgrade. This command \
                 lists the patterns.",
                ctl("list_permissions", Some(("vhost", &change.vhost)), &[]),
            );
        finding.vhost = Some(change.vhost.to_string());
        findings.push(finding);
    }
}
