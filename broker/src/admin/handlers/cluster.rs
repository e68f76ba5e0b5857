//! Cluster membership commands and `cluster_status`.
//!
//! Names and fields follow rabbitmqctl. A standalone node reports a cluster of one.

use std::fmt::Write;

use leveret_bytes::{GroupId, NodeId};
use leveret_cluster::METADATA_GROUP;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::Node;
use leveret_node::admin::{NodeStatus, OnLoss};
use leveret_topology::NodeState;
use serde_json::{Map, Value, json};

use super::{Handled, Result, arg, failure, node as this_node, upgrade};

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// `forget_cluster_node NODE`.
pub fn forget(node: &Node, request: &Request) -> Result {
    let name = to_forget(request)?;
    let mut lines = Vec::new();
    let on_loss = if request.flag("force") {
        OnLoss::Proceed
    } else {
        OnLoss::Refuse
    };
    match node.admin().forget(name, on_loss, &mut lines) {
        Ok(()) if lines.is_empty() => Ok(Output::Done.into()),
        Ok(()) => Ok(Output::Message(lines.join("\n")).into()),
        Err(reason) => Err(refused(
            [lines, vec![reason.to_string()]].concat().join("\n"),
        )),
    }
}

/// The node that `forget_cluster_node` names.
pub(super) fn to_forget(request: &Request) -> Result<&str> {
    let name = arg(request, 0)?;
    if request.flag("offline") {
        return Err(refused(
            "a stopped node cannot remove another one: a majority of the cluster has to agree. Run this on a member that runs, without --offline",
        ));
    }
    Ok(name)
}

/// `join_cluster NODE`: restarts the process as a member of that node's cluster.
pub fn join(node: &Node, request: &Request) -> Result {
    let port = super::dist_port::of(request);
    if node.admin().join(arg(request, 0)?, port).map_err(failure)? {
        return Ok(Handled::stopping());
    }
    Ok(Output::Message("The node is already a member of this cluster".to_owned()).into())
}

/// `force_standalone_boot`: restarts the process as a cluster of one.
pub fn force_standalone(node: &Node) -> Result {
    node.admin().force_standalone().map_err(failure)?;
    Ok(Handled::stopping())
}

/// `reset` if `leave_cluster`, otherwise `force_reset`: deletes all data and restarts the process.
pub fn reset(node: &Node, leave_cluster: bool) -> Result {
    node.admin().reset(leave_cluster).map_err(failure)?;
    Ok(Handled::stopping())
}

/// `await_online_nodes N`: succeeds if at least N nodes are online. The client polls.
pub fn await_online_nodes(node: &Node, request: &Request) -> Result {
    let wanted: usize = match arg(request, 0)?.parse() {
        Ok(wanted) if wanted > 0 => wanted,
        _ => {
            let text = "the number of nodes must be a whole number greater than 0";
            return Err(Failure::new(exit::DATA_ERROR, text));
        }
    };
    let nodes = node.admin().overview().nodes();
    let online = nodes.iter().filter(|n| n.running).count();
    if online >= wanted {
        Ok(Output::Done.into())
    } else {
        Err(Failure::new(
            exit::TEMPORARY,
            format!("{online} of {wanted} nodes are online"),
        ))
    }
}

/// `eval 'rabbit_nodes:reached_target_cluster_size().'`. As in RabbitMQ, members count while they
/// are down.
pub fn reached_target_size(node: &Node) -> Result {
    let target = crate::status::target_cluster_size(node).unwrap_or(1);
    let is_reached = node.admin().overview().nodes().len() >= target;
    let (text, value) = (
        format!("{is_reached}\n"),
        json!({"result": "ok", "value": is_reached}),
    );
    Ok(Output::Report { text, value }.into())
}

/// The class of a group: metadata, durable or transient.
pub fn kind_of(group: GroupId) -> &'static str {
    match group {
        METADATA_GROUP => "metadata",
        _ if leveret_cluster::is_durable(group) => "durable",
        _ => "transient",
    }
}

fn section(out: &mut String, title: &str, lines: impl Iterator<Item = String>) {
    let lines: Vec<String> = lines.collect();
    let body = if lines.is_empty() {
        "(none)".to_owned()
    } else {
        lines.join("\n")
    };
    // Writing to a string cannot fail.
    let _ = write!(out, "{title}\n\n{body}\n\n");
}

fn maintenance(node: &NodeStatus) -> &'static str {
    if node.maintenance {
        "under maintenance"
    } else {
        "not under maintenance"
    }
}

fn state(state: NodeState) -> &'static str {
    match state {
        NodeState::Joining => "joining",
        NodeState::Member => "member",
        NodeState::Leaving => "leaving",
    }
}

/// `cluster_status`.
pub fn status(node: &Node) -> Result {
    let rabbitmq_version = node.base().rabbitmq_version();
    let (own, cluster) = (node.name(), node.base().cluster_name());
    let versions = node.upgrade().version_report();
    let version_of = |name: &str| versions.nodes.iter().find(|n| n.name == name);
    let build_of = |name: &str| {
        let build = version_of(name).and_then(|n| n.build.as_deref());
        build.unwrap_or("unknown")
    };
    let view = node.admin().overview();
    let nodes = view.nodes();
    let name_of = |id: NodeId| {
        let known = nodes.iter().find(|n| n.id == id);
        known.map_or_else(|| format!("node {id}"), |n| n.name.clone())
    };
    let groups = view.groups();
    let mut waiting = view.group_conditions();
    waiting.retain(|group| !group.has_majority && group.queues > 0);
    let absent = nodes.iter().filter(|n| !view.is_reachable(n.id));
    let (unreachable, down): (Vec<_>, Vec<_>) = absent.partition(|n| view.may_be_running(n.id));
    // A member whose process has exited is down, also before the cluster has marked it so.
    let lost = Vec::from_iter(
        unreachable
            .iter()
            .filter(|n| n.partitioned)
            .map(|n| &n.name),
    );
    let is_among = |all: &[&NodeStatus], id: NodeId| all.iter().any(|n| n.id == id);
    let minority = view.missing_majority();
    // A node that does not answer has an empty report.
    let reports = crate::status::queries::nodes(node);

    let shown = leveret_ctl::format::escaped(&cluster);
    let mut text = format!("Basics\n\nCluster name: {shown}\n\n");
    section(
        &mut text,
        "Disk Nodes",
        nodes.iter().map(|n| n.name.clone()),
    );
    let running = || nodes.iter().filter(|n| n.running);
    section(
        &mut text,
        "Running Nodes",
        running().map(|n| n.name.clone()),
    );
    let builds = running().map(|n| {
        format!(
            "{}: RabbitMQ {rabbitmq_version}, as Leveret {}",
            n.name,
            build_of(&n.name)
        )
    });
    section(&mut text, "Versions", builds);
    let upgrade = [
        format!("Cluster version: {}", versions.cluster_version),
        versions.upgrade_status.clone(),
    ];
    section(&mut text, "Upgrade", upgrade.into_iter());
    let status = nodes
        .iter()
        .map(|n| format!("Node: {}, status: {}", n.name, maintenance(n)));
    section(&mut text, "Maintenance status", status);
    let states = nodes.iter().filter(|n| n.state != NodeState::Member);
    let states = states.map(|n| format!("Node: {}, state: {}", n.name, state(n.state)));
    section(&mut text, "Membership changes", states);
    text.push_str(&format!("Alarms\n\n{}\n", this_node::alarms_text(node)));
    let partitions = lost
        .iter()
        .map(|other| format!("Node {own} cannot communicate with {other}"));
    section(
        &mut text,
        "Network Partitions",
        partitions.chain(minority.clone()),
    );
    let leaders = groups.iter().map(|g| {
        let leader = g.leader.map_or_else(|| "nobody".to_owned(), &name_of);
        let members = g.members.iter().map(|m| {
            let votes = if m.votes { "" } else { ", learns" };
            let lag = m.lag.filter(|_| Some(m.node) != g.leader);
            let state = if is_among(&down, m.node) {
                ", down".to_owned()
            } else if is_among(&unreachable, m.node) {
                ", unreachable".to_owned()
            } else {
                lag.map_or_else(String::new, |lag| format!(", {lag} behind"))
            };
            format!("{}{votes}{state}", name_of(m.node))
        });
        let members: Vec<String> = members.collect();
        format!(
            "Group: {} ({}), leader: {leader}, members: {}",
            g.number,
            kind_of(g.number),
            members.join("; ")
        )
    });
    section(&mut text, "Groups", leaders);
    if !waiting.is_empty() {
        let lines = waiting.iter().map(ToString::to_string);
        section(&mut text, "Groups whose queues wait for a majority", lines);
    }
    let listeners = reports
        .iter()
        .flat_map(|report| this_node::listeners_text(&report.name, &report.listeners));
    section(&mut text, "Listeners", listeners);
    let flags = upgrade::flags(node, &versions);
    let flag_lines = flags.iter().map(|flag| {
        let field = |name: &str| flag[name].as_str().unwrap_or_default();
        format!("Flag: {}, state: {}", field("name"), field("state"))
    });
    section(&mut text, "Feature flags", flag_lines);
    text.truncate(text.trim_end().len());
    text.push('\n');

    let map = |pairs: Vec<(String, Value)>| Value::Object(pairs.into_iter().collect::<Map<_, _>>());
    let version = |name: &str| {
        let build = build_of(name);
        json!({
            "rabbitmq_name": "Leveret",
            "rabbitmq_version": rabbitmq_version,
            "product_version": build.split('+').next(),
            "erlang_version": "",
            "build": build,
            "data_version": version_of(name).and_then(|n| n.data_version),
            "newest_version": version_of(name).and_then(|n| n.newest_version),
        })
    };
    let partitions = if lost.is_empty() {
        Vec::new()
    } else {
        vec![(own.to_owned(), json!(lost))]
    };
    let group_values = groups.iter().map(|g| {
        let members = g.members.iter().map(|m| {
            json!({"node": name_of(m.node), "id": m.node, "epoch": m.epoch, "voter": m.votes,
                   "lag": m.lag})
        });
        json!({"group": g.number, "kind": kind_of(g.number), "leader": g.leader.map(&name_of),
               "term": g.term, "generation": g.generation, "log_first": g.log.start, "log_next": g.log.end, "members": members.collect::<Vec<_>>(), "changing": g.is_changing})
    });
    let listeners = reports.iter().filter(|report| report.running);
    let listeners = listeners.map(|report| {
        let value = this_node::listeners_value(&report.name, &report.listeners);
        (report.name.clone(), value)
    });
    let cores = reports.iter().filter(|report| report.running);
    let cores = cores.map(|report| (report.name.clone(), json!(report.processors)));
    let tags = node.topology().global_parameter("cluster_tags").cloned();
    let value = json!({
        "cluster_name": cluster,
        "cluster_tags": tags.unwrap_or_else(|| json!(node.config().cluster.tags.to_pairs())),
        "cpu_cores": map(cores.collect()),
        "disk_nodes": nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        "ram_nodes": [],
        "running_nodes": running().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        "down_nodes": down.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        "unreachable_nodes": unreachable.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        "partitions": map(partitions),
        "minority": minority,
        "alarms": this_node::alarms_value(node),
        "maintenance_status": map(nodes.iter().map(|n| (n.name.clone(), json!(maintenance(n)))).collect()),
        "membership": map(nodes.iter().map(|n| (n.name.clone(), json!(state(n.state)))).collect()),
        "versions": map(running().map(|n| (n.name.clone(), version(&n.name))).collect()),
        "cluster_version": versions.cluster_version,
        "finalize_due": versions.finalize_due,
        "upgrade_status": versions.upgrade_status,
        "groups": group_values.collect::<Vec<_>>(),
        "waiting_groups": waiting,
        "listeners": map(listeners.collect()),
        "feature_flags": flags,
    });
    Ok(Output::Report { text, value }.into())
}
