//! Gathers the facts that `leveret_doctor` diagnoses, from all nodes that answer.

mod absence;
mod access;
mod arguments;
mod clients;
pub(crate) mod health;
mod message_keys;
mod moves;
pub(crate) mod probe;
pub(crate) mod production;
pub(crate) mod service;
mod settings;
mod shovels;
mod startup;
pub(crate) mod symptoms;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::{DataFeature, GroupId, QueueId};
use leveret_client::amqp::uri::Uri;
use leveret_doctor::facts::{self, ClockOffset, Guest, Level, Presence, Sample};
use leveret_doctor::{Facts, Scope};
use leveret_management::{ApiSlot, Past, entries_behind};
use leveret_node::Node;
use leveret_stats::{MessageStats, NodeReport, QueueParts, QueueSelection};
use leveret_topology::{Overflow, QueueInfo, QueueType};

use crate::status::{self, queries};

/// The window in seconds, unless `--window` sets another.
pub(crate) const WINDOW_DEFAULT_S: u64 = 60;
/// Timeout for a peer's clock. A slower answer would say little about the offset.
const CLOCK_TIMEOUT: Duration = Duration::from_millis(500);

leveret_node::queries! {
    /// The facts about the node's disk, certificates and listeners.
    pub(crate) struct Probe { window_s: u64 }
    fn answer(&self, node: &Node) -> Option<facts::Probe> {
        Some(probe::own(node, self.window_s))
    }

    /// The clients that the node refuses or holds.
    pub(crate) struct Service { window_s: u64 }
    fn answer(&self, node: &Node) -> Option<leveret_doctor::service::Service> {
        Some(service::own(node, self.window_s))
    }

    /// The symptoms of the queues that the node leads.
    pub(crate) struct QueueSymptoms { window_s: u64 }
    fn answer(&self, node: &Node) -> Option<Vec<(QueueId, facts::Symptoms)>> {
        Some(symptoms::own(node, self.window_s))
    }
}

/// Records the facts that need a history. Call every five seconds.
pub(crate) fn sample(node: &Node) {
    probe::sample_disk(node);
    absence::sample(node);
}

/// The cluster's facts over the last `window_s` seconds. Blocks. With `is_remote`, the commands of
/// the advice have no paths of this host. With `shows_keys`, findings name message keys.
pub(crate) fn gather(
    node: &Node,
    scope: &Scope,
    window_s: u64,
    is_remote: bool,
    shows_keys: bool,
) -> Facts {
    let api = node.extension::<ApiSlot>().get();
    let past = |age_ms| api.as_ref().map(|api| api.past(age_ms)).unwrap_or_default();
    let (start, middle) = (past(window_s * 1000), past(window_s * 500));
    let probes = queries::by_node(node, &Probe { window_s });
    absence::sample(node);
    let mut facts = Facts {
        window_s,
        not_started: node.base().readiness().not_ready_reason(),
        finalize_due: node.upgrade().version_report().finalize_due,
        guest: guest(node),
        nodes: nodes(node, &start, probes),
        damage: node
            .scrubber()
            .damage_reports()
            .into_iter()
            .map(damage)
            .collect(),
        groups: node
            .admin()
            .overview()
            .group_conditions()
            .into_iter()
            .filter_map(group)
            .collect(),
        zones: zones(node),
        ..Facts::default()
    };
    // A node that is still starting may have outdated metadata.
    if facts.not_started.is_none() {
        facts.queues = queues(node, scope, [&start, &middle]);
        let links = leveret_federation::all_links(node).into_iter();
        facts.failed_links = (links.filter_map(|link| failed_link(node, link))).collect();
    }
    facts.now_ms = leveret_node::wall_ms();
    facts.past_age_ms = start.at_ms.map(|ms| node.now_ms().saturating_sub(ms));
    absence::gather(node, past, &mut facts);
    access::gather(node, &mut facts);
    arguments::gather(node, scope, &mut facts);
    startup::gather(node, &mut facts);
    moves::gather(&node.topology(), &mut facts);
    symptoms::gather(node, &mut facts);
    if scope.nodes && facts.not_started.is_none() {
        facts.service_problems = node.calls().problems(window_s);
    }
    facts.starting_nodes = node.admin().peers().starting();
    facts.deployment =
        crate::deployment::detect((!is_remote).then_some(&node.config().node.data_dir));
    facts.services = queries::by_node(node, &Service { window_s });
    clients::gather(node, scope, &mut facts);
    message_keys::gather(node, window_s, shows_keys, &mut facts);
    shovels::gather(node, &mut facts);
    let stuck = node.queue_reports().stuck_reports_everywhere().into_iter();
    facts.stuck_dead_letters = stuck
        .map(|(id, report)| (id, (report.messages, report.cause)))
        .collect();
    let waiting = node.queues().stalled_parts().into_iter();
    facts.waiting_transactions = waiting
        .map(|(id, parts)| (id, (parts.transactions, parts.age_ms / 1000)))
        .collect();
    let absent = node.topology().queues_of_absent_sessions();
    facts.absent_session_queues = absent.into_iter().collect();
    facts.will_keep = will_keep(node, &facts);
    facts
}

/// The queues whose stuck letters release 0.7.0 drops. There are none once the upgrade is finalized.
fn will_keep(node: &Node, facts: &Facts) -> BTreeSet<QueueId> {
    if DataFeature::LetterLines.is_in(node.base().cluster_version()) {
        return BTreeSet::new();
    }
    let dropped = |queue: &QueueInfo| {
        let settings = &queue.settings;
        let is_limited = settings.max_length.is_some() || settings.max_length_bytes.is_some();
        let makes_letters = settings.dead_letter_exchange.is_some()
            && (is_limited || settings.message_ttl_ms.is_some());
        // A message can also expire by its own TTL.
        let has_stuck = facts.stuck_dead_letters.contains_key(&queue.id);
        queue.keeps_dead_letters()
            && queue.delayed_exchange().is_none()
            && !(is_limited && settings.prefers_backpressure())
            && (makes_letters || has_stuck)
    };
    let topology = node.topology();
    let queues = topology.queues().filter(|queue| dropped(queue));
    queues.map(|queue| queue.id).collect()
}

fn damage(report: leveret_stats::DamageReport) -> facts::Damage {
    let losses = report.losses.iter();
    facts::Damage {
        losses: losses.map(|l| (l.vhost.clone(), l.to_string())).collect(),
        node: report.node,
        found: report.found,
        repaired_messages: report.repaired_messages,
        waiting_messages: report.waiting_messages,
        recent: report.recent,
    }
}

fn failed_link(node: &Node, link: leveret_stats::LinkReport) -> Option<facts::FailedLink> {
    Some(facts::FailedLink {
        error: link.error?,
        absent_node: (Uri::parse(&link.uri).ok()).and_then(|uri| absence::lost_target(node, &uri)),
        vhost: link.vhost,
        upstream: link.upstream,
        name: link.name,
    })
}

fn group(condition: leveret_stats::GroupCondition) -> Option<(GroupId, facts::Group)> {
    let group = facts::Group {
        replicas_asked: condition.replicas_asked?.into(),
        is_moving: !condition.adding.is_empty() || !condition.removing.is_empty(),
        voters: condition.voters,
        publishers_blocked: condition.publishers_blocked,
        critical_zone: condition.critical_zone,
    };
    Some((condition.group, group))
}

fn zones(node: &Node) -> usize {
    let topology = node.topology();
    let zones = topology.nodes().map(|n| topology.node_placement(n.id).zone);
    zones.collect::<BTreeSet<_>>().len()
}

fn guest(node: &Node) -> Option<Guest> {
    let topology = node.topology();
    Some(if topology.user("guest")?.hash_of(b"guest").is_some() {
        Guest::DefaultPassword
    } else {
        Guest::OtherPassword
    })
}

fn nodes(
    node: &Node,
    start: &Past,
    mut probes: BTreeMap<String, facts::Probe>,
) -> Vec<facts::Node> {
    let reports = queries::nodes(node);
    let level = |now, limit, alarm| Level { now, limit, alarm };
    let conditions = node.admin().overview().conditions();
    let condition = |report: &NodeReport| conditions.iter().find(|c| c.name == report.name);
    let one = |report: &NodeReport| facts::Node {
        name: report.name.clone(),
        presence: match (report.running, report.silent) {
            (true, _) => Presence::Running,
            (false, true) => Presence::Unreachable,
            (false, false) => Presence::Down,
        },
        drained: report.maintenance,
        minority: report.alarms.minority,
        replicas_paused: condition(report).is_some_and(|c| c.replicas_paused),
        slow_disk: condition(report).is_some_and(|c| c.slow_disk),
        slow_link: condition(report).is_some_and(|c| c.slow_link),
        memory: level(report.mem_used, report.mem_limit, report.alarms.memory),
        disk_free: level(report.disk_free, report.disk_free_limit, report.alarms.disk),
        descriptors: level(report.fd_used, report.fd_total, false),
        entries_behind: (start.entries_behind.get(&report.name).copied())
            .zip(entries_behind(&reports, report)),
        clock: (report.running && report.name != node.name())
            .then(|| clock_offset(node, &report.name))
            .flatten(),
        probe: probes.remove(&report.name),
    };
    reports.iter().map(one).collect()
}

/// Measures the clock of a peer's host against that of this host.
fn clock_offset(node: &Node, peer: &str) -> Option<ClockOffset> {
    let peers = node.admin().peers();
    let id = peers.find(|name| name == peer)?;
    let asked_ms = node.now_ms();
    let clock_ms = peers.wall_ms_of(id, CLOCK_TIMEOUT)?;
    let error_ms = node.now_ms().saturating_sub(asked_ms) / 2;
    let own_ms = node.queue_time().steady_to_wall(asked_ms + error_ms);
    let ahead_ms = clock_ms.wrapping_sub(own_ms).cast_signed();
    Some(ClockOffset { ahead_ms, error_ms })
}

fn queue_sample(ready: u64, unacked: u64, stats: &MessageStats) -> Sample {
    Sample {
        ready,
        unacked,
        published: stats.publish,
        delivered: stats.deliver_get,
        redelivered: stats.redeliver,
        consumed: stats.ack + stats.deliver_no_ack + stats.get_no_ack,
    }
}

fn queues(node: &Node, scope: &Scope, past: [&Past; 2]) -> Vec<facts::Queue> {
    let infos: Vec<Arc<QueueInfo>> = {
        let topology = node.topology();
        let visible = topology.queues().filter(|queue| scope.has(&queue.vhost));
        visible.cloned().collect()
    };
    let reports = status::queues::reports(node, QueueSelection::All, QueueParts::default());
    let mut has_leader: HashMap<GroupId, bool> = HashMap::new();
    let one = |info: &Arc<QueueInfo>| {
        let (id, settings) = (info.id, &info.settings);
        let report = reports.get(&id);
        let [start, middle] = past.map(|past| {
            let then = past.queues.get(&id)?;
            Some(queue_sample(then.ready, then.unacked, &then.stats))
        });
        let length_limits = (settings.max_length, settings.max_length_bytes);
        let consumers = report.map_or(0, |now| now.consumers);
        let expiry = settings.expires_ms.filter(|_| consumers == 0);
        let age_limit = settings.message_ttl_ms.or(settings.max_age_ms).or(expiry);
        facts::Queue {
            id,
            group: info.group,
            vhost: info.vhost.to_string(),
            name: info.name.to_string(),
            // An exchange's own queue also has a backlog and no consumer by design.
            stream: info.kind == QueueType::Stream
                || leveret_topology::belongs_to_exchange(&info.name),
            quorum: info.kind == QueueType::Quorum,
            bounded: length_limits != (None, None)
                || age_limit.is_some()
                || info.delayed_exchange().is_some(),
            rejects_at: match settings.overflow {
                Overflow::DropHead => (None, None),
                Overflow::RejectPublish | Overflow::RejectPublishDlx => length_limits,
            },
            operator_policy: info.listed_policy(true).map(ToString::to_string),
            has_leader: *has_leader
                .entry(info.group)
                .or_insert_with(|| node.admin().overview().place(info.group).leader.is_some()),
            now: report.map(|now| queue_sample(now.ready, now.unacked, &now.stats)),
            past: start.zip(middle).map(<[Sample; 2]>::from),
            ready_bytes: report.map_or(0, |now| now.ready_bytes),
            unacked_bytes: report.map_or(0, |now| now.unacked_bytes),
            consumers,
            // `clients::gather` counts them.
            pollers: 0,
            was_polled: report.is_some_and(|now| service::has_polls(&now.stats)),
        }
    };
    infos.iter().map(one).collect()
}
