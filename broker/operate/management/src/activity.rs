//! The source of the queues' waits and publishers, and of the node's lifetime counters.

use leveret_stats::internal::{NodeTotals, QueueActivity, WaitReport};
use leveret_topology::Name;

/// The measurements that the released [`Broker`](crate::Broker) lacks. All methods block.
pub trait ActivitySource: Send + Sync {
    /// A queue's waits and publishers on all nodes.
    fn of_queue(&self, id: u64) -> QueueActivity;

    /// The waits of the queues that this node leads and that have delivered a message.
    fn own_waits(&self) -> Vec<(u64, WaitReport)>;

    /// The queue, the name and the messages of each queue's busiest users on this node.
    fn own_users(&self) -> Vec<(u64, Name, u64)>;

    /// This node's counters since its start.
    fn totals(&self) -> NodeTotals;
}
