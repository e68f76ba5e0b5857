//! Adds the disk counters and the settings to the reports of nodes.

use leveret_config::Protocol;
use leveret_host::{Activity, threads};
use leveret_node::Node;
use leveret_node::query::Form;
use leveret_stats::NodeReport;

use crate::status::{queries, report};

leveret_node::queries! {
    /// The node's report, with what [`add`] gives.
    pub(crate) struct WholeNode { is_full: bool }
    fn answer(&self, node: &Node) -> Option<NodeReport> {
        Some(whole(node, self.is_full))
    }
}

/// The reports of all nodes, with what [`add`] gives.
pub(crate) fn nodes(node: &Node, is_full: bool) -> Vec<NodeReport> {
    match node.nodes().form() {
        Form::Named => queries::with_absent_nodes(node, node.ask_all(&WholeNode { is_full })),
        Form::Version10 => super::version_10::nodes(node, is_full),
    }
}

/// This node's report, with what [`add`] gives.
pub(crate) fn whole(node: &Node, is_full: bool) -> NodeReport {
    let mut report = report::own(node);
    add(node, &mut report, is_full);
    report
}

/// A report with only what [`add`] gives.
pub(crate) fn own(node: &Node, is_full: bool) -> NodeReport {
    let mut report = NodeReport::default();
    add(node, &mut report, is_full);
    report
}

/// Adds this node's disk counters to a report, and its settings if `is_full`.
pub(super) fn add(node: &Node, report: &mut NodeReport, is_full: bool) {
    (report.disk_reads, report.disk_writes) = node.queue_reports().disk_messages();
    let syncs = node.store().journal().stats().sync_us;
    (report.syncs, report.sync_us) = (syncs.count(), syncs.sum);
    if !is_full {
        return;
    }
    let config = node.config();
    report.run_queue = runnable_threads();
    report.silence_ms = config.cluster.silence_ms;
    report.log_files = super::diagnostics::log_destinations(node);
    let plugins = super::plugins::enabled(node).into_iter();
    report.plugins = plugins.map(str::to_owned).collect();
    let anonymous = config.protocols.anonymous_login(Protocol::Amqp);
    let mechanisms = config
        .access
        .mechanisms
        .iter()
        .map(|mechanism| mechanism.name());
    let mechanisms = mechanisms.chain(anonymous.map(|_| "ANONYMOUS"));
    report.mechanisms = mechanisms.map(str::to_owned).collect();
    report.tags = config.node.tags.to_pairs().into_iter().collect();
    report.cluster_tags = config.cluster.tags.to_pairs().into_iter().collect();
    report.path_prefix.clone_from(&config.management.path);
    let (view, own_id) = (node.admin().overview(), node.admin().peers().own_id());
    let peers = view.nodes().into_iter();
    let peers =
        peers.filter(|peer| own_id.is_some_and(|own| own != peer.id) && view.is_reachable(peer.id));
    let address = |id| {
        node.topology()
            .node(id)?
            .address
            .split_once('@')?
            .1
            .parse()
            .ok()
    };
    report.links = peers.map(|peer| (peer.name, address(peer.id))).collect();
}

/// The threads of this process that run or wait for a processor, apart from the caller.
fn runnable_threads() -> u64 {
    // Reports travel between nodes, so the real process's figures would change a seed's trace.
    if leveret_host::is_simulated() {
        return 0;
    }
    let threads = threads().unwrap_or_default().into_iter().flatten();
    let runnable = threads.filter(|thread| thread.activity == Activity::Running);
    (runnable.count() as u64).saturating_sub(1)
}
