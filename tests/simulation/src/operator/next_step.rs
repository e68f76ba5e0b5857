//! Stops a node as soon as a command calls that safe, and checks that no queue loses its majority.

use serde_json::Value;

use super::commands::{ctl, report};
use crate::checks::{Check, ledger};
use crate::world::{DisturbanceKind, NodeIndex, World};

/// The time in which each group must commit without the stopped node.
const COMMIT_TIMEOUT_S: &str = "20";

/// Runs a command on `via`, and restarts `node` if the command allows that. Returns whether it did.
pub(crate) async fn restart_if_safe(
    world: &World,
    (via, words): (NodeIndex, &[&str]),
    node: NodeIndex,
) -> bool {
    let name = world.name(node);
    let Ok(listed) = ctl(world, via, &["list_queues", "name", "members"]).await else {
        return false;
    };
    let asked_ms = world.now_ms();
    let answer = match ctl(world, via, words).await {
        Ok(answer) if !answer.contains(&format!("Do not stop {name}:")) => answer,
        _ => return false,
    };
    let _outage = world.terminate(node).await;
    let mut others = world.members().into_iter();
    let Some(witness) = others.find(|other| world.is_listening(*other)) else {
        return true;
    };
    // The comparison commits an entry in every group.
    let comparison = ["check_mirrors", "--timeout", COMMIT_TIMEOUT_S];
    let comparison = report(world, witness, &comparison).await;
    let is_covered = |queue: &str| {
        let mut rows = listed.lines().filter_map(|row| row.split_once('\t'));
        // The answer does not cover a later queue, even if it has the name of a listed one.
        let is_new = ledger::with(|ledger| ledger.last_declared_ms(queue)) > Some(asked_ms);
        // `drain` names the queues that it does not protect.
        !is_new
            && !answer.contains(&format!("queue '{queue}'"))
            && rows.any(|(listed, members)| listed == queue && members.contains(&name))
    };
    if !has_further_fault(world, node, asked_ms) && !answer.trim_end().ends_with(" more") {
        let mut stalled = stalled_queues(&comparison, &name);
        stalled.retain(|queue| is_covered(queue));
        world.reached(&format!("operation: stop after {}", words[0]));
        Check::SafeToStop.enforce(stalled.is_empty(), || {
            format!("n{node} after {}: {stalled:?}", words[0])
        });
    }
    true
}

/// Whether a fault was active after `asked_ms`. A node that was down by then does not count,
/// because the answer must allow for it.
fn has_further_fault(world: &World, stopped: NodeIndex, asked_ms: u64) -> bool {
    world.disturbances().iter().any(|fault| match fault.kind {
        DisturbanceKind::Other => fault.until_ms > asked_ms,
        DisturbanceKind::Exit | DisturbanceKind::Planned => {
            fault.node != Some(stopped) && fault.from_ms >= asked_ms
        }
        DisturbanceKind::ClientLink => false,
    })
}

/// The queues in the groups of the node `stopped` in which no replica has applied the comparison.
fn stalled_queues<'a>(comparison: &'a Value, stopped: &str) -> Vec<&'a str> {
    let items = |list: &'a Value| list.as_array().into_iter().flatten();
    let is_stalled = |id: &Value| {
        items(&comparison["groups"]).any(|group| {
            group["group"] == *id
                && items(&group["members"]).any(|member| member["node"] == stopped)
                && items(&group["members"]).all(|member| member["state"] != "seen")
        })
    };
    items(&comparison["queues"])
        .filter(|queue| queue["virtual_host"] == "/" && is_stalled(&queue["group"]))
        .filter_map(|queue| queue["name"].as_str())
        .collect()
}
