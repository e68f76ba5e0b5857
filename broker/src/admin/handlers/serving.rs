//! `drain`, `prepare_stop`, and the commands that query the serving state.

use std::collections::BTreeSet;

use leveret_bytes::NodeId;
use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{DryRun, Node, Presence, StopClearance, name_queues};
use serde_json::json;

use super::{Result, failure, node as this_node, reply_timeout};

/// `drain`: on success the node is safe to stop. Names the queues that need it nevertheless.
pub fn drain(node: &Node, request: &Request) -> Result {
    // Give up before the client does: after a timeout the operator does not expect a late drain.
    node.admin()
        .drain(reply_timeout(request))
        .map_err(failure)?;
    let own_id = node.admin().peers().own_id();
    let text = match own_id.map(|id| unreplicated_queues(node, id)) {
        Some(queues) if !queues.is_empty() => format!(
            "it serves no clients, and is safe to stop, but these queues have their only replica \
             on it and are unavailable while it is stopped:{queues}"
        ),
        Some(_) => "it serves no clients and leads nothing, and is safe to stop".to_owned(),
        None => match queues_in_memory(node).as_str() {
            "" => "it serves no clients, and is safe to stop".to_owned(),
            queues => format!(
                "it serves no clients, but a stop loses the messages that these queues have only \
                 in memory:{queues}"
            ),
        },
    };
    let text = format!("Node {} is drained: {text}", node.name());
    Ok(Output::Message(text).into())
}

/// `prepare_stop`: one attempt. The client polls, so every failure is temporary: after any other,
/// a stop hook would end and its supervisor would stop the node.
pub fn prepare_stop(node: &Node) -> Result {
    let clearance = node
        .admin()
        .prepare_stop()
        .map_err(|error| Failure::new(exit::TEMPORARY, error.to_string()))?;
    let why = match clearance {
        StopClearance::Drained => {
            "it is drained, and every queue with three or more replicas keeps its majority"
        }
        StopClearance::NoMember => "it is not part of a running cluster",
        StopClearance::Starting => "it is starting, and the other nodes do not need it",
        StopClearance::NoMajority => "it has already lost its majority",
        StopClearance::AllStopping => "all running nodes of the cluster are stopping",
    };
    Ok(Output::Message(format!("Node {} can stop: {why}", node.name())).into())
}

/// Lists the queues of a standalone node that a stop would take messages from.
fn queues_in_memory(node: &Node) -> String {
    let losses = DryRun(node.admin()).stop();
    let ids = BTreeSet::from_iter(losses.iter().map(|loss| loss.queue.id.0));
    name_queues(&node.topology(), |queue| ids.contains(&queue.id.0))
}

/// Lists the queues whose only replica is on the node `id`, or is moving to or from it.
fn unreplicated_queues(node: &Node, id: NodeId) -> String {
    let topology = node.topology();
    name_queues(&topology, |queue| {
        let placed = topology.placed_group(queue.group);
        let held = placed.filter(|placed| placed.replica(id).is_some());
        // An exclusive queue is deleted with its connection, which the drain has closed.
        queue.exclusive_owner.is_none_or(|owner| owner.node() != id)
            && held.is_some_and(|placed| placed.replicas_wanted() == 1 || placed.voters().eq([id]))
    })
}

/// Whether the node has started and is not stopped.
fn has_started(node: &Node) -> bool {
    node.base().readiness().not_ready_reason().is_none()
        && node.serving_state().presence() != Presence::Stopped
}

/// Whether the node also reaches a majority. Under `pause_minority` RabbitMQ stops its application
/// in a minority, so its health checks fail there too.
fn is_up(node: &Node) -> bool {
    has_started(node) && !node.alarms().minority()
}

/// `is_running`: succeeds whatever the answer is.
pub fn is_running(node: &Node) -> Result {
    let (name, is_up) = (node.name(), is_up(node));
    let text = if is_up {
        format!("RabbitMQ on node {name} is fully booted and running")
    } else {
        format!("RabbitMQ on node {name} is not running or has not fully booted yet")
    };
    let value = json!({"result": is_up, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `is_booting`: succeeds whatever the answer is.
pub fn is_booting(node: &Node) -> Result {
    let stopped = node.serving_state().presence() == Presence::Stopped;
    let (name, booting) = (
        node.name(),
        node.base().readiness().not_ready_reason().is_some() && !stopped,
    );
    let text = if booting {
        format!("RabbitMQ on node {name} is booting")
    } else {
        format!(
            "RabbitMQ on node {name} is fully booted (check with is_running), stopped or has not started booting yet"
        )
    };
    let value = json!({"result": booting, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `check_running`. It passes in a minority, because Helm charts use it as their liveness probe, and
/// a restart brings no majority back.
pub fn check_running(node: &Node) -> Result {
    let name = node.name();
    if has_started(node) {
        let text = format!("RabbitMQ on node {name} is fully booted and running");
        return Ok(Output::Message(text).into());
    }
    let text = format!(
        "RabbitMQ on node {name} is not running or has not fully booted yet (check with is_booting)"
    );
    let value = json!({"result": "error", "node": name, "message": text});
    Err(Failure::new(exit::UNAVAILABLE, text).with_value(value))
}

/// Fails unless the node has started and reaches a majority.
fn require_majority(node: &Node) -> std::result::Result<(), Failure> {
    check_running(node)?;
    if node.alarms().minority() {
        return Err(not_ready(node, "cannot reach a majority of its cluster"));
    }
    Ok(())
}

fn not_ready(node: &Node, why: &str) -> Failure {
    let name = node.name();
    let text = format!("node {name} serves no clients: it {why}");
    let value = json!({"result": "error", "node": name, "message": text});
    Failure::new(exit::UNAVAILABLE, text).with_value(value)
}

/// `check_readiness`. It passes during an alarm, so that consumers can connect.
pub fn check_readiness(node: &Node) -> Result {
    require_majority(node)?;
    if node.serving_state().presence() == Presence::Drained {
        return Err(not_ready(node, "is drained"));
    }
    if leveret_node::backup::awaits_restore(node.base()) {
        return Err(not_ready(node, "awaits a restore"));
    }
    Ok(Output::Message(format!("Node {} serves clients", node.name())).into())
}

/// `node_health_check`: passes if the node reaches a majority and there are no alarms.
pub fn health_check(node: &Node) -> Result {
    require_majority(node)?;
    if let Some((name, resource)) = this_node::alarms(node).first() {
        let text = format!("health check failed. Message: {resource} alarm on node {name}");
        return Err(Failure::new(exit::SOFTWARE, text));
    }
    Ok(Output::Message("Health check passed".to_owned()).into())
}

/// `wait`: succeeds once the node is running. The client polls.
pub fn wait(node: &Node) -> Result {
    if is_up(node) {
        Ok(Output::Done.into())
    } else {
        Err(Failure::new(exit::TEMPORARY, "the node does not run yet"))
    }
}
