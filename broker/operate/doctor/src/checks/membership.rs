//! Findings about a cluster's size, and about nodes that cannot join it without an operator.

use crate::diagnosis::Severity::{Serious, Warning};
use crate::diagnosis::{Finding, Kind};
use crate::facts::{Facts, Presence, StartObstacle};
use crate::shell::ctl;

const REMOUNT: &str = "If its old data directory still exists, restart it with that.";

/// The advice for a node that lacks its peers.
pub(super) fn peers_advice(facts: &Facts) -> &'static str {
    let mut services = facts.services.values();
    if !facts.wiped_nodes.is_empty() {
        "Follow the advice for the nodes that have lost their data, and start those that are down."
    } else if services.any(|service| !service.rejected_peers.is_empty()) {
        "First follow the advice for the nodes whose handshakes fail."
    } else if !facts.starting_nodes.is_empty() {
        "Wait for the nodes that are starting, and start those that are down."
    } else {
        "Start the nodes that are down, or repair the network between the nodes."
    }
}

pub(super) fn not_started(facts: &Facts) -> Option<Finding> {
    let subject = "This node".to_owned();
    let finding = Finding::new(Kind::NotStarted, Serious, subject, "serves no clients yet")
        .because(format!("Reason: {}.", facts.not_started.as_ref()?));
    let wait = ctl("await_startup", None, &[]);
    Some(match &facts.start_obstacle {
        None => finding.fix(peers_advice(facts), wait),
        Some(StartObstacle::Wiped(name)) => {
            let forget = ctl("forget_cluster_node", None, &[name]).unwrap_or_default();
            let advice = format!(
                "{REMOUNT} Otherwise run `{forget}` on another node. This node then joins as a \
                 new member."
            );
            finding.fix(advice, wait)
        }
        Some(StartObstacle::Stopped) => finding.fix(
            "An operator has run stop_app. This command lets the node join its cluster.",
            ctl("start_app", None, &[]),
        ),
        Some(StartObstacle::Mismatch) => {
            let advice = "Take the steps that the reason names. If it names none, compare the node \
                          names, the lists of nodes and the releases of all nodes.";
            finding.fix(advice, ctl("environment", None, &[]))
        }
    })
}

pub(super) fn wiped(facts: &Facts, name: &str) -> Finding {
    let predicate = "has lost its data and cannot rejoin by itself";
    let mut finding = Finding::new(Kind::NodeDown, Serious, format!("Node {name}"), predicate)
        .because("It runs with another data directory than the cluster knows.".to_owned());
    finding.node = Some(name.to_owned());
    let status = ctl("cluster_status", None, &[]);
    // A node that is starting may not know its peers from the metadata yet.
    let (members, lost) = (facts.nodes.len(), facts.wiped_nodes.len());
    if members > 1 && lost * 2 >= members {
        let advice = format!(
            "{REMOUNT} Otherwise too few nodes have data to form a majority. Run \
             force_standalone_boot on the node with the longest logs, first with --dry-run, and \
             let the others join it."
        );
        return finding.fix(advice, status);
    }
    let running = facts
        .nodes
        .iter()
        .filter(|node| node.presence == Presence::Running);
    let first = if running.count() * 2 > members {
        ""
    } else {
        "start a majority of the nodes, and "
    };
    let advice = format!(
        "{REMOUNT} Otherwise {first}run forget_cluster_node. It then joins as a new member."
    );
    finding.fix(advice, status).or_destroy(
        "discards the node's old membership, and the messages that only that node had",
        ctl("forget_cluster_node", None, &[name]),
    )
}

pub(super) fn two_nodes(facts: &Facts) -> Option<Finding> {
    let evidence =
        "A majority of two is both nodes, so the failure or restart of either stops the cluster.";
    // No node can join while one of the two is missing.
    let is_whole = facts
        .nodes
        .iter()
        .all(|node| node.presence == Presence::Running);
    (facts.nodes.len() == 2 && is_whole).then(|| {
        Finding::new(
            Kind::TwoNodes,
            Warning,
            "The cluster".to_owned(),
            "has only two nodes",
        )
        .because(evidence.to_owned())
        .fix("Add a third node.", ctl("cluster_status", None, &[]))
    })
}
