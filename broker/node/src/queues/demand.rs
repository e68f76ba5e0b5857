//! Whether a queue's consumers wait for messages. Queue federation fetches only while they do.

use leveret_topology::QueueInfo;

use crate::Node;

impl Node {
    /// Whether the queue is empty and a consumer of priority 0 or higher could take a message.
    /// False if this node does not serve the queue.
    pub fn has_demand(&self, queue: &QueueInfo) -> bool {
        let demand = self.group_handle(queue.group).and_then(|group| {
            group.with_machine(|machine| machine.queue(queue.id.0).is_some_and(|q| q.has_demand()))
        });
        demand == Some(true)
    }
}
