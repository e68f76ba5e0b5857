//! Commands on the leaders of queues and of the metadata.

use std::time::Duration;

use leveret_cluster::METADATA_GROUP;
use leveret_ctl::protocol::{Answer, Failure, Output, Request, exit};
use leveret_node::{Node, RunCommand};
use leveret_topology::Pattern;
use serde_json::json;

use super::checks::{failed, passed};
use super::{Result, arg, expect_vhost, reply_timeout, rows};

/// The option with which `transfer_leadership` asks another node for one step.
const STEP: &str = "step";
const KEEP: &str = "keep";
const HAND_OVER: &str = "hand-over";
/// The default time for a transfer. A handover can wait 17 s for dead letters and delivery counts.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a transfer that has not happened is requested again.
const RETRY_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for a peer's answer to one step.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// `transfer_leadership QUEUE NODE`: moves the leadership of the queue's group.
pub fn transfer(node: &Node, request: &Request) -> Result {
    let (name, target, admin) = (arg(request, 0)?, arg(request, 1)?, node.admin());
    let refused = |text: String| Failure::new(exit::UNAVAILABLE, text);
    let group = node
        .topology()
        .expect_queue(request.vhost(), name)
        .map(|queue| queue.group);
    let group = group.map_err(super::refused)?;
    if let Some(step) = request.option(STEP) {
        if step == KEEP {
            admin.keep_leadership(group);
        } else if let Some(id) = admin.peers().find(|name| name == target) {
            admin.hand_over_leadership(group, id);
        }
        return Ok(Output::Done.into());
    }
    let place = admin.overview().place(group);
    if place.leader.as_deref() == Some(target) {
        return Err(refused(
            "The target node is already the leader of this queue".to_owned(),
        ));
    }
    if !place.online.iter().any(|member| member == target) {
        let online = place.online.join(", ");
        return Err(refused(format!(
            "node {target} has no running replica of the queue. Choose one of: {online}"
        )));
    }
    run_step(node, request, KEEP, target)?;
    let mut next_attempt = leveret_host::now();
    let deadline = next_attempt
        + reply_timeout(request).map_or(TRANSFER_TIMEOUT, |given| given.min(TRANSFER_TIMEOUT));
    while leveret_host::now() < deadline {
        match admin.overview().place(group).leader {
            Some(leader) if leader == target => return Ok(Output::Message(leader).into()),
            Some(leader) if leveret_host::now() >= next_attempt => {
                run_step(node, request, HAND_OVER, &leader)?;
                next_attempt = leveret_host::now() + RETRY_INTERVAL;
            }
            _ => leveret_host::thread::sleep(POLL_INTERVAL),
        }
    }
    let text = format!(
        "node {target} has not become the leader. It may lag, be drained or have an alarm; see \
         quorum_status and cluster_status"
    );
    Err(Failure::new(exit::TEMPORARY, text))
}

fn run_step(node: &Node, request: &Request, step: &str, on_node: &str) -> Result<()> {
    let options = [(STEP, step), ("vhost", request.vhost())];
    let mut part = request.clone();
    part.options = options
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
    if on_node == node.name() {
        return transfer(node, &part).map(drop);
    }
    let command = RunCommand(serde_json::to_vec(&part).unwrap_or_default().into());
    let peer = node.admin().peers().find(|name| name == on_node);
    let answer = peer.and_then(|id| node.nodes().ask_peer(id, &command, STEP_TIMEOUT));
    match answer.and_then(|bytes| serde_json::from_slice::<Answer>(&bytes).ok()) {
        Some(Answer::Ok(_)) => Ok(()),
        Some(Answer::Error(failure)) => Err(failure),
        None => Err(Failure::new(
            exit::UNAVAILABLE,
            format!("node {on_node} does not answer"),
        )),
    }
}

/// `check_for_quorum_queues_without_an_elected_leader PATTERN`. It covers queues of every type.
pub fn check_elected(node: &Node, request: &Request) -> Result {
    let pattern = Pattern::new(arg(request, 0)?);
    let pattern = pattern.map_err(|error| Failure::new(exit::DATA_ERROR, error.to_string()))?;
    let mut queues = if request.flag("across-all-vhosts") {
        Vec::from_iter(node.topology().queues().cloned())
    } else {
        expect_vhost(&node.topology(), request.vhost())?.queues()
    };
    let mut is_led = std::collections::BTreeMap::new();
    queues.retain(|queue| {
        let has_leader = || node.admin().overview().place(queue.group).leader.is_some();
        !*is_led.entry(queue.group).or_insert_with(has_leader) && pattern.is_match(&queue.name)
    });
    if queues.is_empty() {
        return passed(format!(
            "Node {} reported all quorum queue as having responsive leader replicas",
            node.name()
        ));
    }
    let (mut lines, mut listed) = (Vec::new(), Vec::new());
    for queue in &queues {
        let shown = queue.resource().to_string();
        lines.push(format!(
            "{} does not have an elected leader replica",
            leveret_ctl::format::escaped(&shown)
        ));
        listed
            .push(json!({"name": queue.name, "virtual_host": queue.vhost, "readable_name": shown}));
    }
    Err(failed(
        lines.join("\n"),
        json!({"result": "error", "queues": listed}),
    ))
}

/// `check_if_new_quorum_queue_replicas_have_finished_initial_sync`: this node is no learner.
pub fn check_initial_sync(node: &Node) -> Result {
    let (name, admin) = (node.name(), node.admin());
    let mut groups = admin.overview().groups();
    groups.retain(|group| {
        let mut learners = group.members.iter().filter(|member| !member.votes);
        learners.any(|member| admin.peers().name_of(member.node) == name)
    });
    if groups.is_empty() {
        return passed(format!(
            "Node {name} reported no queues with promotable replicas"
        ));
    }
    let text = format!(
        "Node {name} is still catching up in {} groups",
        groups.len()
    );
    Err(failed(&text, json!({"result": "error", "message": text})))
}

/// `metadata_store_status`: the members of the metadata's group, as this node sees them.
pub fn metadata_status(node: &Node) -> Result {
    let columns = leveret_ctl::fixed_columns::METADATA_MEMBERS;
    let (admin, overview) = (node.admin(), node.admin().overview());
    let Some(group) = overview
        .groups()
        .into_iter()
        .find(|group| group.number == METADATA_GROUP)
    else {
        return rows(
            &columns,
            vec![vec![
                json!(node.name()),
                json!("leader"),
                json!("voter"),
                json!(null),
            ]],
        );
    };
    let nodes = overview.nodes();
    let members = group.members.iter().map(|member| {
        let name = admin.peers().name_of(member.node);
        let is_running = nodes
            .iter()
            .any(|status| status.name == name && status.running);
        let state = if !is_running {
            "noproc"
        } else if group.leader == Some(member.node) {
            "leader"
        } else {
            "follower"
        };
        let membership = if member.votes { "voter" } else { "promotable" };
        vec![
            json!(name),
            json!(state),
            json!(membership),
            json!((state != "noproc").then_some(group.term)),
        ]
    });
    rows(&columns, members.collect())
}

/// `check_if_metadata_store_is_initialized`, and its variant that `needs_data`. A node answers this
/// command only after it has loaded its metadata.
pub fn check_metadata(node: &Node, needs_data: bool) -> Result {
    let name = node.name();
    if needs_data && node.topology().vhosts().next().is_none() {
        let text = format!("Metadata store on node {name} has no virtual host");
        return Err(failed(&text, json!({"result": "error", "message": text})));
    }
    passed(format!(
        "Metadata store on node {name} has completed its initialization"
    ))
}

/// `has_reached_target_cluster_size`: enough members are running.
pub fn check_target_size(node: &Node) -> Result {
    let (name, nodes) = (node.name(), node.admin().overview().nodes());
    let target = crate::status::target_cluster_size(node).unwrap_or(1);
    let online = nodes.iter().filter(|status| status.running).count();
    if online >= target {
        return passed(format!(
            "Target cluster size has been reached on node {name}"
        ));
    }
    let text = format!(
        "Target cluster size on node {name} has not been reached: {online} of {target} nodes are \
         online"
    );
    let value = json!({"result": "error", "message": text, "online": online, "target": target});
    Err(failed(text, value))
}
