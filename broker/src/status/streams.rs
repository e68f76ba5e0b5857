//! Collects the publishers and consumers of the stream protocol, here and from the peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_bytes::QueueId;
use leveret_management::Reach;
use leveret_node::streams::StreamAdmin;
use leveret_node::{Node, StreamClients};
use leveret_stats::{StreamConsumerReport, StreamPublisherReport, StreamTrackingReport};
use leveret_topology::QueueInfo;

use super::queries::rows;
use super::query::{StreamConsumers, StreamPublishers};

/// The time that a listing or a scrape waits for the streams' leaders. A lag is unknown after it.
const LEADERS_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's part.
pub(crate) fn own(node: &Node) -> StreamClients<'_> {
    StreamClients {
        connections: node.connections(),
        node: node.name(),
    }
}

/// The publishers, in the same order on every node.
pub(crate) fn publishers(node: &Node, reach: Reach) -> Vec<StreamPublisherReport> {
    let mut all = rows(node, reach, &StreamPublishers);
    all.sort_by_key(|publisher| publisher.endpoint.connection);
    all
}

/// The consumers without their lag, in the same order on every node.
pub(crate) fn consumers(node: &Node, reach: Reach) -> Vec<StreamConsumerReport> {
    let mut all = rows(node, reach, &StreamConsumers);
    all.sort_by_key(|consumer| consumer.endpoint.connection);
    all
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

/// Asks the streams' leaders for their messages, and gives each consumer its lag.
pub(crate) fn with_lag(
    node: &Node,
    mut consumers: Vec<StreamConsumerReport>,
) -> Vec<StreamConsumerReport> {
    let mut active = BTreeMap::<_, Vec<_>>::new();
    for consumer in &mut consumers {
        if consumer.is_active {
            active
                .entry(consumer.endpoint.stream_id)
                .or_default()
                .push(consumer);
        } else {
            consumer.lag = Some(0);
        }
    }
    let find = |id: &QueueId| node.topology().queue_by_id(*id).cloned();
    let streams = Vec::from_iter(active.keys().filter_map(find));
    let stats = StreamAdmin::stats_of(node.queues(), &streams, LEADERS_TIMEOUT);
    let deadline = leveret_host::now() + LEADERS_TIMEOUT;
    for (stream, stats) in streams.iter().zip(stats) {
        let Some((stats, readers)) = stats.zip(active.remove(&stream.id)) else {
            continue;
        };
        // A consumer to which no message has come waits behind the last one.
        let end = stats.last.map_or(stats.next, |last| last + 1);
        let offsets = Vec::from_iter(
            readers
                .iter()
                .map(|reader| reader.next_offset.unwrap_or(end)),
        );
        let lags =
            StreamAdmin::new(node.queues(), stream).messages_from(&stats, &offsets, deadline);
        for (reader, lag) in readers.into_iter().zip(lags) {
            reader.next_offset.get_or_insert(end);
            reader.lag = lag;
        }
    }
    consumers
}

/// A stream's stored offsets and publisher sequences, or `None` if it has no leader.
pub(crate) fn tracking(node: &Node, stream: &QueueInfo) -> Option<StreamTrackingReport> {
    let tracking = StreamAdmin::new(node.queues(), stream).tracking().ok()?;
    Some(StreamTrackingReport {
        offsets: tracking.offsets.into_iter().collect(),
        writers: tracking.sequences.into_iter().collect(),
    })
}

/// The number of a stream's messages from each of these offsets on, or `None` if it has no leader.
pub(crate) fn lags(node: &Node, stream: &QueueInfo, offsets: &[u64]) -> Option<Vec<Option<u64>>> {
    let admin = StreamAdmin::new(node.queues(), stream);
    let stats = admin.stats().ok()?;
    Some(admin.messages_from(&stats, offsets, leveret_host::now() + LEADERS_TIMEOUT))
}
