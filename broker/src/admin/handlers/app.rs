//! Whether the node serves: `stop_app`, `start_app`, `drain`, `revive`, and who asks whether it does.

use std::time::{Duration, Instant};

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{Node, Presence};
use serde_json::json;

use super::{Result, node as this_node, patience_of};

/// How long clients may take to go, groups to find other leaders, and listeners to open again.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often it is looked.
const LOOK: Duration = Duration::from_millis(20);

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// Waits until `done`; false: it is not.
fn until(done: impl Fn() -> bool) -> bool {
    let end = Instant::now() + PATIENCE;
    while !done() {
        if Instant::now() >= end {
            return false;
        }
        std::thread::sleep(LOOK);
    }
    true
}

fn clients_go(node: &Node) -> Result<()> {
    match until(|| !node.away().is_listening() && node.connections().is_empty()) {
        true => Ok(()),
        false => Err(refused(format!(
            "{} clients are still there",
            node.connections().len()
        ))),
    }
}

/// `drain`: the node may be stopped then.
pub fn drain(node: &Node, request: &Request) -> Result {
    let text = match node.mirror() {
        Some(mirror) => {
            // Who was told that it takes too long does not expect the node to go later.
            let patience = patience_of(request).unwrap_or(2 * PATIENCE);
            mirror.drain(patience.min(2 * PATIENCE)).map_err(refused)?;
            "it serves no clients and leads nothing, and is safe to stop"
        }
        None => {
            node.away().set(Presence::Drained);
            clients_go(node)?;
            "it serves no clients, and is safe to stop"
        }
    };
    let text = format!("Node {} is drained: {text}", node.name());
    Ok(Output::Message(text).into())
}

/// `revive`, `start_app`: it serves again.
pub fn revive(node: &Node) -> Result {
    if let Some(mirror) = node.mirror()
        && mirror.is_drained()
    {
        mirror.revive().map_err(refused)?;
    }
    node.away().set(Presence::Here);
    // A node that hears no majority serves once it does; one that looks for its cluster is waited for.
    let is_away = || {
        let mirror = node.mirror().filter(|_| node.waiting().is_none());
        mirror.is_some_and(|mirror| mirror.minority().is_some())
    };
    match until(|| node.away().is_listening() || is_away()) {
        true => Ok(Output::Done.into()),
        false => Err(refused(match node.waiting() {
            Some(why) => format!("the node does not serve yet: {why}"),
            None => "the node does not listen again yet".to_owned(),
        })),
    }
}

/// `suspend_listeners`: who is connected stays, and nobody else comes.
pub fn suspend(node: &Node) -> Result {
    node.away().suspend(true);
    match until(|| !node.away().is_listening()) {
        true => Ok(Output::Done.into()),
        false => Err(refused("the listeners are still open")),
    }
}

/// `resume_listeners`. A node that serves nobody for another reason goes on so.
pub fn resume(node: &Node) -> Result {
    node.away().suspend(false);
    let serves_nobody = || {
        let mirror = node.mirror();
        let is_away = mirror.is_some_and(|m| m.is_drained() || m.minority().is_some());
        is_away || node.away().presence() != Presence::Here
    };
    match until(|| node.away().is_listening() || serves_nobody()) {
        true => Ok(Output::Done.into()),
        false => Err(refused("the node does not listen again yet")),
    }
}

/// `stop_app`: it is as if stopped, and its process goes on.
pub fn stop(node: &Node) -> Result {
    node.away().set(Presence::Stopped);
    if let Some(mirror) = node.mirror() {
        mirror.stand_down(PATIENCE).map_err(refused)?;
    }
    clients_go(node)?;
    Ok(Output::Done.into())
}

/// `start_app`.
pub fn start(node: &Node) -> Result {
    revive(node)
}

/// It has found its place, hears a majority of its cluster, and nobody has stopped it. RabbitMQ's application stops in a minority
/// (`pause_minority`), so that its health checks fail.
fn runs(node: &Node) -> bool {
    node.waiting().is_none()
        && !node.alarms().minority()
        && node.away().presence() != Presence::Stopped
}

/// `is_running`: the answer is no failure.
pub fn is_running(node: &Node) -> Result {
    let (name, runs) = (node.name(), runs(node));
    let text = match runs {
        true => format!("RabbitMQ on node {name} is fully booted and running"),
        false => format!("RabbitMQ on node {name} is not running or has not fully booted yet"),
    };
    let value = json!({"result": runs, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `is_booting`: the answer is no failure.
pub fn is_booting(node: &Node) -> Result {
    let stopped = node.away().presence() == Presence::Stopped;
    let (name, boots) = (node.name(), node.waiting().is_some() && !stopped);
    let text = match boots {
        true => format!("RabbitMQ on node {name} is booting"),
        false => format!(
            "RabbitMQ on node {name} is fully booted (check with is_running), stopped or has not started booting yet"
        ),
    };
    let value = json!({"result": boots, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `check_running`.
pub fn check_running(node: &Node) -> Result {
    let name = node.name();
    if runs(node) {
        let text = format!("RabbitMQ on node {name} is fully booted and running");
        return Ok(Output::Message(text).into());
    }
    let text = format!(
        "RabbitMQ on node {name} is not running or has not fully booted yet (check with is_booting)"
    );
    let value = json!({"result": "error", "node": name, "message": text});
    Err(refused(text).with_value(value))
}

/// `node_health_check`: it runs, and has no alarms.
pub fn health_check(node: &Node) -> Result {
    check_running(node)?;
    if let Some((name, resource)) = this_node::alarms(node).first() {
        let text = format!("health check failed. Message: {resource} alarm on node {name}");
        return Err(Failure::new(exit::SOFTWARE, text));
    }
    Ok(Output::Message("Health check passed".to_owned()).into())
}

/// `wait`, once its process is there: done when it runs; the client asks again.
pub fn waited_for(node: &Node) -> Result {
    match runs(node) {
        true => Ok(Output::Done.into()),
        false => Err(Failure::new(exit::TEMPORARY, "the node does not run yet")),
    }
}
