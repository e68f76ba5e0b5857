//! Collects the publishers and consumers of the stream protocol, here and from the peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use leveret_cluster::internal::ClusterFeature;
use leveret_config::internal::StreamSettings;
use leveret_management::Reach;
use leveret_node::Node;
use leveret_node::internal::StreamClients;
use leveret_node::internal::streams::{StreamAdmin, StreamStats};
use leveret_stats::internal::{
    StreamConsumerReport, StreamExtent, StreamPublisherReport, StreamTrackingReport,
};
use leveret_topology::{QueueId, QueueInfo};

use super::queries::gather;
use super::query::StatusQuery;

/// The time that a listing or a scrape waits for the streams' leaders. A lag is unknown after it.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's part.
pub(crate) fn own(node: &Node) -> StreamClients<'_> {
    StreamClients {
        connections: node.connections(),
        node: node.name(),
    }
}

/// Peers have no stream clients before the finalize, and may not know the queries.
fn useful(node: &Node, reach: Reach) -> Reach {
    match ClusterFeature::StreamProtocol.is_on(node.base()) {
        true => reach,
        false => Reach::Here,
    }
}

/// The publishers, in the same order on every node.
pub(crate) fn publishers(node: &Node, reach: Reach) -> Vec<StreamPublisherReport> {
    let mut all = gather(
        node,
        useful(node, reach),
        &StatusQuery::StreamPublishers,
        own(node).publishers(),
    );
    all.sort_by_key(|publisher| publisher.endpoint.connection);
    all
}

/// The consumers without their lag, in the same order on every node.
pub(crate) fn consumers(node: &Node, reach: Reach) -> Vec<StreamConsumerReport> {
    let mut all = gather(
        node,
        useful(node, reach),
        &StatusQuery::StreamConsumers,
        own(node).consumers(),
    );
    all.sort_by_key(|consumer| consumer.endpoint.connection);
    all
}

fn extent(stats: StreamStats) -> StreamExtent {
    StreamExtent {
        // The next offset can be far ahead of the last message.
        end: stats.last.map_or(stats.next, |last| last + 1),
        messages: stats.messages,
    }
}

/// The offset of a stream's last committed message, or -1 if it has none. Returns `None` for
/// another type of queue, and if the leader does not answer.
pub(crate) fn last_offset(node: &Node, queue: Arc<QueueInfo>) -> Option<i64> {
    if queue.kind != leveret_topology::QueueType::Stream {
        return None;
    }
    let stats = StreamAdmin::stats_of(node.queues(), &[queue], LEADERS_TIMEOUT).pop()??;
    Some(stats.last.map_or(-1, u64::cast_signed))
}

/// Asks the streams' leaders for their ends, and gives each consumer its lag.
pub(crate) fn with_lag(
    node: &Node,
    mut consumers: Vec<StreamConsumerReport>,
) -> Vec<StreamConsumerReport> {
    let ids = BTreeSet::from_iter(consumers.iter().map(|consumer| consumer.endpoint.stream_id));
    let find = |id| node.topology().queue_by_id(QueueId(id)).cloned();
    let streams = Vec::from_iter(ids.into_iter().filter_map(find));
    let stats = StreamAdmin::stats_of(node.queues(), &streams, LEADERS_TIMEOUT);
    let answered = streams
        .iter()
        .zip(stats)
        .filter_map(|(stream, stats)| Some((stream.id.0, extent(stats?))));
    let extents = BTreeMap::from_iter(answered);
    for consumer in &mut consumers {
        if !consumer.is_active {
            consumer.lag = Some(0);
        } else if let Some(extent) = extents.get(&consumer.endpoint.stream_id) {
            // A consumer to which no message has come waits at the end.
            consumer.lag = Some(extent.lag(*consumer.next_offset.get_or_insert(extent.end)));
        }
    }
    consumers
}

/// The value of `stream.max_super_stream_partitions`.
pub(crate) fn partitions_max(node: &Node) -> usize {
    StreamSettings::of(&node.configuration().protocols).partitions_max
}

/// A stream's stored offsets and publisher sequences, or `None` if it has no leader.
pub(crate) fn tracking(node: &Node, stream: &QueueInfo) -> Option<StreamTrackingReport> {
    let tracking = StreamAdmin::new(node.queues(), stream).tracking().ok()?;
    Some(StreamTrackingReport {
        offsets: tracking.offsets.into_iter().collect(),
        writers: tracking.sequences.into_iter().collect(),
    })
}

/// The offsets that a stream has, or `None` if it has no leader.
pub(crate) fn extent_of(node: &Node, stream: &QueueInfo) -> Option<StreamExtent> {
    let stats = StreamAdmin::new(node.queues(), stream).stats();
    stats.ok().map(extent)
}
