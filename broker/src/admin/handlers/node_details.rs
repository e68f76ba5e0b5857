//! Collects the details of nodes, here and from the peers.

use std::collections::BTreeMap;

use leveret_config::Protocol;
use leveret_host::{Activity, threads};
use leveret_node::Node;
use leveret_stats::NodeDetails;

use crate::status::queries::ask_all;
use crate::status::query::StatusQuery;

/// The details of each node that answers, by name.
pub(crate) fn nodes(node: &Node, is_full: bool) -> BTreeMap<String, NodeDetails> {
    let own = std::iter::once((node.name().to_owned(), own(node, is_full)));
    let others = ask_all::<(String, NodeDetails)>(node, &StatusQuery::NodeDetails { is_full });
    own.chain(others.into_iter().map(|(_, named)| named))
        .collect()
}

/// This node's details. Without `is_full` they have only the counters.
pub(crate) fn own(node: &Node, is_full: bool) -> NodeDetails {
    let (mut details, config) = (NodeDetails::default(), node.configuration());
    (details.disk_reads, details.disk_writes) = node.queue_reports().disk_messages();
    let syncs = node.store().journal().stats().sync_us;
    (details.syncs, details.sync_us) = (syncs.count(), syncs.sum);
    if !is_full {
        return details;
    }
    details.run_queue = runnable_threads();
    details.silence_ms = config.cluster.silence_ms;
    details.log_files = super::diagnostics::log_destinations(node);
    let plugins = super::plugins::enabled(node).into_iter();
    details.plugins = plugins.map(str::to_owned).collect();
    let anonymous = node.sessions().protocols().anonymous_login(Protocol::Amqp);
    let mechanisms = config
        .access
        .mechanisms
        .iter()
        .map(|mechanism| mechanism.name());
    let mechanisms = mechanisms.chain(anonymous.map(|_| "ANONYMOUS"));
    details.mechanisms = mechanisms.map(str::to_owned).collect();
    details.tags = config.node.tags.to_pairs().into_iter().collect();
    details.cluster_tags = config.cluster.tags.to_pairs().into_iter().collect();
    details.path_prefix.clone_from(&config.management.path);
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
    details.links = peers.map(|peer| (peer.name, address(peer.id))).collect();
    details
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
