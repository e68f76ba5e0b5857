//! Findings about damaged data.

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Damage, Facts, Scope};
use crate::shell::ctl;
use crate::text::counted;

/// Limit on the losses and events that one finding lists.
const LISTED_MAX: usize = 5;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    for damage in &facts.damage {
        findings.extend(lost(damage, scope));
        findings.extend(found(damage).filter(|_| scope.nodes));
    }
}

fn lost(damage: &Damage, scope: &Scope) -> Option<Finding> {
    let is_visible = |vhost: &str| scope.has(vhost) || vhost.is_empty() && scope.nodes;
    let visible = damage.losses.iter().filter(|(vhost, _)| is_visible(vhost));
    let visible: Vec<&String> = visible.map(|(_, text)| text).collect();
    if visible.is_empty() {
        return None;
    }
    let subject = format!("Node {}", damage.node);
    let mut finding = Finding::new(Kind::DataLost, Serious, subject, "has lost data to damage");
    finding.node = Some(damage.node.clone());
    let listed = visible.iter().take(LISTED_MAX);
    finding.evidence = listed.map(|text| format!("Loss: {text}.")).collect();
    let more = (visible.len() > LISTED_MAX).then(|| "check_damage lists the rest.".to_owned());
    Some(finding.because(more).fix(
        "Check the disk, and publish the lost messages again if you can. Then clear this finding \
         with this command.",
        ctl("acknowledge_damage", None, &[]),
    ))
}

fn found(damage: &Damage) -> Option<Finding> {
    let (severity, predicate) = match damage.waiting_messages {
        0 if damage.recent.is_empty() => return None,
        0 => (Warning, "has found damaged data".to_owned()),
        n => (Serious, format!("cannot read {}", counted(n, "message"))),
    };
    let subject = format!("Node {}", damage.node);
    let mut finding = Finding::new(Kind::DataDamaged, severity, subject, &predicate);
    finding.node = Some(damage.node.clone());
    let skipped = damage.recent.len().saturating_sub(LISTED_MAX);
    finding.evidence = damage.recent[skipped..].to_vec();
    let totals = format!(
        "Since its start it has found {} and repaired {}.",
        counted(damage.found, "damaged place"),
        counted(damage.repaired_messages, "message")
    );
    let finding = finding.because(totals);
    Some(match damage.waiting_messages {
        0 => finding.fix(
            "Check its disk, and verify the rest of its data with scrub. Then clear this finding \
             with this command.",
            ctl("acknowledge_damage", None, &[]),
        ),
        _ => finding.fix(
            "Check its disk, and start any node that is down, because it may have good copies. \
             This command verifies the rest of the data.",
            ctl("scrub", Some(("node", &damage.node)), &[]),
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_shown_only_to_users_of_its_virtual_host() {
        let facts = Facts {
            damage: vec![Damage {
                node: "a@h".to_owned(),
                recent: vec!["Found damage.".to_owned()],
                losses: vec![("shop".to_owned(), "queue 'orders' lost".to_owned())],
                ..Damage::default()
            }],
            ..Facts::default()
        };
        let kinds = |vhost: Option<&str>| {
            let scope = Scope {
                vhosts: vhost.map(|name| [name.to_owned()].into()),
                nodes: vhost.is_none(),
                user: None,
            };
            let mut findings = Vec::new();
            check(&facts, &scope, &mut findings);
            Vec::from_iter(findings.iter().map(|finding| finding.kind))
        };
        assert_eq!(kinds(None), [Kind::DataLost, Kind::DataDamaged]);
        assert_eq!(kinds(Some("shop")), [Kind::DataLost]);
        assert_eq!(kinds(Some("other")), []);
    }
}
