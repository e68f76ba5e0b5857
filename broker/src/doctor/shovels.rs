//! Gathers the shovels that have failed, hold messages back or drop them.

use leveret_bytes::ClusterFeature;
use leveret_doctor::facts::Facts;
use leveret_node::Node;
use leveret_shovel::definition::Definition;
use leveret_stats::ShovelReport;

use crate::shovels::{COMPONENT, configured};
use crate::status::query;

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    let is_finalized = ClusterFeature::KeptByShovels.is_on(node.base());
    for shovel in node.ask_all(&query::Shovels).concat() {
        if !is_finalized
            && definition(node, &shovel).is_some_and(|found| found.drops_until_finalize())
        {
            let dropped = figure(&shovel, "messages_dropped");
            facts
                .dropping_shovels
                .push((shovel.vhost.clone(), shovel.name.clone(), dropped));
        }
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

/// The shovel's parameter, or its entry in this node's configuration.
fn definition(node: &Node, ShovelReport { vhost, name, .. }: &ShovelReport) -> Option<Definition> {
    if vhost.is_empty() {
        let mut all = node.config().shovels.static_terms.iter();
        let (_, term) = all.find(|(known, _)| known.as_str() == name.as_str())?;
        return configured::parse(name, term).ok();
    }
    let topology = node.topology();
    let value = topology.vhost(vhost)?.parameter(COMPONENT, name)?;
    Definition::parse(vhost, name, value).ok()
}
