//! Refuses the commands that a node cannot run while it starts.

use leveret_ctl::commands::{Property, describe};
use leveret_ctl::protocol::{FOUNDERS_MISSING, Failure, Request, exit};
use leveret_node::Node;

pub(super) fn check(node: &Node, request: &Request) -> Result<(), Failure> {
    let (command, readiness) = (describe(&request.verb), node.base().readiness());
    let is_allowed = command.is(Property::WhileStarting)
        || command.is(Property::WhileWaitingForPeers) && node.admin().peers().own_id().is_some();
    let Some(why) = readiness.not_ready_reason().filter(|_| !is_allowed) else {
        return Ok(());
    };
    let text = format!("node {} does not serve yet: {why}", node.name());
    Err(match command.name() {
        // The client repeats this command only after a temporary failure.
        "await_online_nodes" => Failure::new(exit::TEMPORARY, text),
        "wait" if readiness.awaits_initial_members() => {
            let value = serde_json::json!({ FOUNDERS_MISSING: why });
            Failure::new(exit::UNAVAILABLE, text).with_value(value)
        }
        _ => Failure::new(exit::UNAVAILABLE, text),
    })
}
