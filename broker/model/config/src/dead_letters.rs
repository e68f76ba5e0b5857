//! The bounds on dead letters and due messages in flight.

/// How many dead letters and due messages a node moves at once. Further ones wait in their queues.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeadLetterSettings {
    /// The messages that one queue has in flight.
    pub queue_messages: u64,
    /// The bytes that one queue has in flight.
    pub queue_bytes: u64,
    /// The bytes that all queues of the node have in flight.
    pub node_bytes: u64,
    /// The targets of the node's messages in flight, not counting the first target of each.
    pub targets: u64,
}

impl Default for DeadLetterSettings {
    fn default() -> Self {
        DeadLetterSettings {
            queue_messages: 8 * 1024,
            queue_bytes: 8 << 20,
            node_bytes: 32 << 20,
            targets: 4096,
        }
    }
}
