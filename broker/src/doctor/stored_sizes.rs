//! Finds the size limits that will count whole messages once the upgrade is finalized.

use std::collections::BTreeMap;

use leveret_doctor::facts::{Facts, TighteningLimit};
use leveret_management::Reach;
use leveret_node::Node;
use leveret_topology::{QueueType, Topology};

use crate::status::details;

/// The limits of the virtual hosts by name, and those of the streams by id.
fn limits(
    topology: &Topology,
) -> (
    BTreeMap<String, TighteningLimit>,
    BTreeMap<u64, TighteningLimit>,
) {
    let limit = |vhost: &str, stream: Option<&str>, max_bytes| TighteningLimit {
        vhost: vhost.to_owned(),
        stream: stream.map(str::to_owned),
        max_bytes,
        body_bytes: 0,
        overhead_bytes: 0,
    };
    let (mut vhosts, mut streams) = (BTreeMap::new(), BTreeMap::new());
    for vhost in topology.vhosts() {
        if let Some(max_bytes) = vhost.limits().max_bytes() {
            let name = vhost.name();
            vhosts.insert(name.to_string(), limit(name, None, max_bytes));
        }
    }
    for queue in topology.queues() {
        if let (QueueType::Stream, Some(max_bytes)) = (queue.kind, queue.settings.max_length_bytes)
        {
            streams.insert(
                queue.id.0,
                limit(&queue.vhost, Some(&queue.name), max_bytes),
            );
        }
    }
    (vhosts, streams)
}

pub(super) fn gather(node: &Node, facts: &mut Facts) {
    if node.bodies().counts_overhead() || facts.not_started.is_some() {
        return;
    }
    let (mut vhosts, mut streams) = limits(&node.topology());
    if vhosts.is_empty() && streams.is_empty() {
        return;
    }
    let details = details::queues(node, Reach::Everywhere, None);
    for queue in &facts.queues {
        let sample = details
            .get(&queue.id)
            .and_then(|details| details.sample_overhead());
        let Some((overhead, now)) = sample.zip(queue.now) else {
            continue;
        };
        let limits = [vhosts.get_mut(&queue.vhost), streams.get_mut(&queue.id)];
        for limit in limits.into_iter().flatten() {
            limit.body_bytes += queue.ready_bytes + queue.unacked_bytes;
            limit.overhead_bytes += (now.ready + now.unacked) * u64::from(overhead);
        }
    }
    facts.tightening_limits = vhosts.into_values().chain(streams.into_values()).collect();
}
