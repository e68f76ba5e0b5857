//! Commands that change or query the serving state: `stop_app`, `start_app`, `drain`, `revive`,
//! `is_running` and related ones.

use std::time::Duration;

use leveret_ctl::protocol::{Failure, Output, Request, exit};
use leveret_node::{Node, Presence};
use serde_json::json;

use super::{Result, node as this_node, reply_timeout};

/// Timeout for clients to disconnect, leadership to move, or listeners to reopen.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between checks of the awaited condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

fn refused(reason: impl AsRef<str>) -> Failure {
    Failure::new(exit::UNAVAILABLE, reason)
}

/// Polls until `done` holds. Returns false on timeout.
fn wait_until(done: impl Fn() -> bool) -> bool {
    let end = leveret_host::now() + TIMEOUT;
    while !done() {
        if leveret_host::now() >= end {
            return false;
        }
        leveret_host::thread::sleep(POLL_INTERVAL);
    }
    true
}

fn await_disconnects(node: &Node) -> Result<()> {
    match wait_until(|| !node.serving_state().is_listening() && node.connections().is_empty()) {
        true => Ok(()),
        false => Err(refused(format!(
            "{} clients are still connected. Run the command again",
            node.connections().len()
        ))),
    }
}

/// `drain`: on success the node is safe to stop.
pub fn drain(node: &Node, request: &Request) -> Result {
    let text = match node.cluster() {
        Some(mirror) => {
            // Give up before the client does: after a timeout the operator does not expect a late
            // drain.
            let timeout = reply_timeout(request).unwrap_or(2 * TIMEOUT);
            mirror.drain(timeout.min(2 * TIMEOUT)).map_err(refused)?;
            "it serves no clients and leads nothing, and is safe to stop"
        }
        None => {
            node.serving_state().set(Presence::Drained);
            await_disconnects(node)?;
            "it serves no clients, and is safe to stop"
        }
    };
    let text = format!("Node {} is drained: {text}", node.name());
    Ok(Output::Message(text).into())
}

/// `revive` and `start_app`: the node serves clients again.
pub fn revive(node: &Node) -> Result {
    if let Some(mirror) = node.cluster()
        && mirror.is_drained()
    {
        mirror.revive().map_err(refused)?;
    }
    node.serving_state().set(Presence::Here);
    // Do not wait for a node in a minority: it serves once it reaches a majority. Do wait for a
    // node that is still looking for its cluster.
    let is_unavailable = || {
        let mirror = node.cluster().filter(|_| node.not_ready_reason().is_none());
        mirror.is_some_and(|mirror| mirror.missing_majority().is_some())
    };
    match wait_until(|| node.serving_state().is_listening() || is_unavailable()) {
        true => Ok(Output::Done.into()),
        false => Err(refused(match node.not_ready_reason() {
            Some(why) => format!("the node does not serve yet: {why}"),
            None => "the node has not reopened its listeners yet; its log says why".to_owned(),
        })),
    }
}

/// `suspend_listeners`: refuses new connections and keeps the open ones.
pub fn suspend(node: &Node) -> Result {
    node.serving_state().suspend(true);
    match wait_until(|| !node.serving_state().is_listening()) {
        true => Ok(Output::Done.into()),
        false => Err(refused("the listeners are still open")),
    }
}

/// `resume_listeners`. A node that is drained, stopped or in a minority still does not listen.
pub fn resume(node: &Node) -> Result {
    node.serving_state().suspend(false);
    let stays_closed = || {
        let mirror = node.cluster();
        let is_unavailable =
            mirror.is_some_and(|m| m.is_drained() || m.missing_majority().is_some());
        is_unavailable || node.serving_state().presence() != Presence::Here
    };
    match wait_until(|| node.serving_state().is_listening() || stays_closed()) {
        true => Ok(Output::Done.into()),
        false => Err(refused(
            "the node has not reopened its listeners yet; its log says why",
        )),
    }
}

/// `stop_app`: disconnects clients and gives up leadership, but keeps the process running.
pub fn stop(node: &Node) -> Result {
    node.serving_state().set(Presence::Stopped);
    if let Some(mirror) = node.cluster() {
        mirror.drain_keeping_votes(TIMEOUT).map_err(refused)?;
    }
    await_disconnects(node)?;
    Ok(Output::Done.into())
}

/// `start_app`.
pub fn start(node: &Node) -> Result {
    revive(node)
}

/// Whether the node has started, reaches a majority and is not stopped. Under `pause_minority`
/// RabbitMQ stops its application in a minority, so its health checks fail there too.
fn is_up(node: &Node) -> bool {
    node.not_ready_reason().is_none()
        && !node.alarms().minority()
        && node.serving_state().presence() != Presence::Stopped
}

/// `is_running`: succeeds whatever the answer is.
pub fn is_running(node: &Node) -> Result {
    let (name, is_up) = (node.name(), is_up(node));
    let text = match is_up {
        true => format!("RabbitMQ on node {name} is fully booted and running"),
        false => format!("RabbitMQ on node {name} is not running or has not fully booted yet"),
    };
    let value = json!({"result": is_up, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `is_booting`: succeeds whatever the answer is.
pub fn is_booting(node: &Node) -> Result {
    let stopped = node.serving_state().presence() == Presence::Stopped;
    let (name, booting) = (node.name(), node.not_ready_reason().is_some() && !stopped);
    let text = match booting {
        true => format!("RabbitMQ on node {name} is booting"),
        false => format!(
            "RabbitMQ on node {name} is fully booted (check with is_running), stopped or has not started booting yet"
        ),
    };
    let value = json!({"result": booting, "message": text});
    let text = format!("{text}\n");
    Ok(Output::Report { text, value }.into())
}

/// `check_running`.
pub fn check_running(node: &Node) -> Result {
    let name = node.name();
    if is_up(node) {
        let text = format!("RabbitMQ on node {name} is fully booted and running");
        return Ok(Output::Message(text).into());
    }
    let text = format!(
        "RabbitMQ on node {name} is not running or has not fully booted yet (check with is_booting)"
    );
    let value = json!({"result": "error", "node": name, "message": text});
    Err(refused(text).with_value(value))
}

/// `node_health_check`: passes if the node is running and there are no alarms.
pub fn health_check(node: &Node) -> Result {
    check_running(node)?;
    if let Some((name, resource)) = this_node::alarms(node).first() {
        let text = format!("health check failed. Message: {resource} alarm on node {name}");
        return Err(Failure::new(exit::SOFTWARE, text));
    }
    Ok(Output::Message("Health check passed".to_owned()).into())
}

/// `wait`: succeeds once the node is running. The client polls.
pub fn wait(node: &Node) -> Result {
    match is_up(node) {
        true => Ok(Output::Done.into()),
        false => Err(Failure::new(exit::TEMPORARY, "the node does not run yet")),
    }
}
