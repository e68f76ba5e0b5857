//! Cluster membership commands and `cluster_status`.
//!
//! Names and fields follow rabbitmqctl. A standalone node reports a cluster of one.

use std::fmt::Write;
use std::time::Duration;

use leveret_cluster::raft::group::Role;
use leveret_cluster::raft::node::NodeGroup;
use leveret_cluster::raft::types::{epoch_of, generation_of, node_of, raft_term};
use leveret_cluster::{GroupId, METADATA_GROUP};
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::cluster::ClusterNode;
use leveret_node::membership::force_standalone;
use leveret_node::membership::generations::{generation, member};
use leveret_node::membership::join::{self, Prepared};
use leveret_node::{Node, Presence};
use leveret_topology::{NodeState, PlacedGroup, RABBITMQ_VERSION, ReplicaState};
use serde_json::{Map, Value, json};

use super::{Handled, Result, arg, node as this_node, serving, upgrade};

/// Timeout for removing a node from all groups. The client's timeout is longer.
const FORGET_TIMEOUT: Duration = Duration::from_secs(120);

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

fn mirror(node: &Node) -> Result<&ClusterNode> {
    let standalone = || refused("this node is standalone, not a member of a cluster");
    node.cluster()
        .map(|mirror| &**mirror)
        .ok_or_else(standalone)
}

/// `forget_cluster_node NODE`.
pub fn forget(node: &Node, request: &Request) -> Result {
    let name = arg(request, 0)?;
    if request.flag("offline") {
        return Err(refused(
            "a stopped node cannot remove another one: a majority of the cluster has to agree. Run this on a member that runs, without --offline",
        ));
    }
    let mut lines = Vec::new();
    match mirror(node)?.forget_reporting(name, FORGET_TIMEOUT, &mut lines) {
        Ok(()) if lines.is_empty() => Ok(Output::Done.into()),
        Ok(()) => Ok(Output::Message(lines.join("\n")).into()),
        Err(reason) => Err(refused([lines, vec![reason]].concat().join("\n"))),
    }
}

/// `join_cluster NODE`: restarts the process as a member of that node's cluster.
pub fn join(node: &Node, request: &Request) -> Result {
    let port = super::dist_port::of(request);
    let member = match join::prepare_with_port(node, arg(request, 0)?, port).map_err(refused)? {
        Prepared::Member(member) => member,
        Prepared::AlreadyMember => {
            let text = "The node is already a member of this cluster".to_owned();
            return Ok(Output::Message(text).into());
        }
    };
    let before = node.serving_state().presence();
    let stopped = serving::stop(node).and_then(|_| join::begin(node, member).map_err(refused));
    if stopped.is_err() {
        node.serving_state().set(before);
    }
    stopped?;
    node.stop().request_restart(Presence::Here);
    Ok(Handled {
        stop: true,
        ..Output::Done.into()
    })
}

/// `force_standalone_boot`: restarts the process as a cluster of one.
pub fn force_standalone(node: &Node) -> Result {
    force_standalone::prepare(node).map_err(refused)?;
    node.stop().request_restart(Presence::Here);
    Ok(Handled {
        stop: true,
        ..Output::Done.into()
    })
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
    let online = nodes(node).iter().filter(|n| n.running).count();
    match online >= wanted {
        true => Ok(Output::Done.into()),
        false => Err(Failure::new(
            exit::TEMPORARY,
            format!("{online} of {wanted} nodes are online"),
        )),
    }
}

struct NodeStatus {
    id: u64,
    name: String,
    running: bool,
    state: NodeState,
    maintenance: bool,
}

/// All nodes, including this one.
fn nodes(node: &Node) -> Vec<NodeStatus> {
    let Some(mirror) = node.cluster() else {
        return vec![NodeStatus {
            id: 0,
            name: node.name().to_owned(),
            running: true,
            state: NodeState::Member,
            maintenance: node.serving_state().presence() != Presence::Here,
        }];
    };
    let up = mirror.up_nodes();
    let topology = node.topology();
    let one = |info: &leveret_topology::NodeInfo| NodeStatus {
        id: info.id,
        name: info.name.to_string(),
        // A node is running if this node can reach it and the metadata marks it as up.
        running: up.contains(&info.id) && info.up,
        state: info.state,
        maintenance: info.maintenance,
    };
    topology.nodes().map(one).collect()
}

/// This node's view of a Raft group.
struct GroupStatus {
    number: u32,
    kind: &'static str,
    leader: Option<u64>,
    term: u64,
    generation: u32,
    /// The range of entry indexes in the local log, which is empty outside the group.
    log: std::ops::Range<u64>,
    members: Vec<MemberStatus>,
    /// The group is in joint consensus: it needs a majority of both the old and the new voters.
    changes: bool,
}

struct MemberStatus {
    node: u64,
    epoch: u16,
    votes: bool,
    /// Entries behind the leader. Known only on the leader.
    lag: Option<u64>,
}

/// The class of a group: metadata, durable or transient.
pub fn kind_of(group: GroupId) -> &'static str {
    match group {
        METADATA_GROUP => "metadata",
        _ if leveret_cluster::is_durable(group) => "durable",
        _ => "transient",
    }
}

fn group(mirror: &ClusterNode, raft: &NodeGroup) -> GroupStatus {
    let (leader, term) = match raft.role() {
        Role::Leading { term, .. } | Role::Elected { term } => (Some(mirror.id()), term),
        Role::Following { term, leader } => (Some(node_of(leader)), term),
        Role::NoLeader { term } => (None, term),
        Role::Stopped => (None, 0),
    };
    let leads = leader == Some(mirror.id());
    let membership = raft.membership();
    let voters: Vec<u64> = membership.voter_ids().collect();
    let members = membership.nodes().map(|(member, ())| MemberStatus {
        node: node_of(*member),
        epoch: epoch_of(*member),
        votes: voters.contains(member),
        lag: raft.lag(*member).filter(|_| leads),
    });
    let number = raft.group();
    GroupStatus {
        number,
        kind: kind_of(number),
        leader: leader.filter(|_| !mirror.is_cut_off() && !mirror.is_waiting(number)),
        term,
        generation: generation_of(raft.member()),
        log: raft
            .log()
            .with_index(|index| index.first_index()..index.next_index()),
        members: members.collect(),
        changes: membership.get_joint_config().len() > 1,
    }
}

/// The placed groups that this node has no replica of, by the group table.
fn groups_elsewhere(node: &Node, held: &[GroupStatus]) -> Vec<GroupStatus> {
    let topology = node.topology();
    let status = |(number, placed): (GroupId, &PlacedGroup)| {
        let one = |id| MemberStatus {
            node: id,
            epoch: topology
                .node(id)
                .map_or(0, |info| epoch_of(member(&topology, number, info))),
            votes: placed
                .replica(id)
                .is_some_and(|r| r.state != ReplicaState::Adding),
            lag: None,
        };
        let last = node.session(number).and_then(|s| s.last_leader());
        GroupStatus {
            number,
            kind: kind_of(number),
            leader: node.leader_id(number),
            term: last.map_or(0, |leader| raft_term(leader.term)),
            generation: generation(&topology, number),
            log: 0..0,
            members: placed.holders().map(one).collect(),
            changes: !placed.is_settled(),
        }
    };
    let is_elsewhere = |(id, _): &(GroupId, _)| held.iter().all(|group| group.number != *id);
    topology
        .placed_groups()
        .filter(is_elsewhere)
        .map(status)
        .collect()
}

fn section(out: &mut String, title: &str, lines: impl Iterator<Item = String>) {
    let lines: Vec<String> = lines.collect();
    let body = match lines.is_empty() {
        true => "(none)".to_owned(),
        false => lines.join("\n"),
    };
    // Writing to a string cannot fail.
    let _ = write!(out, "{title}\n\n{body}\n\n");
}

fn maintenance(node: &NodeStatus) -> &'static str {
    match node.maintenance {
        true => "under maintenance",
        false => "not under maintenance",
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
    let (own, cluster) = (node.name(), node.cluster_name());
    let versions = node.version_report();
    let version_of = |name: &str| versions.nodes.iter().find(|n| n.name == name);
    let build_of = |name: &str| {
        let build = version_of(name).and_then(|n| n.build.as_deref());
        build.unwrap_or("unknown")
    };
    let nodes = nodes(node);
    let name_of = |id: u64| {
        let known = nodes.iter().find(|n| n.id == id);
        known.map_or_else(|| format!("node {id}"), |n| n.name.clone())
    };
    let mut groups: Vec<GroupStatus> = match node.cluster() {
        Some(mirror) => mirror.rafts().map(|raft| group(mirror, &raft)).collect(),
        None => Vec::new(),
    };
    groups.extend(groups_elsewhere(node, &groups));
    groups.sort_by_key(|group| group.number);
    let mut waiting = node.group_conditions();
    waiting.retain(|group| !group.has_majority && group.queues > 0);
    // Nodes that the metadata marks as up but that this node cannot reach.
    let lost: Vec<String> = match node.cluster() {
        Some(mirror) => {
            let up = mirror.up_nodes();
            let silent = |n: &&NodeStatus| n.running_in_metadata(node) && !up.contains(&n.id);
            nodes
                .iter()
                .filter(silent)
                .map(|n| n.name.clone())
                .collect()
        }
        None => Vec::new(),
    };
    let minority = node.cluster().and_then(|mirror| mirror.missing_majority());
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
            "{}: RabbitMQ {RABBITMQ_VERSION}, as Leveret {}",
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
            let lag = lag.map_or_else(String::new, |lag| format!(", {lag} behind"));
            format!("{}{votes}{lag}", name_of(m.node))
        });
        let members: Vec<String> = members.collect();
        format!(
            "Group: {} ({}), leader: {leader}, members: {}",
            g.number,
            g.kind,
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
    let flags = upgrade::flags(&versions);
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
            "rabbitmq_version": RABBITMQ_VERSION,
            "product_version": build.split('+').next(),
            "erlang_version": "",
            "build": build,
            "data_version": version_of(name).and_then(|n| n.data_version),
            "newest_version": version_of(name).and_then(|n| n.newest_version),
        })
    };
    let partitions = match lost.is_empty() {
        true => Vec::new(),
        false => vec![(own.to_owned(), json!(lost))],
    };
    let group_values = groups.iter().map(|g| {
        let members = g.members.iter().map(|m| {
            json!({"node": name_of(m.node), "id": m.node, "epoch": m.epoch, "voter": m.votes,
                   "lag": m.lag})
        });
        json!({"group": g.number, "kind": g.kind, "leader": g.leader.map(&name_of),
               "term": g.term, "generation": g.generation, "log_first": g.log.start, "log_next": g.log.end, "members": members.collect::<Vec<_>>(), "changing": g.changes})
    });
    let listeners = reports.iter().filter(|report| report.running);
    let listeners = listeners.map(|report| {
        let value = this_node::listeners_value(&report.name, &report.listeners);
        (report.name.clone(), value)
    });
    let value = json!({
        "cluster_name": cluster,
        "disk_nodes": nodes.iter().map(|n| n.name.as_str()).collect::<Vec<_>>(),
        "ram_nodes": [],
        "running_nodes": running().map(|n| n.name.as_str()).collect::<Vec<_>>(),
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

impl NodeStatus {
    /// Whether the node announced itself as up and has not been marked down since.
    fn running_in_metadata(&self, node: &Node) -> bool {
        node.topology().node(self.id).is_some_and(|info| info.up)
    }
}
