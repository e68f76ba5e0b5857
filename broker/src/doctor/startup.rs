//! The facts about nodes that cannot join their cluster without an operator.

use leveret_cluster::bootstrap::Waiting;
use leveret_doctor::facts::{Facts, StartObstacle};
use leveret_node::Node;

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    let readiness = node.base().readiness();
    facts.wiped_nodes = readiness.wiped_peers();
    if readiness.not_ready_reason().is_none() {
        return;
    }
    facts.start_obstacle = match readiness.bootstrap_wait() {
        Some(Waiting::Unreachable(_) | Waiting::Founder(_)) => None,
        Some(Waiting::Replaced(name)) => Some(StartObstacle::Wiped(name.to_string())),
        Some(Waiting::Stopped(_)) => Some(StartObstacle::Stopped),
        Some(_) => Some(StartObstacle::Mismatch),
        None => {
            matches!(node.formation().refusal(), Ok(Some(_))).then_some(StartObstacle::Mismatch)
        }
    };
}
