//! Findings about placed groups. Each names the queues that it affects.

use std::collections::BTreeSet;

use leveret_bytes::GroupId;

use super::queues::{name, within};
use crate::causes::Suspect;
use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind, Severity};
use crate::facts::{Facts, Group, Presence, Queue, Scope};
use crate::shell::ctl;
use crate::text::{counted, quoted, some_of};

/// With fewer zones than this, one of them has half of every group.
const ZONES_MIN: usize = 3;

pub(super) fn check(facts: &Facts, scope: &Scope, findings: &mut Vec<Finding>) {
    findings.extend(blocked(facts, scope));
    if scope.nodes {
        findings.extend(too_few_replicas(facts));
        findings.extend(zone_critical(facts));
    }
}

/// A finding about the queues of the groups that `is_affected` selects; `None` if they have none.
fn about(
    facts: &Facts,
    (kind, severity): (Kind, Severity),
    predicate: &str,
    is_affected: impl Fn(&Group) -> bool,
) -> Option<Finding> {
    let is_in = |queue: &&Queue| facts.groups.get(&queue.group).is_some_and(&is_affected);
    let queues: Vec<&Queue> = facts.queues.iter().filter(is_in).collect();
    let subject = counted(queues.len() as u64, "queue");
    let names = format!("{}.", some_of(queues.iter().copied().map(name)));
    (!queues.is_empty()).then(|| Finding::new(kind, severity, subject, predicate).because(names))
}

fn blocked(facts: &Facts, scope: &Scope) -> Option<Finding> {
    let kind = (Kind::PublishersBlocked, Serious);
    let finding = about(facts, kind, "cannot take publishes", |g| {
        g.publishers_blocked
    })?;
    let nodes = facts.nodes.iter();
    let alarmed = nodes.filter(|node| node.memory.alarm || node.disk_free.alarm);
    let alarmed = some_of(alarmed.map(|node| node.name.clone()));
    let finding = finding
        .suspecting(Suspect::Any(Kind::ReplicasPaused))
        .because(
            "Too few of their replicas are on running nodes without a memory or disk alarm."
                .to_owned(),
        )
        .because(
            scope
                .nodes
                .then(|| format!("Nodes with an alarm: {alarmed}.")),
        );
    Some(finding.fix(
        "Free memory or disk space on those nodes, or consume the largest queues.",
        ctl("alarms", None, &[]),
    ))
}

fn too_few_replicas(facts: &Facts) -> Option<Finding> {
    let is_short =
        |g: &Group| !g.is_moving && g.voters.len() < g.replicas_asked.min(facts.nodes.len());
    let kind = (Kind::TooFewReplicas, Warning);
    let finding = about(facts, kind, "cannot get all replicas yet", is_short)?;
    let add_replica = |queue: &Queue| {
        let group = facts.groups.get(&queue.group).filter(|it| is_short(it))?;
        let mut nodes = facts
            .nodes
            .iter()
            .filter(|it| it.presence == Presence::Running && !it.drained);
        let spare = nodes.find(|it| !group.voters.contains(&it.name))?;
        within(queue, "add_member", &[&queue.name, &spare.name])
    };
    Some(
        finding.fix(
            "The cluster adds replicas by itself, one at a time. Start the nodes that are down. If \
         an operator has removed a node's replica, only add_member puts it back.",
            facts
                .queues
                .iter()
                .find_map(add_replica)
                .or_else(|| ctl("cluster_status", None, &[])),
        ),
    )
}

fn zone_critical(facts: &Facts) -> Option<Finding> {
    let is_critical =
        |g: &Group| facts.zones >= ZONES_MIN && !g.is_moving && g.critical_zone.is_some();
    let kind = (Kind::ZoneCritical, Warning);
    let finding = about(
        facts,
        kind,
        "would not survive the loss of a zone",
        is_critical,
    )?;
    let groups = facts
        .queues
        .iter()
        .filter_map(|q| facts.groups.get(&q.group));
    let zones: BTreeSet<&String> = groups.filter_map(|g| g.critical_zone.as_ref()).collect();
    let zones = some_of(zones.into_iter().map(|zone| quoted(zone)));
    let evidence = format!("At least half of their replicas are in {zones}.");
    Some(finding.because(evidence).fix(
        "The cluster spreads replicas over the zones by itself, unless a policy names their nodes. \
         Check that each zone has enough running nodes.",
        ctl("cluster_status", None, &[]),
    ))
}

/// Names the nodes that the placed groups of `queues` lack for a majority.
pub(super) fn missing_nodes<'a>(
    facts: &Facts,
    queues: impl Iterator<Item = &'a Queue>,
) -> Option<String> {
    let running = facts
        .nodes
        .iter()
        .filter(|n| n.presence == Presence::Running);
    let running: BTreeSet<&String> = running.map(|node| &node.name).collect();
    let mut missing = BTreeSet::new();
    for id in queues
        .map(|queue| queue.group)
        .collect::<BTreeSet<GroupId>>()
    {
        let voters = facts.groups.get(&id).map_or(&[][..], |g| &g.voters);
        let absent = || voters.iter().filter(|name| !running.contains(name));
        if absent().count() * 2 >= voters.len() {
            missing.extend(absent().cloned());
        }
    }
    let names = some_of(missing);
    (!names.is_empty()).then(|| format!("They wait for {names}."))
}
