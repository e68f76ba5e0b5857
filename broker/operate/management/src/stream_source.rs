//! The source of the stream protocol's publishers, consumers and stored offsets.

use leveret_stats::internal::{
    StreamConsumerReport, StreamExtent, StreamPublisherReport, StreamTrackingReport,
};
use leveret_topology::{DeclareQueue, QueueInfo};

use crate::broker::Reach;

/// The reports that the released [`Broker`](crate::Broker) lacks. All methods may block.
pub trait StreamSource: Send + Sync {
    /// The publishers on the nodes within `reach`.
    fn publishers(&self, reach: Reach) -> Vec<StreamPublisherReport>;

    /// The consumers on the nodes within `reach`, with their lag.
    fn consumers(&self, reach: Reach) -> Vec<StreamConsumerReport>;

    /// A stream's stored offsets and publisher sequences, or `None` if it has no leader.
    fn tracking(&self, stream: &QueueInfo) -> Option<StreamTrackingReport>;

    /// The offsets that a stream has, or `None` if it has no leader.
    fn extent(&self, stream: &QueueInfo) -> Option<StreamExtent>;

    /// The number of errors with this response code that this node has sent.
    fn errors(&self, code: u16) -> u64;

    /// The value of `stream.max_super_stream_partitions`.
    fn partitions_max(&self) -> usize;

    /// Chooses the queue group of a new partition.
    fn place_partition(&self, super_stream: &str, order: usize, declare: &mut DeclareQueue);
}
