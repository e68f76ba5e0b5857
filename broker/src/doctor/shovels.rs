//! Gathers the shovels that have failed, or hold messages back.

use leveret_doctor::facts::Facts;
use leveret_node::Node;
use leveret_stats::ShovelReport;

use crate::status::query;

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    for shovel in node.ask_all(&query::Shovels).concat() {
        let waiting = figure(&shovel, "pending");
        if shovel.state == "terminated" {
            facts
                .failed_shovels
                .push((shovel.vhost, shovel.name, shovel.reason));
        } else if waiting > 0 && !shovel.reason.is_empty() {
            facts
                .blocked_shovels
                .push((shovel.vhost, shovel.name, shovel.reason, waiting));
        }
    }
}

fn figure(shovel: &ShovelReport, name: &str) -> u64 {
    let found = shovel.ends.iter().find(|(key, _)| key == name);
    found.and_then(|(_, count)| count.parse().ok()).unwrap_or(0)
}
